//! Waits for work in another process or thread, and draws progress bars if standard error is a terminal.

use std::sync::mpsc;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

/// Returns a progress bar for `total` bytes, or a spinner if the total is unknown. It is cleared when it is
/// dropped.
pub fn of_bytes(total: Option<u64>) -> ProgressBar {
    let (bar, template) = match total {
        Some(total) => (
            ProgressBar::new(total),
            "{bytes} of {total_bytes} {wide_bar} {bytes_per_sec}, {eta} remaining",
        ),
        None => (ProgressBar::no_length(), "{bytes} {spinner} {bytes_per_sec}"),
    };
    let style = ProgressStyle::with_template(template).expect("the template has only known keys");
    bar.with_style(style)
}

/// Calls `check` now and after each `interval`, until it fails or has a result.
pub fn poll<T>(
    interval: Duration,
    mut check: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    loop {
        if let Some(result) = check()? {
            return Ok(result);
        }
        std::thread::sleep(interval);
    }
}

/// Runs `work`, which may hang, on a thread of its own, so that the caller can limit its wait for the result.
pub fn in_background<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> mpsc::Receiver<T> {
    let (sender, result) = mpsc::channel();
    // The receiver is gone if the caller has stopped waiting.
    std::thread::spawn(move || drop(sender.send(work())));
    result
}
