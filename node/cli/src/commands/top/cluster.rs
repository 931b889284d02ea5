//! The cluster's side of `top`: its status, and the busiest mounts, tokens, HTTP clients and kinds of
//! operations.
//!
//! Mounts describe themselves, so no text of theirs is printed with its control characters.

use quorumfs_api::access::MountView;
use quorumfs_api::endpoints::{GetMetrics, ListMounts};
use quorumfs_api::load::MountRates;
use quorumfs_api::metrics::{HttpClientRow, OperationRow};
use quorumfs_api_client::{Node, decode};
use quorumfs_local::output::Column::{Left, Right};
use quorumfs_local::output::{printable, size, table};
use serde_json::{Value, json};

use super::sample::Sample;
use crate::commands::status::Status;

/// Maximum number of mounts, and of tokens, in the text.
const MOUNTS_MAX: usize = 10;
const TOKENS_MAX: usize = 5;

pub fn sample(node: &Node) -> anyhow::Result<Sample> {
    let mut status = Status::fetch(node)?;
    let mut mounts = None;
    let mut operations = None;
    let mut problems = Vec::new();
    let mut clients = Vec::new();
    for address in status.reachable() {
        match node
            .member(address)
            .and_then(|member| member.reply(GetMetrics { format: Some("json") }))
        {
            Ok(reply) => {
                let mut metrics = reply.json;
                // A node of the previous release reports none.
                clients.extend(decode::<Vec<HttpClientRow>>(&metrics["http_clients"]).unwrap_or_default());
                // The leader handles all changes, so it has their metrics.
                if status.leader() == Some(address) {
                    operations = metrics.get_mut("operations").map(Value::take);
                }
            }
            Err(error) => problems.push(format!("cannot get the I/O activity from {address}: {error:#}")),
        }
    }
    if status.leader().is_some() {
        match node.call(ListMounts { all: None }) {
            Ok(listed) => mounts = Some(listed),
            Err(error) => problems.push(format!("cannot get the mounts: {error:#}")),
        }
    } else {
        problems.push("the load is unknown, because no leader is reachable".to_string());
    }

    let mut tables = String::new();
    let mut tokens = None;
    if let Some(mounts) = &mut mounts {
        status.hide_mounts();
        let weight = |mount: &MountView| mount.rates.map_or(-1.0, |rates| rates.weight());
        mounts.sort_by(|one, other| weight(other).total_cmp(&weight(one)));
        let rows = mounts.iter().map(|mount| (mount.location.as_str(), mount.rates));
        tables += &rate_table("MOUNT", rows, MOUNTS_MAX);

        let of_token = |mount: &MountView| Some((mount.token.as_ref()?.name.clone(), mount.rates?));
        let ranked = MountRates::ranked(mounts.iter().filter_map(of_token));
        let rows = ranked.iter().map(|(name, rates)| (name.as_str(), Some(*rates)));
        tables += &rate_table("TOKEN", rows, TOKENS_MAX);
        tokens = Some(Vec::from_iter(
            ranked
                .iter()
                .map(|(name, rates)| json!({"name": name, "rates": rates})),
        ));
    }
    let clients = MountRates::ranked(
        clients
            .into_iter()
            .map(|row| ((row.token, row.address), row.rates)),
    );
    let clients = Vec::from_iter(
        clients
            .into_iter()
            .map(|((token, address), rates)| HttpClientRow {
                address,
                token,
                rates,
            }),
    );
    let names = Vec::from_iter(clients.iter().map(client_name));
    let rows = names
        .iter()
        .zip(&clients)
        .map(|(name, row)| (name.as_str(), Some(row.rates)));
    tables += &rate_table("HTTP AND S3", rows, MOUNTS_MAX);
    tables.extend(operations.iter().map(operation_table));
    tables.extend(
        problems
            .iter()
            .map(|problem| format!("\n{}\n", printable(problem))),
    );
    Ok(Sample {
        text: status.screen() + &tables,
        has_failed: mounts.is_none() && operations.is_none(),
        json: json!({"mounts": mounts, "tokens": tokens, "http_clients": clients, "operations": operations, "problems": problems}),
    })
}

fn client_name(client: &HttpClientRow) -> String {
    let address = client.address.as_deref().unwrap_or("other addresses");
    client
        .token
        .as_ref()
        .map_or(address.into(), |token| format!("{token} from {address}"))
}

/// Formats the first `count` of `rows`. The names come last, because they can be long.
fn rate_table<'a>(
    heading: &'static str,
    rows: impl ExactSizeIterator<Item = (&'a str, Option<MountRates>)>,
    count: usize,
) -> String {
    let more = match rows.len() {
        0 => return String::new(),
        all if all > count => format!("and {} more\n", all - count),
        _ => String::new(),
    };
    let number = |rate: Option<f64>| rate.map_or_else(|| "-".to_string(), |rate| format!("{rate:.0}"));
    let bytes = |rate: Option<f64>| rate.map_or_else(|| "-".to_string(), |rate| size(rate as u64));
    let rows = rows.take(count).map(|(name, rates)| {
        [
            number(rates.and_then(|rates| rates.requests_per_s)),
            number(rates.map(|rates| rates.calls_per_s)),
            bytes(rates.map(|rates| rates.read_bytes_per_s)),
            bytes(rates.map(|rates| rates.written_bytes_per_s)),
            name.to_string(),
        ]
    });
    let columns = [
        Right("REQUESTS/S", 10),
        Right("CALLS/S", 8),
        Right("READ/S", 10),
        Right("WRITTEN/S", 10),
        Left(heading, 0),
    ];
    format!("\n{}{more}", table(1, columns, rows))
}

/// Formats the currently active operation types as a table, most frequent first.
fn operation_table(operations: &Value) -> String {
    let mut rows: Vec<OperationRow> = decode(operations).unwrap_or_default();
    rows.retain(|row| row.per_s > 0.0);
    rows.sort_by(|one, other| other.per_s.total_cmp(&one.per_s));
    let rows = rows.into_iter().map(|row| {
        let [half, most] =
            [row.latency.p50_us, row.latency.p99_us].map(|us| format!("{:.1}", us as f64 / 1000.0));
        [
            row.origin,
            row.kind,
            format!("{:.0}", row.per_s),
            size(row.bytes_per_s as u64),
            half,
            most,
        ]
    });
    let columns = [
        Left("ORIGIN", 8),
        Left("OPERATION", 12),
        Right("OPS/S", 8),
        Right("BYTES/S", 12),
        Right("P50 MS", 10),
        Right("P99 MS", 10),
    ];
    format!("\n{}", table(1, columns, rows))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_rates_are_not_zero() {
        let table = rate_table("MOUNT", [("a:/b\x1b\n", None)].into_iter(), 1);
        let row = table.lines().nth(2).unwrap();
        assert_eq!(
            Vec::from_iter(row.split_whitespace()),
            ["-", "-", "-", "-", "a:/b??"]
        );
    }

    #[test]
    fn operations_are_sorted_by_rate_without_idle_ones() {
        let row = |kind: &str, per_s: f64| {
            json!({"origin": "mount", "kind": kind, "per_s": per_s, "bytes_per_s": 0.0,
                   "meaning": "", "count": 1, "failures": 0, "success_rate": 1.0, "bytes": 0,
                "latency": {"mean_us": 0, "p90_us": 0, "max_us": 0, "p50_us": 1500, "p99_us": 9000}})
        };
        let metrics = json!({"operations": [row("read", 1.0), row("write", 7.0), row("mkdir", 0.0)]});
        let table = operation_table(&metrics["operations"]);
        let kinds: Vec<&str> = table
            .lines()
            .skip(2)
            .filter_map(|line| line.split_whitespace().nth(1))
            .collect();
        assert_eq!(kinds, ["write", "read"], "{table}");
        assert!(table.contains(" 1.5 "), "{table}");
    }
}
