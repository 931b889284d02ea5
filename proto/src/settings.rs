//! The settings that apply to a whole cluster.
//!
//! A setting is a variant of [`Setting`] with a [`Definition`]. The metadata, the grants of write leases,
//! `/settings` and `quorumfs settings` all work from that definition, so a new setting changes only this
//! file, [`crate::level`] and the code that obeys it.
//!
//! Invariant: a setting's position and default never change. The position identifies it in the log, in the
//! metadata and on the wire, and the default stands in wherever it was never set or a peer does not know it.

use serde::{Deserialize, Serialize};

use crate::durability::{Durability, WriteBackSettings};
use crate::level;

const SESSION_TIMEOUT_S: u32 = (crate::limits::SESSION_TIMEOUT_MS / 1000) as u32;

/// Declares [`Setting`], so that no variant can be missing from [`Setting::ALL`]. The comment is the
/// description that users see.
macro_rules! settings {
    ($($(#[doc = $description:literal])+ $variant:ident { $($field:ident: $value:expr),+ $(,)? })+) => {
        /// A setting of the cluster.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        pub enum Setting {
            $($(#[doc = $description])+ $variant,)+
        }

        impl Setting {
            /// All settings, in the order of their positions.
            pub const ALL: &[Setting] = &[$(Setting::$variant),+];

            /// Returns the name, the valid values and the default.
            pub fn definition(self) -> Definition {
                match self {
                    $(Setting::$variant => Definition {
                        description: concat!($($description),+).trim_ascii_start(),
                        $($field: $value),+
                    },)+
                }
            }
        }
    };
}

// Append, never reorder.
settings! {
    /// The mode of later mounts that have no `durability` option.
    Durability {
        name: "durability",
        values: Values::Choice(&["close", "fsync"]),
        default: Durability::Close as u32,
        level: level::DURABILITY,
    }
    /// How many seconds other clients wait for an unresponsive mount.
    EvictionS {
        name: "eviction_s",
        values: Values::Number {
            min: *WriteBackSettings::EVICTION_S.start(),
            max: *WriteBackSettings::EVICTION_S.end(),
        },
        default: WriteBackSettings::UPGRADED.eviction_s,
        level: level::WRITE_LEASES,
    }
    /// Whether mounts may defer small O_APPEND writes.
    DeferAppends { name: "defer_appends", values: Values::Switch, default: 0, level: level::WRITE_LEASES }
    /// Whether mounts may defer O_TRUNC together with the new data.
    DeferRewrites { name: "defer_rewrites", values: Values::Switch, default: 0, level: level::REWRITES }
    /// Whether mounts may defer changes of extended attributes.
    DeferXattrs { name: "defer_xattrs", values: Values::Switch, default: 1, level: level::SETTINGS }
    /// How many seconds the locks of an unresponsive mount last, but at least until its eviction.
    LockTimeoutS {
        name: "lock_timeout_s",
        values: Values::Number { min: *WriteBackSettings::EVICTION_S.start(), max: SESSION_TIMEOUT_S },
        default: SESSION_TIMEOUT_S,
        level: level::SHARES,
    }
}

impl Setting {
    /// Returns the setting with this name.
    ///
    /// # Errors
    /// A message that lists the known names.
    pub fn named(name: &str) -> Result<Setting, String> {
        let names = Vec::from_iter(Setting::ALL.iter().map(|setting| setting.definition().name));
        match names.iter().position(|known| *known == name) {
            Some(position) => Ok(Setting::ALL[position]),
            None => Err(format!(
                "there is no setting {name:?}; the settings are {}",
                names.join(", ")
            )),
        }
    }
}

/// The properties of a [`Setting`].
#[derive(Clone, Copy, Debug)]
pub struct Definition {
    /// The name in the REST API and in the command.
    pub name: &'static str,
    /// One sentence for users.
    pub description: &'static str,
    /// The valid values.
    pub values: Values,
    /// The value in a cluster that has never stored one, which must be the behavior from before the setting
    /// existed.
    pub default: u32,
    /// The feature level from which the setting can be changed.
    pub level: u32,
}

/// The valid values of a setting, and their representation as a number.
#[derive(Clone, Copy, Debug, derive_more::Display)]
pub enum Values {
    /// 0 for off and 1 for on.
    #[display("true or false")]
    Switch,
    /// A number.
    #[display("a whole number between {min} and {max}")]
    Number {
        /// The minimum.
        min: u32,
        /// The maximum.
        max: u32,
    },
    /// The position of one of these words.
    #[display("{}", _0.join(" or "))]
    Choice(&'static [&'static str]),
}

impl Values {
    /// Whether `value` is valid.
    pub fn contains(self, value: u32) -> bool {
        match self {
            Values::Switch => value <= 1,
            Values::Number { min, max } => (min..=max).contains(&value),
            Values::Choice(words) => (value as usize) < words.len(),
        }
    }
}

/// The values of all settings. They are encoded as a list, which is shorter from an older peer and longer
/// from a newer one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "Vec<u32>", into = "Vec<u32>")]
pub struct ClusterSettings([u32; Setting::ALL.len()]);

impl ClusterSettings {
    /// Combines the settings that have rows and queries of their own, because they predate
    /// [`level::SETTINGS`].
    pub fn from_older(
        durability: Durability,
        write_back: WriteBackSettings,
        defers_rewrites: bool,
    ) -> ClusterSettings {
        ClusterSettings::default()
            .with(Setting::Durability, durability as u32)
            .with(Setting::EvictionS, write_back.eviction_s)
            .with(Setting::DeferAppends, write_back.defers_appends.into())
            .with(Setting::DeferRewrites, defers_rewrites.into())
    }

    /// Returns the value of a setting.
    pub fn get(self, setting: Setting) -> u32 {
        self.0[setting as usize]
    }

    /// Whether a switch is on.
    pub fn is_on(self, setting: Setting) -> bool {
        self.get(setting) != 0
    }

    /// Returns the settings with one value replaced.
    #[must_use]
    pub fn with(mut self, setting: Setting, value: u32) -> ClusterSettings {
        self.0[setting as usize] = value;
        self
    }
}

impl Default for ClusterSettings {
    fn default() -> ClusterSettings {
        ClusterSettings::from(Vec::new())
    }
}

impl From<Vec<u32>> for ClusterSettings {
    fn from(values: Vec<u32>) -> ClusterSettings {
        ClusterSettings(std::array::from_fn(|position| {
            let default = Setting::ALL[position].definition().default;
            values.get(position).copied().unwrap_or(default)
        }))
    }
}

impl From<ClusterSettings> for Vec<u32> {
    fn from(settings: ClusterSettings) -> Vec<u32> {
        settings.0.to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_positions_and_defaults_stay() {
        let released = [
            ("durability", 0),
            ("eviction_s", 15),
            ("defer_appends", 0),
            ("defer_rewrites", 0),
            ("defer_xattrs", 1),
            ("lock_timeout_s", 60),
        ];
        let defined = Setting::ALL.iter().map(|setting| setting.definition());
        assert_eq!(Vec::from_iter(defined.map(|it| (it.name, it.default))), released);
    }

    #[test]
    fn lists_of_other_versions_decode() {
        let older = ClusterSettings::from(vec![1]);
        assert_eq!(older, ClusterSettings::default().with(Setting::Durability, 1));
        let newer = ClusterSettings::from(vec![1; Setting::ALL.len() + 3]);
        assert_eq!(Vec::from(newer), vec![1; Setting::ALL.len()]);
    }
}
