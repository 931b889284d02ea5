//! Form uploads: decodes a `multipart/form-data` body, and turns its fields into the key and the headers of
//! an upload.
//!
//! The fields precede the file, and are read before anything is authenticated, so they are limited to
//! [`FIELDS_BYTES_MAX`]. The file is streamed, and whatever follows it is ignored.
//!
//! The crate `multer` does not fit: it cannot limit what precedes the file without limiting the file, buffers
//! all input that is ready, and searches incomplete headers from their start for every frame.
//!
//! Invariant: the result does not depend on how the body is split into frames.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use bytes::{Buf as _, Bytes, BytesMut};
use memchr::memmem;

use super::error::{Code, S3Error};
use super::key::Key;
use super::object_headers::is_upload_header;
use super::policy::Policy;
use super::signature::Signature;
use super::tags::{self, Tags};
use super::xml;

/// The maximum size of everything before the data of the file, and of the fields once the name of the file
/// has been inserted.
pub const FIELDS_BYTES_MAX: usize = 64 << 10;
const FIELDS_MAX: usize = 128;
/// The maximum length of a boundary, as in RFC 2046.
const BOUNDARY_BYTES_MAX: usize = 70;
const FILENAME: &str = "${filename}";

/// Reads the fields.
#[derive(Debug)]
pub struct FieldReader {
    /// A line break, two dashes and the boundary.
    delimiter: Vec<u8>,
    stage: Stage,
    /// What has not been parsed yet.
    buffer: BytesMut,
    /// The part of the buffer that has been searched in vain. Without it, a body in tiny frames would take
    /// quadratic time.
    searched_bytes: usize,
    parsed_bytes: usize,
    fields: BTreeMap<String, String>,
}

/// What the buffer begins with.
#[derive(Debug)]
enum Stage {
    Preamble,
    /// The rest of a delimiter's line, and the headers of a part.
    Headers,
    /// The value of the field with this lowercase name.
    Value(String),
}

impl FieldReader {
    /// Prepares to read a body with this `Content-Type`.
    pub fn new(media_type: &str) -> Result<FieldReader, S3Error> {
        let (essence, rest) = media_type.split_once(';').unwrap_or((media_type, ""));
        let is_form = essence.trim().eq_ignore_ascii_case("multipart/form-data");
        let boundary = parameter(rest, "boundary")
            .filter(|boundary| is_form && (1..=BOUNDARY_BYTES_MAX).contains(&boundary.len()))
            .ok_or_else(|| malformed("its Content-Type must be multipart/form-data, with a boundary"))?;
        Ok(FieldReader {
            delimiter: format!("\r\n--{boundary}").into_bytes(),
            // The first delimiter needs no line break.
            buffer: BytesMut::from("\r\n"),
            stage: Stage::Preamble,
            searched_bytes: 0,
            parsed_bytes: 0,
            fields: BTreeMap::new(),
        })
    }

    /// Takes the next frame. Once the file begins, returns the form and the part of the body that has not
    /// been used.
    pub fn read(&mut self, frame: &[u8]) -> Result<Option<(Form, Bytes)>, S3Error> {
        self.buffer.extend_from_slice(frame);
        while let Some(section) = self.next_section()? {
            let text = || str::from_utf8(&section).map_err(|_| malformed("its fields must be UTF-8"));
            match std::mem::replace(&mut self.stage, Stage::Headers) {
                Stage::Preamble => {}
                Stage::Headers => {
                    let (name, filename) = disposition(text()?)?;
                    if name == "file" {
                        let form = Form {
                            fields: std::mem::take(&mut self.fields),
                            filename,
                            delimiter: self.delimiter.clone(),
                        };
                        return Ok(Some((form, self.buffer.split().freeze())));
                    }
                    self.stage = Stage::Value(name);
                }
                Stage::Value(name) if self.fields.contains_key(&name) => {
                    return Err(malformed(format!("the field {name} occurs more than once")));
                }
                Stage::Value(_) if self.fields.len() == FIELDS_MAX => return Err(too_large()),
                Stage::Value(name) => drop(self.fields.insert(name, text()?.into())),
            }
        }
        Ok(None)
    }

    /// Takes what belongs to the current stage from the buffer, once its end has arrived.
    fn next_section(&mut self) -> Result<Option<BytesMut>, S3Error> {
        let ending = match self.stage {
            Stage::Headers if self.buffer.starts_with(b"--") => return Err(no_file()),
            Stage::Headers => b"\r\n\r\n",
            Stage::Preamble | Stage::Value(_) => &self.delimiter[..],
        };
        let from = self.searched_bytes.saturating_sub(ending.len());
        let to = self.buffer.len().min(FIELDS_BYTES_MAX - self.parsed_bytes);
        let Some(at) = memmem::find(&self.buffer[from..to], ending) else {
            self.searched_bytes = to;
            return if to < self.buffer.len() {
                Err(too_large())
            } else {
                Ok(None)
            };
        };
        let section = self.buffer.split_to(from + at);
        self.buffer.advance(ending.len());
        self.parsed_bytes += section.len() + ending.len();
        self.searched_bytes = 0;
        Ok(Some(section))
    }
}

/// Returns the lowercase name of a part, and the name of its file.
fn disposition(headers: &str) -> Result<(String, String), S3Error> {
    let parameters = headers.split("\r\n").skip(1).find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("content-disposition")
            .then_some(value.split_once(';')?.1)
    });
    let named = |name| parameter(parameters?, name);
    let name = named("name").ok_or_else(|| malformed("each part needs a Content-Disposition with a name"))?;
    // Old browsers send the entire local path, without escaping its backslashes.
    let path = named("filename").unwrap_or_default().replace("\\\"", "\"");
    let filename = path.rsplit(['/', '\\']).next().unwrap_or_default();
    Ok((name.to_ascii_lowercase(), filename.into()))
}

/// Finds a parameter in a list such as `a=b; c="d;e"`. The value keeps its escapes.
fn parameter<'a>(mut list: &'a str, wanted: &str) -> Option<&'a str> {
    loop {
        let (name, rest) = list.split_once('=')?;
        let (value, rest) = match rest.trim_start().strip_prefix('"') {
            Some(quoted) => split_at_closing_quote(quoted)?,
            None => {
                let (value, rest) = rest.split_once(';').unwrap_or((rest, ""));
                (value.trim(), rest)
            }
        };
        if name.trim_matches([';', ' ', '\t']).eq_ignore_ascii_case(wanted) {
            return Some(value);
        }
        list = rest;
    }
}

/// Libraries escape a quote with a backslash. Browsers escape no backslash, so one may also precede the
/// closing quote.
fn split_at_closing_quote(quoted: &str) -> Option<(&str, &str)> {
    let mut is_escaped = false;
    let is_closing = |character: char| {
        let closes = character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        closes
    };
    quoted.split_once(is_closing).or_else(|| quoted.split_once('"'))
}

/// The fields of a form, as they were sent.
#[derive(Debug, PartialEq, Eq)]
pub struct Form {
    fields: BTreeMap<String, String>,
    filename: String,
    delimiter: Vec<u8>,
}

/// The upload that a form asks for.
#[derive(Debug)]
pub struct FormUpload {
    /// The key of the object.
    pub key: Key,
    /// The headers that a PUT of the same object would have.
    pub headers: HeaderMap,
    /// The response to a success.
    pub success: Success,
    /// The decoder of the rest of the body.
    pub decoder: FileDecoder,
}

/// The response that a form asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Success {
    /// 204, which is the default.
    NoContent,
    /// 200 without a body.
    Empty,
    /// 201 with a document.
    Document,
    /// 303 to this URL, which is valid as a header.
    Redirect(String),
}

impl Form {
    /// Returns the signature of the policy, or `None` if the form is unsigned.
    pub fn signature(&self) -> Result<Option<Signature>, S3Error> {
        Signature::of_form(|name| self.fields.get(name).map(String::as_str))
    }

    /// Checks the fields against the policy at the Unix time `now_s`. A signed form always has a policy.
    pub fn into_upload(self, bucket: &str, now_s: i64) -> Result<FormUpload, S3Error> {
        let expand = |text: &str| {
            let added_bytes = text.matches(FILENAME).count() * self.filename.len();
            (added_bytes <= FIELDS_BYTES_MAX).then(|| text.replace(FILENAME, &self.filename))
        };
        let mut fields = BTreeMap::new();
        let mut bytes = 0;
        for (name, value) in &self.fields {
            let value = expand(value)
                .filter(|value| bytes + value.len() <= FIELDS_BYTES_MAX)
                .ok_or_else(too_large)?;
            bytes += value.len();
            fields.insert(name.clone(), value);
        }
        fields.insert("bucket".into(), bucket.into());
        let key = fields.get("key").filter(|key| !key.is_empty());
        let key = key.ok_or_else(|| {
            Code::InvalidArgument.because("the form must have the field key before its file")
        })?;
        let mut sizes = 0..=u64::MAX;
        if let Some(policy) = self.fields.get("policy") {
            let policy = Policy::parse(policy)?;
            policy.check(&fields, expand, now_s)?;
            sizes = policy.sizes;
        }
        Ok(FormUpload {
            key: Key::parse(key.as_bytes())?,
            headers: headers_of(&fields)?,
            success: success_of(&fields),
            decoder: FileDecoder {
                delimiter: self.delimiter,
                held: Bytes::new(),
                is_complete: false,
                size: 0,
                sizes,
            },
        })
    }
}

fn headers_of(fields: &BTreeMap<String, String>) -> Result<HeaderMap, S3Error> {
    let mut headers = HeaderMap::new();
    for (field, value) in fields.iter().filter(|(_, value)| !value.is_empty()) {
        let (name, value) = match field.as_str() {
            "acl" => ("x-amz-acl", value.clone()),
            "tagging" => (
                tags::HEADER,
                Tags::from_document(&xml::parse(value.as_bytes(), "Tagging")?)?.header(),
            ),
            name if is_upload_header(name) => (name, value.clone()),
            _ => continue,
        };
        let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) else {
            return Err(Code::InvalidArgument.because(format!("the field {field} is not valid as a header")));
        };
        headers.insert(name, value);
    }
    Ok(headers)
}

/// As at AWS, a URL or a status that cannot be used is ignored.
fn success_of(fields: &BTreeMap<String, String>) -> Success {
    let is_usable = |url: &&String| {
        (url.starts_with("http://") || url.starts_with("https://")) && HeaderValue::try_from(*url).is_ok()
    };
    let url = fields.get("success_action_redirect").or(fields.get("redirect"));
    match (
        url.filter(is_usable),
        fields.get("success_action_status").map(String::as_str),
    ) {
        (Some(url), _) => Success::Redirect(url.clone()),
        (None, Some("200")) => Success::Empty,
        (None, Some("201")) => Success::Document,
        (None, _) => Success::NoContent,
    }
}

/// Finds the end of the file, and enforces the sizes that the policy permits.
#[derive(Debug)]
pub struct FileDecoder {
    delimiter: Vec<u8>,
    /// The end of the last frame, if it may be the beginning of the closing delimiter.
    held: Bytes,
    is_complete: bool,
    size: u64,
    sizes: RangeInclusive<u64>,
}

impl FileDecoder {
    /// Takes the next frame, and returns the data that is now known to belong to the file.
    pub fn decode(&mut self, frame: Bytes) -> Result<Bytes, S3Error> {
        if self.is_complete {
            return Ok(Bytes::new());
        }
        let mut data = if self.held.is_empty() {
            frame
        } else {
            [&self.held[..], &frame].concat().into()
        };
        let end = memmem::find(&data, &self.delimiter).unwrap_or_else(|| {
            let starts = data.len().saturating_sub(self.delimiter.len())..data.len();
            starts
                .into_iter()
                .find(|at| self.delimiter.starts_with(&data[*at..]))
                .unwrap_or(data.len())
        });
        self.held = data.split_off(end);
        self.size += data.len() as u64;
        if self.size > *self.sizes.end() {
            let message = format!("the policy permits a file of at most {} bytes", self.sizes.end());
            return Err(Code::EntityTooLarge.because(message));
        }
        match self.held.get(self.delimiter.len()..self.delimiter.len() + 2) {
            Some(b"--" | b"\r\n") => self.is_complete = true,
            // Ending the file here would store only its beginning.
            Some(_) => return Err(malformed("the file contains the boundary")),
            None => {}
        }
        Ok(data)
    }

    /// Whether the file has ended.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Checks that the file is complete, and large enough.
    pub fn finish(&self) -> Result<(), S3Error> {
        if !self.is_complete {
            return Err(Code::IncompleteBody.because("the form ended within its file; nothing was stored"));
        }
        if self.size < *self.sizes.start() {
            let message = format!(
                "the policy requires a file of at least {} bytes",
                self.sizes.start()
            );
            return Err(Code::EntityTooSmall.because(message));
        }
        Ok(())
    }
}

/// Returns the error for a form that ends before its file.
pub fn no_file() -> S3Error {
    Code::InvalidArgument.because("the form must have a field named file, after all other fields")
}

fn too_large() -> S3Error {
    Code::MaxPostPreDataLengthExceededError.because(format!(
        "the form may have at most {FIELDS_MAX} fields and {FIELDS_BYTES_MAX} bytes before the field named file"
    ))
}

fn malformed(rule: impl std::fmt::Display) -> S3Error {
    Code::MalformedPOSTRequest.because(format!("the form is malformed: {rule}"))
}
