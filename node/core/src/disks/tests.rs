//! Tests of several chunk stores as one.
