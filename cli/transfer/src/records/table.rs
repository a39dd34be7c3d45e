//! Converts the rows of a CSV or TSV file to JSON objects. A first pass validates the rows and infers the
//! types of the columns.

use std::collections::HashSet;

use super::columns::{Column, Notation, quoted};
use super::delimited::{Rows, is_blank};
use super::{Quoting, Record, RecordOptions, Records, invalid, plain};
use crate::input::{Input, Text};
use crate::{LineError, ParsedLine, TransferError};

const DELIMITERS: [u8; 4] = *b",;\t|";
/// Maximum number of rows that are searched for the header.
const HEADER_SEARCH_ROWS: usize = 50;

/// The first row that names the key field.
struct Header {
    delimiter: u8,
    quoting: Quoting,
    line: u64,
    rows_before: usize,
    cells: Vec<String>,
    key: usize,
}

struct Table {
    header: Header,
    columns: Vec<Column>,
    notation: Notation,
    /// Whether the header has spaces around its delimiters, which are then not part of any cell.
    is_padded: bool,
    /// The column that is stored as it is, in a table of only `key` and `value`.
    value: Option<usize>,
}

/// Finds a column by its exact name, or else ignoring case.
fn position(cells: &[String], name: &str) -> Option<usize> {
    let names = || cells.iter().map(|cell| cell.trim_matches(is_blank));
    names()
        .position(|it| it == name)
        .or_else(|| names().position(|it| it.to_lowercase() == name.to_lowercase()))
}

/// Finds the header, and the delimiter that splits it into the most cells.
fn find_header(input: &Input, key_field: &str, quoting: Quoting) -> Result<Header, TransferError> {
    let (mut headers, mut widest, mut unreadable) = (Vec::new(), Vec::new(), None);
    for delimiter in DELIMITERS {
        let mut rows = Rows::new(input.text()?, delimiter, quoting);
        for rows_before in 0..HEADER_SEARCH_ROWS {
            let cells = match rows.next_row() {
                Ok(Some(cells)) => cells,
                Ok(None) => break,
                Err(error) => {
                    if matches!(error, LineError::NotUtf8(..)) {
                        widest.clear();
                    }
                    unreadable = Some(format!("line {}: {error}", rows.line));
                    break;
                }
            };
            if let Some(key) = position(&cells, key_field) {
                headers.push(Header {
                    delimiter,
                    quoting,
                    line: rows.line,
                    rows_before,
                    cells,
                    key,
                });
                break;
            }
            if cells.len() > widest.len() {
                widest = cells;
            }
        }
    }
    let best = headers.into_iter().min_by_key(|it| (it.line, std::cmp::Reverse(it.cells.len())));
    best.ok_or_else(|| {
        let found: String = widest.join(", ").chars().take(200).collect();
        let missing = format!("no header row has a column {key_field:?} (found {found:?}); choose one with --key-field");
        invalid(input.name(), unreadable.filter(|_| widest.is_empty()).unwrap_or(missing))
    })
}

pub(super) fn open(input: &Input, options: &RecordOptions) -> Result<Records, TransferError> {
    let header = find_header(
        input,
        options.key_field.as_deref().unwrap_or("key"),
        options.quoting.unwrap_or(Quoting::On),
    )?;
    let mut notices = Vec::new();
    if header.rows_before > 0 {
        notices.push(format!(
            "skipped {} row(s) above the header in line {}",
            header.rows_before, header.line
        ));
    }
    let mut table =
        Table::new(header, options).map_err(|problem| invalid(input.name(), problem))?;
    let mut rows = table.body(input)?;
    let mut total_line = None;
    let mut merged_line = table.may_hide_rows(&table.header.cells).then_some(table.header.line);
    while let Some(row) = table
        .next_row(&mut rows)
        .map_err(|error| invalid(input.name(), format!("line {}: {error}", rows.line)))?
    {
        merged_line = merged_line.or_else(|| table.may_hide_rows(&row).then_some(rows.line));
        let key = row[table.header.key].to_lowercase();
        total_line =
            ["total", "totals", "grand total", "sum"].contains(&&*key).then_some(rows.line);
        for (column, cell) in table.columns.iter_mut().zip(&row) {
            column.observe(cell, rows.line, table.notation);
        }
    }
    if let (Some(line), None) = (merged_line, options.quoting) {
        let problem = format!(
            "line {line}: a quoted cell spans lines that look like rows; pass --quoting off if quotes are text, \
             or --quoting on if they enclose cells"
        );
        // CSV always has quoting, but many programs write TSV without it.
        if table.header.delimiter == b'\t' || input.extension() == "tsv" {
            return Err(invalid(input.name(), problem));
        }
        notices.push(problem);
    }
    notices.extend(
        total_line.map(|line| {
            format!("line {line} looks like a row of totals, but is stored as a record")
        }),
    );
    for column in &mut table.columns {
        notices.extend(column.finish().map_err(|problem| invalid(input.name(), problem))?);
    }
    let mut remaining = Some(table.body(input)?);
    let records = std::iter::from_fn(move || {
        let mut rows = remaining.take()?;
        let parsed = table.next_row(&mut rows).transpose()?.map(|row| table.record(row));
        let line = rows.line;
        remaining = parsed.is_ok().then_some(rows);
        Some(Record { line, parsed })
    });
    Ok(Records { records: Box::new(records), notices, unit: "line", has_directory_keys: false })
}

impl Table {
    fn new(header: Header, options: &RecordOptions) -> Result<Table, String> {
        let cells = &header.cells;
        let mut columns: Vec<Column> =
            cells.iter().map(|it| Column::new(it.trim_matches(is_blank))).collect();
        let mut names = HashSet::new();
        if let Some(column) =
            columns.iter().find(|it| !it.name.is_empty() && !names.insert(&it.name))
        {
            return Err(format!("line {}: two columns are named {:?}", header.line, column.name));
        }
        let value =
            position(cells, "value").filter(|_| names.len() == 2 && options.key_field.is_none());
        for column in &mut columns {
            column.is_text = value.is_some() || column.name == "key";
        }
        for name in &options.text_fields {
            let at = position(cells, name)
                .ok_or_else(|| format!("--text-field: no column is named {name:?}"))?;
            columns[at].is_text = true;
        }
        let notation = Notation {
            decimal_separator: options.decimal_separator,
            may_group_with_points: header.delimiter == b';' && options.decimal_separator.is_none(),
        };
        let is_padded = cells.iter().any(|it| it.trim() != it);
        Ok(Table { header, columns, notation, is_padded, value })
    }

    /// Whether two stray quotes may have merged several rows into this one. The cell between them then has a line
    /// break, and the delimiters of a whole row.
    fn may_hide_rows(&self, row: &[String]) -> bool {
        let delimiters = self.columns.iter().rposition(|it| !it.name.is_empty()).unwrap_or(0);
        let delimiter = char::from(self.header.delimiter);
        row.iter().any(|cell| cell.contains('\n') && cell.matches(delimiter).count() >= delimiters)
    }

    /// Opens the rows after the header.
    fn body(&self, input: &Input) -> Result<Rows<Text>, TransferError> {
        let mut rows = Rows::new(input.text()?, self.header.delimiter, self.header.quoting);
        for _ in 0..=self.header.rows_before {
            rows.next_row().map_err(|error| invalid(input.name(), error.to_string()))?;
        }
        Ok(rows)
    }

    /// Reads a row, and checks that it has a key and a cell for exactly the named columns.
    fn next_row(&self, rows: &mut Rows<Text>) -> Result<Option<Vec<String>>, LineError> {
        let Some(mut row) = rows.next_row()? else {
            return Ok(None);
        };
        if self.is_padded {
            row.iter_mut().for_each(|cell| *cell = cell.trim().to_owned());
        }
        let is_named = |at: usize| self.columns.get(at).is_some_and(|it| !it.name.is_empty());
        let key = row.get(self.header.key).map_or("", String::as_str);
        let problem = if (row.len()..self.columns.len()).any(is_named) {
            format!("the row has {} cell(s), but the header has {}", row.len(), self.columns.len())
        } else if let Some(at) =
            (0..row.len()).find(|at| !is_named(*at) && !row[*at].trim().is_empty())
        {
            format!(
                "cell {} has no column name in line {}; name it, or quote text that contains the delimiter",
                at + 1,
                self.header.line
            )
        } else if row
            .iter()
            .zip(&self.columns)
            .all(|(cell, column)| cell.trim_matches(is_blank) == column.name)
        {
            "the row repeats the header".to_owned()
        } else if key.is_empty() {
            format!("the key field {:?} is empty", self.columns[self.header.key].name)
        } else if key.trim_matches(is_blank) != key {
            "the key begins or ends with whitespace".to_owned()
        } else if key.contains("E+") && key.replace(',', ".").parse::<f64>().is_ok() {
            format!("the key {key:?} was rounded by a spreadsheet; save the column as text")
        } else {
            return Ok(Some(row));
        };
        Err(LineError::Field(problem))
    }

    fn record(&self, mut row: Vec<String>) -> ParsedLine {
        let key = row[self.header.key].clone();
        if let Some(value) = self.value {
            return plain(key, row.swap_remove(value));
        }
        let cells = self.columns.iter().zip(&row).filter(|(column, _)| !column.name.is_empty());
        let members = cells.map(|(column, cell)| {
            format!("{}:{}", quoted(&column.name), column.json(cell, self.notation))
        });
        plain(key, format!("{{{}}}", members.collect::<Vec<_>>().join(",")))
    }
}
