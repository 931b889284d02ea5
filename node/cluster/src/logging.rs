//! Rate-limits repeated log messages to one per minute.
//!
//! openraft logs a warning for every failed attempt: two per second while a peer is down, and more without a
//! leader. [`Limited`] passes each distinct warning once a minute, and only a few distinct warnings per call
//! site. Other log levels are not limited. The node's own retry loops use [`RecentMessages`] directly.

use std::collections::HashMap;
use std::fmt;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber, callsite};
use tracing_subscriber::layer::{Context, Layer};

/// Time for which a repeated message is suppressed.
const SILENCE: Duration = Duration::from_secs(60);
/// Maximum number of different messages within that time.
const DIFFERENT_MAX: usize = 8;
/// The library whose warnings are limited.
const LIMITED_TARGET: &str = "openraft";

/// The messages of the last minute.
#[derive(Debug, Default)]
pub struct RecentMessages {
    since: Option<Instant>,
    said: Vec<String>,
}

impl RecentMessages {
    /// Whether to log `text`: it has not been logged in the current minute, and the limit on distinct
    /// messages is not reached.
    pub fn is_new(&mut self, text: &str) -> bool {
        self.is_new_at(text, Instant::now())
    }

    fn is_new_at(&mut self, text: &str, now: Instant) -> bool {
        if self
            .since
            .is_none_or(|since| now.duration_since(since) >= SILENCE)
        {
            self.since = Some(now);
            self.said.clear();
        }

        let is_new = self.said.len() < DIFFERENT_MAX && !self.said.iter().any(|said| said == text);
        if is_new {
            self.said.push(text.to_string());
        }
        is_new
    }
}

/// A layer that suppresses repeated messages. It has one entry for each place in the library that logs a
/// warning.
#[derive(Debug, Default)]
pub struct Limited(Mutex<HashMap<callsite::Identifier, RecentMessages>>);

impl<S: Subscriber> Layer<S> for Limited {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        if *metadata.level() != Level::WARN || metadata.target().split("::").next() != Some(LIMITED_TARGET) {
            return true;
        }
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| text += &format!("{field}={value:?} "));
        let mut recent = self.0.lock();
        recent.entry(metadata.callsite()).or_default().is_new(&text)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[test]
    fn repeated_messages_are_limited() {
        let mut recent = RecentMessages::default();
        let start = Instant::now();
        assert!(recent.is_new_at("node 2 does not respond", start));
        assert!(recent.is_new_at("node 3 does not respond", start));
        assert!(!recent.is_new_at("node 2 does not respond", start + SILENCE / 2));
        let others = (0..100).filter(|number| recent.is_new_at(&format!("{number}"), start));
        assert_eq!(others.count(), DIFFERENT_MAX - 2);
        assert!(recent.is_new_at("node 2 does not respond", start + SILENCE));
    }

    #[test]
    fn the_librarys_warnings_are_limited_and_nothing_else_is() {
        #[derive(Clone, Default)]
        struct Count(Arc<Mutex<Vec<String>>>);
        impl<S: Subscriber> Layer<S> for Count {
            fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
                self.0.lock().push(event.metadata().target().to_string());
            }
        }
        let count = Count::default();
        let subscriber = tracing_subscriber::registry()
            .with(Limited::default())
            .with(count.clone());
        tracing::subscriber::with_default(subscriber, || {
            for attempt in 0..100 {
                for peer in 2..4 {
                    tracing::warn!(target: "openraft::replication", "cannot reach node {peer}");
                }
                tracing::error!(target: "openraft::core", "broken");
                tracing::warn!(target: "quorumfs_consensus", attempt, "ours");
            }
        });
        let heard = count.0.lock();
        let of = |target: &str| heard.iter().filter(|said| *said == target).count();
        assert_eq!(of("openraft::replication"), 2, "once for each peer");
        assert_eq!((of("openraft::core"), of("quorumfs_consensus")), (100, 100));
    }
}
