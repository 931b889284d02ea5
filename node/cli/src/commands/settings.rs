//! `quorumfs settings`: shows or changes the settings of the cluster.
//!
//! The node validates names and values, so this command also handles the settings of a later release.

use clap::Args;
use quorumfs_api::endpoints::{ChangeSettings, GetSettings};
use quorumfs_api::settings::ClusterSettingsChange;
use quorumfs_api_client::Node;
use quorumfs_local::output::Column::Left;
use quorumfs_local::output::{print, print_json, table};
use quorumfs_proto::settings::Setting;
use serde_json::{Value, json};

use crate::values::parse_yes_or_no;

#[derive(Debug, Args)]
pub struct SettingsArgs {
    /// The settings to change. Either all of them change, or none.
    #[arg(value_name = "NAME=VALUE", value_parser = parse_setting)]
    pub changes: Vec<(String, serde_json::Value)>,
}

/// Applies `changes`, and shows the resulting settings.
pub fn run(node: &Node, changes: &[(String, Value)], json: bool) -> anyhow::Result<()> {
    if !changes.is_empty() {
        node.call(ChangeSettings {
            body: &ClusterSettingsChange(changes.iter().cloned().collect()),
        })?;
    }
    let settings = node.call(GetSettings)?;
    if json {
        print_json(json!(settings));
        return Ok(());
    }
    let rows = settings.0.into_iter().map(|(name, value)| {
        let meaning = Setting::named(&name).map_or("", |setting| setting.definition().description);
        let value = value.as_str().map_or_else(|| value.to_string(), String::from);
        [name, value, meaning.to_string()]
    });
    let columns = ["SETTING", "VALUE", "MEANING"].map(|heading| Left(heading, 0));
    print(&table(2, columns, rows));
    Ok(())
}

fn parse_setting(text: &str) -> Result<(String, serde_json::Value), &'static str> {
    let (name, value) = text
        .split_once('=')
        .ok_or("expected NAME=VALUE, such as eviction_s=30")?;
    let value = match parse_yes_or_no(value) {
        Ok(switch) => switch.into(),
        Err(_) => value.parse().unwrap_or_else(|_| value.into()),
    };
    Ok((name.replace('-', "_"), value))
}
