//! Writes to standard output and standard error. Unlike `println!`, these functions do not panic on a closed
//! pipe, and they replace control characters so that file names cannot inject escape sequences into a
//! terminal.

use std::borrow::Cow;
use std::io::{ErrorKind, IsTerminal as _, Write as _};

use bytesize::ByteSize;
use comfy_table::presets::NOTHING;
use comfy_table::{Cell, CellAlignment, ColumnConstraint, Table, Width};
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

/// Prints an error, a warning or a report of progress to standard error, after the program's name.
#[macro_export]
macro_rules! say_aside {
    ($($words:tt)*) => { $crate::output::print_error(&format!($($words)*)) };
}
pub use say_aside;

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
    say_aside!("{warning} Type yes to continue.");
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
        say_aside!("cannot write the output: {error}");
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

/// A column of a table: its heading and its minimum width.
#[derive(Clone, Copy)]
pub enum Column {
    /// Left-aligned.
    Left(&'static str, u16),
    /// Right-aligned.
    Right(&'static str, u16),
}

/// Aligns `rows` below the headings of `columns`, with `gap` spaces between columns. Below headings, two
/// spaces separate a right-aligned column from a left-aligned one. If all headings are empty, their line is
/// omitted. All cells are made printable.
pub fn table<const N: usize>(
    gap: u16,
    columns: [Column; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    use Column::{Left, Right};

    let headings = columns.map(|(Left(heading, _) | Right(heading, _))| heading);
    let has_headings = headings != [""; N];
    let mut table = Table::new();
    table
        .load_style(NOTHING)
        .add_row_if(|_, _| has_headings, headings);
    table.add_rows(rows.into_iter().map(|row| row.map(|cell| printable(&cell))));
    for (at, column) in table.column_iter_mut().enumerate() {
        let (width, alignment, gap) = match (columns[at], columns.get(at + 1)) {
            (Right(_, width), Some(Left(..))) if has_headings => (width, CellAlignment::Right, 2),
            (Right(_, width), _) => (width, CellAlignment::Right, gap),
            (Left(_, width), _) => (width, CellAlignment::Left, gap),
        };
        column.set_padding((0, gap)).set_cell_alignment(alignment);
        column.set_constraint(ColumnConstraint::LowerBoundary(Width::Fixed(width + gap)));
    }
    // The padding goes, but the last cell may be a name that ends in a space.
    let last_cells = table
        .row_iter()
        .map(|row| row.cell_iter().last().map(Cell::content).unwrap_or_default());
    let lines = table.lines().zip(last_cells);
    lines
        .map(|(line, last)| format!("{}{}\n", line.trim_end(), &last[last.trim_end().len()..]))
        .collect()
}

/// Returns a [`table`] whose columns are left-aligned, and as wide as their cells.
pub fn text_table<const N: usize>(
    headings: [&'static str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    table(2, headings.map(|heading| Column::Left(heading, 0)), rows)
}

/// Formats a byte count in binary units, such as `1.5 GiB`.
pub fn size(bytes: u64) -> String {
    ByteSize(bytes).to_string()
}

/// Prints the result of a command that was run with `--json`.
pub fn print_json(result: serde_json::Value) {
    say!("{result}");
}

/// Prints the result of a command as `value` if it was run with `--json`, and otherwise as `text`.
pub fn print_result(json: bool, value: serde_json::Value, text: &str) {
    if json { print_json(value) } else { say!("{text}") }
}

/// Like [`printable`], for a path.
pub fn printable_path(path: &std::path::Path) -> String {
    printable(&path.to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_pad_all_but_the_end() {
        let columns = [Column::Left("A", 0), Column::Right("B", 3), Column::Left("C", 5)];
        let rows = [["日本", "1", "x "], ["a", "1234", ""], ["b", "", ""]];
        assert_eq!(
            table(1, columns, rows.map(|row| row.map(String::from))),
            "A       B  C\n日本    1  x \na    1234\nb\n"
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
