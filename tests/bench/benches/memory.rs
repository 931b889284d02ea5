//! Measures the memory that a node's allocator retains when one thread allocates read buffers and another
//! frees them. It grows with the number of threads, not with the amount of data, which is why
//! `node/storage/src/disk_reads.rs` limits the threads.
//!
//! Each thread count runs in its own process, because a later measurement would reuse the retained memory.

use std::collections::VecDeque;
use std::process::Command;
use std::sync::mpsc;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const READS: usize = 40_000;
/// Reads that are on their way to a client.
const HELD: usize = 20;
/// Tells a child process which measurement to run.
const THREADS: &str = "MEMORY_BENCH_THREADS";

fn main() {
    if let Ok(threads) = std::env::var(THREADS) {
        return measure(threads.parse().expect("a number of threads"));
    }
    let program = std::env::current_exe().expect("the path of this program");
    for threads in [1, 8, 24, 48] {
        let measured = Command::new(&program).env(THREADS, threads.to_string()).status();
        assert!(measured.expect("it runs").success());
    }
}

fn measure(threads: usize) {
    let (answer, answers) = mpsc::channel::<Vec<u8>>();
    let readers: Vec<mpsc::Sender<usize>> = (0..threads)
        .map(|_| {
            let (ask, asked) = mpsc::channel();
            let answer = answer.clone();
            std::thread::spawn(move || {
                for bytes in asked {
                    answer.send(vec![1; bytes]).expect("the reader waits");
                }
            });
            ask
        })
        .collect();
    let mut held = VecDeque::new();
    let mut random = 1_u64;
    for read in 0..READS {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        // Most buffers are small, and only a few have the maximum chunk size.
        let bytes_max = [4 << 10, 4 << 10, 64 << 10, 1 << 20][read % 4];
        let bytes = 1 + random as usize % bytes_max;
        readers[read % threads].send(bytes).expect("the thread waits");
        held.push_back(answers.recv().expect("the thread answers"));
        if held.len() > HELD {
            held.pop_front();
        }
    }
    let in_use: usize = held.iter().map(Vec::len).sum();
    println!(
        "{threads:>2} threads: {:>3} MiB resident, {} MiB in use",
        resident_kib() >> 10,
        in_use >> 20
    );
}

fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("proc_pid_status(5)");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let number = line.and_then(|line| line.split_whitespace().next());
    number
        .and_then(|number| number.parse().ok())
        .expect("a number of KiB")
}
