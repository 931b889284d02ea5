//! Checks that the declarations are consistent, and that the document has all of them.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::*;
use crate::access::Scope;

#[test]
fn each_request_has_at_most_one_route() {
    for route in routes() {
        for pattern in route.patterns() {
            for method in route.methods {
                let serving: Vec<_> = routes()
                    .filter(|other| other.serves(method.name(), &pattern))
                    .collect();
                assert_eq!(serving, [route], "{method:?} {pattern}");
            }
        }
    }
}

#[test]
fn placeholders_are_parameters() {
    for Declaration {
        route, parameters, ..
    } in described().chain(pages::DECLARATIONS)
    {
        let declared = parameters.iter().filter(|field| route.has_in_path(field.name));
        assert_eq!(declared.count(), route.path.matches('{').count(), "{route:?}");
        assert!(
            route.empty_path.is_empty() || route.path.ends_with("/{*path}"),
            "{route:?}"
        );
    }
}

/// Authorization takes these parameters from fixed places in the URL.
#[test]
fn paths_have_what_their_access_refers_to() {
    for route in routes() {
        let rest: Vec<&str> = route.path.split('/').skip(2).collect();
        if let RequiredAccess::Path(_) | RequiredAccess::Parent(_) = route.requires {
            assert_eq!(rest, ["{*path}"], "{route:?}");
        }
        if route.backup_jobs == BackupJobs::Named {
            assert_eq!(
                (route.path.split('/').nth(1), rest[0]),
                (Some("backups"), "{name}")
            );
        }
    }
}

#[test]
fn only_an_administrator_changes_the_cluster() {
    for route in routes().filter(|route| !route.has_method("GET")) {
        if let RequiredAccess::Cluster(scope) | RequiredAccess::AllFiles(scope) = route.requires {
            // It reads, but its request needs a body.
            let expected = if route == FetchForBackup::ROUTE {
                Scope::Read
            } else {
                Scope::Admin
            };
            assert_eq!(scope, expected, "{route:?}");
        }
    }
}

#[test]
fn the_document_has_the_declared_operations() {
    let document = json!(document());
    let mut ids = BTreeSet::new();
    for Declaration { route, .. } in described() {
        for method in route.methods {
            let operation = &document["paths"][route.path.replace('*', "")][method.name().to_lowercase()];
            assert!(operation["summary"].is_string(), "{route:?}");
            assert!(ids.insert(operation["operationId"].to_string()), "{route:?}");
            for (status, response) in operation["responses"].as_object().unwrap() {
                let has_error_body = response.to_string().contains("#/components/schemas/ErrorBody");
                assert_eq!(has_error_body, status.as_str() >= "400", "{route:?}");
            }
        }
    }
    let items = document["paths"].as_object().unwrap().values();
    let operations: usize = items.filter_map(Value::as_object).map(|item| item.len()).sum();
    assert_eq!(operations, ids.len());
    assert!(ids.contains("\"head_upload_path\""));
    assert!(document["components"]["schemas"]["ErrorBody"]["properties"]["hint"].is_object());
}

#[test]
fn acts_are_the_changes_of_administrators_and_credentials() {
    for route in [
        AddUser::ROUTE,
        SetQuota::ROUTE,
        DeleteSnapshot::ROUTE,
        PurgePath::ROUTE,
        CreateToken::ROUTE,
        RevokeToken::ROUTE,
        CreateShare::ROUTE,
    ] {
        assert!(route.is_act(), "{route:?}");
    }
    for route in [
        ListCertificates::ROUTE,
        Upload::ROUTE,
        LogIn::ROUTE,
        FinishBackup::ROUTE,
        ReplicateChunk::ROUTE,
        SetContactKey::ROUTE,
        TestWebhook::ROUTE,
    ] {
        assert!(!route.is_act(), "{route:?}");
    }
}
