//! `quorumfs settings`: shows or changes the settings of the cluster.
//!
//! The node validates names and values, so this command also handles the settings of a later release.

use quorumfs_api::settings::{ClusterSettingsChange, ClusterSettingsView};
use quorumfs_proto::settings::Setting;
use serde_json::{Value, json};

use crate::node::Node;
use crate::output::Column::Fit;
use crate::output::{print, say, table};

/// Applies `changes`, and shows the resulting settings.
pub fn run(node: &Node, changes: &[(String, Value)], json: bool) -> anyhow::Result<()> {
    if !changes.is_empty() {
        node.put(
            "/settings",
            &ClusterSettingsChange(changes.iter().cloned().collect()),
        )?;
    }
    let settings: ClusterSettingsView = node.get("/settings")?;
    if json {
        say!("{}", json!(settings));
        return Ok(());
    }
    let rows = settings.0.into_iter().map(|(name, value)| {
        let meaning = Setting::named(&name).map_or("", |setting| setting.definition().description);
        let value = value.as_str().map_or_else(|| value.to_string(), String::from);
        [name, value, meaning.to_string()]
    });
    let columns = ["SETTING", "VALUE", "MEANING"].map(|heading| Fit(heading, 0));
    print(&table(2, columns, rows));
    Ok(())
}
