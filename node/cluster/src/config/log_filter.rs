//! Checks the setting `--log`, and keeps filters working that name modules by their earlier paths.
//!
//! The table of earlier paths is frozen as of version 0.3.0. A module that moves keeps its released log
//! target instead, by passing it as `target:` to its log calls. Every released filter then selects it without
//! a new entry.

/// The log targets that were renamed up to version 0.3.0, each with its name since then.
const MOVED: [(&str, &str); 16] = [
    (
        "quorumfs_metadata::database",
        "quorumfs_metadata::store::database",
    ),
    ("quorumfs_node_core", "quorumfs_node_cluster"),
    (
        "quorumfs_node_core::call_stream",
        "quorumfs_node_leader::call_stream",
    ),
    (
        "quorumfs_node_core::connection_info",
        "quorumfs_node_leader::connection_info",
    ),
    ("quorumfs_node_core::disks", "quorumfs_node_storage"),
    (
        "quorumfs_node_core::integrity::repair::metadata",
        "quorumfs_node_cluster::integrity::repair",
    ),
    ("quorumfs_node_core::leader", "quorumfs_node_leader"),
    ("quorumfs_node_core::observe", "quorumfs_node_status"),
    (
        "quorumfs_node_core::observe::clock",
        "quorumfs_node_cluster::clock",
    ),
    (
        "quorumfs_node_core::observe::clock::command_clock",
        "quorumfs_node_cluster::command_clock",
    ),
    (
        "quorumfs_node_core::observe::health",
        "quorumfs_node_cluster::health",
    ),
    (
        "quorumfs_node_core::private_files",
        "quorumfs_node_storage::private_files",
    ),
    (
        "quorumfs_node_gateway::files::archive",
        "quorumfs_node_gateway::rest::archive",
    ),
    ("quorumfs_node_gateway::files::s3", "quorumfs_node_gateway::s3"),
    (
        "quorumfs_node_gateway::files::snapshots::send",
        "quorumfs_node_gateway::backup::send",
    ),
    (
        "quorumfs_node_gateway::s3::error",
        "quorumfs_node_gateway::s3::syntax::error",
    ),
];

/// Returns `filter`, preceded by directives that select the same modules under their present targets.
pub fn with_moved_modules(filter: &str) -> String {
    let mut directives = Vec::from_iter(
        filter
            .split(',')
            .map(str::trim)
            .map(|directive| directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()))),
    );
    // Of two directives for one path the later wins, and that must be the one that was more specific.
    directives.sort_by_key(|(target, _)| target.len());
    let mut added = String::new();
    for (target, rest) in directives {
        for (old, new) in MOVED {
            // A target matches every path that begins with it.
            if let Some(below) = target.strip_prefix(old) {
                added += &format!("{new}{below}{rest},");
            } else if old.starts_with(target) && !new.starts_with(target) {
                added += &format!("{new}{rest},");
            }
        }
    }
    added + filter
}

/// Validates a log filter. `EnvFilter` treats an unknown word as a module name. That is useful next to a
/// level, but on its own the word is probably a mistyped level, and would silence the log.
pub(super) fn check_log_filter(filter: &str) -> Result<(), String> {
    let parts: Vec<&str> = filter.split(',').map(str::trim).collect();
    let is_level = |part: &str| part.parse::<tracing::level_filters::LevelFilter>().is_ok();
    let is_word = |part: &str| part.bytes().all(|byte| byte.is_ascii_alphabetic());
    let has_level = parts.iter().any(|part| is_level(part) || part.contains('='));
    let mistyped = parts.iter().find(|part| is_word(part) && !is_level(part));
    if let Some(word) = mistyped.filter(|word| !has_level && **word != "openraft") {
        return Err(format!(
            "{word:?} is not a level: error, warn, info, debug, trace or off"
        ));
    }
    match tracing_subscriber::EnvFilter::try_new(filter) {
        Ok(_) => Ok(()),
        Err(error) => Err(format!("{filter:?} is not a filter: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};
    use tracing_subscriber::layer::SubscriberExt as _;

    #[test]
    fn earlier_module_paths_still_select() {
        for (filter, expected) in [
            ("info", [false; 3]),
            ("quorumfs_node=debug", [true; 3]),
            ("info,quorumfs_node_core", [true; 3]),
            ("quorumfs_node_core::leader::reb=debug", [true, false, false]),
            ("quorumfs_node_core::observe=debug", [false, true, false]),
            (
                "quorumfs_node_core::disks=off,quorumfs_node_core=debug",
                [true, true, false],
            ),
            (
                "quorumfs_node_core=debug,quorumfs_node_leader=info",
                [false, true, true],
            ),
        ] {
            let layer = tracing_subscriber::EnvFilter::new(super::with_moved_modules(filter));
            let _guard = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer));
            let selected = [
                enabled!(target: "quorumfs_node_leader::rebalance", Level::DEBUG),
                enabled!(target: "quorumfs_node_cluster::health", Level::DEBUG),
                enabled!(target: "quorumfs_node_storage::mover", Level::DEBUG),
            ];
            assert_eq!(selected, expected, "{filter}");
        }
    }
}
