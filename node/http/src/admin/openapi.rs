//! `/openapi.json`: the description of all endpoints, generated from their code.
//!
//! A handler is described by its `#[utoipa::path]`. This module adds what follows from rules: the errors of
//! authorization and of JSON bodies, and the body of every error.

use axum::Json;
use utoipa::OpenApi;
use utoipa::openapi::path::Operation;
use utoipa::openapi::{Content, PathItem, Ref, RefOr, Response};
use utoipa_axum::routes;

use crate::authorization::login;
use crate::authorization::requirement::is_public;
use crate::pages;
use quorumfs_api::errors::ErrorBody;

const JSON: &str = "application/json";

#[derive(OpenApi)]
#[openapi(
    info(
        title = "QuorumFS",
        description = "Access to the files of a QuorumFS cluster, and administration of its nodes. Any node can serve any file \
         request. Errors are JSON with a code, a message and a hint."
    ),
    // These routes have routers of their own, with other layers.
    paths(super::shared::download, super::shared::upload, login::permission, login::login, login::choose_password,
           login::logout, pages::page),
    components(schemas(ErrorBody)),
    tags(
        (name = "files", description = "Files and directories"),
        (name = "snapshots", description = "Snapshots, version history, restore and backup"),
        (name = "node", description = "Status of this node"),
        (name = "membership", description = "Members of the cluster"),
        (name = "healing", description = "Recovery of missing data and repair of corrupt data"),
        (name = "internal", description = "Endpoints that require the cluster secret"),
        (name = "mounts", description = "The machines that have mounted the filesystem"),
        (name = "tokens", description = "API tokens, mount tokens, S3 keys and browser login"),
        (name = "users", description = "Users and groups"),
        (name = "metrics", description = "Counters, rates and latencies of this node"),
    )
)]
struct Document;

pub(super) fn routes() -> super::Routes {
    super::Routes::new().routes(routes!(openapi))
}

/// Returns this document.
#[utoipa::path(
    get,
    path = "/openapi.json",
    tag = "node",
    responses((status = 200, description = "An OpenAPI 3.1 document", content_type = "application/json"))
)]
async fn openapi() -> Json<utoipa::openapi::OpenApi> {
    Json(document())
}

/// Returns the complete document.
fn document() -> utoipa::openapi::OpenApi {
    let mut document = Document::openapi();
    document.merge(super::routes(None).into_openapi());
    document.merge(quorumfs_node_gateway::document());
    let paths = &mut document.paths.paths;
    // OpenAPI has no wildcards.
    *paths = std::mem::take(paths)
        .into_iter()
        .map(|(path, item)| (path.replace('*', ""), item))
        .collect();
    // Both paths have the same handler for reads, but a handler is described under one path only.
    let read = paths.get("/download/{path}").cloned();
    if let (Some(read), Some(upload)) = (read, paths.get_mut("/upload/{path}")) {
        upload.get = read.get;
        upload.head = read.head;
    }
    for (path, item) in paths {
        let name = path.replace(['/', '{', '}', '.', '-'], " ");
        let name = name.split_whitespace().collect::<Vec<_>>().join("_");
        let is_public = is_public(path.split('/').nth(1).unwrap_or_default());
        for (method, operation) in operations(item) {
            operation.operation_id = Some(format!("{method}_{name}"));
            add_errors(operation, is_public);
        }
    }
    document
}

fn add_errors(operation: &mut Operation, is_public: bool) {
    let responses = &mut operation.responses.responses;
    let mut add = |status: &str, description: &str| {
        responses
            .entry(status.into())
            .or_insert(Response::new(description).into());
    };
    if !is_public {
        add("401", "The token is missing or invalid");
        add("403", "The token does not permit this request");
        add(
            "503",
            "The node is still starting, or needs a majority to check the token",
        );
    }
    if let Some(RefOr::T(body)) = &operation.request_body
        && body.content.contains_key(JSON)
    {
        add("400", "The body is invalid");
        add("413", "The body is too large");
    }
    for (status, response) in responses {
        if let RefOr::T(response) = response
            && status.starts_with(['4', '5'])
        {
            response.content.insert(
                JSON.into(),
                Content::new(Some(Ref::from_schema_name("ErrorBody"))).into(),
            );
        }
    }
}

/// Returns the existing operations of a path, with their methods.
fn operations(item: &mut PathItem) -> impl Iterator<Item = (&'static str, &mut Operation)> {
    let all = [
        ("get", &mut item.get),
        ("head", &mut item.head),
        ("post", &mut item.post),
        ("put", &mut item.put),
        ("delete", &mut item.delete),
    ];
    all.into_iter()
        .filter_map(|(method, operation)| Some((method, operation.as_mut()?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::{BTreeMap, BTreeSet};
    use std::path::Path;

    /// Routes that the document omits: WebDAV (described by RFC 4918), and those that only the dashboard
    /// uses.
    const BARE: [&str; 7] = [
        "/assets/{name}",
        "/browse",
        "/browse/",
        "/browse/{path}",
        "/dav",
        "/dav/",
        "/dav/{path}",
    ];

    /// The paths of `#[utoipa::path]` and `.route(` in the sources below `folder`, tests left out.
    fn routes_in(folder: &Path, found: &mut BTreeSet<String>) {
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                routes_in(&path, found);
                continue;
            }
            if path.ends_with("tests.rs") {
                continue;
            }
            let text = std::fs::read_to_string(&path).unwrap();
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
            for call in code
                .split(".route(")
                .skip(1)
                .chain(code.split("\n    path = ").skip(1))
            {
                if let Some(literal) = call.trim_start().strip_prefix('"') {
                    found.insert(literal.split('"').next().unwrap().replace("{*", "{"));
                }
            }
        }
    }

    #[test]
    fn every_route_is_described_and_nothing_else() {
        let mut routes = BTreeSet::new();
        for sources in ["src", "../gateway/src"] {
            routes_in(&Path::new(env!("CARGO_MANIFEST_DIR")).join(sources), &mut routes);
        }
        routes.retain(|route| !BARE.contains(&route.as_str()));
        assert!(
            routes.contains("/files") && routes.contains("/upload/{path}"),
            "{routes:?}"
        );
        let described: BTreeSet<String> = document().paths.paths.into_keys().collect();
        let missing: Vec<_> = routes.difference(&described).collect();
        assert!(missing.is_empty(), "served, and not described: {missing:?}");
        let extra: Vec<_> = described.difference(&routes).collect();
        assert!(extra.is_empty(), "described, and not served: {extra:?}");
    }

    #[test]
    fn operations_have_unique_ids_and_error_bodies() {
        let mut document = document();
        let mut names: BTreeMap<String, usize> = BTreeMap::new();
        for item in document.paths.paths.values_mut() {
            for (_, operation) in operations(item) {
                *names.entry(operation.operation_id.clone().unwrap()).or_default() += 1;
                assert!(operation.summary.is_some(), "{:?}", operation.operation_id);
                assert!(!operation.responses.responses.is_empty());
                for (status, response) in &operation.responses.responses {
                    let has_error_body = serde_json::to_string(response).unwrap().contains("ErrorBody");
                    assert_eq!(has_error_body, status.as_str() >= "400");
                }
            }
        }
        assert!(names.values().all(|count| *count == 1), "{names:?}");
        let text = serde_json::to_string(&document).unwrap();
        for expected in [
            "\"head_upload_path\"",
            "\"hint\"",
            "\"#/components/schemas/ErrorBody\"",
        ] {
            assert!(text.contains(expected), "no {expected}");
        }
    }
}
