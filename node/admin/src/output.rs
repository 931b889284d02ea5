//! Standard output, whose reader may have gone: `println!` would panic then.

use std::io::{ErrorKind, Write as _};

use crate::FAILED;

/// Prints a line, like `println!`.
macro_rules! say {
    ($($words:tt)*) => { $crate::output::print(&format!("{}\n", format_args!($($words)*))) };
}
pub(crate) use say;

/// Prints `text`. If nobody reads any more, as after `| head -1`, the command goes on to its exit code.
pub fn print(text: &str) {
    if let Err(error) = std::io::stdout().write_all(text.as_bytes())
        && error.kind() != ErrorKind::BrokenPipe
    {
        eprintln!("quorumfs: cannot write the output: {error}");
        std::process::exit(FAILED.into());
    }
}

/// Returns a name that cannot send commands to a terminal.
pub fn printable(name: &str) -> String {
    name.replace(char::is_control, "?")
}

/// Arranges `names` from top to bottom in as many columns as fit in `width`.
pub fn columns(names: &[String], width: usize) -> String {
    let column = names
        .iter()
        .map(|name| console::measure_text_width(name))
        .max()
        .unwrap_or(0)
        + 2;
    let rows = names.len().div_ceil((width / column).max(1));
    let line = |row: usize| {
        let cells = names[row..].iter().step_by(rows);
        let cells: String = cells
            .map(|name| console::pad_str(name, column, console::Alignment::Left, None))
            .collect();
        format!("{}\n", cells.trim_end())
    };
    (0..rows).map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_names_look() {
        let names = ["a", "日本", "c", "d", "e"].map(String::from);
        assert_eq!(columns(&names, 18), "a     c     e\n日本  d\n");
        assert_eq!(columns(&names, 1).lines().count(), 5);
        assert_eq!(columns(&[], 80), "");
    }
}
