//! The libFuzzer entry point of `quorumfs_fuzz::paths_and_queries`.

#![no_main]

use quorumfs_fuzz::paths_and_queries::{check, seeds};

libfuzzer_sys::fuzz_target!(init: quorumfs_fuzz::write_seeds(&seeds()), |input: &[u8]| check(input));
