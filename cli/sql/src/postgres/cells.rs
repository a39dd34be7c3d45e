//! Encodes rows and decodes parameters in the Postgres text and binary formats. No I/O.

use bytes::{BufMut, BytesMut};
use pgwire::api::Type;
use pgwire::api::portal::Format;
use pgwire::messages::data::DataRow;

use super::binary;
use crate::convert::invalid;
use crate::error::SqlError;
use crate::value::{Cell, Column, Kind};

/// Whether the column or parameter at index `index` is binary. The client may have sent too few format codes.
pub(super) fn is_binary(format: &Format, index: usize) -> bool {
    match format {
        Format::UnifiedText => false,
        Format::UnifiedBinary => true,
        Format::Individual(codes) => codes.get(index) == Some(&1),
    }
}

/// Encodes one row with the column types that were described to the client.
///
/// # Errors
///
/// A cell does not match its column's type.
pub(super) fn encode(
    row: &[Cell],
    columns: &[Column],
    format: &Format,
) -> Result<DataRow, SqlError> {
    let mut data = BytesMut::new();
    for (index, (cell, column)) in row.iter().zip(columns).enumerate() {
        if !column.kind.can_represent(cell) {
            let feature =
                format!("a type other than {} in column `{}`", column.kind.name(), column.name);
            let hint = "the values have mixed types: cast the column, as in ::text or ::float8";
            return Err(SqlError::unsupported(feature, hint));
        }
        let mut put = |bytes: &[u8]| {
            data.put_i32(i32::try_from(bytes.len()).map_err(|_| SqlError::Memory)?);
            data.put_slice(bytes);
            Ok::<(), SqlError>(())
        };
        match (column.kind, cell, is_binary(format, index)) {
            (_, Cell::Null, _) => data.put_i32(-1),
            (Kind::Boolean, Cell::Integer(boolean), true) => put(&[u8::from(*boolean == 1)])?,
            (Kind::Boolean, Cell::Integer(boolean), false) => {
                put(if *boolean == 1 { b"t" } else { b"f" })?
            }
            (Kind::Integer, Cell::Integer(number), true) => put(&number.to_be_bytes())?,
            (Kind::Real, Cell::Integer(number), true) => put(&(*number as f64).to_be_bytes())?,
            (Kind::Real, Cell::Real(number), true) => put(&number.to_be_bytes())?,
            (Kind::Blob, Cell::Bytes(bytes), true) => put(bytes)?,
            // Clients written in C would truncate the text at the NUL byte.
            (_, Cell::Text(text), _) if text.contains('\0') => {
                put(Cell::Bytes(text.clone().into_bytes()).to_string().as_bytes())?;
            }
            (kind, Cell::Text(text), true) if kind != Kind::Text => {
                put(&binary::from_text(text, kind).ok_or_else(|| invalid(cell, kind.name()))?)?
            }
            (_, Cell::Text(text), _) => put(text.as_bytes())?,
            _ => put(cell.to_string().as_bytes())?,
        }
    }
    Ok(DataRow::new(data, i16::try_from(row.len()).expect("SQLite allows 2,000 columns")))
}

/// Converts a parameter to the text format. Returns `None` if it is invalid for its type, or if the type's
/// binary format is unsupported.
pub(super) fn decode(bytes: &[u8], pg_type: &Type, is_binary: bool) -> Option<String> {
    binary::to_text(bytes, if is_binary { pg_type.name() } else { "text" })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn encoded(kind: Kind, cell: &Cell, format: &Format) -> Result<DataRow, SqlError> {
        let name = "c".to_owned();
        encode(std::slice::from_ref(cell), &[Column { name, kind }], format)
    }

    #[test]
    fn cells_round_trip_in_both_formats() {
        for (kind, cell) in [
            (Kind::Boolean, Cell::Integer(1)),
            (Kind::Integer, Cell::Integer(i64::MIN)),
            (Kind::Real, Cell::Real(0.1)),
            (Kind::Real, Cell::Real(f64::INFINITY)),
            (Kind::Text, "é".into()),
            (Kind::Date, "1999-12-31".into()),
            (Kind::TimestampTz, "2026-03-01 10:00:00.25+00".into()),
            (Kind::Uuid, "00000000-0000-4000-8000-0000000000ab".into()),
            (Kind::Blob, Cell::Bytes(vec![0, 255])),
        ] {
            for format in [Format::UnifiedText, Format::UnifiedBinary] {
                let row = encoded(kind, &cell, &format).unwrap();
                let read = decode(&row.data[4..], &kind.postgres(), is_binary(&format, 0));
                assert_eq!(crate::convert::cast(Cell::Text(read.unwrap()), kind).unwrap(), cell);
            }
        }
    }

    #[test]
    fn mismatched_cells_are_rejected() {
        assert!(encoded(Kind::Integer, &Cell::Real(1.5), &Format::UnifiedBinary).is_err());
        assert_eq!(decode(&[0, 1], &Type::INT8, true), None);
    }
}
