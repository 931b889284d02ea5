//! The CORS rules of a bucket, and the response headers that follow from them.
//!
//! As at AWS, the first rule that matches the origin, the method and all announced headers applies.

use axum::http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
};
use axum::http::{HeaderMap, HeaderValue};

use super::error::{Code, S3Error};
use super::xml::{self, Element, Xml};

/// The outermost element of the document.
pub const ROOT: &str = "CORSConfiguration";
const RULES_MAX: usize = 100;
/// The maximum size of the document as it is stored, which is that of an extended attribute.
const DOCUMENT_BYTES_MAX: usize = quorumfs_proto::limits::XATTR_VALUE_BYTES_MAX;
const METHODS: [&str; 5] = ["GET", "PUT", "POST", "DELETE", "HEAD"];

/// A valid configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cors(Vec<Rule>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Rule {
    id: Option<String>,
    origins: Vec<String>,
    methods: Vec<String>,
    headers: Vec<String>,
    exposed: Vec<String>,
    max_age_s: Option<u32>,
}

/// A request from a page of another origin, or the one that a preflight announces.
#[derive(Clone, Copy, Debug)]
pub struct CrossOrigin<'a> {
    /// The origin of the page.
    pub origin: &'a str,
    /// The method.
    pub method: &'a str,
    /// The names of the headers that a preflight announces, separated by commas.
    pub headers: &'a str,
}

impl Cors {
    /// Validates a document.
    pub fn from_document(document: &Element) -> Result<Cors, S3Error> {
        if !(1..=RULES_MAX).contains(&document.children.len()) {
            return Err(malformed(format!("it must have 1 to {RULES_MAX} rules")));
        }
        let cors = Cors(
            document
                .children
                .iter()
                .map(Rule::parse)
                .collect::<Result<_, _>>()?,
        );
        if cors.document().finish().len() > DOCUMENT_BYTES_MAX {
            return Err(malformed(format!(
                "it must not exceed {DOCUMENT_BYTES_MAX} bytes"
            )));
        }
        Ok(cors)
    }

    /// Parses and validates the text of a document.
    pub fn parse(text: &[u8]) -> Result<Cors, S3Error> {
        Cors::from_document(&xml::parse(text, ROOT)?)
    }

    /// Returns the document.
    pub fn document(&self) -> Xml {
        let mut xml = Xml::new(ROOT);
        for rule in &self.0 {
            xml.open("CORSRule").optional("ID", rule.id.as_ref());
            for (name, values) in [
                ("AllowedOrigin", &rule.origins),
                ("AllowedMethod", &rule.methods),
                ("AllowedHeader", &rule.headers),
                ("ExposeHeader", &rule.exposed),
            ] {
                for value in values {
                    xml.text(name, value);
                }
            }
            xml.optional("MaxAgeSeconds", rule.max_age_s).close();
        }
        xml
    }

    /// Returns the headers that permit `request`, or `None` if no rule does.
    pub fn permit(&self, request: CrossOrigin<'_>) -> Option<HeaderMap> {
        let announced = request
            .headers
            .split(',')
            .map(str::trim)
            .filter(|name| !name.is_empty());
        let announced = Vec::from_iter(announced.map(str::to_ascii_lowercase));
        let rule = self.0.iter().find(|rule| {
            rule.methods.iter().any(|method| method == request.method)
                && matches_any(&rule.origins, request.origin)
                && announced.iter().all(|name| matches_any(&rule.headers, name))
        })?;
        let is_for_all = rule.origins.iter().any(|origin| origin == "*");
        let (origin, credentials) = if is_for_all {
            ("*", "")
        } else {
            (request.origin, "true")
        };
        let mut headers = HeaderMap::new();
        for (name, value) in [
            (ACCESS_CONTROL_ALLOW_ORIGIN, origin.to_string()),
            (ACCESS_CONTROL_ALLOW_CREDENTIALS, credentials.to_string()),
            (ACCESS_CONTROL_ALLOW_METHODS, rule.methods.join(", ")),
            (ACCESS_CONTROL_ALLOW_HEADERS, announced.join(", ")),
            (ACCESS_CONTROL_EXPOSE_HEADERS, rule.exposed.join(", ")),
            (
                ACCESS_CONTROL_MAX_AGE,
                rule.max_age_s.map(|age_s| age_s.to_string()).unwrap_or_default(),
            ),
        ] {
            if !value.is_empty() {
                headers.insert(name, HeaderValue::try_from(value).ok()?);
            }
        }
        Some(headers)
    }
}

impl Rule {
    fn parse(rule: &Element) -> Result<Rule, S3Error> {
        const CHILDREN: [&str; 6] = [
            "ID",
            "AllowedOrigin",
            "AllowedMethod",
            "AllowedHeader",
            "ExposeHeader",
            "MaxAgeSeconds",
        ];
        // A misspelt element would otherwise show only as a failed request in a browser.
        if rule.name != "CORSRule"
            || rule
                .children
                .iter()
                .any(|child| !CHILDREN.contains(&child.name.as_str()))
        {
            return Err(malformed(format!(
                "each <CORSRule> may contain only {}",
                CHILDREN.join(", ")
            )));
        }
        let patterns = |name: &str| -> Result<Vec<String>, S3Error> {
            let is_valid = |text: &str| {
                !text.is_empty()
                    && text.bytes().all(|byte| byte.is_ascii_graphic())
                    && text.matches('*').count() <= 1
            };
            let texts = Vec::from_iter(rule.all(name).map(|child| child.text.trim().to_string()));
            if texts.iter().all(|text| is_valid(text)) {
                Ok(texts)
            } else {
                Err(Code::InvalidRequest.because(format!(
                    "each <{name}> must be one word of ASCII with at most one '*'"
                )))
            }
        };
        let origins = patterns("AllowedOrigin")?;
        let methods = patterns("AllowedMethod")?;
        if origins.is_empty() || methods.is_empty() {
            return Err(malformed(
                "each rule needs an <AllowedOrigin> and an <AllowedMethod>",
            ));
        }
        if !methods.iter().all(|method| METHODS.contains(&method.as_str())) {
            return Err(Code::InvalidRequest.because(format!(
                "each <AllowedMethod> must be one of {}",
                METHODS.join(", ")
            )));
        }
        let max_age_s = rule
            .text_of("MaxAgeSeconds")
            .map(|text| text.trim().parse())
            .transpose();
        Ok(Self {
            id: rule.text_of("ID").map(String::from),
            origins,
            methods,
            headers: patterns("AllowedHeader")?,
            exposed: patterns("ExposeHeader")?,
            max_age_s: max_age_s.map_err(|_| malformed("<MaxAgeSeconds> must be a non-negative integer"))?,
        })
    }
}

/// Whether `text` matches one of `patterns`, regardless of case. A `*` stands for any characters.
fn matches_any(patterns: &[String], text: &str) -> bool {
    let text = text.as_bytes();
    patterns.iter().any(|pattern| match pattern.split_once('*') {
        None => text.eq_ignore_ascii_case(pattern.as_bytes()),
        Some((start, end)) => {
            text.len() >= start.len() + end.len()
                && text[..start.len()].eq_ignore_ascii_case(start.as_bytes())
                && text[text.len() - end.len()..].eq_ignore_ascii_case(end.as_bytes())
        }
    })
}

fn malformed(rule: impl std::fmt::Display) -> S3Error {
    Code::MalformedXML.because(format!("the CORS configuration is invalid: {rule}"))
}
