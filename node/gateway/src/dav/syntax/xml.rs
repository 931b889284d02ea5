//! XML support for WebDAV: namespaced names, escaping, and faithful copies of client-supplied elements.
//!
//! Bodies are parsed by `roxmltree`, which resolves namespaces and rejects DTDs, so entity expansion attacks are impossible.

use std::borrow::Cow;

use roxmltree::{Document, Node, NodeType};

use super::limits::{self, Rejected};

/// The namespace of WebDAV itself.
pub const DAV: &str = "DAV:";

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

/// Parses `text` if it is within the limits.
pub(crate) fn document(text: &str) -> Result<Document<'_>, BadXml> {
    document_within(text, limits::ELEMENTS_MAX)
}

/// Like [`document`], with another limit on the number of elements.
pub(crate) fn document_within(text: &str, elements_max: usize) -> Result<Document<'_>, BadXml> {
    limits::check(text, elements_max).map_err(|rejected| match rejected {
        Rejected::Syntax(error) => BadXml::Syntax(error.to_string()),
        Rejected::Exceeds(maximum, what) => BadXml::Exceeds(maximum, what),
    })?;
    let document = Document::parse(text).map_err(|error| BadXml::Syntax(error.to_string()))?;
    let declared = document.descendants().flat_map(|node| node.namespaces());
    for namespace in declared {
        if namespace.name().is_some() && namespace.uri().is_empty() {
            return Err(BadXml::Syntax("a prefix has no namespace".to_string()));
        }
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
    let elements = node.children().filter(Node::is_element);
    elements.filter(move |child| XmlName::of(*child).is_dav(local))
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

/// Like [`push_text`], for the value of an attribute, in which a parser would turn tabs and line breaks into spaces.
fn push_attribute_value(out: &mut String, value: &str) {
    let mut escaped = String::new();
    push_text(&mut escaped, value);
    out.push_str(&escaped.replace('\t', "&#9;").replace('\n', "&#10;"));
}

/// Adds an element with `content`, which is XML already.
pub fn push_element(out: &mut String, name: &XmlName, content: &str) {
    out.push('<');
    let tag = if name.namespace == DAV {
        format!("D:{}", name.local)
    } else {
        name.local.clone()
    };
    out.push_str(&tag);
    if name.namespace != DAV {
        out.push_str(" xmlns=\"");
        push_attribute_value(out, &name.namespace);
        out.push('"');
    }
    if content.is_empty() {
        out.push_str("/>")
    } else {
        out.push('>');
        out.push_str(content);
        out.push_str("</");
        out.push_str(&tag);
        out.push('>');
    }
}

/// Converts the `stored` value of the property `name` into an element. An application may have stored anything through a mount, so
/// a value that is not the expected element is wrapped in one as text. Returns `None` if `name` is not a valid XML name.
pub fn stored_element(name: &XmlName, stored: &str) -> Option<String> {
    let copy = |text: &str| {
        let parsed = document(text)
            .ok()
            .filter(|parsed| XmlName::of(parsed.root_element()) == *name && is_safe_to_copy(parsed))?;
        let mut out = String::new();
        push_copy(&mut out, parsed.root_element());
        Some(out)
    };
    copy(stored).or_else(|| {
        let mut element = format!("<{} xmlns=\"", name.local);
        push_attribute_value(&mut element, &name.namespace);
        element.push_str("\">");
        push_text(&mut element, stored);
        copy(&format!("{element}</{}>", name.local))
    })
}

/// Whether a copy of `document` would stay close to its original size, and contain only names that every client can parse.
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

/// Appends a self-contained copy of `node`, in which every element declares its own namespace.
pub(crate) fn push_copy(out: &mut String, node: Node<'_, '_>) {
    match node.node_type() {
        NodeType::Text => push_text(out, node.text().unwrap_or_default()),
        NodeType::Element => {
            let name = XmlName::of(node);
            out.push('<');
            out.push_str(&name.local);
            out.push_str(" xmlns=\"");
            push_attribute_value(out, &name.namespace);
            out.push('"');
            for (number, attribute) in node.attributes().enumerate() {
                let prefix = match attribute.namespace() {
                    None => String::new(),
                    Some(roxmltree::NS_XML_URI) => "xml:".to_string(),
                    Some(namespace) => {
                        out.push_str(&format!(" xmlns:a{number}=\""));
                        push_attribute_value(out, namespace);
                        out.push('"');
                        format!("a{number}:")
                    }
                };
                out.push_str(&format!(" {prefix}{}=\"", attribute.name()));
                push_attribute_value(out, attribute.value());
                out.push('"');
            }
            if !node.has_children() {
                out.push_str("/>");
                return;
            }
            out.push('>');
            node.children().for_each(|child| push_copy(out, child));
            out.push_str(&format!("</{}>", name.local));
        }
        NodeType::Root | NodeType::Comment | NodeType::PI => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copied_element_means_the_same_elsewhere() {
        let sent = r#"<a:x xmlns:a="one" xmlns:b="two" xml:lang="en" b:c="&lt;&quot;"><b:y/>1 &amp; 2<!-- no --><z/></a:x>"#;
        let document = Document::parse(sent).unwrap();
        let mut copied = String::new();
        push_copy(&mut copied, document.root_element());
        let expected = r#"<x xmlns="one" xml:lang="en" xmlns:a1="two" a1:c="&lt;&quot;"><y xmlns="two"/>1 &amp; 2<z xmlns=""/></x>"#;
        assert_eq!(copied, expected);
        Document::parse(&copied).unwrap();
    }

    #[test]
    fn a_stored_value_is_one_element_of_its_own_name_whatever_it_is() {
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
        assert!(matches!(parse(entity, "propfind"), Err(BadXml::Syntax(_))));
        assert_eq!(
            parse("<propfind/>", "propfind").unwrap_err(),
            BadXml::OtherElement("propfind")
        );
        let unbound = r#"<D:propfind xmlns:D="DAV:"><x:y xmlns:x=""/></D:propfind>"#;
        assert!(matches!(parse(unbound, "propfind"), Err(BadXml::Syntax(_))));
        let deep = format!("{}{}", "<a>".repeat(36_000), "</a>".repeat(36_000));
        assert!(matches!(parse(&deep, "propfind"), Err(BadXml::Exceeds(..))));
    }

    #[test]
    fn utf_8_and_utf_16_are_read_with_or_without_a_byte_order_mark() {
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
}
