//! The bodies of `/settings`. Their fields and schemas are derived from [`Setting::ALL`].

use quorumfs_proto::settings::{ClusterSettings, Setting, Values};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::openapi::schema::{AdditionalProperties, Schema, Type};
use utoipa::openapi::{ObjectBuilder, RefOr};
use utoipa::{PartialSchema, ToSchema};

/// The values of all settings, by name.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClusterSettingsView(pub Map<String, Value>);

impl From<ClusterSettings> for ClusterSettingsView {
    fn from(settings: ClusterSettings) -> ClusterSettingsView {
        ClusterSettingsView(Map::from_iter(Setting::ALL.iter().map(|&setting| {
            let definition = setting.definition();
            let number = settings.get(setting);
            let value = match definition.values {
                Values::Switch => Value::from(settings.is_on(setting)),
                Values::Number { .. } => Value::from(number),
                Values::Choice(words) => Value::from(words.get(number as usize).copied()),
            };
            (definition.name.to_string(), value)
        })))
    }
}

/// The new values of some settings, by name.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClusterSettingsChange(pub Map<String, Value>);

impl ClusterSettingsChange {
    /// Returns the settings with their new values.
    ///
    /// # Errors
    /// A message about the first unknown name or invalid value.
    pub fn validate(&self) -> Result<Vec<(Setting, u32)>, String> {
        if self.0.is_empty() {
            return Err("the body must have at least one setting".to_string());
        }
        let validate = |(name, value): (&String, &Value)| {
            let setting = Setting::named(name)?;
            let values = setting.definition().values;
            let number = match values {
                Values::Switch => value.as_bool().map(u32::from),
                Values::Number { .. } => value.as_u64().and_then(|number| number.try_into().ok()),
                Values::Choice(words) => (0..)
                    .zip(words)
                    .find_map(|(at, word)| (value == word).then_some(at)),
            };
            match number {
                Some(number) if values.contains(number) => Ok((setting, number)),
                _ => Err(format!("{name} must be {values}, not {value}")),
            }
        };
        self.0.iter().map(validate).collect()
    }
}

/// Returns the schema of an object with an optional field for each setting.
fn object_schema() -> ObjectBuilder {
    Setting::ALL.iter().fold(ObjectBuilder::new(), |object, setting| {
        let definition = setting.definition();
        let field = ObjectBuilder::new().description(Some(definition.description));
        let field = match definition.values {
            Values::Switch => field.schema_type(Type::Boolean),
            Values::Number { min, max } => field
                .schema_type(Type::Integer)
                .minimum(Some(min))
                .maximum(Some(max)),
            Values::Choice(words) => field
                .schema_type(Type::String)
                .enum_values(Some(words.iter().copied())),
        };
        object.property(definition.name, field)
    })
}

impl PartialSchema for ClusterSettingsView {
    fn schema() -> RefOr<Schema> {
        let names = Setting::ALL.iter().map(|setting| setting.definition().name);
        names
            .fold(object_schema(), ObjectBuilder::required)
            .description(Some("The settings of the cluster."))
            .into()
    }
}

impl ToSchema for ClusterSettingsView {}

impl PartialSchema for ClusterSettingsChange {
    fn schema() -> RefOr<Schema> {
        object_schema()
            .description(Some(
                "The settings to change, at least one. The others keep their values.",
            ))
            .min_properties(Some(1))
            .additional_properties(Some(AdditionalProperties::FreeForm(false)))
            .into()
    }
}

impl ToSchema for ClusterSettingsChange {}
