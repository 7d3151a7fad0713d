//! Wrapped text and tables.

use std::fmt;

use hovercraft_config::text;
use textwrap::WordSplitter;
use textwrap::core::display_width;

/// Returns the terminal's width in columns, or 100 without a terminal.
pub fn terminal_width() -> usize {
    for stream in [libc::STDOUT_FILENO, libc::STDERR_FILENO] {
        // SAFETY: an all-zero `winsize` is valid.
        let mut size: libc::winsize = unsafe { std::mem::zeroed() };
        // SAFETY: the kernel writes only to `size`.
        let result = unsafe { libc::ioctl(stream, libc::TIOCGWINSZ, &raw mut size) };
        if result == 0 && size.ws_col > 0 {
            return size.ws_col.into();
        }
    }
    100
}

/// Wraps `text` at spaces to `width` columns.
///
/// A line continues below what follows its last run of several spaces, or else its indent. This
/// keeps wrapped text in a table's last column.
pub(crate) fn wrap_text(text: &str, width: usize) -> String {
    let wrap_line = |line: &str| {
        let indent = line.len() - line.trim_start_matches(' ').len();
        let last_column = line.trim_end().rfind("  ").map(|gap| gap + 2);
        let (head, tail) = line.split_at(last_column.unwrap_or(indent));
        let margin = " ".repeat(display_width(head));
        if display_width(line) <= width || margin.len() >= width {
            return line.to_owned();
        }

        let options = textwrap::Options::new(width)
            .initial_indent(head)
            .subsequent_indent(&margin)
            .word_splitter(WordSplitter::NoHyphenation)
            .break_words(false);
        textwrap::fill(tail, options)
    };
    Vec::from_iter(text.split('\n').map(wrap_line)).join("\n")
}

/// A text table that sizes columns to their content and right-aligns numbers.
#[derive(Debug)]
pub struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Creates a table with these column names.
    pub fn new(heading: &[&str]) -> Self {
        Self {
            rows: vec![heading.iter().map(|&name| name.to_owned()).collect()],
        }
    }

    /// Adds a row, which may have fewer cells than there are columns. Its text is escaped.
    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        let escape = |cell| text::escape(cell).to_string();
        self.rows.push(cells.into_iter().map(escape).collect());
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |column: usize| {
            self.rows
                .iter()
                .filter_map(|row| row.get(column))
                .map(|cell| cell.chars().count())
                .max()
                .unwrap_or(0)
        };
        let widths: Vec<usize> = (0..columns).map(width).collect();

        for (number, row) in self.rows.iter().enumerate() {
            let mut line = String::new();
            for (cell, &width) in row.iter().zip(&widths) {
                let is_number = cell.starts_with(|first: char| first.is_ascii_digit());
                let cell = if is_number {
                    format!("{cell:>width$}")
                } else {
                    format!("{cell:<width$}")
                };
                line.push_str(&cell);
                line.push_str("  ");
            }
            if number > 0 {
                writeln!(f)?;
            }
            write!(f, "{}", line.trim_end())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lines_are_wrapped_under_their_text() {
        let text = "  --nodes <N>   Number of nodes, 1 to 9\n\n    a paragraph of some words";
        assert_eq!(
            wrap_text(text, 30),
            "  --nodes <N>   Number of\n                nodes, 1 to 9\n\n    a paragraph of some \
             words"
        );
        assert_eq!(
            wrap_text("\x1b[1mone\x1b[0m two", 7),
            "\x1b[1mone\x1b[0m two"
        );
        assert_eq!(
            wrap_text("\x1b[1mone\x1b[0m two", 6),
            "\x1b[1mone\x1b[0m\ntwo"
        );
        assert_eq!(wrap_text("unbreakable", 4), "unbreakable");
    }

    #[test]
    fn columns_are_aligned() {
        let mut table = Table::new(&["node", "role", "last"]);
        table.row(["n1".into(), "leader".into(), "12345".into()]);
        table.row(["n10".into(), "follower".into(), "7".into()]);
        table.row(["n3".into(), "unreachable".into()]);
        let text = "node  role         last\nn1    leader       12345\nn10   follower         \
                    7\nn3    unreachable";
        assert_eq!(table.to_string(), text);
    }

    #[test]
    fn a_cell_stays_in_its_row_and_column() {
        let mut table = Table::new(&["lock", "owner"]);
        table.row(["a\nb".into(), "x".into()]);
        table.row([r"a\nb".into(), "y".into()]);
        assert_eq!(table.to_string(), "lock   owner\na\\nb   x\na\\\\nb  y");
    }
}
