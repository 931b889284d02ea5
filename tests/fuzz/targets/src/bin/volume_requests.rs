//! The libFuzzer entry point of `quorumfs_fuzz::volume_requests`.

#![no_main]

use quorumfs_fuzz::volume_requests::{check, seeds};

libfuzzer_sys::fuzz_target!(init: quorumfs_fuzz::write_seeds(&seeds()), |input: &[u8]| check(input));
