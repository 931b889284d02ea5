//! Writes to standard output and standard error. Unlike `println!`, these functions do not panic on a closed
//! pipe, and they replace control characters so that file names cannot inject escape sequences into a
//! terminal.

use std::borrow::Cow;
use std::io::{ErrorKind, IsTerminal as _, Write as _};

use bytesize::ByteSize;
use console::{Alignment, measure_text_width, pad_str};

use quorumfs_text::printable_message;
pub use quorumfs_text::{is_unprintable, operands, option, printable, quoted};

use crate::exit_codes::FAILED;

/// Prints a line, like `println!`.
#[macro_export]
macro_rules! say {
    ($($words:tt)*) => { $crate::output::print(&format!("{}\n", format_args!($($words)*))) };
}
pub use say;

/// Prints a line to standard error, prefixed with the program's name.
#[macro_export]
macro_rules! complain {
    ($($words:tt)*) => { $crate::output::print_error(&format!($($words)*)) };
}
pub use complain;

/// Prints `text` to standard error, after the program's name.
pub fn print_error(text: &str) {
    // Errors often repeat an argument, whose line breaks are not those of the message.
    let words = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    let text = words.fold(text.to_string(), |text, word| {
        text.replace(&word, &printable(&word))
    });
    // There is no other place to report a failure.
    let _ = writeln!(std::io::stderr(), "quorumfs: {}", printable_message(&text));
}

/// Shows `warning`, and returns whether the user wants to continue.
pub fn confirm(warning: &str) -> std::io::Result<bool> {
    complain!("{warning} Type yes to continue.");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(answer.trim().eq_ignore_ascii_case("yes"))
}

/// Escapes the unprintable characters in `text`, except newlines and tabs, if standard output is a terminal.
/// The escapes are those of JSON, which thus keeps its value.
pub fn for_stdout(text: &str) -> Cow<'_, str> {
    static IS_TERMINAL: std::sync::LazyLock<bool> =
        std::sync::LazyLock::new(|| std::io::stdout().is_terminal());
    let escaped = text.chars().map(|character| match character {
        '\n' | '\t' => character.to_string(),
        _ if is_unprintable(character) => format!("\\u{:04x}", u32::from(character)),
        _ => character.to_string(),
    });
    if *IS_TERMINAL {
        escaped.collect()
    } else {
        text.into()
    }
}

/// Prints `text`. A closed pipe, as after `| head -1`, is ignored so that the command still returns its own
/// exit code.
pub fn print(text: &str) {
    if let Err(error) = std::io::stdout().write_all(for_stdout(text).as_bytes())
        && error.kind() != ErrorKind::BrokenPipe
    {
        complain!("cannot write the output: {error}");
        std::process::exit(FAILED.into());
    }
}

/// Arranges `names` from top to bottom in as many columns as fit in `width`.
pub fn columns(names: &[String], width: usize) -> String {
    let column = names
        .iter()
        .map(|name| measure_text_width(name))
        .max()
        .unwrap_or(0)
        + 2;
    let rows = names.len().div_ceil((width / column).max(1));
    let line = |row: usize| {
        let cells = names[row..].iter().step_by(rows);
        let cells: String = cells
            .map(|name| pad_str(name, column, Alignment::Left, None))
            .collect();
        format!("{}\n", cells.trim_end())
    };
    (0..rows).map(line).collect()
}

/// A column of a table: its heading and its width. A longer cell shifts the rest of its row.
#[derive(Clone, Copy)]
pub enum Column {
    /// Left-aligned.
    Left(&'static str, usize),
    /// Right-aligned.
    Right(&'static str, usize),
    /// Left-aligned, and widened to the longest cell.
    Fit(&'static str, usize),
}

/// Aligns `rows` below the headings of `columns`, with `gap` spaces between columns. Below headings, two
/// spaces separate a right-aligned column from a left-aligned one. If all headings are empty, their line is
/// omitted. All cells are made printable.
pub fn table<const N: usize>(
    gap: usize,
    columns: [Column; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    use Column::{Fit, Left, Right};

    let headings =
        columns.map(|(Left(heading, _) | Right(heading, _) | Fit(heading, _))| heading.to_string());
    let has_headings = !headings.iter().all(String::is_empty);
    let mut cells = Vec::from_iter(has_headings.then_some(headings));
    cells.extend(rows.into_iter().map(|row| row.map(|cell| printable(&cell))));
    let mut lines = vec![String::new(); cells.len()];
    for (at, column) in columns.into_iter().enumerate() {
        let widths = cells.iter().map(|row| measure_text_width(&row[at]));
        let (width, alignment, gap) = match (column, columns.get(at + 1)) {
            (Right(_, width), Some(Left(..) | Fit(..))) if has_headings => (width, Alignment::Right, 2),
            (Right(_, width), _) => (width, Alignment::Right, gap),
            (Left(_, width), _) => (width, Alignment::Left, gap),
            (Fit(_, width), _) => (widths.fold(width, usize::max), Alignment::Left, gap),
        };
        for (line, row) in lines.iter_mut().zip(&cells) {
            // A line ends with its last cell, which may be a name that ends in a space.
            let is_last = row[at + 1..].iter().all(String::is_empty);
            if !is_last {
                *line += &pad_str(&row[at], width, alignment, None);
                *line += &" ".repeat(gap);
            } else if alignment == Alignment::Right && !row[at].is_empty() {
                *line += &pad_str(&row[at], width, alignment, None);
            } else {
                *line += &row[at];
            }
        }
    }
    lines.join("\n") + "\n"
}

/// Formats a byte count in binary units, such as `1.5 GiB`.
pub fn size(bytes: u64) -> String {
    ByteSize(bytes).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_pad_all_but_the_end() {
        let columns = [Column::Fit("A", 0), Column::Right("B", 3), Column::Left("C", 5)];
        let rows = [["日本", "1", "x "], ["a", "1234", ""], ["b", "", ""]];
        assert_eq!(
            table(1, columns, rows.map(|row| row.map(String::from))),
            "A      B  C\n日本   1  x \na    1234\nb\n"
        );
    }

    #[test]
    fn empty_headings_are_omitted() {
        let columns = [Column::Right("", 3), Column::Left("", 0)];
        assert_eq!(table(1, columns, [["1", "a"].map(String::from)]), "  1 a\n");
    }

    #[test]
    fn columns_are_as_wide_as_names_look() {
        let names = ["a", "日本", "c", "d", "e"].map(String::from);
        assert_eq!(columns(&names, 18), "a     c     e\n日本  d\n");
        assert_eq!(columns(&names, 1).lines().count(), 5);
        assert_eq!(columns(&[], 80), "");
    }
}
