//! Which releases work together, and the one refusal that all others get.
//!
//! A node works with the programs of its own release and of the previous one. Nodes are recognized by their
//! feature level ([`level::OLDEST`](crate::level::OLDEST)), and mounts by their version. Stored data of every
//! release stays readable, which is not decided here.

use std::fmt::Display;

/// The version of the previous release.
pub const OLDEST: &str = "0.6.0";

/// Whether a mount of this `version` may open a session. The first release did not report its version.
pub fn is_supported(version: Option<&str>) -> bool {
    version.is_some_and(|version| numbers(version).ge(numbers(OLDEST)))
}

/// Whether a mount of this `version` applies [`crate::rules::team`] to the changes that it defers. `apply`
/// depends on this.
pub fn predicts_team_folders(version: Option<&str>) -> bool {
    version.is_some_and(|version| numbers(version).ge(numbers("0.7.0")))
}

fn numbers(version: &str) -> impl Iterator<Item = u32> {
    version.split(['.', '-', '+']).map_while(|part| part.parse().ok())
}

/// Tells the user that `program` is too old, and what to do.
pub fn refusal(program: impl Display) -> String {
    let own = env!("CARGO_PKG_VERSION");
    format!(
        "{program} runs a release before {OLDEST}, which {own} does not work with: upgrade its machine to {own} and \
         start it again. To upgrade a whole cluster, go through {OLDEST}, or unmount and stop all nodes first"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_compare_by_number() {
        for version in [OLDEST, "0.10.0", "1.0.0-rc.1", env!("CARGO_PKG_VERSION")] {
            assert!(is_supported(Some(version)), "{version}");
        }
        for version in [None, Some("0.5.9"), Some(""), Some("next")] {
            assert!(!is_supported(version), "{version:?}");
        }
    }
}
