//! The libFuzzer entry point of `quorumfs_fuzz::s3_forms`.

#![no_main]

use quorumfs_fuzz::s3_forms::{check, seeds};

libfuzzer_sys::fuzz_target!(init: quorumfs_fuzz::write_seeds(&seeds()), |input: &[u8]| check(input));
