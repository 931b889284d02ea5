//! Recognizes the directories into which file managers move what their users delete.

/// The directory of a trash that has the deleted entries.
pub const FILES: &str = "files";
/// The directory beside [`FILES`] that records where they came from.
pub const INFO: &str = "info";

/// Whether the path with these `names` is a trash, or lies in one: that of a mount, or that of a home.
pub fn contains<'a>(names: impl IntoIterator<Item = &'a [u8]>) -> bool {
    let mut above: [&[u8]; 2] = [b"", b""];
    names.into_iter().any(|name| {
        let is_of_home = above[0] == b".local" && above[1] == b"share" && name == b"Trash";
        above = [above[1], name];
        is_of_home || name == b".Trash" || name.starts_with(b".Trash-")
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_names_of_file_managers_are_a_trash() {
        let is_trash = |path: &str| super::contains(path.split('/').map(str::as_bytes));
        for path in [
            ".Trash-1000",
            "a/.Trash/7/files/b",
            "home/.local/share/Trash/files",
        ] {
            assert!(is_trash(path), "{path}");
        }
        for path in ["Trash", "share/Trash", ".local/Trash", "a.Trash-1", ".Trashy"] {
            assert!(!is_trash(path), "{path}");
        }
    }
}
