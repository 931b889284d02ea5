//! Parses the parameters of a request for the journal, and its cursors.

use quorumfs_proto::journal::{Order, PAGE_EVENTS_MAX, Position};
use quorumfs_proto::{ClusterId, Timestamp};

use crate::files::error::{ApiError, ErrorCode};
use crate::files::path::{display, query_value};

/// A position in the journal of one cluster. Another cluster has other events at the same indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cursor {
    pub(super) cluster: ClusterId,
    pub(super) position: Position,
}

impl std::fmt::Display for Cursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Position { index, number } = self.position;
        write!(f, "{}-{index}-{number}", self.cluster)
    }
}

impl Cursor {
    fn parse(text: &str) -> Option<Cursor> {
        let (cluster, position) = text.split_once('-')?;
        let (index, number) = position.split_once('-')?;
        Some(Cursor {
            cluster: ClusterId::from_hex(cluster)?,
            position: Position {
                index: index.parse().ok()?,
                number: number.parse().ok()?,
            },
        })
    }
}

/// What a request asks for, apart from its path.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Parameters {
    cursor: Option<Cursor>,
    pub(super) order: Order,
    pub(super) since: Option<Timestamp>,
    pub(super) by: Option<String>,
    pub(super) limit: usize,
    pub(super) waits: bool,
}

impl Parameters {
    pub(super) fn from_query(query: &str) -> Result<Parameters, ApiError> {
        let mut parameters = Parameters {
            cursor: None,
            order: Order::OldestFirst,
            since: None,
            by: None,
            limit: PAGE_EVENTS_MAX as usize,
            waits: false,
        };
        let mut first_order = None;
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            if let Some(order) = parameters.set(name, display(&query_value(value)?))?
                && *first_order.get_or_insert(order) != order
            {
                return Err(invalid(
                    "`after` and `wait` go with `order=oldest`, and `before` with `order=newest`",
                ));
            }
        }
        parameters.order = first_order.unwrap_or(Order::OldestFirst);
        Ok(parameters)
    }

    /// Returns the order that this parameter implies.
    fn set(&mut self, name: &str, value: String) -> Result<Option<Order>, ApiError> {
        let cursor = || {
            Cursor::parse(&value).ok_or_else(|| {
                invalid(format!("`{name}` is not a cursor"))
                    .hint("pass the `next` of a page or the `cursor` of an entry, unchanged")
            })
        };
        match (name, value.as_str()) {
            ("after", _) => {
                self.cursor = Some(cursor()?);
                return Ok(Some(Order::OldestFirst));
            }
            ("before", _) => {
                self.cursor = Some(cursor()?);
                return Ok(Some(Order::NewestFirst));
            }
            ("order", "oldest") => return Ok(Some(Order::OldestFirst)),
            ("order", "newest") => return Ok(Some(Order::NewestFirst)),
            ("order", _) => return Err(invalid("`order` is oldest or newest")),
            ("wait", "true") => {
                self.waits = true;
                return Ok(Some(Order::OldestFirst));
            }
            ("wait", "false") => self.waits = false,
            ("wait", _) => return Err(invalid("`wait` is true or false")),
            ("since", text) => {
                let time = text.parse::<jiff::Timestamp>().map_err(|_| {
                    invalid("`since` is not a time in the format of RFC 3339")
                        .hint("an example is 2026-12-24T18:00:00Z; write a plus sign as %2B")
                })?;
                let nanoseconds = time.as_nanosecond().clamp(i64::MIN.into(), i64::MAX.into());
                self.since = Some(Timestamp::from_unix_ns(nanoseconds as i64));
            }
            ("by", "") => return Err(invalid("`by` is empty")),
            ("by", text) => self.by = Some(text.to_string()),
            ("limit", text) => {
                let limit = text.parse::<usize>().ok();
                let limit = limit.filter(|limit| (1..=PAGE_EVENTS_MAX as usize).contains(limit));
                self.limit =
                    limit.ok_or_else(|| invalid(format!("`limit` is from 1 to {PAGE_EVENTS_MAX}")))?;
            }
            _ => {
                return Err(invalid(format!("there is no parameter '{name}'"))
                    .hint("the parameters are after, before, order, since, by, limit and wait"));
            }
        }
        Ok(None)
    }

    /// Returns the position of the cursor. Fails with 409 if that is not one of `cluster`.
    pub(super) fn position_in(&self, cluster: ClusterId) -> Result<Option<Position>, ApiError> {
        match self.cursor {
            Some(cursor) if cursor.cluster != cluster => Err(ErrorCode::ForeignCursor
                .because("the cursor belongs to another cluster, or to this one before it was recovered")
                .hint("begin again without a cursor, and use `since` to skip older entries")),
            cursor => Ok(cursor.map(|cursor| cursor.position)),
        }
    }
}

fn invalid(message: impl Into<String>) -> ApiError {
    ErrorCode::InvalidParameter.because(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CURSOR: Cursor = Cursor {
        cluster: ClusterId([7; 16]),
        position: Position { index: 12, number: 3 },
    };

    #[test]
    fn a_cursor_gives_the_order_and_fits_only_its_cluster() {
        for (name, order) in [("after", Order::OldestFirst), ("before", Order::NewestFirst)] {
            let parameters = Parameters::from_query(&format!("{name}={CURSOR}")).unwrap();
            assert_eq!(parameters.order, order);
            assert_eq!(
                parameters.position_in(CURSOR.cluster).unwrap(),
                Some(CURSOR.position)
            );
            let foreign = parameters.position_in(ClusterId([8; 16])).unwrap_err();
            assert_eq!(foreign.status.as_u16(), 409);
        }
    }

    #[test]
    fn values_are_decoded() {
        let query = "since=1970-01-01T01:00:05%2B01:00&by=guest+of+x&limit=5&wait=true";
        let expected = Parameters {
            cursor: None,
            order: Order::OldestFirst,
            since: Some(Timestamp::from_seconds(5)),
            by: Some("guest of x".into()),
            limit: 5,
            waits: true,
        };
        assert_eq!(Parameters::from_query(query).unwrap(), expected);
    }

    #[test]
    fn malformed_and_contradictory_parameters_are_rejected() {
        for query in [
            "after=12",
            "after=",
            &format!("after={CURSOR}-1"),
            &format!("after={CURSOR}&before={CURSOR}"),
            &format!("order=newest&after={CURSOR}"),
            "order=newest&wait=true",
            "order=up",
            "limit=0",
            "limit=1001",
            "since=tuesday",
            "by=",
            "user=x",
        ] {
            let error = Parameters::from_query(query).unwrap_err();
            assert_eq!(error.code, ErrorCode::InvalidParameter, "{query}");
        }
    }
}
