//! The tables of both contrasts, which render as plain text or as HTML.

use sixbells_checker::page::escape;

/// A table in which the first cell of each row is its label.
pub(super) struct Grid {
    header: Vec<String>,
    rows: Vec<Vec<String>>,
}

impl Grid {
    /// Creates an empty table. `title` heads the column of labels.
    pub(super) fn new(title: &str, columns: &[&str]) -> Self {
        let header = [title].iter().chain(columns).map(|cell| (*cell).to_owned()).collect();
        Self { header, rows: Vec::new() }
    }

    /// Creates a table with one column per mode.
    pub(super) fn by_mode(
        title: &str,
        rows: impl IntoIterator<Item = (String, [String; 2])>,
    ) -> Self {
        let mut grid = Self::new(title, &["strong", "eventual"]);
        for (label, cells) in rows {
            grid.push(label, cells);
        }
        grid
    }

    /// Adds a row, which must have one cell per column.
    pub(super) fn push(&mut self, label: String, cells: impl IntoIterator<Item = String>) {
        self.rows.push([label].into_iter().chain(cells).collect());
    }

    /// Lays out the cells in left-aligned columns.
    pub(super) fn text(&self) -> String {
        let rows = [&self.header].into_iter().chain(&self.rows);
        let mut out = String::new();
        for row in rows.clone() {
            let mut line = String::new();
            for (column, cell) in row.iter().enumerate() {
                let width = rows.clone().map(|row| row[column].len()).max().unwrap_or(0);
                line += &format!("{cell:<width$}  ");
            }
            out += line.trim_end();
            out.push('\n');
        }
        out
    }

    pub(super) fn html(&self) -> String {
        let mut out = "<div class='panel'><table>\n<tr>".to_owned();
        for cell in &self.header {
            out += &format!("<th>{}</th>", escape(cell));
        }
        out += "</tr>\n";

        for (label, cells) in self.rows.iter().filter_map(|row| row.split_first()) {
            out += &format!("<tr><th scope='row'>{}</th>", escape(label));
            for cell in cells {
                out += &format!("<td>{}</td>", escape(cell));
            }
            out += "</tr>\n";
        }
        out + "</table></div>\n"
    }
}
