//! Cancellation safety for work that must not stop halfway when its caller goes away.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use tokio::runtime::Handle;

/// A future that survives cancellation. If it is dropped early inside a tokio runtime, a new task finishes
/// the work.
pub struct ToEnd<T: 'static> {
    work: Option<BoxFuture<'static, T>>,
    when_dropped: fn(BoxFuture<'static, T>) -> BoxFuture<'static, T>,
}

impl<T> ToEnd<T> {
    /// Wraps `work`.
    pub fn new(work: impl Future<Output = T> + Send + 'static) -> ToEnd<T> {
        ToEnd::with(work, |work| work)
    }

    /// Like [`ToEnd::new`], but passes the remaining work through `when_dropped` before spawning it.
    pub fn with(
        work: impl Future<Output = T> + Send + 'static,
        when_dropped: fn(BoxFuture<'static, T>) -> BoxFuture<'static, T>,
    ) -> ToEnd<T> {
        ToEnd {
            work: Some(Box::pin(work)),
            when_dropped,
        }
    }
}

impl<T> Future for ToEnd<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let work = self.work.as_mut().expect("it is not polled after its end");
        let polled = work.as_mut().poll(context);
        if polled.is_ready() {
            self.work = None;
        }
        polled
    }
}

impl<T> Drop for ToEnd<T> {
    fn drop(&mut self) {
        // Without a runtime the process is about to end.
        if let (Some(work), Ok(runtime)) = (self.work.take(), Handle::try_current()) {
            let rest = (self.when_dropped)(work);
            finish_on(&runtime, Box::pin(async move { drop(rest.await) }));
        }
    }
}

/// Not generic, so that tokio's task machinery is compiled once and not for each type of result.
fn finish_on(runtime: &Handle, rest: BoxFuture<'static, ()>) {
    runtime.spawn(rest);
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn work_that_is_dropped_half_way_comes_to_its_end() {
        let (step, mut steps) = tokio::sync::mpsc::unbounded_channel();
        let go = Arc::new(tokio::sync::Notify::new());
        let waits = go.clone();
        let mut work = ToEnd::new(async move {
            step.send("begun").unwrap();
            waits.notified().await;
            step.send("ended").unwrap();
        });
        assert!(futures::poll!(&mut work).is_pending());
        assert_eq!(steps.recv().await, Some("begun"));
        drop(work);
        go.notify_one();
        assert_eq!(steps.recv().await, Some("ended"));
        assert_eq!(ToEnd::new(async { 7 }).await, 7);
    }
}
