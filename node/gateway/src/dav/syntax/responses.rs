//! Generates the XML of `multistatus` and LOCK responses.

use super::xml::{XmlName, push_element, push_text};

/// The start of a `multistatus` document.
pub const BEGIN: &str = "<?xml version=\"1.0\" encoding=\"utf-8\"?>\n<D:multistatus xmlns:D=\"DAV:\">\n";

/// The end of a `multistatus` document. Its absence tells a client that the response was truncated.
pub const END: &str = "</D:multistatus>\n";

/// The properties of one path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Properties {
    /// The properties, grouped by status in order of first use.
    groups: Vec<(u16, String)>,
}

impl Properties {
    /// Adds a property with `content`, which is XML.
    pub fn add(&mut self, status: u16, name: &XmlName, content: &str) {
        push_element(self.group(status), name, content);
    }

    /// Adds a property that is already a complete XML element.
    pub fn add_element(&mut self, status: u16, element: &str) {
        self.group(status).push_str(element);
    }

    fn group(&mut self, status: u16) -> &mut String {
        let at = match self.groups.iter().position(|(known, _)| *known == status) {
            Some(at) => at,
            None => {
                self.groups.push((status, String::new()));
                self.groups.len() - 1
            }
        };
        &mut self.groups[at].1
    }

    /// Adds the `response` for the path `href`, which is a URL.
    pub fn push_response(&self, out: &mut String, href: &str) {
        out.push_str("<D:response><D:href>");
        push_text(out, href);
        out.push_str("</D:href>");
        if self.groups.is_empty() {
            out.push_str("<D:propstat><D:prop/><D:status>HTTP/1.1 200 OK</D:status></D:propstat>");
        }
        for (status, properties) in &self.groups {
            out.push_str("<D:propstat><D:prop>");
            out.push_str(properties);
            out.push_str(&format!(
                "</D:prop><D:status>HTTP/1.1 {status} {}</D:status></D:propstat>",
                reason(*status)
            ));
        }
        out.push_str("</D:response>\n");
    }
}

fn reason(status: u16) -> &'static str {
    match status {
        200 => "OK",
        403 => "Forbidden",
        404 => "Not Found",
        409 => "Conflict",
        424 => "Failed Dependency",
        507 => "Insufficient Storage",
        _ => "Other",
    }
}

/// A lock, as it is reported to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActiveLock<'a> {
    /// The token, a URI.
    pub token: &'a str,
    /// Whether the lock is shared rather than exclusive.
    pub is_shared: bool,
    /// Whether the lock also covers all descendants (depth infinity).
    pub covers_below: bool,
    /// The number of seconds until the lock expires.
    pub seconds_left: u64,
    /// The `owner` element that the client sent; empty if there was none.
    pub owner: &'a str,
    /// The URL of the path that is locked.
    pub root: &'a str,
}

impl ActiveLock<'_> {
    /// Appends the `activelock` element to `out`.
    pub fn push(&self, out: &mut String) {
        let scope = if self.is_shared { "shared" } else { "exclusive" };
        let depth = if self.covers_below { "infinity" } else { "0" };
        out.push_str("<D:activelock><D:locktype><D:write/></D:locktype>");
        out.push_str(&format!(
            "<D:lockscope><D:{scope}/></D:lockscope><D:depth>{depth}</D:depth>"
        ));
        out.push_str(self.owner);
        out.push_str(&format!("<D:timeout>Second-{}</D:timeout>", self.seconds_left));
        for (name, value) in [("locktoken", self.token), ("lockroot", self.root)] {
            out.push_str(&format!("<D:{name}><D:href>"));
            push_text(out, value);
            out.push_str(&format!("</D:href></D:{name}>"));
        }
        out.push_str("</D:activelock>");
    }
}

/// Returns the body of a LOCK response. `locks` contains the `activelock` elements.
pub fn lock_reply(locks: &str) -> String {
    format!(
        "<?xml version=\"1.0\" encoding=\"utf-8\"?>\n<D:prop xmlns:D=\"DAV:\"><D:lockdiscovery>{locks}</D:lockdiscovery></D:prop>\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_xml_with_a_group_for_each_status() {
        let mut properties = Properties::default();
        properties.add(200, &XmlName::dav("getetag"), "&quot;1&quot;");
        properties.add(404, &XmlName::new("urn:<", "x"), "");
        properties.add_element(200, "<y xmlns=\"\"/>");
        let mut out = BEGIN.to_string();
        properties.push_response(&mut out, "/dav/a%20b&c");
        Properties::default().push_response(&mut out, "/dav/");
        out.push_str(END);
        let document = roxmltree::Document::parse(&out).unwrap();
        let count = |name| {
            document
                .descendants()
                .filter(|node| node.has_tag_name(("DAV:", name)))
                .count()
        };
        assert_eq!(
            (count("response"), count("propstat"), count("getetag")),
            (2, 3, 1)
        );
        assert!(out.contains("<D:href>/dav/a%20b&amp;c</D:href>"));
    }

    #[test]
    fn the_answer_to_a_lock_is_xml() {
        let mut locks = String::new();
        let lock = ActiveLock {
            token: "urn:uuid:1",
            is_shared: false,
            covers_below: true,
            seconds_left: 60,
            owner: "<owner xmlns=\"DAV:\">Ann</owner>",
            root: "/dav/a&b",
        };
        lock.push(&mut locks);
        roxmltree::Document::parse(&lock_reply(&locks)).unwrap();
    }
}
