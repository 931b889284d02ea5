//! Progress bars, which are drawn only if standard error is a terminal.

use indicatif::{ProgressBar, ProgressStyle};

/// Returns a progress bar for `total` bytes, or a spinner if the total is unknown.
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
