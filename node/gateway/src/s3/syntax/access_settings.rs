//! The two settings of a bucket that restrict access to it: its public access block and its object ownership.
//!
//! Each is stored in an extended attribute, to which a mount can write anything. A value that does not parse
//! is no setting.

use super::error::{Code, S3Error};
use super::xml::{self, Element, Xml};

const SWITCHES: [&str; 4] = [
    "BlockPublicAcls",
    "IgnorePublicAcls",
    "BlockPublicPolicy",
    "RestrictPublicBuckets",
];

/// The switches of a public access block, in the order of [`SWITCHES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublicAccessBlock([bool; SWITCHES.len()]);

impl PublicAccessBlock {
    /// The outermost element of the document.
    pub const ROOT: &str = "PublicAccessBlockConfiguration";
    /// The extended attribute that holds the document.
    pub const ATTRIBUTE: &str = "user.s3.public-access-block";

    /// Reads the document of a request. A switch that it omits is off.
    pub fn from_document(document: &Element) -> Result<PublicAccessBlock, S3Error> {
        let mut switches = [false; SWITCHES.len()];
        for element in &document.children {
            let index = SWITCHES.iter().position(|name| *name == element.name);
            let value = element.text.trim().to_ascii_lowercase().parse::<bool>();
            let (Some(index), Ok(is_on)) = (index, value) else {
                return Err(Code::MalformedXML.because(format!(
                    "a public access block may contain only {}, each true or false",
                    SWITCHES.join(", ")
                )));
            };
            switches[index] |= is_on;
        }
        Ok(PublicAccessBlock(switches))
    }

    /// Parses the value of [`PublicAccessBlock::ATTRIBUTE`].
    pub fn parse(stored: &[u8]) -> Option<PublicAccessBlock> {
        PublicAccessBlock::from_document(&xml::parse(stored, PublicAccessBlock::ROOT).ok()?).ok()
    }

    /// Whether the bucket must stay private. Any switch suffices, because a public bucket has both a public
    /// policy and public ACLs.
    pub fn is_on(self) -> bool {
        self.0.contains(&true)
    }

    /// Returns the document, which names every switch.
    pub fn document(self) -> Xml {
        let mut xml = Xml::new(PublicAccessBlock::ROOT);
        for (name, is_on) in SWITCHES.into_iter().zip(self.0) {
            xml.text(name, is_on);
        }
        xml
    }
}

/// Who owns the objects of a bucket. There is only one owner, so the values differ only in whether ACLs are
/// enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ownership(&'static str);

impl Ownership {
    /// The outermost element of the document.
    pub const ROOT: &str = "OwnershipControls";
    /// The extended attribute that holds the name.
    pub const ATTRIBUTE: &str = "user.s3.object-ownership";
    /// The value that disables ACLs.
    pub const ENFORCED: Ownership = Ownership("BucketOwnerEnforced");
    const NAMES: [&str; 3] = [Ownership::ENFORCED.0, "BucketOwnerPreferred", "ObjectWriter"];

    /// The inverse of [`Ownership::name`].
    pub fn named(name: &[u8]) -> Result<Ownership, S3Error> {
        let known = Ownership::NAMES
            .into_iter()
            .find(|known| known.as_bytes() == name);
        known.map(Ownership).ok_or_else(|| {
            let names = Ownership::NAMES.join(", ");
            Code::InvalidArgument.because(format!("the object ownership must be one of {names}"))
        })
    }

    /// Reads the document of a request.
    pub fn from_document(document: &Element) -> Result<Ownership, S3Error> {
        match &document.children[..] {
            [rule] if rule.name == "Rule" => {
                Ownership::named(rule.required("ObjectOwnership")?.trim().as_bytes())
            }
            _ => Err(Code::MalformedXML.because("<OwnershipControls> must contain exactly one <Rule>")),
        }
    }

    /// Returns the name, as it is sent and stored.
    pub fn name(self) -> &'static str {
        self.0
    }

    /// Returns the document.
    pub fn document(self) -> Xml {
        let mut xml = Xml::new(Ownership::ROOT);
        xml.open("Rule").text("ObjectOwnership", self.0).close();
        xml
    }
}
