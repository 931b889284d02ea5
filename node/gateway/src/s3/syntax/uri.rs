//! Percent-encoding and query parameters.
//!
//! Invariant: a query is decoded once, and a name occurs at most once in it, so signatures and handlers see
//! the same parameters.

use std::collections::BTreeMap;
use std::str::FromStr;

use percent_encoding::percent_encode;

use super::error::{Code, S3Error};
use crate::files::path::{COMPONENT, percent_decoded};

pub use crate::files::path::encode_path;

/// The maximum and default number of keys, parts or uploads in a response.
pub const PAGE_MAX: usize = 1000;

/// Like [`encode_path`], but also encodes slashes.
pub fn encode_component(text: &str) -> String {
    percent_encode(text.as_bytes(), COMPONENT).to_string()
}

/// Decodes percent-encoded UTF-8.
pub fn decode(text: &str) -> Result<String, S3Error> {
    let decoded = percent_decoded(text)
        .ok()
        .and_then(|bytes| String::from_utf8(bytes).ok());
    decoded.ok_or_else(|| {
        Code::InvalidURI.because("the URL is not percent-encoded UTF-8; a literal '%' is written %25")
    })
}

/// The decoded parameters of a query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parameters(BTreeMap<String, String>);

impl Parameters {
    /// Parses the part of a URL after the question mark.
    pub fn parse(query: &str) -> Result<Parameters, S3Error> {
        let mut parameters = BTreeMap::new();
        for pair in query.replace('+', " ").split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            if parameters.insert(decode(name)?, decode(value)?).is_some() {
                return Err(
                    Code::InvalidArgument.because(format!("the parameter {name} occurs more than once"))
                );
            }
        }
        Ok(Parameters(parameters))
    }

    /// Returns the value of a parameter, which is empty if the query has only its name.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns the value of a parameter, which is empty if it is absent.
    pub fn text(&self, name: &str) -> &str {
        self.get(name).unwrap_or_default()
    }

    /// Returns the value of a parameter, unless it is empty.
    pub fn given(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|value| !value.is_empty())
    }

    /// Returns the number of entries that a parameter requests for a page.
    pub fn page_size(&self, name: &str) -> Result<usize, S3Error> {
        Ok(self.number(name)?.unwrap_or(PAGE_MAX).min(PAGE_MAX))
    }

    /// Whether the parameter is present.
    pub fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns the value of a numeric parameter.
    pub fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, S3Error> {
        let number = self.get(name).map(str::parse).transpose();
        number.map_err(|_| {
            Code::InvalidArgument.because(format!("{name} is not an integer, or is out of range"))
        })
    }

    /// Returns all names with their values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}
