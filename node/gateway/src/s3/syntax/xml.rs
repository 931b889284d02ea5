//! Reads and writes S3's XML documents.
//!
//! Requests go through WebDAV's bounded parser, which rejects DTDs. Namespaces are ignored, because some
//! clients send none.

use std::fmt::{self, Display, Write as _};

use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use quorumfs_proto::Timestamp;
use quorumfs_proto::object::{Checksum, Object};
use roxmltree::Node;

use super::checksums;
use super::control_characters::{hidden, revealed};
use super::error::{Code, S3Error};
use crate::dav::syntax::xml::{self as parser, BadXml};

pub use super::error::DECLARATION;

/// The maximum size of a request's document: enough for 10,000 parts with checksums, or 1,000 keys of the
/// maximum length.
pub const DOCUMENT_BYTES_MAX: usize = 4 << 20;
const ELEMENTS_MAX: usize = 100_000;
/// The ID and name of the owner of all buckets and objects.
pub const OWNER: &str = "quorumfs";

/// An element of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Element {
    /// The name, without a namespace.
    pub name: String,
    /// The text directly inside the element. It is not trimmed, because keys may begin and end with spaces.
    pub text: String,
    /// The elements directly inside it.
    pub children: Vec<Element>,
}

impl Element {
    fn of(node: Node<'_, '_>) -> Element {
        Element {
            name: node.tag_name().name().to_string(),
            text: revealed(
                node.children()
                    .filter(Node::is_text)
                    .filter_map(|text| text.text())
                    .collect(),
            ),
            children: node
                .children()
                .filter(Node::is_element)
                .map(Element::of)
                .collect(),
        }
    }

    /// Returns the children called `name`.
    pub fn all(&self, name: &str) -> impl Iterator<Item = &Element> {
        self.children.iter().filter(move |child| child.name == name)
    }

    /// Returns the text of the first child called `name`.
    pub fn text_of(&self, name: &str) -> Option<&str> {
        self.all(name).next().map(|child| child.text.as_str())
    }

    /// Like [`Element::text_of`], but the child must exist.
    pub fn required(&self, name: &str) -> Result<&str, S3Error> {
        self.text_of(name)
            .ok_or_else(|| Code::MalformedXML.because(format!("<{}> must contain <{name}>", self.name)))
    }
}

/// Estimates the peak memory of [`parse`] for a body of this size: copies of its text, and both trees.
pub fn parsing_bytes(body_bytes: usize) -> usize {
    4 * body_bytes + 320 * (body_bytes / "<a/>".len()).min(ELEMENTS_MAX)
}

/// Parses a document whose outermost element must be `root`.
pub fn parse(body: &[u8], root: &str) -> Result<Element, S3Error> {
    let malformed = |error: BadXml| Code::MalformedXML.because(error.to_string());
    let text = parser::text(body).map_err(malformed)?;
    // Comments and processing instructions take as much memory as elements.
    if text.matches('<').count() > 2 * ELEMENTS_MAX {
        return Err(malformed(BadXml::Exceeds(2 * ELEMENTS_MAX, "tags")));
    }
    let text = hidden(&text);
    let document = parser::document_within(&text, ELEMENTS_MAX).map_err(malformed)?;
    if document.root_element().tag_name().name() != root {
        return Err(Code::MalformedXML.because(format!("the root element must be <{root}>")));
    }
    Ok(Element::of(document.root_element()))
}

/// A response document that is being written.
pub struct Xml {
    out: String,
    open: Vec<&'static str>,
}

impl Xml {
    /// Starts a document.
    pub fn new(root: &'static str) -> Xml {
        Xml {
            out: format!("{DECLARATION}<{root} xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">"),
            open: vec![root],
        }
    }

    /// Starts an element. Attributes may follow the name in `tag`.
    pub fn open(&mut self, tag: &'static str) -> &mut Xml {
        self.out.extend(["<", tag, ">"]);
        self.open.push(tag.split_once(' ').map_or(tag, |(name, _)| name));
        self
    }

    /// Ends the innermost open element.
    pub fn close(&mut self) -> &mut Xml {
        if let Some(name) = self.open.pop() {
            self.out.extend(["</", name, ">"]);
        }
        self
    }

    /// Adds an element that contains `value`.
    pub fn text(&mut self, name: &str, value: impl Display) -> &mut Xml {
        self.out.extend(["<", name, ">"]);
        // Writing to a string cannot fail.
        let _ = write!(Escaping(&mut self.out), "{value}");
        self.out.extend(["</", name, ">"]);
        self
    }

    /// Adds an element that repeats a text of the request. The characters that XML forbids become U+FFFD,
    /// because a client that cannot parse the response would report a failure although the request has
    /// succeeded.
    pub fn echo(&mut self, name: &str, text: &str) -> &mut Xml {
        self.out
            .extend(["<", name, ">", &parser::escaped(text), "</", name, ">"]);
        self
    }

    /// Adds an element if there is a value.
    pub fn optional(&mut self, name: &str, value: Option<impl Display>) -> &mut Xml {
        match value {
            Some(value) => self.text(name, value),
            None => self,
        }
    }

    /// Adds a time. It is clamped to the years 1970 to 9999, so that one file with an absurd time cannot
    /// break a listing.
    pub fn time(&mut self, name: &str, time: Timestamp) -> &mut Xml {
        const YEAR_9999_S: i64 = 253_370_764_800;
        let milliseconds =
            time.seconds.clamp(0, YEAR_9999_S) * 1000 + i64::from(time.nanoseconds / 1_000_000);
        let time = jiff::Timestamp::from_millisecond(milliseconds).unwrap_or_default();
        self.text(name, format_args!("{time:.3}"))
    }

    /// Adds the checksum of a part, if it has one.
    pub fn part_checksum(&mut self, checksum: Option<&Checksum>) -> &mut Xml {
        match checksum {
            Some(checksum) => self.text(
                checksums::element(checksum.algorithm),
                checksums::text(checksum, 0),
            ),
            None => self,
        }
    }

    /// Adds the checksum of an object and its type, if it has one.
    pub fn object_checksum(&mut self, object: &Object) {
        if let Some(record) = &object.record
            && let Some(checksum) = &record.checksum
        {
            self.text(
                checksums::element(checksum.algorithm),
                checksums::text(checksum, record.part_count),
            )
            .text("ChecksumType", checksums::kind(checksum));
        }
    }

    /// Adds an element that describes [`OWNER`].
    pub fn owner(&mut self, tag: &'static str) -> &mut Xml {
        self.open(tag)
            .text("ID", OWNER)
            .text("DisplayName", OWNER)
            .close()
    }

    /// Ends all open elements and returns the document.
    pub fn finish(mut self) -> String {
        while !self.open.is_empty() {
            self.close();
        }
        self.out
    }
}

impl IntoResponse for Xml {
    fn into_response(self) -> Response {
        ([(CONTENT_TYPE, "application/xml")], self.finish()).into_response()
    }
}

/// Escapes text. Control characters become references, as at AWS, although XML 1.0 forbids most of them: a
/// replacement would name another key, whereas a client that cannot parse them can ask for
/// `encoding-type=url`.
struct Escaping<'a>(&'a mut String);

impl fmt::Write for Escaping<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let mut copied = 0;
        for (at, byte) in text.bytes().enumerate() {
            if matches!(byte, b'&' | b'<' | b'>' | b'"' | 0..0x20) {
                self.0.push_str(&text[copied..at]);
                copied = at + 1;
                match byte {
                    b'&' => self.0.push_str("&amp;"),
                    b'<' => self.0.push_str("&lt;"),
                    b'>' => self.0.push_str("&gt;"),
                    b'"' => self.0.push_str("&quot;"),
                    _ => write!(self.0, "&#{byte};")?,
                }
            }
        }
        self.0.push_str(&text[copied..]);
        Ok(())
    }
}
