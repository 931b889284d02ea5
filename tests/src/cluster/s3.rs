//! The S3 ports of a test cluster, and credentials for them.

use serde_json::{Value, json};

use super::Cluster;
use crate::environment::{HANG, wait_until};
use crate::http::{Http, Reply};
use crate::s3::{Keys, S3};

impl Cluster<'_> {
    /// A client of one node's S3 port that may write everywhere. The first call creates its token.
    #[track_caller]
    pub fn s3(&self, slot: usize) -> S3 {
        let keys = self.s3_keys.get_or_init(|| {
            let fields =
                json!({"name": "s3-tests", "scope": "write", "directory": "/", "s3": true}).to_string();
            let headers = [("content-type", "application/json")];
            let reply = self.request_keys(|http| http.ask_with("POST", "/tokens", &headers, &fields));
            serde_json::from_value(reply.json::<Value>()["s3"].take()).expect("S3 credentials")
        });
        S3::new(self.http(slot).at(self.s3_address(slot)), keys.clone())
    }

    /// The `HOST:PORT` at which one node serves S3.
    #[track_caller]
    pub fn s3_address(&self, slot: usize) -> &str {
        self.node(slot)
            .s3
            .as_deref()
            .expect("a cluster built with ClusterBuilder::s3")
    }

    /// Fetches the S3 credentials of `token`.
    #[track_caller]
    pub fn s3_keys(&self, token: &str) -> Keys {
        let bearer = format!("Bearer {}", token.trim());
        self.request_keys(|http| {
            http.clone()
                .without_token()
                .get_with("/s3-credentials", ("authorization", &bearer))
        })
        .json()
    }

    /// Repeats `request` until the cluster has its key, and waits until every running node knows the token.
    #[track_caller]
    fn request_keys(&self, request: impl Fn(&Http) -> Reply) -> Reply {
        let reply = wait_until("the cluster issues S3 credentials", HANG, || {
            Some(request(self.http(self.leader()))).filter(|reply| ![501, 503].contains(&reply.status))
        });
        self.wait_at_rest();
        reply.expect(&[200, 201])
    }
}
