//! Runs each fuzz target on its seeds and on random mutations of them. A failure prints its input;
//! `PROPTEST_RNG_SEED` repeats the run.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, TestRunner};

/// Returns seeds in which a few short ranges are replaced by random bytes, or by a part of any seed.
fn mutations(seeds: Vec<Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    let all = seeds.concat();
    let part = (0..all.len(), 0..24_usize)
        .prop_map(move |(at, length)| all[at..all.len().min(at + length)].to_vec());
    let edit = (
        any::<Index>(),
        0..3_usize,
        prop_oneof![vec(any::<u8>(), 0..3), part],
    );
    (select(seeds), vec(edit, 1..4)).prop_map(|(mut input, edits)| {
        for (index, removed, inserted) in edits {
            let at = index.index(input.len() + 1);
            input.splice(at..input.len().min(at + removed), inserted);
        }
        input
    })
}

fn run(seeds: Vec<Vec<u8>>, check: fn(&[u8])) {
    seeds.iter().for_each(|seed| check(seed));
    let config = Config {
        cases: 2_000,
        failure_persistence: None,
        ..Config::default()
    };
    eprintln!("seed: {:?}", config.rng_seed);
    let result = TestRunner::new(config).run(&mutations(seeds), |input| {
        check(&input);
        Ok(())
    });
    result.expect("the properties hold");
}

macro_rules! targets {
    ($($name:ident),*) => {$(
        #[test]
        fn $name() {
            run(quorumfs_fuzz::$name::seeds(), quorumfs_fuzz::$name::check);
        }
    )*};
}

targets!(
    invitations,
    log_frames,
    mount_options,
    paths_and_queries,
    s3_forms,
    s3_requests,
    segment_records,
    tar_intake,
    volume_requests,
    webdav,
    wire_messages
);
