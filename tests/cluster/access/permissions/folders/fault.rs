//! The properties that the judge of folders checks, and the outcomes by which it finds them violated.

use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Property {
    /// A writing member can change whatever is neither private nor read-only, through every door. Nobody
    /// else can, and nothing is lost.
    Teamwork,
    /// Nobody reads a marker that was deleted or withdrawn before that person could read it, or that has been
    /// withdrawn since.
    Secrecy,
    /// A member still gets the earlier versions of what has stayed in its place.
    History,
    /// A link delivers the newest content of its name, or has ended permanently.
    Links,
}

impl Property {
    pub const ALL: [Property; 4] = [
        Property::Teamwork,
        Property::Secrecy,
        Property::History,
        Property::Links,
    ];

    pub fn violated(self, text: impl Into<String>) -> Fault {
        Fault {
            property: self,
            text: text.into(),
        }
    }
}

pub struct Fault {
    pub property: Property,
    text: String,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.property, self.text.trim())
    }
}

/// Why a request or a command has not succeeded.
pub enum Failure {
    Refused(String),
    /// It has failed in a way that no permission explains.
    Broken(String),
}

/// The output of a request or a command.
pub type Outcome = Result<String, Failure>;

/// Returns the output of something that `property` says must succeed.
pub fn required(property: Property, outcome: Outcome) -> Result<String, Fault> {
    outcome.map_err(|(Failure::Refused(text) | Failure::Broken(text))| {
        property.violated(format!("the last step has failed: {text}"))
    })
}

/// Returns the output of something that may be refused.
pub fn attempted(property: Property, outcome: Outcome) -> Result<Option<String>, Fault> {
    match outcome {
        Err(Failure::Refused(_)) => Ok(None),
        other => required(property, other).map(Some),
    }
}
