//! Generates the XML of `multistatus` and LOCK responses.

use quorumfs_proto::lock::LockMode;
use quorumfs_proto::path_lock::PathLock;

use super::xml::{XmlName, escaped, push_element, push_text};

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
        let at = self
            .groups
            .iter()
            .take_while(|(known, _)| *known != status)
            .count();
        if at == self.groups.len() {
            self.groups.push((status, String::new()));
        }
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
            let status = format!("<D:status>HTTP/1.1 {status} {}</D:status>", reason(*status));
            out.extend([
                "<D:propstat><D:prop>",
                properties,
                "</D:prop>",
                &status,
                "</D:propstat>",
            ]);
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

/// Returns the `activelock` element of `lock`, given the URI of its `token` and the URL of its `root`.
pub fn active_lock(lock: &PathLock, token: &str, root: &str, seconds_left: i64) -> String {
    let scope = match lock.mode {
        LockMode::Shared => "shared",
        LockMode::Exclusive => "exclusive",
    };
    let depth = if lock.covers_below { "infinity" } else { "0" };
    let owner = str::from_utf8(&lock.owner).unwrap_or_default();
    let [token, root] = [token, root].map(escaped);
    format!(
        "<D:activelock><D:locktype><D:write/></D:locktype>\
         <D:lockscope><D:{scope}/></D:lockscope><D:depth>{depth}</D:depth>\
         {owner}<D:timeout>Second-{seconds_left}</D:timeout>\
         <D:locktoken><D:href>{token}</D:href></D:locktoken>\
         <D:lockroot><D:href>{root}</D:href></D:lockroot></D:activelock>"
    )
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
    fn multistatus_groups_properties_by_status() {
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
    fn lock_response_is_xml() {
        let lock = PathLock {
            token: quorumfs_proto::path_lock::LockToken([1; 16]),
            mode: LockMode::Exclusive,
            covers_below: true,
            expires: Default::default(),
            owner: "<owner xmlns=\"DAV:\">Ann</owner>".into(),
        };
        let locks = active_lock(&lock, "urn:uuid:1", "/dav/a&b", 60);
        roxmltree::Document::parse(&lock_reply(&locks)).unwrap();
    }
}
