//! A future whose code stays in the crate that defines it.
//!
//! The body of an `async fn` is compiled like a generic function: in every crate that polls it, together with
//! all the futures that it awaits. `#[quorumfs_macros::compiled_once]` prevents that by wrapping the body in
//! a [`CompiledOnce`], which reaches it only through function pointers. A box would do the same, but would
//! cost an allocation for each call, even for a cache hit.
//!
//! Invariant: the wrapped future is never moved out, and is dropped in place exactly once.

use std::mem::ManuallyDrop;
use std::pin::Pin;
use std::task::{Context, Poll};

/// Behaves like `Work`, but the code that polls and drops it is compiled where [`CompiledOnce::new`] is
/// called.
pub struct CompiledOnce<Work: Future> {
    work: ManuallyDrop<Work>,
    poll: fn(Pin<&mut Work>, &mut Context<'_>) -> Poll<Work::Output>,
    drop: unsafe fn(&mut ManuallyDrop<Work>),
}

impl<Work: Future> CompiledOnce<Work> {
    /// Wraps `work`. The caller must be neither generic nor inlined, or it is itself compiled in other
    /// crates.
    #[inline(always)]
    pub fn new(work: Work) -> CompiledOnce<Work> {
        CompiledOnce {
            work: ManuallyDrop::new(work),
            poll: Work::poll,
            drop: ManuallyDrop::drop,
        }
    }
}

impl<Work: Future> Future for CompiledOnce<Work> {
    type Output = Work::Output;

    #[inline(always)]
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Work::Output> {
        let poll = self.poll;
        // SAFETY: `work` is pinned whenever `self` is: nothing moves it, and `Self` is `Unpin` only if it is.
        poll(unsafe { self.map_unchecked_mut(|own| &mut *own.work) }, context)
    }
}

impl<Work: Future> Drop for CompiledOnce<Work> {
    #[inline(always)]
    fn drop(&mut self) {
        // SAFETY: nothing else drops `work`, and nothing uses it afterwards.
        unsafe { (self.drop)(&mut self.work) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt as _;
    use tokio::sync::oneshot;

    struct Guard {
        _held: Arc<()>,
    }

    impl Guard {
        /// Uses neither `self` nor the arguments that hold a reference.
        #[quorumfs_macros::compiled_once]
        async fn add(
            self,
            _named: Arc<()>,
            _: Arc<()>,
            mut sum: u32,
            more: &mut oneshot::Receiver<u32>,
        ) -> Result<Box<dyn ToString + Send>, oneshot::error::RecvError> {
            sum += more.await?;
            Ok(Box::new(sum))
        }
    }

    #[test]
    fn arguments_live_as_long_as_in_an_async_fn() {
        for polls in 0..=2 {
            let held = Arc::new(());
            let (sender, mut receiver) = oneshot::channel();
            let guard = Guard { _held: held.clone() };
            let mut adding = Box::pin(guard.add(held.clone(), held.clone(), 1, &mut receiver));
            if polls >= 1 {
                assert!(adding.as_mut().now_or_never().is_none());
            }
            assert_eq!(Arc::strong_count(&held), 4);
            if polls == 2 {
                sender.send(2).unwrap();
                assert_eq!(adding.as_mut().now_or_never().unwrap().unwrap().to_string(), "3");
                assert_eq!(Arc::strong_count(&held), 1);
            }
            drop(adding);
            assert_eq!(Arc::strong_count(&held), 1, "after {polls} polls");
        }
    }
}
