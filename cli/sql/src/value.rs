//! Cells, rows and columns of a result, and the text format of cells.

use std::fmt::{self, Display, Write};

use pgwire::api::Type;
use rusqlite::types::{Value, ValueRef};

use crate::convert::{cast, number};

/// One row of a result.
pub type Row = Vec<Cell>;

/// One value of a result.
#[derive(Clone, Debug, PartialEq)]
pub enum Cell {
    /// SQL's NULL.
    Null,
    /// An integer. In a column of [`Kind::Boolean`], 0 or 1.
    Integer(i64),
    /// A floating-point number.
    Real(f64),
    /// Valid UTF-8 text.
    Text(String),
    /// A blob, or text that is not UTF-8.
    Bytes(Vec<u8>),
}

/// The type of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// JSON `true` and `false`, which are 1 and 0 in a query.
    Boolean,
    /// 64-bit integers.
    Integer,
    /// 64-bit floating-point numbers.
    Real,
    /// Text. Also used for columns of mixed types.
    Text,
    /// Arbitrary binary data.
    Blob,
    /// JSON objects and arrays, as text.
    Json,
    /// Integers of any length, as text.
    Numeric,
    /// Dates, as text: `2026-03-01`.
    Date,
    /// Times without a zone, as text: `2026-03-01 10:00:00`.
    Timestamp,
    /// Instants, as text in UTC: `2026-03-01 10:00:00+00`.
    TimestampTz,
    /// UUIDs, as lowercase text.
    Uuid,
}

/// One column of a result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// The column's name, or the text of its expression.
    pub name: String,
    /// The declared type, or the type inferred from the first rows. Later cells may have another type.
    pub kind: Kind,
}

impl Kind {
    pub(crate) const ALL: [Kind; 11] = [
        Self::Boolean,
        Self::Integer,
        Self::Real,
        Self::Text,
        Self::Blob,
        Self::Json,
        Self::Numeric,
        Self::Date,
        Self::Timestamp,
        Self::TimestampTz,
        Self::Uuid,
    ];

    /// The type's name in a table declaration. It determines SQLite's type affinity in comparisons.
    pub(crate) const fn declaration(self) -> &'static str {
        match self {
            Self::Boolean => "BOOLEAN",
            Self::Integer => "INTEGER",
            Self::Real => "REAL",
            Self::Text | Self::Date | Self::Timestamp | Self::TimestampTz | Self::Uuid => "TEXT",
            Self::Numeric => "TEXT COLLATE by_value",
            Self::Blob => "BLOB",
            Self::Json => "JSON TEXT",
        }
    }

    /// The type's SQL name in Postgres.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Boolean => "boolean",
            Self::Integer => "bigint",
            Self::Real => "double precision",
            Self::Text => "text",
            Self::Blob => "bytea",
            Self::Json => "json",
            Self::Numeric => "numeric",
            Self::Date => "date",
            Self::Timestamp => "timestamp without time zone",
            Self::TimestampTz => "timestamp with time zone",
            Self::Uuid => "uuid",
        }
    }

    /// The corresponding type in the Postgres protocol and catalog.
    pub(crate) fn postgres(self) -> Type {
        match self {
            Self::Boolean => Type::BOOL,
            Self::Integer => Type::INT8,
            Self::Real => Type::FLOAT8,
            Self::Text => Type::TEXT,
            Self::Blob => Type::BYTEA,
            Self::Json => Type::JSON,
            Self::Numeric => Type::NUMERIC,
            Self::Date => Type::DATE,
            Self::Timestamp => Type::TIMESTAMP,
            Self::TimestampTz => Type::TIMESTAMPTZ,
            Self::Uuid => Type::UUID,
        }
    }

    /// The Postgres type of an array of such values.
    pub(crate) fn postgres_array(self) -> Type {
        match self {
            Self::Boolean => Type::BOOL_ARRAY,
            Self::Integer => Type::INT8_ARRAY,
            Self::Real => Type::FLOAT8_ARRAY,
            Self::Text => Type::TEXT_ARRAY,
            Self::Blob => Type::BYTEA_ARRAY,
            Self::Json => Type::JSON_ARRAY,
            Self::Numeric => Type::NUMERIC_ARRAY,
            Self::Date => Type::DATE_ARRAY,
            Self::Timestamp => Type::TIMESTAMP_ARRAY,
            Self::TimestampTz => Type::TIMESTAMPTZ_ARRAY,
            Self::Uuid => Type::UUID_ARRAY,
        }
    }

    pub(crate) fn is_time(self) -> bool {
        matches!(self, Self::Date | Self::Timestamp | Self::TimestampTz)
    }

    pub(crate) fn declared(declaration: &str) -> Option<Self> {
        let is_match = |kind: &Self| kind.declaration().eq_ignore_ascii_case(declaration);
        Self::ALL.into_iter().find(is_match)
    }

    /// Whether a column of this type can represent the cell without loss.
    pub fn can_represent(self, cell: &Cell) -> bool {
        match (self, cell) {
            (_, Cell::Null) | (Self::Text, _) => true,
            (Self::Boolean, Cell::Integer(number)) => matches!(number, 0 | 1),
            (Self::Real, Cell::Integer(number)) => is_exact_as_real(*number),
            (Self::Integer, Cell::Integer(_))
            | (Self::Real, Cell::Real(_))
            | (Self::Blob, Cell::Bytes(_)) => true,
            (Self::Json, Cell::Text(text)) => {
                serde_json::from_str::<&serde_json::value::RawValue>(text).is_ok()
            }
            (Self::Numeric, Cell::Text(text)) => number::is_integer(text),
            (_, Cell::Text(_)) if self.is_time() || self == Self::Uuid => {
                cast(cell.clone(), self).is_ok_and(|it| it == *cell)
            }
            _ => false,
        }
    }

    /// The expected type if it fits all cells, otherwise the narrowest type that does.
    pub(crate) fn infer<'a>(
        expected: Option<Self>,
        cells: impl Iterator<Item = &'a Cell> + Clone,
    ) -> Self {
        if cells.clone().all(|cell| *cell == Cell::Null) {
            return expected.unwrap_or(Self::Text);
        }
        let others = [Self::Integer, Self::Real, Self::Blob];
        let mut candidates = expected.into_iter().chain(others);
        let found = candidates.find(|kind| cells.clone().all(|cell| kind.can_represent(cell)));
        found.unwrap_or(Self::Text)
    }
}

/// Whether the integer is within ±2^53, where conversion to `f64` is always exact.
pub(crate) fn is_exact_as_real(number: i64) -> bool {
    number.unsigned_abs() <= 1 << f64::MANTISSA_DIGITS
}

impl Cell {
    pub(crate) fn as_sql(&self) -> ValueRef<'_> {
        match self {
            Self::Null => ValueRef::Null,
            Self::Integer(number) => ValueRef::Integer(*number),
            Self::Real(number) => ValueRef::Real(*number),
            Self::Text(text) => ValueRef::Text(text.as_bytes()),
            Self::Bytes(bytes) => ValueRef::Blob(bytes),
        }
    }

    /// The cell's size in memory, in bytes.
    pub(crate) fn size(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Text(text) => text.len(),
                Self::Bytes(bytes) => bytes.len(),
                Self::Null | Self::Integer(_) | Self::Real(_) => 0,
            }
    }

    /// The cell as a SQL literal.
    pub(crate) fn literal(&self) -> String {
        match self {
            Self::Null => "NULL".to_owned(),
            Self::Real(number) if number.is_nan() => "NULL".to_owned(),
            Self::Real(number) if number.is_infinite() => format!("({}e999)", number.signum()),
            // Parenthesized, because two adjacent minus signs would start a comment.
            Self::Integer(number @ ..0) => format!("({number})"),
            Self::Integer(number) => number.to_string(),
            Self::Real(number) => format!("({number:?})"),
            Self::Text(text) if text.contains('\0') => {
                format!("CAST(x'{}' AS TEXT)", Hex(text.as_bytes()))
            }
            Self::Text(text) => format!("'{}'", text.replace('\'', "''")),
            Self::Bytes(bytes) => format!("x'{}'", Hex(bytes)),
        }
    }
}

impl From<ValueRef<'_>> for Cell {
    fn from(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Null => Self::Null,
            ValueRef::Integer(number) => Self::Integer(number),
            ValueRef::Real(number) => Self::Real(number),
            ValueRef::Text(bytes) => String::from_utf8(bytes.to_vec())
                .map_or_else(|error| Self::Bytes(error.into_bytes()), Self::Text),
            ValueRef::Blob(bytes) => Self::Bytes(bytes.to_vec()),
        }
    }
}

impl From<Cell> for Value {
    fn from(cell: Cell) -> Self {
        match cell {
            Cell::Null => Self::Null,
            Cell::Integer(number) => Self::Integer(number),
            Cell::Real(number) => Self::Real(number),
            Cell::Text(text) => Self::Text(text),
            Cell::Bytes(bytes) => Self::Blob(bytes),
        }
    }
}

impl From<&str> for Cell {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

/// NULL is empty. Bytes are `\x` followed by two hexadecimal digits per byte.
impl Display for Cell {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => Ok(()),
            Self::Integer(number) => write!(out, "{number}"),
            Self::Real(number) if number.is_infinite() => {
                out.write_str(if *number < 0.0 { "-Infinity" } else { "Infinity" })
            }
            Self::Real(number) => write!(out, "{number:?}"),
            Self::Text(text) => out.write_str(text),
            Self::Bytes(bytes) => write!(out, "\\x{}", Hex(bytes)),
        }
    }
}

struct Hex<'a>(&'a [u8]);

impl Display for Hex<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = self.0.iter().flat_map(|byte| [byte >> 4, byte & 15]);
        digits
            .filter_map(|digit| char::from_digit(u32::from(digit), 16))
            .try_for_each(|digit| out.write_char(digit))
    }
}

/// Parses the Postgres hex format, such as `\x00ff`. Returns `None` for any other text.
pub(crate) fn parse_bytea(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let pairs = text.strip_prefix("\\x")?.as_bytes().chunks(2);
    let bytes = pairs.map(|pair| u8::try_from(digit(&pair[0])? * 16 + digit(pair.get(1)?)?).ok());
    bytes.collect()
}

/// Parses the boolean spellings that Postgres clients use.
pub(crate) fn parse_boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "t" | "true" | "y" | "yes" | "on" | "1" => Some(true),
        "f" | "false" | "n" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_literal_is_read_back_as_the_cell_it_was() {
        let database = rusqlite::Connection::open_in_memory().unwrap();
        for cell in [
            Cell::Null,
            Cell::Integer(i64::MIN),
            Cell::Real(-0.1),
            Cell::Real(f64::NEG_INFINITY),
            Cell::from("it's'; --"),
            Cell::from("a\0b"),
            Cell::Bytes(vec![0, 255]),
        ] {
            let query = format!("SELECT {}", cell.literal());
            let read = database.query_row(&query, [], |row| Ok(Cell::from(row.get_ref(0)?)));
            assert_eq!(read.unwrap(), cell);
        }
    }

    #[test]
    fn inferred_type_fits_all_cells() {
        let infer = |expected, cells: &[Cell]| Kind::infer(expected, cells.iter());
        assert_eq!(infer(None, &[Cell::Null]), Kind::Text);
        assert_eq!(infer(None, &[Cell::Null, Cell::Integer(1)]), Kind::Integer);
        assert_eq!(infer(Some(Kind::Boolean), &[Cell::Integer(2)]), Kind::Integer);
        let mixed = [Cell::Integer(1), Cell::Real(0.5)];
        assert_eq!(infer(Some(Kind::Integer), &mixed), Kind::Real);
        assert_eq!(infer(None, &[Cell::Integer(i64::MAX), Cell::Real(0.5)]), Kind::Text);
        assert_eq!(infer(Some(Kind::Json), &["{".into()]), Kind::Text);
    }

    #[test]
    fn bytes_are_written_and_read_as_postgres_does() {
        assert_eq!(Cell::Bytes(vec![0, 171]).to_string(), "\\x00ab");
        assert_eq!(parse_bytea("\\x00AB"), Some(vec![0, 171]));
        assert_eq!(parse_bytea("\\x0"), None);
    }
}
