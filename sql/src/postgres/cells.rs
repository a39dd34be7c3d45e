//! Encodes rows and decodes parameters in the Postgres text and binary formats. No I/O.

use bytes::{BufMut, BytesMut};
use pgwire::api::Type;
use pgwire::api::portal::Format;
use pgwire::messages::data::DataRow;

use crate::error::SqlError;
use crate::value::{Cell, Column, Kind, parse_boolean, parse_bytea};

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
            let feature = format!(
                "a type other than {} in column `{}`",
                column.kind.name(),
                column.name
            );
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
                put(Cell::Bytes(text.clone().into_bytes())
                    .to_string()
                    .as_bytes())?;
            }
            (_, Cell::Text(text), _) => put(text.as_bytes())?,
            _ => put(cell.to_string().as_bytes())?,
        }
    }
    Ok(DataRow::new(
        data,
        i16::try_from(row.len()).expect("SQLite allows 2,000 columns"),
    ))
}

/// Decodes one parameter. Returns `None` if it is invalid for its type, or if the type's binary format is
/// unsupported.
pub(super) fn decode(bytes: &[u8], pg_type: &Type, is_binary: bool) -> Option<Cell> {
    let text = || str::from_utf8(bytes).ok();
    let integer = |number: i64| Some(Cell::Integer(number));
    match (pg_type.name(), is_binary) {
        ("bool", true) => integer(i64::from(u8::from_be_bytes(bytes.try_into().ok()?) != 0)),
        ("int2", true) => integer(i16::from_be_bytes(bytes.try_into().ok()?).into()),
        ("int4", true) => integer(i32::from_be_bytes(bytes.try_into().ok()?).into()),
        ("oid", true) => integer(u32::from_be_bytes(bytes.try_into().ok()?).into()),
        ("int8", true) => integer(i64::from_be_bytes(bytes.try_into().ok()?)),
        ("float4", true) => Some(Cell::Real(
            f32::from_be_bytes(bytes.try_into().ok()?).into(),
        )),
        ("float8", true) => Some(Cell::Real(f64::from_be_bytes(bytes.try_into().ok()?))),
        ("bytea", true) => Some(Cell::Bytes(bytes.to_vec())),
        ("bool", false) => integer(parse_boolean(text()?)?.into()),
        ("int2" | "int4" | "int8" | "oid", false) => integer(text()?.trim().parse().ok()?),
        ("float4" | "float8" | "numeric", false) => text()?.trim().parse().ok().map(Cell::Real),
        ("bytea", false) => parse_bytea(text()?).map(Cell::Bytes),
        ("text" | "varchar" | "bpchar" | "name" | "json" | "unknown", true) | (_, false) => {
            text().map(Cell::from)
        }
        _ => None,
    }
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
            (Kind::Blob, Cell::Bytes(vec![0, 255])),
        ] {
            for format in [Format::UnifiedText, Format::UnifiedBinary] {
                let row = encoded(kind, &cell, &format).unwrap();
                let read = decode(&row.data[4..], &kind.postgres(), is_binary(&format, 0));
                assert_eq!(read, Some(cell.clone()));
            }
        }
    }

    #[test]
    fn mismatched_cells_are_rejected() {
        assert!(encoded(Kind::Integer, &Cell::Real(1.5), &Format::UnifiedBinary).is_err());
        assert_eq!(decode(&[0, 1], &Type::INT8, true), None);
    }
}
