//! Tests of uploads that arrive faster than the cluster stores them.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use futures::{StreamExt as _, stream};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn body_readahead_is_bounded() {
    let mut rest = Rest::start().await;
    let _patient = rest.hasten(Duration::from_secs(2));
    rest.state().puts.forget_permits(usize::MAX);
    let read_mib = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&read_mib);
    let frame = Bytes::from(vec![7; 1 << 20]);
    let frames = stream::iter(0..40).map(move |_| {
        counter.fetch_add(1, SeqCst);
        Ok::<_, std::io::Error>(frame.clone())
    });
    let reply = rest.ask("PUT", "/upload/f", &[], Body::from_stream(frames)).await;
    assert_eq!(reply.status, 503);
    assert!(read_mib.load(SeqCst) <= 8, "{read_mib:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_upload_does_not_replace_a_later_one() {
    for (size, chunks) in [(1 << 20, 1), (5 << 19, 3)] {
        let rest = Rest::start().await;
        let state = rest.state();
        state.puts.forget_permits(usize::MAX);
        tokio::select! {
            reply = rest.ask("PUT", "/upload/f", &[], bytes(size)) => panic!("{reply:?}"),
            () = state.until("only the link is left", |state| state.arrived_puts.load(SeqCst) >= chunks) => {}
        }
        rest.put("f", "newer").await;
        state.puts.add_permits(100);
        // The chunks and commands of this upload follow those of the abandoned one.
        rest.put("other", bytes(5 << 20)).await;
        state
            .until("nothing else is left", |state| state.inodes() == 3)
            .await;
        assert!(rest.get("/download/f").await.body == "newer", "{size}");
    }
}
