//! The tags of an object, as a header, as a document and in its record.
//!
//! They are stored among the headers of the record, under a name that is never sent. Snapshots, restores,
//! backups and unfinished uploads therefore keep them like any other metadata.

use std::collections::BTreeMap;

use quorumfs_proto::codec;
use quorumfs_proto::object::ObjectRecord;

use super::error::{Code, S3Error};
use super::uri::{decode, encode_component};
use super::xml::{Element, Xml};

/// The header with which an upload sets tags.
pub const HEADER: &str = "x-amz-tagging";
const STORED_NAME: &str = "tags";
const TAGS_MAX: usize = 10;
const KEY_CHARACTERS_MAX: usize = 128;
const VALUE_CHARACTERS_MAX: usize = 256;
/// The maximum size of all keys and values, which leaves room for the other metadata in a record.
const BYTES_MAX: usize = 6 << 10;

/// A valid set of tags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tags(BTreeMap<String, String>);

impl Tags {
    /// Parses the value of [`HEADER`], which is encoded like a query.
    pub fn from_header(text: &str) -> Result<Tags, S3Error> {
        let mut tags = Tags::default();
        let text = text.replace('+', " ");
        let invalid = |_| Code::InvalidArgument.because(format!("{HEADER} must be percent-encoded UTF-8"));
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            tags.add(&decode(key).map_err(invalid)?, &decode(value).map_err(invalid)?)?;
        }
        Ok(tags)
    }

    /// Reads a `Tagging` document.
    pub fn from_document(document: &Element) -> Result<Tags, S3Error> {
        document.required("TagSet")?;
        let mut tags = Tags::default();
        for tag in document.all("TagSet").flat_map(|set| set.all("Tag")) {
            tags.add(tag.required("Key")?, tag.required("Value")?)?;
        }
        Ok(tags)
    }

    fn add(&mut self, key: &str, value: &str) -> Result<(), S3Error> {
        let is_text = |text: &str| {
            !text.contains(|one: char| one.is_control() || matches!(one, '\u{fffe}' | '\u{ffff}'))
        };
        let rule = if !(1..=KEY_CHARACTERS_MAX).contains(&key.chars().count()) {
            format!("the key of a tag must have 1 to {KEY_CHARACTERS_MAX} characters")
        } else if value.chars().count() > VALUE_CHARACTERS_MAX {
            format!("the value of a tag must have at most {VALUE_CHARACTERS_MAX} characters")
        } else if !is_text(key) || !is_text(value) {
            "a tag must not contain control characters".to_string()
        } else if self.0.insert(key.into(), value.into()).is_some() {
            format!("the tag '{key}' occurs more than once")
        } else if self.0.len() > TAGS_MAX {
            format!("an object can have at most {TAGS_MAX} tags")
        } else if self
            .0
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum::<usize>()
            > BYTES_MAX
        {
            format!("the tags must not exceed {BYTES_MAX} bytes in total")
        } else {
            return Ok(());
        };
        Err(Code::InvalidTag.because(rule))
    }

    /// Returns the tags in `record`.
    pub fn of(record: Option<&ObjectRecord>) -> Tags {
        let mut headers = record.iter().flat_map(|record| &record.headers);
        let stored = headers.find(|(name, _)| name == STORED_NAME);
        Tags(
            stored
                .and_then(|(_, value)| codec::decode(value).ok())
                .unwrap_or_default(),
        )
    }

    /// Replaces the tags in `record`.
    pub fn store(&self, record: &mut ObjectRecord) {
        record.headers.retain(|(name, _)| name != STORED_NAME);
        if !self.0.is_empty() {
            record.headers.push((STORED_NAME.into(), codec::encode(&self.0)));
        }
    }

    /// Returns the number of tags.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the value of [`HEADER`] for these tags.
    pub fn header(&self) -> String {
        let pair = |(key, value): (&String, &String)| {
            format!("{}={}", encode_component(key), encode_component(value))
        };
        Vec::from_iter(self.0.iter().map(pair)).join("&")
    }

    /// Returns the `Tagging` document.
    pub fn document(&self) -> Xml {
        let mut xml = Xml::new("Tagging");
        xml.open("TagSet");
        for (key, value) in &self.0 {
            xml.open("Tag").text("Key", key).text("Value", value).close();
        }
        xml
    }
}
