//! All mounts append to one file: each piece is there once, whole, and after all that had returned before it began (P1, P4).

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorumfs_machines::elapsed;

use super::{Program, Work};
use crate::content::{some_length, unique};
use crate::files::Mount;

const PATH: &str = "/appended";

/// When the append of each value began, and when it returned success.
#[derive(Default)]
pub struct Appends(Mutex<BTreeMap<u32, (Duration, Option<Duration>)>>);

impl Program for Appends {
    fn path(&self) -> &'static str {
        PATH
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(mount.with_file(PATH, libc::O_WRONLY | libc::O_EXCL, async |_| Ok(())))
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(
            mount.with_file(PATH, libc::O_WRONLY | libc::O_APPEND, async |file| {
                let (value, began) = (unique(), elapsed());
                self.0.lock().insert(value, (began, None));
                file.append(value, some_length()).await?;
                self.0.lock().insert(value, (began, Some(elapsed())));
                Ok(())
            }),
        )
    }

    fn judge<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            let values = mount.read(PATH).await?;
            let (mut unseen, mut last_begin) = (self.0.lock().clone(), Duration::ZERO);
            for value in values {
                let (began, returned) = unseen
                    .remove(&value)
                    .unwrap_or_else(|| panic!("P4: {PATH} has {value} twice"));
                assert!(
                    returned.is_none_or(|returned| returned >= last_begin),
                    "P5: {PATH} has {value} behind a later one"
                );
                last_begin = last_begin.max(began);
            }
            unseen.retain(|_, (_, returned)| returned.is_some());
            assert!(unseen.is_empty(), "P1: {PATH} lacks {unseen:?}");
            Ok(())
        })
    }
}
