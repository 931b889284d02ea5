//! Parses the request bodies of PROPFIND, PROPPATCH and LOCK.

use roxmltree::Node;

use super::xml::{BadXml, XmlName, children, copy_of, document, parse, text};

/// The properties that a PROPFIND requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WantedProperties {
    /// `allprop`: the standard live properties, all dead properties, and those listed in `include`.
    All(Vec<XmlName>),
    /// `propname`: the names of all properties, without values.
    Names,
    /// `prop`: only the listed properties.
    These(Vec<XmlName>),
}

/// A change of a property by PROPPATCH.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PropertyChange {
    /// The name.
    pub name: XmlName,
    /// The new value; `None` removes the property.
    pub value: Option<PropertyValue>,
}

/// The value of a property.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PropertyValue {
    /// The complete XML element, as it is stored and returned.
    pub element: String,
    /// The element's text, without markup.
    pub text: String,
}

/// The lock that a client requests with LOCK.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WantedLock {
    /// Whether the lock is shared rather than exclusive.
    pub is_shared: bool,
    /// The `owner` element that the client sent; empty if there was none.
    pub owner: String,
}

/// Parses a PROPFIND body. An empty body means `allprop`.
pub fn wanted_properties(body: &[u8]) -> Result<WantedProperties, BadXml> {
    let text = text(body)?;
    if text.trim().is_empty() {
        return Ok(WantedProperties::All(Vec::new()));
    }
    let document = parse(&text, "propfind")?;
    let top = document.root_element();
    let names = |of: Node<'_, '_>| of.children().filter(Node::is_element).map(XmlName::of).collect();
    if let Ok(these) = child(top, "prop") {
        return Ok(WantedProperties::These(names(these)));
    }
    if child(top, "propname").is_ok() {
        return Ok(WantedProperties::Names);
    }
    child(top, "allprop").or(Err(BadXml::Missing("prop")))?;
    Ok(WantedProperties::All(
        child(top, "include").map(names).unwrap_or_default(),
    ))
}

/// Parses a PROPPATCH body, and returns the changes in the order in which they must be applied.
pub fn property_changes(body: &[u8]) -> Result<Vec<PropertyChange>, BadXml> {
    let text = text(body)?;
    let document = parse(&text, "propertyupdate")?;
    let mut changes = Vec::new();
    for action in document.root_element().children().filter(Node::is_element) {
        let kind = XmlName::of(action);
        if !kind.is_dav("set") && !kind.is_dav("remove") {
            continue;
        }
        let properties = children(action, "prop").flat_map(|prop| prop.children().filter(Node::is_element));
        changes.extend(properties.map(|property| PropertyChange {
            name: XmlName::of(property),
            value: kind.is_dav("set").then(|| PropertyValue {
                element: copy_of(property),
                text: texts(property).collect(),
            }),
        }));
    }
    if changes.is_empty() {
        Err(BadXml::Missing("prop"))
    } else {
        Ok(changes)
    }
}

fn child<'a, 'i>(node: Node<'a, 'i>, local: &'static str) -> Result<Node<'a, 'i>, BadXml> {
    children(node, local).next().ok_or(BadXml::Missing(local))
}

fn texts<'a>(node: Node<'a, '_>) -> impl Iterator<Item = &'a str> {
    node.descendants()
        .filter(Node::is_text)
        .filter_map(|part| part.text())
}

/// Parses a LOCK body. Returns `None` for an empty body, which refreshes an existing lock.
pub fn wanted_lock(body: &[u8]) -> Result<Option<WantedLock>, BadXml> {
    let text = text(body)?;
    if text.trim().is_empty() {
        return Ok(None);
    }
    let document = parse(&text, "lockinfo")?;
    let top = document.root_element();
    let scope = child(top, "lockscope")?;
    let is_shared = child(scope, "shared").is_ok();
    if !is_shared {
        child(scope, "exclusive")?;
    }
    child(child(top, "locktype")?, "write")?;
    let owner = child(top, "owner").map(copy_of).unwrap_or_default();
    Ok(Some(WantedLock { is_shared, owner }))
}

/// Returns the text content of an `owner` element.
pub fn owner_text(element: &str) -> String {
    let Ok(document) = document(element) else {
        return String::new();
    };
    let words: Vec<&str> = texts(document.root()).flat_map(str::split_whitespace).collect();
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_propfind_asks_for_all_for_names_or_for_some() {
        let of = |inner: &str| {
            let body =
                format!(r#"<?xml version="1.0"?><propfind xmlns="DAV:" xmlns:x="urn:x">{inner}</propfind>"#);
            wanted_properties(body.as_bytes())
        };
        let these = vec![XmlName::dav("getetag"), XmlName::new("urn:x", "y")];
        assert_eq!(
            of("<prop><getetag/><x:y/></prop>"),
            Ok(WantedProperties::These(these.clone()))
        );
        assert_eq!(of("<propname/>"), Ok(WantedProperties::Names));
        assert_eq!(of("<allprop/>"), Ok(WantedProperties::All(Vec::new())));
        let more = of("<allprop/><include><getetag/><x:y/></include>");
        assert_eq!(more, Ok(WantedProperties::All(these)));
        assert_eq!(of(""), Err(BadXml::Missing("prop")));
        assert_eq!(wanted_properties(b" \r\n"), Ok(WantedProperties::All(Vec::new())));
        assert!(wanted_properties(b"<propfind xmlns='DAV:'>").is_err());
    }

    #[test]
    fn changes_of_properties_keep_their_order() {
        let body = br#"<D:propertyupdate xmlns:D="DAV:" xmlns:Z="urn:z"><D:set><D:prop><Z:a>1<Z:b/>2</Z:a></D:prop></D:set>
            <D:remove><D:prop><Z:a/><Z:c/></D:prop></D:remove></D:propertyupdate>"#;
        let changes = property_changes(body).unwrap();
        let names: Vec<(&str, bool)> = changes
            .iter()
            .map(|change| (change.name.local.as_str(), change.value.is_some()))
            .collect();
        assert_eq!(names, [("a", true), ("a", false), ("c", false)]);
        let value = changes[0].value.as_ref().unwrap();
        assert_eq!(value.text, "12");
        assert_eq!(value.element, r#"<a xmlns="urn:z">1<b xmlns="urn:z"/>2</a>"#);
    }

    #[test]
    fn a_lock_has_a_scope_a_type_and_an_owner() {
        let body = br#"<D:lockinfo xmlns:D="DAV:"><D:lockscope><D:exclusive/></D:lockscope><D:locktype><D:write/></D:locktype>
            <D:owner>Ann &amp; Bob</D:owner></D:lockinfo>"#;
        let wanted = WantedLock {
            is_shared: false,
            owner: r#"<owner xmlns="DAV:">Ann &amp; Bob</owner>"#.to_string(),
        };
        assert_eq!(wanted_lock(body), Ok(Some(wanted)));
        assert_eq!(
            owner_text("<owner xmlns=\"DAV:\">\n <href xmlns=\"DAV:\">Ann</href> Bee</owner>"),
            "Ann Bee"
        );
        assert_eq!(wanted_lock(b""), Ok(None));
        let broken = br#"<D:lockinfo xmlns:D="DAV:"><D:lockscope/></D:lockinfo>"#;
        assert_eq!(wanted_lock(broken), Err(BadXml::Missing("exclusive")));
    }
}
