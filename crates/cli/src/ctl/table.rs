//! Tables for the terminal.

use std::fmt;

use super::unseen::visible;

/// A longer cell does not widen its column. It is printed whole, since the operator may need it for the next command, and shifts the rest of
/// its own row.
const COLUMN_WIDTH_MAX: usize = 64;

/// Rows under a header, with the characters escaped that would not be seen. Numeric columns are right-aligned.
pub(crate) struct Table {
    header: Vec<&'static str>,
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(crate) fn new(header: &[&'static str]) -> Self {
        Self {
            header: header.to_vec(),
            rows: Vec::new(),
        }
    }

    /// Adds a row with one cell for each column.
    pub(crate) fn row<const N: usize>(&mut self, cells: [&dyn fmt::Display; N]) {
        let cells = cells.iter().map(|cell| visible(&cell.to_string()));
        self.rows.push(cells.collect());
    }
}

/// The cell for a value that may be absent.
pub(crate) fn or_dash(value: Option<impl fmt::Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let column = |number: usize| self.rows.iter().filter_map(move |row| row.get(number));
        let is_number = |text: &String| text == "-" || text.parse::<f64>().is_ok();
        let shapes: Vec<(usize, bool)> = (0..self.header.len())
            .map(|number| {
                let widest = column(number)
                    .map(|cell| cell.chars().count())
                    .filter(|width| *width <= COLUMN_WIDTH_MAX)
                    .max()
                    .unwrap_or(0);
                let is_numeric = !self.rows.is_empty() && column(number).all(is_number);
                (widest.max(self.header[number].len()), is_numeric)
            })
            .collect();
        let line = |cells: &mut dyn Iterator<Item = &str>| {
            let mut line = String::new();
            for (cell, (width, is_numeric)) in cells.zip(&shapes) {
                line += &match is_numeric {
                    true => format!("{cell:>width$}  "),
                    false => format!("{cell:width$}  "),
                };
            }
            line.trim_end().to_owned()
        };
        writeln!(f, "{}", line(&mut self.header.iter().copied()))?;
        for row in &self.rows {
            writeln!(f, "{}", line(&mut row.iter().map(String::as_str)))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned() {
        let mut table = Table::new(&["NAME", "COUNT"]);
        table.row([&"a", &7]);
        table.row([&"long\u{202e}\n", &1234]);
        assert_eq!(
            table.to_string(),
            "NAME              COUNT\na                     7\nlong\\u202e\\u000a   1234\n"
        );
    }

    #[test]
    fn a_long_cell_is_whole_and_pads_no_other_row() {
        let long = "x".repeat(900);
        let mut table = Table::new(&["NAME", "COUNT"]);
        table.row([&long, &1]);
        table.row([&"short", &2]);
        assert_eq!(
            table.to_string(),
            format!("NAME   COUNT\n{long}      1\nshort      2\n")
        );
    }
}
