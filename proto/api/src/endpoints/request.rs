//! What a client must know of a request to send it.

use super::description::Format;
use super::route::Route;

/// A request to an endpoint.
pub trait Request {
    /// The JSON body of a successful response: `()` if there is none, and [`Raw`] if it is not JSON.
    type Response;

    /// Returns the parts of the request. Fails if its body cannot be written as JSON.
    fn encode(&self) -> serde_json::Result<Encoded>;
}

/// A response that is not JSON, and that a client reads as a stream.
pub enum Raw {}

/// The parts of a request, whatever its type.
#[derive(Clone, Debug)]
pub struct Encoded {
    /// The route of the endpoint.
    pub route: &'static Route,
    /// The values for the path and the query.
    pub arguments: Vec<Argument>,
    /// The body, if the endpoint takes JSON.
    pub json: Option<Vec<u8>>,
}

/// A value of a parameter.
#[derive(Clone, Debug)]
pub struct Argument {
    /// The name of the parameter.
    pub name: &'static str,
    /// The value, without percent-encoding.
    pub value: Vec<u8>,
}

/// A type that a parameter can have.
pub(super) trait Parameter {
    const FORMAT: Format;

    /// Appends the values that this gives to the parameter `name`.
    fn append(&self, name: &'static str, arguments: &mut Vec<Argument>);
}

/// A path in the filesystem, which need not be UTF-8.
impl Parameter for &[u8] {
    const FORMAT: Format = Format::Text;

    fn append(&self, name: &'static str, arguments: &mut Vec<Argument>) {
        let value = self.to_vec();
        arguments.push(Argument { name, value });
    }
}

impl Parameter for &[&[u8]] {
    const FORMAT: Format = Format::Texts;

    fn append(&self, name: &'static str, arguments: &mut Vec<Argument>) {
        self.iter().for_each(|path| path.append(name, arguments));
    }
}

impl Parameter for &str {
    const FORMAT: Format = Format::Text;

    fn append(&self, name: &'static str, arguments: &mut Vec<Argument>) {
        self.as_bytes().append(name, arguments);
    }
}

impl Parameter for bool {
    const FORMAT: Format = Format::Flag;

    fn append(&self, name: &'static str, arguments: &mut Vec<Argument>) {
        self.to_string().as_str().append(name, arguments);
    }
}

impl Parameter for u32 {
    const FORMAT: Format = Format::Between(0, u32::MAX);

    fn append(&self, name: &'static str, arguments: &mut Vec<Argument>) {
        self.to_string().as_str().append(name, arguments);
    }
}

impl<T: Parameter> Parameter for Option<T> {
    const FORMAT: Format = T::FORMAT;

    fn append(&self, name: &'static str, arguments: &mut Vec<Argument>) {
        if let Some(value) = self {
            value.append(name, arguments);
        }
    }
}
