//! Streams a query result into a Parquet file.

use std::sync::Arc;

use parquet::basic::{Compression, LogicalType, Repetition, Type as Physical};
use parquet::data_type::{BoolType, ByteArray, ByteArrayType, DataType, DoubleType, Int64Type};
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedColumnWriter, SerializedFileWriter};
use parquet::schema::types::Type;

use crate::error::SqlError;
use crate::value::{Cell, Column, Kind, Row};

/// Rows are buffered until they reach this size, and are then written as one row group.
const GROUP_MAX_BYTES: usize = 32 << 20;

/// Encodes rows as a Parquet file. All columns are optional and compressed with Snappy.
pub struct ParquetFile {
    writer: SerializedFileWriter<Vec<u8>>,
    columns: Vec<Column>,
    rows: Vec<Row>,
    bytes: usize,
}

impl From<ParquetError> for SqlError {
    fn from(error: ParquetError) -> SqlError {
        SqlError::Local(format!("cannot write Parquet: {error}"))
    }
}

impl ParquetFile {
    /// Starts a file. Column names must be distinct.
    ///
    /// # Errors
    ///
    /// The Parquet writer rejects the schema.
    pub fn new(columns: Vec<Column>) -> Result<ParquetFile, SqlError> {
        let fields = columns.iter().map(field).collect::<Result<_, _>>()?;
        let schema = Type::group_type_builder("result").with_fields(fields);
        let properties = WriterProperties::builder().set_compression(Compression::SNAPPY);
        let (schema, properties) = (Arc::new(schema.build()?), Arc::new(properties.build()));
        Ok(ParquetFile {
            writer: SerializedFileWriter::new(Vec::new(), schema, properties)?,
            columns,
            rows: Vec::new(),
            bytes: 0,
        })
    }

    /// Buffers rows and returns the next bytes of the file, which are empty until a row group is full.
    ///
    /// # Errors
    ///
    /// A cell does not match its column's type.
    pub fn add(&mut self, rows: Vec<Row>) -> Result<Vec<u8>, SqlError> {
        for (cell, column) in rows.iter().flat_map(|row| row.iter().zip(&self.columns)) {
            self.bytes += cell.size();
            if !column.kind.can_represent(cell) {
                let (name, kind) = (&column.name, column.kind.name());
                return Err(SqlError::Invalid(format!(
                    "column {name} has type {kind} in its first rows but not in a later one: use CAST({name} AS text)"
                )));
            }
        }
        self.rows.extend(rows);
        if self.bytes < GROUP_MAX_BYTES {
            return Ok(Vec::new());
        }
        self.write_group()?;
        Ok(std::mem::take(self.writer.inner_mut()))
    }

    /// Returns the remaining bytes, including the footer, without which the file is unreadable.
    ///
    /// # Errors
    ///
    /// The Parquet writer fails.
    pub fn finish(mut self) -> Result<Vec<u8>, SqlError> {
        if !self.rows.is_empty() {
            self.write_group()?;
        }
        Ok(self.writer.into_inner()?)
    }

    fn write_group(&mut self) -> Result<(), ParquetError> {
        let mut group = self.writer.next_row_group()?;
        for (index, column) in self.columns.iter().enumerate() {
            let mut writer = group.next_column()?.expect("the schema has these columns");
            let cells = self.rows.iter().map(|row| &row[index]);
            match column.kind {
                Kind::Boolean => {
                    write::<BoolType>(&mut writer, cells, |it| *it != Cell::Integer(0))
                }
                Kind::Integer => write::<Int64Type>(&mut writer, cells, integer),
                Kind::Real => write::<DoubleType>(&mut writer, cells, |cell| match cell {
                    Cell::Real(real) => *real,
                    other => integer(other) as f64,
                }),
                _ => write::<ByteArrayType>(&mut writer, cells, |cell| match (cell, column.kind) {
                    (Cell::Bytes(bytes), Kind::Blob) => ByteArray::from(bytes.clone()),
                    (other, _) => other.to_string().into_bytes().into(),
                }),
            }?;
            writer.close()?;
        }
        group.close()?;
        (self.rows, self.bytes) = (Vec::new(), 0);
        Ok(())
    }
}

fn field(column: &Column) -> Result<Arc<Type>, ParquetError> {
    let (physical, logical) = match column.kind {
        Kind::Boolean => (Physical::BOOLEAN, None),
        Kind::Integer => (Physical::INT64, None),
        Kind::Real => (Physical::DOUBLE, None),
        Kind::Text
        | Kind::Numeric
        | Kind::Date
        | Kind::Timestamp
        | Kind::TimestampTz
        | Kind::Uuid => (Physical::BYTE_ARRAY, Some(LogicalType::String)),
        Kind::Json => (Physical::BYTE_ARRAY, Some(LogicalType::Json)),
        Kind::Blob => (Physical::BYTE_ARRAY, None),
    };
    let field = Type::primitive_type_builder(&column.name, physical);
    let field = field.with_repetition(Repetition::OPTIONAL);
    field.with_logical_type(logical).build().map(Arc::new)
}

fn integer(cell: &Cell) -> i64 {
    match cell {
        Cell::Integer(integer) => *integer,
        _ => unreachable!("each cell was checked against its column's type"),
    }
}

fn write<'a, T: DataType>(
    writer: &mut SerializedColumnWriter<'_>,
    cells: impl Iterator<Item = &'a Cell> + Clone,
    value: impl Fn(&Cell) -> T::T,
) -> Result<(), ParquetError> {
    let levels: Vec<i16> = cells.clone().map(|it| (*it != Cell::Null).into()).collect();
    let values: Vec<T::T> = cells.filter(|it| **it != Cell::Null).map(value).collect();
    let written = writer.typed::<T>().write_batch(&values, Some(&levels), None);
    written.map(drop)
}
