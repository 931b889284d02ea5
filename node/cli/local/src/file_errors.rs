//! Interprets and describes the errors of operations on local files.

use std::path::Path;

use anyhow::Context;
pub use quorumfs_runtime::directories::if_exists;
use quorumfs_text::printable;

/// Names the file in the error of an operation on it.
pub trait FileContext<T, E>: Context<T, E> + Sized {
    /// Adds "cannot VERB PATH" to an error.
    fn or_cannot(self, verb: &str, path: &Path) -> anyhow::Result<T> {
        self.with_context(|| format!("cannot {verb} {}", printable(&path.to_string_lossy())))
    }
}

impl<T, E, R: Context<T, E>> FileContext<T, E> for R {}
