//! The policy of a form upload: a JSON document, signed by the application, that restricts the fields and the
//! size of the file.
//!
//! Invariant: every field must be named by a condition, and so must the bucket. Whoever holds a form can
//! therefore choose only what the application has left open.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::Deserialize;
use serde_json::Value;

use super::error::{Code, S3Error};

/// The fields that need no condition, besides those that begin with `x-ignore-`.
const EXEMPT: [&str; 4] = ["awsaccesskeyid", "policy", "signature", "x-amz-signature"];

/// A well-formed policy.
#[derive(Debug)]
pub struct Policy {
    expires_s: i64,
    conditions: Vec<Condition>,
    /// The permitted sizes of the file.
    pub sizes: RangeInclusive<u64>,
}

#[derive(Debug)]
struct Condition {
    /// The lowercase name of the field.
    field: String,
    text: String,
    is_prefix: bool,
}

#[derive(Deserialize)]
struct Document {
    expiration: String,
    conditions: Vec<Value>,
}

impl Policy {
    /// Parses the field `policy`. serde_json limits the nesting to 128 levels.
    pub fn parse(encoded: &str) -> Result<Policy, S3Error> {
        let json = BASE64_STANDARD.decode(encoded.replace(['\r', '\n'], ""));
        let json = json.map_err(|_| invalid("it must be Base64"))?;
        let document: Document = serde_json::from_slice(&as_strict_json(&json)).map_err(invalid)?;
        let expiration = document.expiration.parse::<jiff::Timestamp>();
        let mut policy = Policy {
            expires_s: expiration
                .map_err(|_| invalid("its expiration must be a time such as 2027-01-31T23:59:59Z"))?
                .as_second(),
            conditions: Vec::new(),
            sizes: 0..=u64::MAX,
        };
        for condition in &document.conditions {
            policy.add(condition).ok_or_else(|| {
                invalid(format!(
                    r#"the condition {condition} is none of {{"FIELD": "TEXT"}}, ["eq", "$FIELD", "TEXT"], ["starts-with", "$FIELD", "TEXT"] and ["content-length-range", MIN, MAX]"#
                ))
            })?;
        }
        Ok(policy)
    }

    fn add(&mut self, condition: &Value) -> Option<()> {
        let (field, text, is_prefix) = match condition {
            Value::Object(pairs) if pairs.len() == 1 => {
                let (field, text) = pairs.iter().next()?;
                (field.as_str(), text, false)
            }
            _ => {
                let [test, first, second] = &condition.as_array()?[..] else {
                    return None;
                };
                let is_prefix = match test.as_str()?.to_ascii_lowercase().as_str() {
                    "content-length-range" => {
                        let size = |value: &Value| value.as_u64().or_else(|| value.as_str()?.parse().ok());
                        self.sizes =
                            size(first)?.max(*self.sizes.start())..=size(second)?.min(*self.sizes.end());
                        return Some(());
                    }
                    "eq" => false,
                    "starts-with" => true,
                    _ => return None,
                };
                (first.as_str()?.strip_prefix('$')?, second, is_prefix)
            }
        };
        self.conditions.push(Condition {
            field: field.to_ascii_lowercase(),
            text: match text {
                Value::Number(number) => number.to_string(),
                text => text.as_str()?.to_string(),
            },
            is_prefix,
        });
        Some(())
    }

    /// Checks the fields of a form, which include `bucket`, at the Unix time `now_s`. `expand` inserts the
    /// name of the file.
    pub fn check(
        &self,
        fields: &BTreeMap<String, String>,
        expand: impl Fn(&str) -> Option<String>,
        now_s: i64,
    ) -> Result<(), S3Error> {
        let denied = |reason: String| {
            Err(Code::AccessDenied.because(format!("the form violates its policy: {reason}")))
        };
        if now_s > self.expires_s {
            return denied("it has expired; ask for a new one".into());
        }
        for Condition {
            field,
            text,
            is_prefix,
        } in &self.conditions
        {
            let value = fields.get(field).map_or("", String::as_str);
            let is_met = match (is_prefix, field.as_str()) {
                // Browsers use the last of several types.
                (true, "content-type") => value.split(',').all(|one| one.trim_start().starts_with(text)),
                (true, _) => value.starts_with(text),
                (false, _) => expand(text).as_deref() == Some(value),
            };
            if !is_met {
                let test = if *is_prefix { "begin with" } else { "be" };
                return denied(format!("the field {field} must {test} '{text}'"));
            }
        }
        let is_named = |name: &str| self.conditions.iter().any(|condition| condition.field == name);
        let is_exempt = |name: &str| EXEMPT.contains(&name) || name.starts_with("x-ignore-");
        match fields.keys().find(|name| !is_exempt(name) && !is_named(name)) {
            Some(name) => denied(format!("no condition names the field {name}")),
            None => Ok(()),
        }
    }
}

/// Rewrites what AWS accepts beyond JSON: a comma after the last element of a list or an object, and the
/// escapes `\$` and `\v`.
fn as_strict_json(policy: &[u8]) -> Vec<u8> {
    let mut json = Vec::with_capacity(policy.len());
    let mut bytes = policy.iter();
    let mut is_in_string = false;
    while let Some(&byte) = bytes.next() {
        match byte {
            b'\\' if is_in_string => match bytes.next() {
                Some(b'$') => json.push(b'$'),
                Some(b'v') => json.extend(br"\u000b"),
                escaped => json.extend([byte].iter().chain(escaped)),
            },
            // A space keeps the positions in error messages right.
            b',' if !is_in_string && matches!(bytes.as_slice().trim_ascii_start(), [b']' | b'}', ..]) => {
                json.push(b' ')
            }
            _ => {
                is_in_string ^= byte == b'"';
                json.push(byte);
            }
        }
    }
    json
}

fn invalid(reason: impl std::fmt::Display) -> S3Error {
    Code::InvalidPolicyDocument.because(format!("the policy is invalid: {reason}"))
}
