//! Parses and evaluates the `If` header: lists of conditions, at least one of which must hold entirely (RFC
//! 4918, section 10.4).

/// The value of `If`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IfHeader {
    lists: Vec<ConditionList>,
}

/// Conditions that must all be met.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ConditionList {
    /// The URL to which the conditions apply; `None` means the request's URL.
    about: Option<String>,
    conditions: Vec<Condition>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Condition {
    is_negated: bool,
    state: State,
}

/// The state of a resource that a condition tests for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// A lock with this token.
    Token(String),
    /// This entity tag, with its quotes.
    Tag(String),
}

/// The `If` header is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected lists of conditions, as in (<urn:uuid:…> [\"etag\"])")]
pub struct BadIf;

impl IfHeader {
    /// Parses the value of the header.
    pub fn parse(value: &str) -> Result<IfHeader, BadIf> {
        let mut rest = value.trim_start();
        let mut lists = Vec::new();
        let mut about = None;
        while !rest.is_empty() {
            if let Some(url) = rest.strip_prefix('<') {
                let (url, after) = url.split_once('>').ok_or(BadIf)?;
                about = Some(url);
                rest = after.trim_start();
                continue;
            }
            let (conditions, after) = conditions(rest.strip_prefix('(').ok_or(BadIf)?)?;
            lists.push(ConditionList {
                about: about.map(String::from),
                conditions,
            });
            rest = after.trim_start();
        }
        if lists.is_empty() {
            Err(BadIf)
        } else {
            Ok(IfHeader { lists })
        }
    }

    /// Returns the URL to which each list applies; `None` means the request's URL.
    pub fn subjects(&self) -> impl Iterator<Item = Option<&str>> {
        self.lists.iter().map(|list| list.about.as_deref())
    }

    /// Returns all lock tokens in the header, including those in negated conditions.
    pub fn tokens(&self) -> impl Iterator<Item = &str> {
        let conditions = self.lists.iter().flat_map(|list| &list.conditions);
        conditions.filter_map(|condition| match &condition.state {
            State::Token(token) => Some(token.as_str()),
            State::Tag(_) => None,
        })
    }

    /// Whether any condition tests an entity tag.
    pub fn has_tags(&self) -> bool {
        let mut conditions = self.lists.iter().flat_map(|list| &list.conditions);
        conditions.any(|condition| matches!(condition.state, State::Tag(_)))
    }

    /// Whether all conditions of at least one list are met. `has` returns whether a URL has the given lock
    /// token or entity tag.
    pub fn is_met(&self, has: impl Fn(Option<&str>, &State) -> bool) -> bool {
        self.lists.iter().any(|list| {
            let is_met =
                |condition: &Condition| has(list.about.as_deref(), &condition.state) != condition.is_negated;
            list.conditions.iter().all(is_met)
        })
    }
}

/// Parses conditions up to the closing parenthesis. Also returns the remaining text.
fn conditions(text: &str) -> Result<(Vec<Condition>, &str), BadIf> {
    let mut found = Vec::new();
    let mut rest = text.trim_start();
    loop {
        if let Some(after) = rest.strip_prefix(')')
            && !found.is_empty()
        {
            return Ok((found, after));
        }
        let (negation, after) = rest.split_at_checked(3).unwrap_or(("", rest));
        let is_negated = negation.eq_ignore_ascii_case("not");
        if is_negated {
            rest = after.trim_start();
        }
        let (state, after) = match rest.chars().next() {
            Some('<') => {
                let (token, after) = rest[1..].split_once('>').ok_or(BadIf)?;
                (State::Token(token.to_string()), after)
            }
            Some('[') => {
                // An entity tag may contain a bracket but not a quote, so find the closing quote first.
                let opening = rest.find('"').ok_or(BadIf)?;
                let closing = opening + 1 + rest[opening + 1..].find('"').ok_or(BadIf)?;
                let after = rest[closing + 1..].trim_start().strip_prefix(']').ok_or(BadIf)?;
                (State::Tag(rest[1..=closing].trim().to_string()), after)
            }
            _ => return Err(BadIf),
        };
        found.push(Condition { is_negated, state });
        rest = after.trim_start();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn met(value: &str) -> bool {
        let header = IfHeader::parse(value).unwrap();
        header.is_met(|about, state| match (about, state) {
            (None, State::Token(token)) => token == "urn:uuid:1",
            (None, State::Tag(tag)) => tag == "\"a]b\"",
            (Some(url), State::Token(token)) => url == "/dav/x" && token == "urn:uuid:2",
            _ => false,
        })
    }

    #[test]
    fn if_header_needs_one_matching_list() {
        assert!(met("(<urn:uuid:1>)"));
        assert!(met(r#"(<urn:uuid:1> ["a]b"])"#));
        assert!(!met(r#"(<urn:uuid:1> ["other"])"#));
        assert!(met(r#"(<urn:uuid:9>) (["a]b"])"#));
        assert!(met("(<urn:uuid:1> Not <DAV:no-lock>)"));
        assert!(!met("(Not <urn:uuid:1>)"));
        assert!(met("(<urn:uuid:9>) (Not <DAV:no-lock>)"));
        assert!(met("</dav/x> (<urn:uuid:2>)"));
        assert!(!met("</dav/y> (<urn:uuid:2>) </dav/z> (<urn:uuid:2>)"));
    }

    #[test]
    fn all_tokens_are_shown() {
        let header = IfHeader::parse("</a> (<t:1> [\"x\"]) (Not <t:2>) </b>(<t:3>)").unwrap();
        assert_eq!(header.tokens().collect::<Vec<_>>(), ["t:1", "t:2", "t:3"]);
        assert_eq!(
            header.subjects().collect::<Vec<_>>(),
            [Some("/a"), Some("/a"), Some("/b")]
        );
    }

    #[test]
    fn malformed_if_header_is_rejected() {
        for bad in [
            "", "()", "(", "(<a", "(<a>", "x", "([a])", "([\"a)", "(Not)", "<a>", "(ü)", "(<a>) x",
        ] {
            assert_eq!(IfHeader::parse(bad), Err(BadIf), "{bad}");
        }
    }
}
