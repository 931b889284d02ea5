//! Adds users, and sends requests with their credentials.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use quorumfs_tests::http::{Http, Reply};
use serde_json::{Value, json};

use crate::s3::access::text;

/// A header that identifies the sender of a request.
#[derive(Clone, Debug)]
pub struct Credential(pub &'static str, pub String);

impl Credential {
    pub fn password(name: &str, password: &str) -> Credential {
        let encoded = BASE64_STANDARD.encode(format!("{name}:{password}"));
        Credential("authorization", format!("Basic {encoded}"))
    }

    pub fn token(created: &Value) -> Credential {
        Credential("authorization", format!("Bearer {}", text(created, "token")))
    }

    fn cookie_in(reply: &Reply) -> Credential {
        let cookie = reply.header("set-cookie").and_then(|all| all.split(';').next());
        Credential("cookie", cookie.expect("a cookie").to_string())
    }

    pub fn ask(&self, node: &Http, method: &str, path: &str, body: &str) -> Reply {
        (node.clone().without_token()).ask_with(method, path, &[(self.0, &self.1)], body)
    }
}

/// Chooses a password with `proof`, the other fields of the request. Returns the cookie.
pub fn set_password(node: &Http, mut proof: Value, password: &str) -> Credential {
    proof["password"] = password.into();
    let reply = (node.clone().without_token()).post("/login/password", proof.to_string());
    Credential::cookie_in(&reply.expect(&[204]))
}

pub fn secret_in(link: &Value) -> Value {
    json!({"link": text(link, "url").split_once("#password=").expect("a secret").1})
}

/// Adds a user with these fields and `password`. Returns the cookie.
pub fn add_user(node: &Http, fields: &Value, password: &str) -> Credential {
    let link = node.post("/users", fields.to_string()).expect(&[201]).json();
    set_password(node, secret_in(&link), password)
}
