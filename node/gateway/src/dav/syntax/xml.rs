//! XML support for WebDAV: namespaced names, escaping, and faithful copies of client-supplied elements.
//!
//! Bodies are parsed by `roxmltree`, which resolves namespaces and rejects DTDs, so entity expansion attacks
//! are impossible.

use std::borrow::Cow;

use roxmltree::{Document, Node};
use xmlparser::{ElementEnd, Token, Tokenizer};

/// The namespace of WebDAV itself.
pub const DAV: &str = "DAV:";
const DEPTH_MAX: usize = 128;
const ELEMENTS_MAX: usize = 4_096;
const ATTRIBUTES_MAX: usize = 8_192;
/// The maximum number of attributes of an element and its ancestors, which bounds the namespaces in scope.
const ATTRIBUTES_IN_SCOPE_MAX: usize = 256;
const NAMESPACE_BYTES_MAX: usize = 512;

/// The name of an element or a property.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct XmlName {
    /// The namespace; may be empty.
    pub namespace: String,
    /// The local name within the namespace.
    pub local: String,
}

impl XmlName {
    /// Returns a name in the `DAV:` namespace.
    pub fn dav(local: &str) -> XmlName {
        XmlName::new(DAV, local)
    }

    /// Returns the name `local` in `namespace`.
    pub fn new(namespace: &str, local: &str) -> XmlName {
        XmlName {
            namespace: namespace.to_string(),
            local: local.to_string(),
        }
    }

    /// Whether this is the name `local` in the `DAV:` namespace.
    pub fn is_dav(&self, local: &str) -> bool {
        self.namespace == DAV && self.local == local
    }

    pub(crate) fn of(node: Node<'_, '_>) -> XmlName {
        let name = node.tag_name();
        XmlName::new(name.namespace().unwrap_or_default(), name.name())
    }
}

/// The reason why an XML body was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadXml {
    /// The encoding is not supported.
    #[error("the XML is neither UTF-8 nor UTF-16")]
    Encoding,
    /// A limit was exceeded. The fields are the maximum and a description of what it counts.
    #[error("the XML has more than {0} {1}")]
    Exceeds(usize, &'static str),
    /// The document is not well-formed.
    #[error("the XML is malformed: {0}")]
    Syntax(String),
    /// The root element is not the one that the method requires.
    #[error("the root element must be '{0}' in the DAV: namespace")]
    OtherElement(&'static str),
    /// A required element is missing.
    #[error("the required XML element '{0}' is missing")]
    Missing(&'static str),
}

/// Returns the text of a body, without a byte order mark.
pub(crate) fn text(body: &[u8]) -> Result<Cow<'_, str>, BadXml> {
    let (units, unit): (_, fn(_) -> _) = match body {
        [0xff, 0xfe, rest @ ..] => (rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => (rest, u16::from_be_bytes),
        [b'<', 0, ..] => (body, u16::from_le_bytes),
        [0, b'<', ..] => (body, u16::from_be_bytes),
        _ => {
            let text = std::str::from_utf8(body).map_err(|_| BadXml::Encoding)?;
            return Ok(text.strip_prefix('\u{feff}').unwrap_or(text).into());
        }
    };
    let (units, []) = units.as_chunks() else {
        return Err(BadXml::Encoding);
    };
    let characters = char::decode_utf16(units.iter().copied().map(unit));
    characters.collect::<Result<_, _>>().map_err(|_| BadXml::Encoding)
}

/// Estimates the memory for parsing a body of this size. Each name gets a copy of its namespace.
pub(crate) fn parsing_bytes(body_bytes: usize) -> usize {
    4 * body_bytes + 2 * NAMESPACE_BYTES_MAX * (body_bytes / "<a/>".len()).min(ELEMENTS_MAX)
}

/// Parses `text` if it is within the limits.
pub(crate) fn document(text: &str) -> Result<Document<'_>, BadXml> {
    document_within(text, ELEMENTS_MAX)
}

/// Like [`document`], with another limit on the number of elements.
pub(crate) fn document_within(text: &str, elements_max: usize) -> Result<Document<'_>, BadXml> {
    check_limits(text, elements_max)?;
    let document = Document::parse(text).map_err(|error| BadXml::Syntax(error.to_string()))?;
    let declared = document.descendants().flat_map(|node| node.namespaces());
    for namespace in declared {
        if namespace.name().is_some() && namespace.uri().is_empty() {
            return Err(BadXml::Syntax("a prefix has no namespace".to_string()));
        }
    }
    // A response could not repeat such a name, because that namespace must not be declared.
    let is_reserved = |node: Node<'_, '_>| node.tag_name().namespace() == Some(roxmltree::NS_XML_URI);
    if document.descendants().any(is_reserved) {
        return Err(BadXml::Syntax(
            "an element has the reserved prefix 'xml'".to_string(),
        ));
    }
    Ok(document)
}

/// Parses a body whose outermost element is `top`.
pub(crate) fn parse<'a>(text: &'a str, top: &'static str) -> Result<Document<'a>, BadXml> {
    let document = document(text)?;
    if XmlName::of(document.root_element()).is_dav(top) {
        Ok(document)
    } else {
        Err(BadXml::OtherElement(top))
    }
}

/// Returns the children of `node` that have the name `local` in the `DAV:` namespace.
pub(crate) fn children<'a, 'i>(
    node: Node<'a, 'i>,
    local: &'static str,
) -> impl Iterator<Item = Node<'a, 'i>> {
    node.children()
        .filter(move |child| child.has_tag_name((DAV, local)))
}

/// Appends `text`, escaping XML's special characters. Characters that XML forbids are replaced with U+FFFD.
pub fn push_text(out: &mut String, text: &str) {
    for character in text.chars() {
        match character {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\r' => out.push_str("&#13;"),
            '\t' | '\n' => out.push(character),
            '\u{0}'..='\u{1f}' | '\u{fffe}' | '\u{ffff}' => out.push('\u{fffd}'),
            _ => out.push(character),
        }
    }
}

/// Like [`push_text`], into a new string.
pub fn escaped(text: &str) -> String {
    let mut out = String::new();
    push_text(&mut out, text);
    out
}

/// Returns an attribute, with a leading space. A parser would turn tabs and line breaks in its value into
/// spaces.
fn attribute(name: &str, value: &str) -> String {
    let value = escaped(value).replace('\t', "&#9;").replace('\n', "&#10;");
    format!(" {name}=\"{value}\"")
}

/// Adds an element with `content`, which is XML already.
pub fn push_element(out: &mut String, name: &XmlName, content: &str) {
    let (prefix, declaration) = match name.namespace.as_str() {
        DAV => ("D:", String::new()),
        other => ("", attribute("xmlns", other)),
    };
    out.extend(["<", prefix, &name.local, &declaration]);
    if content.is_empty() {
        out.push_str("/>");
    } else {
        out.extend([">", content, "</", prefix, &name.local, ">"]);
    }
}

/// Converts the `stored` value of the property `name` into an element. An application may have stored
/// anything through a mount, so a value that is not the expected element is wrapped in one as text. Returns
/// `None` if `name` is not a valid XML name.
pub fn stored_element(name: &XmlName, stored: &str) -> Option<String> {
    let copy = |text: &str| {
        let parsed = document(text)
            .ok()
            .filter(|parsed| XmlName::of(parsed.root_element()) == *name && is_safe_to_copy(parsed))?;
        Some(copy_of(parsed.root_element()))
    };
    copy(stored).or_else(|| {
        let local = &name.local;
        let declaration = attribute("xmlns", &name.namespace);
        copy(&format!("<{local}{declaration}>{}</{local}>", escaped(stored)))
    })
}

/// Whether a copy of `document` would stay close to its original size, and contain only names that every
/// client can parse.
fn is_safe_to_copy(document: &Document<'_>) -> bool {
    let names = document.descendants().flat_map(|node| {
        let attributes = node
            .attributes()
            .map(|attribute| (attribute.namespace(), attribute.name()));
        attributes.chain([(node.tag_name().namespace(), node.tag_name().name())])
    });
    // The copy repeats the namespace with each name.
    let mut namespace_bytes = 0;
    for (namespace, local) in names {
        namespace_bytes += namespace.map_or(0, str::len);
        if local.chars().any(|character| character > '\u{ffff}') {
            return false;
        }
    }
    namespace_bytes <= 4 * document.input_text().len()
}

/// Returns a self-contained copy of the element `node`, in which every element declares its own namespace.
pub(crate) fn copy_of(node: Node<'_, '_>) -> String {
    let mut out = String::new();
    push_copy(&mut out, node);
    out
}

fn push_copy(out: &mut String, node: Node<'_, '_>) {
    let name = XmlName::of(node);
    out.extend(["<", &name.local, &attribute("xmlns", &name.namespace)]);
    for (number, copied) in node.attributes().enumerate() {
        let prefix = match copied.namespace() {
            None => String::new(),
            Some(roxmltree::NS_XML_URI) => "xml:".to_string(),
            Some(namespace) => {
                out.push_str(&attribute(&format!("xmlns:a{number}"), namespace));
                format!("a{number}:")
            }
        };
        out.push_str(&attribute(&(prefix + copied.name()), copied.value()));
    }
    if !node.has_children() {
        return out.push_str("/>");
    }
    out.push('>');
    for child in node.children() {
        if child.is_element() {
            push_copy(out, child);
        } else if child.is_text() {
            push_text(out, child.text().unwrap_or_default());
        }
    }
    out.extend(["</", &name.local, ">"]);
}

/// Measures a document in one pass and without recursion. The parser and our copying recurse for each level,
/// and every element gets a copy of its namespace, so a small document could exhaust the stack or the memory.
fn check_limits(text: &str, elements_max: usize) -> Result<(), BadXml> {
    let at_most = |count: usize, maximum: usize, what| {
        if count <= maximum {
            Ok(())
        } else {
            Err(BadXml::Exceeds(maximum, what))
        }
    };
    // For each open element, the number of attributes on it and its ancestors.
    let mut open: Vec<usize> = Vec::new();
    let (mut elements, mut attributes) = (0, 0);
    for token in Tokenizer::from(text) {
        match token.map_err(|error| BadXml::Syntax(error.to_string()))? {
            Token::ElementStart { .. } => {
                elements += 1;
                open.push(open.last().copied().unwrap_or(0));
                at_most(open.len(), DEPTH_MAX, "levels of elements")?;
                at_most(elements, elements_max, "elements")?;
            }
            Token::Attribute {
                prefix, local, value, ..
            } => {
                attributes += 1;
                at_most(attributes, ATTRIBUTES_MAX, "attributes")?;
                if let Some(in_scope) = open.last_mut() {
                    *in_scope += 1;
                    at_most(
                        *in_scope,
                        ATTRIBUTES_IN_SCOPE_MAX,
                        "attributes in nested elements",
                    )?;
                }
                if prefix == "xmlns" || local == "xmlns" {
                    at_most(value.len(), NAMESPACE_BYTES_MAX, "bytes in a namespace")?;
                }
            }
            Token::ElementEnd {
                end: ElementEnd::Close(..) | ElementEnd::Empty,
                ..
            } => drop(open.pop()),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn copied_element_keeps_namespaces() {
        let sent = r#"<a:x xmlns:a="one" xmlns:b="two" xml:lang="en" b:c="&lt;&quot;"><b:y/>1 &amp; 2<!-- no --><z/></a:x>"#;
        let document = Document::parse(sent).unwrap();
        let mut copied = String::new();
        push_copy(&mut copied, document.root_element());
        let expected = r#"<x xmlns="one" xml:lang="en" xmlns:a1="two" a1:c="&lt;&quot;"><y xmlns="two"/>1 &amp; 2<z xmlns=""/></x>"#;
        assert_eq!(copied, expected);
        Document::parse(&copied).unwrap();
    }

    #[test]
    fn stored_value_yields_one_element() {
        let stored = |local: &str, value: &str| stored_element(&XmlName::new("urn:x", local), value);
        let own = r#"<a xmlns="urn:x">1<b xmlns=""/></a>"#;
        assert_eq!(stored("a", own).unwrap(), own);
        assert_eq!(
            stored("a", &format!(r#"<?xml version="1.0"?>{own}"#)).unwrap(),
            own
        );
        let growing = format!(
            r#"<a xmlns="urn:x" xmlns:n="{}">{}</a>"#,
            "n".repeat(500),
            "<n:b/>".repeat(100)
        );
        for value in [
            "Smith & Sons",
            "</D:prop><D:prop>",
            r#"<href xmlns="DAV:"/>"#,
            r#"<a xmlns="urn:x" xmlns:n="" n:b=""/>"#,
            r#"<a xmlns="urn:x"><😀/></a>"#,
            &growing,
        ] {
            let element = stored("a", value).unwrap();
            assert_eq!(
                Document::parse(&element).unwrap().root_element().text(),
                Some(value)
            );
        }
        for local in ["", "a b", "a/><b", "D:href", "a c='d'"] {
            assert_eq!(stored(local, "text"), None, "{local}");
        }
    }

    #[test]
    fn any_text_can_be_written() {
        let all: String = (0..0x300)
            .filter_map(char::from_u32)
            .chain(['\u{ffff}', '😀'])
            .collect();
        let mut out = String::from("<x>");
        push_text(&mut out, &all);
        out.push_str("</x>");
        Document::parse(&out).unwrap();
    }

    #[test]
    fn entities_and_other_elements_are_refused() {
        let entity = r#"<!DOCTYPE x [<!ENTITY a "aaaa">]><D:propfind xmlns:D="DAV:">&a;</D:propfind>"#;
        assert_matches!(parse(entity, "propfind"), Err(BadXml::Syntax(_)));
        assert_eq!(
            parse("<propfind/>", "propfind").unwrap_err(),
            BadXml::OtherElement("propfind")
        );
        let unbound = r#"<D:propfind xmlns:D="DAV:"><x:y xmlns:x=""/></D:propfind>"#;
        assert_matches!(parse(unbound, "propfind"), Err(BadXml::Syntax(_)));
        let deep = format!("{}{}", "<a>".repeat(36_000), "</a>".repeat(36_000));
        assert_matches!(parse(&deep, "propfind"), Err(BadXml::Exceeds(..)));
    }

    #[test]
    fn utf_8_and_utf_16_are_read() {
        let plain = r#"<?xml version="1.0" encoding="UTF-16"?><x>é😀</x>"#;
        for sent in [plain.to_string(), format!("\u{feff}{plain}")] {
            let utf_16 = |unit: fn(u16) -> [u8; 2]| Vec::from_iter(sent.encode_utf16().flat_map(unit));
            for body in [
                sent.clone().into_bytes(),
                utf_16(u16::to_le_bytes),
                utf_16(u16::to_be_bytes),
            ] {
                assert_eq!(text(&body).unwrap(), plain);
            }
        }
        document(plain).unwrap();
        for broken in [&b"\xff\xfe<"[..], b"\xff\xfe\0\xd8", b"<\xe9>"] {
            assert_eq!(text(broken), Err(BadXml::Encoding));
        }
    }

    fn exceeded(text: &str) -> Option<usize> {
        match check_limits(text, ELEMENTS_MAX) {
            Ok(()) => None,
            Err(BadXml::Exceeds(maximum, _)) => Some(maximum),
            Err(other) => panic!("{other:?}"),
        }
    }

    #[test]
    fn each_limit_admits_its_maximum_and_no_more() {
        let nested = |open: &str, count: usize| open.repeat(count) + &"</a>".repeat(count);
        let attributes = |count: usize| String::from_iter((0..count).map(|number| format!(" b{number}=''")));
        let documents: [(usize, &dyn Fn(usize) -> String); 7] = [
            (DEPTH_MAX, &|count| nested("<a>", count)),
            (DEPTH_MAX, &|count| {
                nested("<a b='/>'><!--</a>--><![CDATA[</a>]]>", count)
            }),
            (ELEMENTS_MAX, &|count| {
                format!("<a>{}</a>", "<b/>".repeat(count - 1))
            }),
            (ATTRIBUTES_MAX, &|count| {
                let children = format!("<b{}/>", attributes(4)).repeat(count / 4);
                format!("<a{}>{children}</a>", attributes(count % 4))
            }),
            (ATTRIBUTES_IN_SCOPE_MAX, &|count| {
                format!("<a c=''><a{}/></a>", attributes(count - 1))
            }),
            (NAMESPACE_BYTES_MAX, &|count| {
                format!("<a xmlns='{}'/>", "n".repeat(count))
            }),
            (NAMESPACE_BYTES_MAX, &|count| {
                format!("<a xmlns:b='{}'/>", "n".repeat(count))
            }),
        ];
        for (maximum, document) in documents {
            assert_eq!(exceeded(&document(maximum)), None);
            assert_eq!(exceeded(&document(maximum + 1)), Some(maximum));
        }
    }
}
