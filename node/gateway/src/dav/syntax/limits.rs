//! The limits of XML documents.
//!
//! The parser and our copying recurse for each level, and every element gets a copy of its namespace. So a small document could exhaust the
//! stack or the memory. This module measures a document first, in one pass and without recursion.

use xmlparser::{ElementEnd, Token, Tokenizer};

const DEPTH_MAX: usize = 128;
pub(super) const ELEMENTS_MAX: usize = 4_096;
const ATTRIBUTES_MAX: usize = 8_192;
/// The maximum number of attributes of an element and its ancestors, which bounds the namespaces in scope.
const ATTRIBUTES_IN_SCOPE_MAX: usize = 256;
const NAMESPACE_BYTES_MAX: usize = 512;

/// Why a document must not be parsed.
#[derive(Debug)]
pub(crate) enum Rejected {
    Syntax(xmlparser::Error),
    /// A limit was exceeded. The fields are the maximum and a description of what it counts.
    Exceeds(usize, &'static str),
}

pub(crate) fn check(text: &str, elements_max: usize) -> Result<(), Rejected> {
    let at_most = |count: usize, maximum: usize, what| {
        if count <= maximum {
            Ok(())
        } else {
            Err(Rejected::Exceeds(maximum, what))
        }
    };
    // For each open element, the number of attributes on it and its ancestors.
    let mut open: Vec<usize> = Vec::new();
    let (mut elements, mut attributes) = (0, 0);
    for token in Tokenizer::from(text) {
        match token.map_err(Rejected::Syntax)? {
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
    use super::*;

    fn exceeded(text: &str) -> Option<usize> {
        match check(text, ELEMENTS_MAX) {
            Ok(()) => None,
            Err(Rejected::Exceeds(maximum, _)) => Some(maximum),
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
