//! Serves connections on dedicated threads, so that the liveness probe still gets a response while the node's
//! disk hangs.
//!
//! The node's runtime submits log writes and stores small chunks directly on its worker threads, which is
//! fast on a healthy disk. A hung disk blocks those threads, and a supervisor that probes the node would then
//! kill it to no purpose.
//!
//! Invariant: the probe's handler is the only one that runs on the dedicated threads. Any other handler could
//! wait for a lock held by a blocked thread, so it runs on the node's runtime. Response bodies are produced
//! here; they read through the node's cluster client, which never writes to disk.

use std::io;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};
use tokio_util::task::AbortOnDropHandle;

use super::{Limits, Tls, serve};

/// The allocator keeps memory for each thread, so the threads that a burst of downloads has started must end
/// soon.
const BLOCKING_THREAD_IDLE_MAX: Duration = Duration::from_millis(200);

/// A runtime that may be dropped inside another one.
struct Detached(Option<Runtime>);

impl Drop for Detached {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Like [`serve`], but requests for `probe_path` are served even while all threads of the current runtime are
/// blocked. The exception is a single-threaded runtime: no threads are started for it, so the probe is not
/// isolated.
///
/// # Errors
/// If the threads cannot be started.
pub async fn serve_isolated(
    listener: TcpListener,
    tls: Option<Tls>,
    router: Router,
    probe_path: &'static str,
    limits: Limits,
    stop: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let node = Handle::current();
    if node.runtime_flavor() == RuntimeFlavor::CurrentThread {
        serve(listener, tls, router, limits, stop).await;
        return Ok(());
    }
    let listener = listener.into_std()?;
    let threads = node.metrics().num_workers();
    let router = router.layer(from_fn(move |request: Request, next: Next| {
        let node = node.clone();
        async move {
            if request.uri().path() == probe_path {
                return Ok(next.run(request).await);
            }
            // The handler must end when the server drops the request.
            let handler = AbortOnDropHandle::new(node.spawn(next.run(request)));
            handler.await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
        }
    }));
    let runtime = Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name("http")
        .thread_keep_alive(BLOCKING_THREAD_IDLE_MAX)
        .enable_all()
        .build()?;
    let serving = runtime.spawn(async move {
        serve(TcpListener::from_std(listener)?, tls, router, limits, stop).await;
        Ok(())
    });
    let _runtime = Detached(Some(runtime));
    serving.await?
}
