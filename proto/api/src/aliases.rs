//! Keeps the JSON names of earlier releases working. Reports use the standard names, and this module adds the
//! released ones beside them, both in responses and in the OpenAPI document. For a client, it does the
//! reverse.
//!
//! Names are matched at any depth, so this must not be applied to JSON whose keys come from users.

use serde_json::Value;

/// Renamed fields with unchanged values, as (standard, released).
const FIELDS: &[(&str, &str)] = &[
    ("certificate_expires_unix_s", "certificate_ends_unix_s"),
    ("chunks_checked", "chunks_looked_at"),
    ("corrupt_replicas", "corrupt_copies"),
    ("excess_chunks", "surplus_chunks"),
    ("expiring_certificates", "ending_certificates"),
    ("failed_replicas", "failed_copies"),
    ("files_quarantined", "files_set_aside"),
    ("has_space", "has_room"),
    ("last_scrub_pass_chunks", "last_coverage_chunks"),
    ("last_scrub_pass_duration_ms", "last_coverage_duration_ms"),
    ("last_scrub_pass_unix_ms", "last_coverage_unix_ms"),
    ("lost_permanently", "lost_for_ever"),
    ("not_participating", "aside"),
    ("own_failed_replicas", "own_failed_copies"),
    ("own_replica", "own_copy"),
    ("peer_replica", "peer_copy"),
    ("peers_unreachable", "peers_away"),
    ("referenced", "named"),
    ("referenced_bytes", "named_bytes"),
    ("referenced_chunks", "named_chunks"),
    ("repaired_replicas", "repaired_copies"),
    ("replica_count", "copies"),
    ("replica_results", "copies"),
    ("report", "says"),
    ("requested_unix_ms", "asked_unix_ms"),
    ("scrub_pass_began_unix_ms", "coverage_began_unix_ms"),
    ("scrub_pass_seconds", "coverage_seconds"),
    ("scrub_pass_seconds_to_go", "coverage_seconds_to_go"),
    ("scrub_passes_completed", "coverages_completed"),
];
/// Renamed fields and schemas that contain the cluster state. Their aliases use the released [`STATES`] and
/// schemas.
const HEALTH: &[(&str, &str)] = &[
    ("health", "judgement"),
    ("indicators", "standing"),
    ("ClusterHealth", "Judgement"),
    ("ClusterHealthState", "ClusterState"),
    ("ClusterIndicators", "Standing"),
];
const STATES: &[(&str, &str)] = &[
    ("healthy", "well"),
    ("degraded", "attention"),
    ("unavailable", "stopped"),
];

/// Returns `json` with the released name beside each standard name.
pub fn with_aliases(mut json: Value) -> Value {
    add(&mut json, "");
    json
}

/// Adds the aliases within `json`, which is the value of the key `parent`.
fn add(json: &mut Value, parent: &str) {
    match json {
        Value::Object(object) => {
            object.iter_mut().for_each(|(key, value)| add(value, key));
            for names @ (standard, released) in FIELDS.iter().chain(HEALTH) {
                if let Some(mut alias) = object.get(*standard).cloned() {
                    if HEALTH.contains(names) {
                        use_released_states(&mut alias, "");
                    }
                    if parent == "properties" {
                        alias["deprecated"] = true.into();
                    }
                    object.insert(released.to_string(), alias);
                }
            }
        }
        Value::Array(required) if parent == "required" => {
            for (standard, released) in FIELDS.iter().chain(HEALTH) {
                if required.contains(&(*standard).into()) && !required.contains(&(*released).into()) {
                    required.push((*released).into());
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| add(item, "")),
        _ => {}
    }
}

/// Replaces state names and schema references with their released forms. Other text, such as the name of a
/// zone, stays.
fn use_released_states(json: &mut Value, parent: &str) {
    match json {
        Value::Object(object) => object
            .iter_mut()
            .for_each(|(key, value)| use_released_states(value, key)),
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| use_released_states(item, parent)),
        Value::String(text) if matches!(parent, "state" | "enum" | "$ref") => {
            let name = text.trim_start_matches("#/components/schemas/");
            if let Some((standard, released)) = STATES.iter().chain(HEALTH).find(|names| names.0 == name) {
                *text = text.replace(standard, released);
            }
        }
        _ => {}
    }
}

/// Adds the standard names to the response of a node that sends only the released ones.
pub(crate) fn add_standard_names(json: &mut Value) {
    match json {
        Value::Object(object) => {
            object.values_mut().for_each(add_standard_names);
            for (standard, released) in FIELDS.iter().chain(HEALTH) {
                if let Some(value) = object.get(*released).cloned() {
                    object.entry(*standard).or_insert(value);
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(add_standard_names),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_the_cluster_state_is_translated() {
        for (state, released) in [
            ("healthy", "well"),
            ("degraded", "attention"),
            ("unavailable", "stopped"),
        ] {
            let same = json!({"state": state, "survives": {"critical_zones": [state]}});
            let report = with_aliases(json!({"health": same, "replica_results": [same]}));
            assert_eq!(report["judgement"]["state"], released);
            assert_eq!(report["judgement"]["survives"], same["survives"]);
            assert_eq!((&report["health"], &report["copies"][0]), (&same, &same));
        }
    }
}
