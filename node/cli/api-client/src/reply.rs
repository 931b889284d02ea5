//! JSON responses, kept as the node sent them. A newer node may send fields that this command does not know,
//! and `--json` must print them.

use std::marker::PhantomData;

use anyhow::Context as _;
use quorumfs_local::output::say;
use reqwest::blocking::Response;
use serde::de::DeserializeOwned;
use serde_json::Value;

const UNPARSABLE: &str =
    "cannot parse the node's response; check that the node and this command have compatible versions";

/// A response that is declared to be a `T`.
pub struct Reply<T> {
    /// The response as it was sent.
    pub json: Value,
    declared: PhantomData<fn() -> T>,
}

impl<T> Reply<T> {
    pub(crate) fn read(response: Response) -> anyhow::Result<Reply<T>> {
        Ok(Reply {
            json: json_of(response)?,
            declared: PhantomData,
        })
    }
}

impl<T: DeserializeOwned> Reply<T> {
    /// Converts the response into its declared type.
    pub fn decode(&self) -> anyhow::Result<T> {
        decode(&self.json)
    }
}

/// Reads the body of a response. A missing one is null, which decodes as `()`.
fn json_of(response: Response) -> anyhow::Result<Value> {
    let body = response
        .bytes()
        .map_err(reqwest::Error::without_url)
        .context(UNPARSABLE)?;
    if body.is_empty() {
        return Ok(Value::Null);
    }
    serde_json::from_slice(&body).context(UNPARSABLE)
}

/// Converts a part of a response into one of the types of the API.
pub fn decode<T: DeserializeOwned>(part: &Value) -> anyhow::Result<T> {
    T::deserialize(part).context(UNPARSABLE)
}

/// Prints a response as it was sent, or with `as_text`.
pub fn present<T: DeserializeOwned>(
    reply: &Reply<T>,
    json: bool,
    as_text: impl FnOnce(T),
) -> anyhow::Result<()> {
    if json {
        say!("{}", reply.json);
    } else {
        as_text(reply.decode()?);
    }
    Ok(())
}
