//! The requests that a container engine sends to the volume plugin.

use std::path::Path;

#[path = "../../../node/cli/volumes/src/request.rs"]
mod request;
use request::Request;

/// Checks one input.
pub fn check(input: &[u8]) {
    let Ok(request) = Request::parse(input) else {
        return;
    };
    // The name becomes a file name, an argument, and part of a URL and of a mount option.
    let name = request.name.to_string();
    assert_eq!(Path::new(&name).file_name(), Some(name.as_ref()));
    assert!(name.len() <= 255 && !name.starts_with(['.', '-']));
    assert!(
        name.bytes()
            .all(|byte| byte.is_ascii_graphic() && !b",:=%?#&\\".contains(&byte))
    );
    let again = serde_json::json!({"Name": request.name, "ID": request.user}).to_string();
    assert!(
        Request::parse(again.as_bytes())
            .is_ok_and(|again| again.name == request.name && again.user == request.user)
    );
    if let Ok(Some(limits)) = request.settings().map(|settings| settings.limits) {
        assert!(
            limits.bytes.or(limits.inodes).is_some() && ![limits.bytes, limits.inodes].contains(&Some(0))
        );
    }
}

/// Returns valid inputs.
pub fn seeds() -> Vec<Vec<u8>> {
    crate::texts(&[
        r#"{"Name":"data","Opts":{"size":"1.5GiB","inodes":"100000"}}"#,
        r#"{"Name":"0a_B.c-\u0064","ID":"../b87d,%2f","Opts":null}"#,
        r#"{"Name":"a","Opts":{"size":"18446744073709551615 kB"}}"#,
    ])
}
