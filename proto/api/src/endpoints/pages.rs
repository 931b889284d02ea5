//! The routes that only the web pages use. `/openapi.json` omits them.

use super::declaration::endpoints;
use super::description::{HTML, TEXT};
use super::request::Raw;

endpoints! {
    tag: "node";

    /// Returns the file browser.
    GetBrowser<'a> {
        route: Get "/browse/{*path}",
        empty_path: ["", "/"],
        requires: Public,
        parameters: {
            path: &'a [u8] = "The file or directory to show",
        },
        response: Raw as [HTML],
        statuses: [200 => "An HTML page"],
    }

    /// Returns a script or a style sheet.
    GetAsset<'a> {
        route: Get "/assets/{name}",
        requires: Public,
        parameters: {
            name: &'a str = "The name of the file",
        },
        response: Raw as [TEXT],
        statuses: [200 => "The file", 304 => "It has not changed", 404 => "There is no such file"],
    }
}
