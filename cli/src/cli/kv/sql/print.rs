//! Streams a result set as a text table, JSON lines, CSV or Parquet.

use quorate_sql::{Cell, Column, KeyspaceRead, Kind, ParquetFile, QueryReceipt, Row, Rows};
use serde_json::{Map, Value, json};

use crate::cli::error::CliError;
use crate::cli::output::{Format, Output};
use crate::value_json::put_bytes;

/// A longer cell does not widen its column for other rows.
const WIDTH_MAX_CHARS: usize = 80;

pub(super) async fn rows(rows: &mut Rows, output: &mut Output) -> Result<(), CliError> {
    if output.format == Format::Parquet {
        parquet(rows, output).await?;
    } else {
        lines(rows, output).await?;
    }
    output.flush()?;
    match rows.receipt() {
        Some(receipt) if output.receipt && output.is_json() => {
            output.json(&receipt_json(&receipt))?
        }
        Some(receipt) if output.receipt => output.notice(&receipt.to_string()),
        Some(receipt) => warn_of_siblings(&receipt, output),
        None => {}
    }
    output.flush()
}

async fn lines(rows: &mut Rows, output: &mut Output) -> Result<(), CliError> {
    let columns = rows.columns().to_vec();
    let mut batch = rows.next().await?.unwrap_or_default();
    let layout = Layout { raw_csv: output.raw_csv, ..Layout::new(output.format, columns, &batch) };
    if let Some(header) = layout.header() {
        output.line(header)?;
    }
    while !batch.is_empty() {
        for row in &batch {
            output.line(layout.line(row))?;
        }
        output.flush()?;
        batch = rows.next().await?.unwrap_or_default();
    }
    Ok(())
}

async fn parquet(rows: &mut Rows, output: &mut Output) -> Result<(), CliError> {
    let named = Layout::new(Format::Json, rows.columns().to_vec(), &[]);
    let mut file = ParquetFile::new(named.columns)?;
    while let Some(batch) = rows.next().await? {
        output.bytes(&file.add(batch)?)?;
    }
    output.bytes(&file.finish()?)
}

fn warn_of_siblings(receipt: &QueryReceipt, output: &Output) {
    for read in receipt.reads.iter().filter(|read| read.rows_with_siblings > 0) {
        output.notice(&format!(
            "warning: {} row(s) of {} show the newest of several concurrent values: WHERE siblings > 0 \
             finds them",
            read.rows_with_siblings, read.keyspace
        ));
    }
}

fn receipt_json(receipt: &QueryReceipt) -> Value {
    let read = |read: &KeyspaceRead| {
        json!({
            "keyspace": read.keyspace,
            "level": read.level.map(|level| level.to_string()),
            "rung": read.rung,
            "revision": read.revision.map(|revision| revision.0),
            "staleness_ms": read.staleness.map(|age| age.as_millis() as u64),
            "tentative": read.tentative,
            "rows": read.rows,
            "rows_with_siblings": read.rows_with_siblings,
            "requests": read.requests,
        })
    };
    json!({"receipt": {
        "revision": receipt.revision().map(|revision| revision.0),
        "reads": receipt.reads.iter().map(read).collect::<Value>(),
    }})
}

/// How the rows of one result are written.
struct Layout {
    format: Format,
    columns: Vec<Column>,
    /// Column widths of a text table, computed from the first batch of rows.
    widths: Vec<usize>,
    /// Whether CSV keeps text that a spreadsheet would evaluate.
    raw_csv: bool,
}

impl Layout {
    fn new(format: Format, mut columns: Vec<Column>, first: &[Row]) -> Self {
        // Make names unique, because JSON parsers keep only one of two members with the same name.
        for index in (0..columns.len()).filter(|_| format == Format::Json) {
            while columns[..index].iter().any(|other| other.name == columns[index].name) {
                columns[index].name.push('_');
            }
        }
        let width = |(index, column): (usize, &Column)| {
            let cells = first.iter().map(|row| display_cell(&row[index], column).chars().count());
            let cells = cells.filter(|width| *width <= WIDTH_MAX_CHARS);
            cells.fold(column.name.chars().count(), usize::max)
        };
        let widths = columns.iter().enumerate().map(width).collect();
        Self { format, columns, widths, raw_csv: false }
    }

    fn header(&self) -> Option<String> {
        let names = self.columns.iter().map(|column| Cell::Text(column.name.clone()));
        (self.format != Format::Json).then(|| self.line(&names.collect::<Row>()))
    }

    fn line(&self, row: &[Cell]) -> String {
        let cells = row.iter().zip(&self.columns);
        match self.format {
            Format::Text => {
                let padded = cells.zip(&self.widths).map(|((cell, column), width)| {
                    format!("{:width$}  ", display_cell(cell, column))
                });
                padded.collect::<String>().trim_end().to_owned()
            }
            Format::Csv => {
                let fields = cells.map(|(cell, column)| csv_field(cell, column, self.raw_csv));
                fields.collect::<Vec<_>>().join(",")
            }
            Format::Json | Format::Parquet => {
                format!("{{{}}}", cells.map(json_member).collect::<Vec<_>>().join(","))
            }
        }
    }
}

fn plain(cell: &Cell, column: &Column) -> String {
    match (cell, column.kind) {
        (Cell::Integer(flag @ (0 | 1)), Kind::Boolean) => (*flag == 1).to_string(),
        _ => cell.to_string(),
    }
}

/// Formats a cell on one line, with control characters escaped.
fn display_cell(cell: &Cell, column: &Column) -> String {
    if *cell == Cell::Null {
        return "NULL".to_owned();
    }
    let mut escaped = String::new();
    for c in plain(cell, column).chars() {
        if c.is_control() {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Whether a spreadsheet would evaluate text as a formula. Leading apostrophes are ignored, so that a reader can
/// tell an added apostrophe from a stored one.
fn is_formula(text: &str) -> bool {
    let text = text.trim_start_matches(|c: char| c == '\'' || c.is_whitespace());
    let is_number = text.parse::<f64>().is_ok_and(f64::is_finite);
    text.starts_with(['=', '+', '-', '@']) && !is_number
}

/// Quotes a field according to RFC 4180. As in PostgreSQL, NULL is empty and an empty string is `""`.
/// Unless `is_raw`, an apostrophe marks a formula as text.
fn csv_field(cell: &Cell, column: &Column, is_raw: bool) -> String {
    let mut text = plain(cell, column);
    if !is_raw && matches!(cell, Cell::Text(_) | Cell::Bytes(_)) && is_formula(&text) {
        text.insert(0, '\'');
    }
    if *cell == Cell::Text(String::new()) || text.contains([',', '"', '\r', '\n']) {
        return format!("\"{}\"", text.replace('"', "\"\""));
    }
    text
}

/// Written member by member, so that the columns keep their order.
fn json_member((cell, column): (&Cell, &Column)) -> String {
    let name = Value::from(column.name.as_str());
    let matches_column_type = column.kind.can_represent(cell);
    match (cell, column.kind) {
        (Cell::Null, _) => format!("{name}:null"),
        (Cell::Integer(_), _) => format!("{name}:{}", plain(cell, column)),
        (Cell::Real(number), _) if number.is_finite() => format!("{name}:{cell}"),
        // In valid JSON, line breaks occur only between tokens.
        (Cell::Text(json), Kind::Json | Kind::Numeric) if matches_column_type => {
            format!("{name}:{}", json.replace(['\r', '\n'], " "))
        }
        (Cell::Text(_) | Cell::Real(_), _) => format!("{name}:{}", Value::from(cell.to_string())),
        (Cell::Bytes(bytes), _) => {
            let mut member = Map::new();
            put_bytes(&mut member, &column.name, bytes);
            let object = Value::Object(member).to_string();
            object[1..object.len() - 1].to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(format: Format, expected: &[&str]) {
        let columns = [("b", Kind::Text), ("a", Kind::Boolean), ("a", Kind::Json)];
        let columns = columns.map(|(name, kind)| Column { name: name.to_owned(), kind });
        let rows = [
            vec!["x,\"\x1b".into(), Cell::Integer(1), "[1,\n2]".into()],
            vec!["".into(), Cell::Null, Cell::Bytes(vec![255])],
        ];
        let layout = Layout::new(format, columns.to_vec(), &rows);
        let lines = layout.header().into_iter().chain(rows.iter().map(|row| layout.line(row)));
        assert_eq!(lines.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn csv_marks_formulas_as_text() {
        let column = Column { name: "c".to_owned(), kind: Kind::Text };
        let field = |text: &str, is_raw| csv_field(&text.into(), &column, is_raw);
        for formula in ["=1+1", "+A1", "-2+3", "@SUM(A1)", "\t=1", "'=1"] {
            assert_eq!(field(formula, false), format!("'{formula}"));
            assert_eq!(field(formula, true), formula);
        }
        for text in ["-5", "+1.5e3", "a=b", "'quoted'"] {
            assert_eq!(field(text, false), text);
        }
        assert_eq!(field("=F(1,2)", false), "\"'=F(1,2)\"");
    }

    #[test]
    fn each_format_keeps_rows_apart_and_null_apart_from_empty() {
        check(
            Format::Text,
            &["b          a     a", r#"x,"\u{1b}  true  [1,\n2]"#, r"           NULL  \xff"],
        );
        check(Format::Csv, &["b,a,a", "\"x,\"\"\x1b\",true,\"[1,\n2]\"", r#""",,\xff"#]);
        let first = r#"{"b":"x,\"\u001b","a":true,"a_":[1, 2]}"#;
        check(Format::Json, &[first, r#"{"b":"","a":null,"a__base64":"/w=="}"#]);
    }
}
