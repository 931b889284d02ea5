//! WebDAV bodies and headers: whatever is accepted can be sent back as well-formed XML that has the same
//! meaning.

use quorumfs_node_gateway::dav::syntax::bodies::{self, WantedProperties};
use quorumfs_node_gateway::dav::syntax::conditions::IfHeader;
use quorumfs_node_gateway::dav::syntax::xml::{XmlName, push_element, stored_element};
use quorumfs_node_gateway::dav::syntax::{headers, responses};

/// Checks one input.
pub fn check(input: &[u8]) {
    if let Ok(WantedProperties::All(names) | WantedProperties::These(names)) =
        bodies::wanted_properties(input)
    {
        for name in names {
            let mut element = String::new();
            push_element(&mut element, &name, "");
            text_in_response(&name, &element);
        }
    }
    for change in bodies::property_changes(input).unwrap_or_default() {
        if let Some(value) = change.value {
            assert_eq!(text_in_response(&change.name, &value.element), value.text);
        }
    }
    if let Ok(Some(lock)) = bodies::wanted_lock(input)
        && !lock.owner.is_empty()
    {
        text_in_response(&XmlName::dav("owner"), &lock.owner);
        bodies::owner_text(&lock.owner);
    }
    let text = String::from_utf8_lossy(input);
    // A program on a mount chooses the namespace, the name and the value of a stored property.
    if let [namespace, local, stored] = Vec::from_iter(text.splitn(3, '|'))[..] {
        let name = XmlName::new(namespace, local);
        if let Some(element) = stored_element(&name, stored) {
            text_in_response(&name, &element);
        }
    }
    if let Ok(header) = IfHeader::parse(&text) {
        assert!(header.tokens().all(|token| text.contains(token)));
        header.is_met(|subject, _| subject.is_some());
    }
    let _ = (
        headers::Depth::parse(&text),
        headers::overwrite(&text),
        headers::timeout_seconds(&text),
    );
}

/// Asserts that a client finds exactly the property `name` in a response with `element`, and returns its
/// text.
fn text_in_response(name: &XmlName, element: &str) -> String {
    let response = [responses::BEGIN, element, responses::END].concat();
    let document =
        roxmltree::Document::parse(&response).unwrap_or_else(|error| panic!("{error}: {element:?}"));
    let found = Vec::from_iter(
        document
            .root_element()
            .children()
            .filter(roxmltree::Node::is_element),
    );
    assert_eq!(found.len(), 1, "{element:?}");
    let tag = found[0].tag_name();
    assert_eq!(
        XmlName::new(tag.namespace().unwrap_or_default(), tag.name()),
        *name
    );
    found[0]
        .descendants()
        .filter(roxmltree::Node::is_text)
        .filter_map(|node| node.text())
        .collect()
}

/// Returns valid inputs.
pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = crate::texts(&[
        "<?xml version='1.0'?><propfind xmlns='DAV:'><prop><getetag/><a xmlns='urn:a&#38;b'/></prop></propfind>",
        "<propfind xmlns='DAV:'><allprop/><include><a xmlns=''/></include></propfind>",
        "<D:propertyupdate xmlns:D='DAV:' xmlns:z='u&#65;'><D:set><D:prop><z:a xml:lang='de' z:b='&#9;'>&lt;<b/><![CDATA[x]]><!--y--></z:a>\
         </D:prop></D:set><D:remove><D:prop><z:c/></D:prop></D:remove></D:propertyupdate>",
        "<lockinfo xmlns='DAV:'><lockscope><shared/></lockscope><locktype><write/></locktype><owner><href>ä</href></owner></lockinfo>",
        "urn:a|b|<b xmlns='urn:a' xml:lang='en'><c d='e'>f</c></b>",
        "</dav/a> (<urn:uuid:1> [W/\"tag\"]) (Not <DAV:no-lock>)",
        "<propfind xmlns='DAV:'><prop><xml:a/></prop></propfind>",
        "<propfind xmlns='DAV:'><prop><a xmlns='a&#10;b'/></prop></propfind>",
        "Second-180, Infinite",
    ]);
    seeds.push(seeds[0].iter().flat_map(|byte| [*byte, 0]).collect());
    seeds
}
