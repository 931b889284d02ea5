//! The harness of the whole-cluster tests: real node processes, real FUSE mounts, real disks, real faults.
//!
//! A test opens a [`Sandbox`] (private directory, private ports, a share of the machine), starts a
//! [`Cluster`] in it, mounts it, does what a user would do, injects faults, and checks the result:
//!
//! ```no_run
//! use quorumfs_tests::{Cluster, Sandbox};
//! let sandbox = Sandbox::light("example");
//! let cluster = Cluster::start_for_faults(&sandbox);
//! let mount = cluster.mount();
//! std::fs::create_dir(mount.path("directory")).unwrap();
//! cluster.kill(cluster.leader());
//! assert!(mount.path("directory").is_dir());
//! ```
//!
//! Nothing is left behind, whichever way a test ends: dropping ends processes by their ids, and a guard
//! process (see [`sandbox`]) does the same when the test process itself is killed. When a test fails, the
//! logs of all its processes are printed and kept in `target/test-logs/NAME`.
//!
//! The scenarios of `tests/sim` use the same harness on [`simulated`] machines.
//!
//! Environment variables:
//!
//! | variable | meaning |
//! |---|---|
//! | `QUORUMFS_BIN_DIR` | where `quorumfs-node` and `quorumfs-mount` are; unset: they are built first |
//! | `QUORUMFS_TEST_DIR` | where sandboxes are made; default `/tmp` |
//! | `QUORUMFS_TEST_SCALE` | size of the heavy tests, 1 = full size (4 GiB, 100,000 entries); default 0.25 |
//! | `QUORUMFS_TEST_SEED` | replays the random choices of a run (each run prints its seed) |
//! | `QUORUMFS_TEST_LOG` | log level of the processes; default `info,openraft=warn` |
//! | `QUORUMFS_TEST_TOOLS` | `required`: a missing pjdfstest or fsx fails the conformance tests |
//! | `QUORUMFS_TEST_SCREENSHOTS` | a directory for screenshots from the browser tests |
//! | `QUORUMFS_TEST_PAUSE_MAX_MS` | maximum pause that a failover may cause; the default of 60000 detects only hangs |

pub mod browser;
pub mod cluster;
pub mod concurrent;
pub mod damage;
pub mod environment;
pub mod healing;
pub mod health;
pub mod http;
pub mod latency;
pub mod machines;
pub mod mount;
pub mod mount_tokens;
pub mod posix;
pub mod prober;
pub mod process;
pub mod program;
pub mod random;
mod responses;
pub mod s3;
pub mod sandbox;
pub mod shell;
pub mod simulated;
pub mod slow_link;
pub mod sources;
pub mod stopwatch;
pub mod trace;
pub mod tree;
pub mod wire_client;

pub use browser::Browser;
pub use cluster::{Cluster, RecoveryStatus, Status};
pub use environment::{scaled, wait_until};
pub use mount::Mount;
pub use random::Random;
pub use sandbox::Sandbox;
pub use shell::shell;
pub use stopwatch::Stopwatch;

// Only the tests use these. They are regular dependencies so that `cargo build --workspace` selects the same
// features as the test build, which avoids compiling openraft and the daemons twice.
use {proptest as _, quorumfs_csi as _};
