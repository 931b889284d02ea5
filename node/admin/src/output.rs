//! Writes to standard output and standard error. Unlike `println!`, these functions do not panic on a closed pipe, and they replace
//! control characters so that file names cannot inject escape sequences into a terminal.

use std::borrow::Cow;
use std::io::{ErrorKind, IsTerminal as _, Write as _};

use crate::FAILED;

/// Prints a line, like `println!`.
macro_rules! say {
    ($($words:tt)*) => { $crate::output::print(&format!("{}\n", format_args!($($words)*))) };
}
pub(crate) use say;

/// Prints a line to standard error, prefixed with the program's name.
macro_rules! complain {
    ($($words:tt)*) => { $crate::output::print_error(&format!($($words)*)) };
}
pub(crate) use complain;

pub fn print_error(text: &str) {
    // There is no other place to report a failure.
    let _ = writeln!(std::io::stderr(), "quorumfs: {}", printable_lines(text));
}

/// Shows `warning`, and returns whether the user wants to continue.
pub fn confirm(warning: &str) -> std::io::Result<bool> {
    complain!("{warning} Type yes to continue.");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(answer.trim().eq_ignore_ascii_case("yes"))
}

/// Replaces the control characters in `text`, except newlines and tabs, if standard output is a terminal.
pub fn for_stdout(text: &str) -> Cow<'_, str> {
    static IS_TERMINAL: std::sync::LazyLock<bool> =
        std::sync::LazyLock::new(|| std::io::stdout().is_terminal());
    if *IS_TERMINAL {
        printable_lines(text).into()
    } else {
        text.into()
    }
}

fn printable_lines(text: &str) -> String {
    text.replace(
        |character: char| character.is_control() && !matches!(character, '\n' | '\t'),
        "?",
    )
}

/// Prints `text`. A closed pipe, as after `| head -1`, is ignored so that the command still returns its own exit code.
pub fn print(text: &str) {
    if let Err(error) = std::io::stdout().write_all(for_stdout(text).as_bytes())
        && error.kind() != ErrorKind::BrokenPipe
    {
        complain!("cannot write the output: {error}");
        std::process::exit(FAILED.into());
    }
}

/// Replaces all control characters in `name`, including line breaks.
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

/// Aligns `rows` below `headings`, and replaces their control characters.
pub fn table<const N: usize>(headings: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let mut lines = vec![headings.map(String::from)];
    lines.extend(rows.map(|row| row.map(|cell| printable(&cell))));
    let widths: [usize; N] = std::array::from_fn(|column| {
        let cells = lines
            .iter()
            .map(|line| console::measure_text_width(&line[column]));
        cells.max().unwrap_or(0) + 2
    });
    let align = |line: &[String; N]| {
        let cells = line.iter().zip(widths);
        let cells: String = cells
            .map(|(cell, width)| console::pad_str(cell, width, console::Alignment::Left, None))
            .collect();
        format!("{}\n", cells.trim_end())
    };
    lines.iter().map(align).collect()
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
