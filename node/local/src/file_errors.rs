//! Interprets and describes the errors of operations on local files.

use std::io::{self, ErrorKind};
use std::path::Path;

use anyhow::Context;
use quorumfs_text::printable;

/// Turns the error for a missing file into `None`.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Names the file in the error of an operation on it.
pub trait FileContext<T, E>: Context<T, E> + Sized {
    /// Adds "cannot VERB PATH" to an error.
    fn or_cannot(self, verb: &str, path: &Path) -> anyhow::Result<T> {
        self.with_context(|| format!("cannot {verb} {}", printable(&path.to_string_lossy())))
    }
}

impl<T, E, R: Context<T, E>> FileContext<T, E> for R {}
