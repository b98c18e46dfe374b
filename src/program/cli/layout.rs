//! Lays out the tables that commands print for people.
//!
//! A default table has at most [`WIDTH`] columns, and `-o wide` has one complete line for each row.
//! A command only declares the [`Kind`] of each column. If a table is too wide, its columns shrink
//! in the order of [`SHRINK_ORDER`]. Here, OWNER is elastic and NOTE is a remark:
//!
//! ```text
//! NAME   OWNER     AGE  NOTE
//! web    unix:bob  3m   not confirmed
//! train  unix:ma…  2d
//!     lingers: lease 7 expired
//! a-name-that-is-too-long
//!        unix:bob  5s
//! ```

use std::iter::from_fn;

use clap::ValueEnum;
use console::{Alignment, measure_text_width, pad_str, truncate_str};
use itertools::Itertools as _;
use portwarden_daemon::terminal::printable;

/// The maximum width of a default table, in terminal columns.
pub const WIDTH: usize = 100;
const GAP: &str = "  ";
/// The beginning of a line that continues the previous one.
const INDENT: &str = "    ";
/// A remark is wrapped within a column of at least this width.
const WRAPPED_REMARK_WIDTH: usize = 24;
/// Each step shrinks the columns of one kind, the widest first, down to this width or that of their
/// title. Names shrink before any cell is cut, because they lose no text. 13 columns are enough for
/// the remark `exit code 143`.
const SHRINK_ORDER: [(Kind, usize); 7] = [
    (Kind::Remark, WRAPPED_REMARK_WIDTH),
    (Kind::Name, 16),
    (Kind::Remark, 13),
    (Kind::Elastic, 8),
    (Kind::Remark, 0),
    (Kind::Name, 0),
    (Kind::Endpoint, 8),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    Table,
    Json,
    /// Tables with all columns, and nothing shortened
    Wide,
    /// Comma-separated values, only for `history`
    Csv,
}

impl Format {
    /// The maximum width of a line.
    pub fn width(self) -> usize {
        if self == Format::Table { WIDTH } else { usize::MAX }
    }
}

/// Decides what happens to a cell that is wider than its column.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The first column, which users copy into other commands. The cell gets a line of its own.
    Name,
    /// Numbers, times and keywords. The column never shrinks.
    Fixed,
    /// Like `Fixed`, but the column is shown only if a row has a value.
    Optional,
    /// The cell is cut, and ends with `…`.
    Elastic,
    /// An address or ports, which users need to connect. Like `Elastic`, but the column is the last
    /// to shrink.
    Endpoint,
    /// A sentence. The cell is wrapped, or moves below its row if the column is too narrow. The
    /// column is shown last, and only if a row has a remark.
    Remark,
    /// The column is left out of the default table.
    Wide,
}

struct Column {
    kind: Kind,
    title: String,
    /// One line for each row. A string for each cell would need several times the memory.
    cells: String,
    /// The width of the widest cell.
    widest: usize,
    width: usize,
}

/// A table with a row for each `T`. An empty cell is shown as `-`.
pub struct Table<'a, T> {
    rows: Vec<&'a T>,
    columns: Vec<Column>,
}

/// The cells of a table, without the values that they were made of.
pub struct Sheet(Vec<Column>);

impl<'a, T> Table<'a, T> {
    pub fn of(rows: impl IntoIterator<Item = &'a T>) -> Self {
        Table { rows: rows.into_iter().collect(), columns: Vec::new() }
    }

    pub fn column<C: ToString>(
        mut self,
        kind: Kind,
        title: &str,
        cell: impl Fn(&'a T) -> C,
    ) -> Self {
        let (mut cells, mut widest) = (String::new(), 0);
        for row in &self.rows {
            let cell = printable(&cell(row).to_string());
            widest = widest.max(measure_text_width(&cell));
            cells.extend([&cell, "\n"]);
        }
        self.columns.push(Column { kind, title: title.into(), cells, widest, width: 0 });
        self
    }

    /// Removes the columns with these titles.
    pub fn without(mut self, titles: &[&str]) -> Self {
        self.columns.retain(|column| !titles.contains(&column.title.as_str()));
        self
    }

    pub fn render(self, format: Format) -> String {
        match format {
            Format::Csv => Sheet(self.columns).csv(),
            _ => self.render_within(format, format.width()),
        }
    }

    pub fn render_within(self, format: Format, width: usize) -> String {
        self.into_sheet(format).lines(width).join("\n")
    }

    /// Keeps only the cells that this format can show.
    pub fn into_sheet(mut self, format: Format) -> Sheet {
        self.columns.retain(|column| column.kind != Kind::Wide || format == Format::Wide);
        Sheet(self.columns)
    }

    /// Formats the first row with a line `title: cell` for each cell that is not empty. Long lines
    /// are wrapped.
    pub fn describe(self, format: Format) -> String {
        let Sheet(columns) = self.into_sheet(format);
        let cells =
            columns.iter().filter_map(|column| Some((&column.title, column.cells().next()?)));
        let cells = cells.filter(|(_, cell)| !cell.is_empty()).collect_vec();
        let width = cells.iter().map(|(title, _)| title.len() + 1).max().unwrap_or(0);
        let line = |(title, cell)| {
            let title = format!("{title}:");
            wrap(&format!("{title:width$}{GAP}{cell}"), WIDTH)
        };
        cells.into_iter().map(line).join("\n")
    }
}

impl Sheet {
    /// Adds the rows of a sheet with the same columns.
    pub fn append(mut self, other: Sheet) -> Sheet {
        for (column, more) in self.0.iter_mut().zip_eq(other.0) {
            column.cells += &more.cells;
            column.widest = column.widest.max(more.widest);
        }
        self
    }

    /// Lays out the titles and the rows, one at a time. A row can have line breaks.
    pub fn lines(&mut self, width: usize) -> impl Iterator<Item = String> {
        self.0.retain(Column::is_shown);
        self.0.sort_by_key(|column| column.kind == Kind::Remark);
        self.shrink_to(width);

        let columns = &self.0;
        let titles = columns.iter().map(|column| column.pad(&column.title)).collect();
        let rows = self.rows().map(move |cells| {
            columns.iter().zip(cells).map(|(column, cell)| column.lay_out(cell, width)).collect()
        });
        let is_cut = columns.iter().any(Column::is_cut);
        let hint = is_cut.then(|| "(`-o wide` shows the text that … replaces)".into());
        let lines = [titles].into_iter().chain(rows).chain(hint);
        lines.map(|text: String| text.lines().map(str::trim_end).join("\n"))
    }

    fn rows(&self) -> impl Iterator<Item = Vec<&str>> {
        let mut columns = self.0.iter().map(Column::cells).collect_vec();
        let rows = from_fn(move || columns.iter_mut().map(Iterator::next).collect());
        rows.take_while(|cells: &Vec<_>| !cells.is_empty())
    }

    fn shrink_to(&mut self, width: usize) {
        for column in &mut self.0 {
            column.width = column.widest.max(column.title.len());
        }

        let total: usize = self.0.iter().map(|column| column.width + GAP.len()).sum();
        let mut excess = (total - GAP.len()).saturating_sub(width);
        for (kind, least) in SHRINK_ORDER {
            let can_shrink = |c: &&mut Column| c.kind == kind && c.width > least.max(c.title.len());
            while excess > 0
                && let Some(widest) =
                    self.0.iter_mut().filter(can_shrink).max_by_key(|column| column.width)
            {
                widest.width -= 1;
                excess -= 1;
            }
        }
    }

    fn csv(&self) -> String {
        let titles = self.0.iter().map(|c| c.title.to_lowercase().replace(' ', "_")).join(",");
        let rows = self.rows().map(|cells| cells.into_iter().map(csv_cell).join(","));
        [titles].into_iter().chain(rows).join("\n")
    }
}

impl Column {
    fn cells(&self) -> impl Iterator<Item = &str> {
        self.cells.split_terminator('\n')
    }

    fn is_shown(&self) -> bool {
        self.widest > 0 || !matches!(self.kind, Kind::Remark | Kind::Optional)
    }

    fn is_cut(&self) -> bool {
        matches!(self.kind, Kind::Elastic | Kind::Endpoint) && self.widest > self.width
    }

    fn lay_out(&self, cell: &str, table_width: usize) -> String {
        let fits = self.widest <= self.width || measure_text_width(cell) <= self.width;
        match self.kind {
            Kind::Name if !fits => format!("{cell}\n{}", self.pad("")),
            Kind::Remark if !fits => self.wrap_remark(cell, table_width),
            Kind::Remark => cell.into(),
            _ if cell.is_empty() && !self.title.is_empty() => self.pad("-"),
            _ if fits => self.pad(cell),
            _ => self.pad(&truncate_str(cell, self.width, "…")),
        }
    }

    /// Lays out a remark that is wider than this column, which ends at `table_width`.
    fn wrap_remark(&self, cell: &str, table_width: usize) -> String {
        let wrapped = wrap_with(cell, self.width, "");
        if self.width >= WRAPPED_REMARK_WIDTH
            && wrapped.lines().all(|line| measure_text_width(line) <= self.width)
        {
            wrapped.replace('\n', &format!("\n{}", " ".repeat(table_width - self.width)))
        } else {
            format!("\n{}", wrap(&format!("{INDENT}{cell}"), table_width))
        }
    }

    fn pad(&self, cell: &str) -> String {
        format!("{}{GAP}", pad_str(cell, self.width, Alignment::Left, None))
    }
}

/// Breaks a line at spaces, so that its parts fit into `width` columns. A longer word stays whole.
pub fn wrap(line: &str, width: usize) -> String {
    wrap_with(line, width, INDENT)
}

fn wrap_with(line: &str, width: usize, indent: &str) -> String {
    let mut lines = vec![String::new()];
    for word in line.split_inclusive(' ') {
        match lines.last_mut() {
            Some(last)
                if last.trim().is_empty()
                    || measure_text_width(last) + measure_text_width(word.trim_end()) <= width =>
            {
                last.push_str(word);
            }
            _ => lines.push(format!("{indent}{word}")),
        }
    }
    lines.iter().map(|line| line.trim_end()).join("\n")
}

/// Quotes a cell as in RFC 4180. A spreadsheet runs a cell that begins with `=`, `+`, `@` or `-` as
/// a formula. Such a cell gets an apostrophe, unless it is a plain name or number, such as
/// `@vision` or `-9`.
fn csv_cell(text: &str) -> String {
    let is_plain = text.chars().all(|c| c.is_alphanumeric() || "@-._:/".contains(c));
    let escape = if text.starts_with(['=', '+', '@', '-']) && !is_plain { "'" } else { "" };
    if text.contains([',', '"']) {
        format!("\"{escape}{}\"", text.replace('"', "\"\""))
    } else {
        format!("{escape}{text}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROWS: [[&str; 5]; 3] = [
        ["web", "unix:bob", "3m", "not confirmed", "7"],
        ["train", "unix:maximilian", "", "lingers: lease 7 expired a minute ago", "8"],
        ["a-name-that-is-too-long", "unix:bob", "5s", "", "9"],
    ];

    fn table() -> Table<'static, [&'static str; 5]> {
        Table::of(&ROWS)
            .column(Kind::Name, "NAME", |row| row[0])
            .column(Kind::Elastic, "OWNER", |row| row[1])
            .column(Kind::Fixed, "AGE", |row| row[2])
            .column(Kind::Remark, "NOTE", |row| row[3])
            .column(Kind::Wide, "TOKEN", |row| row[4])
    }

    #[test]
    fn remarks_and_names_move_first_and_then_elastic_cells_are_cut() {
        let expected = "\
NAME              OWNER       AGE  NOTE
web               unix:bob    3m   not confirmed
train             unix:maxi…  -
    lingers: lease 7 expired a minute ago
a-name-that-is-too-long
                  unix:bob    5s
(`-o wide` shows the text that … replaces)";
        assert_eq!(table().render_within(Format::Table, 48), expected);
    }

    #[test]
    fn remark_is_wrapped_within_a_wide_column() {
        let expected = "\
NAME                     OWNER            AGE  NOTE
web                      unix:bob         3m   not confirmed
train                    unix:maximilian  -    lingers: lease 7 expired
                                               a minute ago
a-name-that-is-too-long  unix:bob         5s";
        assert_eq!(table().render_within(Format::Table, 71), expected);
    }

    #[test]
    fn names_are_never_cut() {
        let expected = "\
NAME   OWNER     AGE  NOTE
web    unix:bob  3m
    not confirmed
train  unix:ma…  -
    lingers: lease 7
    expired a minute ago
a-name-that-is-too-long
       unix:bob  5s
(`-o wide` shows the text that … replaces)";
        assert_eq!(table().render_within(Format::Table, 26), expected);
    }

    #[test]
    fn wide_table_has_one_complete_line_for_each_row() {
        let expected = "\
NAME                     OWNER            AGE  TOKEN  NOTE
web                      unix:bob         3m   7      not confirmed
train                    unix:maximilian  -    8      lingers: lease 7 expired a minute ago
a-name-that-is-too-long  unix:bob         5s   9";
        assert_eq!(table().render(Format::Wide), expected);
    }

    #[test]
    fn csv_cells_are_quoted_and_are_no_formulas() {
        for (text, cell) in [
            ("@vision", "@vision"),
            ("-9", "-9"),
            ("a=1,b=\"2\"", "\"a=1,b=\"\"2\"\"\""),
            ("=cmd|x", "'=cmd|x"),
            ("@SUM(A1,A2)", "\"'@SUM(A1,A2)\""),
        ] {
            assert_eq!(csv_cell(text), cell);
        }
    }

    #[test]
    fn cell_has_no_control_characters_in_any_format() {
        for format in [Format::Table, Format::Csv] {
            let text =
                Table::of(["\x1b\n=1"].iter()).column(Kind::Name, "A", |cell| cell).render(format);
            assert_eq!(&text[1..], "\n\\u001b\\u000a=1");
        }
    }
}
