//! The runtime behind `#[tokio::test(crate = "quorumfs_machines")]`. The test runs on one simulated machine
//! with loopback sockets and a temporary directory, so its timeouts do not depend on the load of the real
//! machine.

use std::convert::Infallible;

use crate::machine::{seed_of_test, simulate_here};

/// A runtime that is built only in the simulation. Its methods are those of [`tokio::runtime::Builder`].
#[derive(Debug)]
pub struct Builder {
    workers: Option<usize>,
}

impl Builder {
    /// Selects a single-threaded runtime.
    pub fn new_current_thread() -> Builder {
        Builder { workers: None }
    }

    /// Selects two worker threads, regardless of the number of cores.
    pub fn new_multi_thread() -> Builder {
        Builder { workers: Some(2) }
    }

    /// Everything is enabled in any case.
    pub fn enable_all(self) -> Builder {
        self
    }

    /// Leaves the building to [`Builder::block_on`].
    pub fn build(self) -> Result<Builder, Infallible> {
        Ok(self)
    }

    /// Runs `test` under the seed `QUORUMFS_TEST_SEED`.
    pub fn block_on<T>(self, test: impl Future<Output = T>) -> T {
        simulate_here(seed_of_test(), || {
            std::fs::create_dir_all(std::env::temp_dir()).expect("make the folder for temporary files");
            let runtime = match self.workers {
                None => tokio::runtime::Builder::new_current_thread().enable_all().build(),
                Some(count) => tokio::runtime::Builder::new_multi_thread()
                    .worker_threads(count)
                    .enable_all()
                    .build(),
            };
            // The runtime is leaked because its threads freeze with the world.
            Box::leak(Box::new(runtime.expect("start a runtime"))).block_on(test)
        })
    }
}
