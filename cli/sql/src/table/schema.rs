//! The columns of a keyspace's table, and the extraction of a row's cells.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_client::{Client, ClientError, Entry, ReadOptions, ScanOptions};
use quorate_proto::v1;
use quorate_types::query::{Expression, Row, Term};
use quorate_types::{Reason, Revision};
use rusqlite::types::ValueRef;

use super::fields::{FieldRanges, Fields};
use super::span::Span;
use crate::convert::{INTEGER_END, number};
use crate::error::SqlError;
use crate::text::{Attribute, NameKind, Type, quote_name};
use crate::value::{Kind, is_exact_as_real};

/// The columns that every table has. `SELECT *` omits those after `revision`.
const BUILTIN_COLUMNS: [&str; 5] = ["key", "value", "revision", "expires_at", "siblings"];
pub(super) const KEY: usize = 0;
const VALUE: usize = 1;
pub(super) const REVISION: usize = 2;
const EXPIRES_AT: usize = 3;
const SIBLINGS: usize = 4;
/// Number of rows sampled at each end of a keyspace to infer its fields.
const SAMPLE_ROWS: u32 = 100;
const SAMPLE_MAX_BYTES: u32 = 1 << 20;

/// The kind of value that a scan returns for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ValueKind {
    Plain,
    /// A counter's sum, in decimal.
    Sums,
    /// A set or map, which is shown as JSON.
    Collections,
}

/// The columns of one table.
#[derive(Debug)]
pub(crate) struct Schema {
    values: ValueKind,
    fields: Fields,
    /// Each index is a column after the fields. `SELECT *` omits these columns.
    indexes: Vec<IndexColumn>,
}

/// An index that is ready.
#[derive(Debug)]
struct IndexColumn {
    name: String,
    /// The column's name: the index's name, with `_` appended until it is unique.
    column: String,
    prefix: String,
    on: Expression,
}

/// A session's schema cache, keyed by keyspace and requested revision.
#[derive(Debug, Default)]
pub(crate) struct SchemaCache(Mutex<HashMap<SchemaCacheKey, Arc<Schema>>>);

/// The keyspace ID, the requested revision, and the IDs of the keyspace's ready indexes.
type SchemaCacheKey = (u32, Option<Revision>, Vec<u64>);

impl SchemaCache {
    /// Returns a keyspace's schema from the cache, or infers it.
    pub(crate) async fn get_or_infer(
        &self,
        client: &Client,
        keyspace: &v1::Keyspace,
        read: &ReadOptions,
    ) -> Result<Arc<Schema>, ClientError> {
        let ids = ready_indexes(keyspace).map(|index| index.id).collect();
        let cache_key = (keyspace.id, read.at, ids);
        if let Some(cached) = self.0.lock().get(&cache_key) {
            return Ok(Arc::clone(cached));
        }
        let (mut schema, is_cacheable) = Schema::infer(client, keyspace, read).await?;
        ready_indexes(keyspace).for_each(|index| schema.add_index(index));
        let schema = Arc::new(schema);
        if is_cacheable {
            let mut cached = self.0.lock();
            cached.retain(|(id, ..), _| *id != keyspace.id);
            cached.insert(cache_key, Arc::clone(&schema));
        }
        Ok(schema)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }
}

impl Schema {
    /// Infers a schema and returns whether to cache it. The schema of an empty keyspace is not cached.
    async fn infer(
        client: &Client,
        keyspace: &v1::Keyspace,
        read: &ReadOptions,
    ) -> Result<(Schema, bool), ClientError> {
        let options = keyspace.options.clone().unwrap_or_default();
        let values = match options.conflict.as_str() {
            "counter" => ValueKind::Sums,
            "set" | "map" => ValueKind::Collections,
            _ => ValueKind::Plain,
        };
        let mut fields = Fields::default();
        if values != ValueKind::Plain {
            return Ok((Schema::new(values, fields), true));
        }
        for declared in &options.schemas {
            fields.declare(&declared.schema, &BUILTIN_COLUMNS);
        }
        let mut read = read.clone();
        // Without history, stronger levels cannot serve a partial scan.
        if options.history_ms == Some(0) && options.mode != "eventual" {
            read.ladder = Some(quorate_types::Level::Stale.into());
        }
        let sample = match sample(&client.keyspace(&keyspace.name)?, read).await {
            // A user who may read only some prefixes gets only the declared fields.
            Err(error) if error.reason() == Some(Reason::PermissionDenied) => None,
            other => Some(other?),
        };
        for entry in sample.iter().flatten() {
            fields.add_sample(&entry.value, &BUILTIN_COLUMNS);
        }
        let is_cacheable = sample.is_none_or(|rows| !rows.is_empty());
        Ok((Schema::new(values, fields), is_cacheable))
    }

    fn new(values: ValueKind, fields: Fields) -> Schema {
        let indexes = Vec::new();
        Schema { values, fields, indexes }
    }

    fn add_index(&mut self, index: &v1::Index) {
        // Skip an index whose expression comes from a newer version.
        let Ok(on) = index.on.parse() else { return };
        let mut column = index.name.clone();
        while self.all_columns().any(|(other, _)| other.eq_ignore_ascii_case(&column)) {
            column.push('_');
        }
        self.indexes.push(IndexColumn {
            name: index.name.clone(),
            column,
            prefix: index.prefix.clone(),
            on,
        });
    }

    /// Finds an index on `column` that covers all keys of `span`. Returns its name and the column's type.
    pub(super) fn index_of(&self, column: usize, span: &Span) -> Option<(&str, Option<Kind>)> {
        let at = column.checked_sub(BUILTIN_COLUMNS.len())?;
        let Some(field) = self.fields.list.get(at) else {
            return Some((&self.indexes.get(at - self.fields.list.len())?.name, None));
        };
        let fits = |it: &&IndexColumn| {
            it.on.field() == Some(&field.name) && span.has_prefix(it.prefix.as_bytes())
        };
        Some((&self.indexes.iter().find(fits)?.name, field.kind()))
    }

    /// The expression with which replicas compute the named column, and its type. `None` if they cannot.
    pub(super) fn replica_expression(&self, column: &str) -> Option<(Expression, Option<Kind>)> {
        let mut fields = self.fields.list.iter();
        let field = fields.find(|field| field.column.eq_ignore_ascii_case(column))?;
        // In a JSON column, a string keeps its quotes. In a numeric column, numbers are text.
        let field = Some(field)
            .filter(|field| !matches!(field.kind(), Some(Kind::Json | Kind::Numeric)))?;
        Some((Expression::of_field(&field.name)?, field.kind()))
    }

    /// Classifies a name with respect to this table.
    pub(crate) fn classify_name(&self, name: &str) -> NameKind {
        if self.replica_expression(name).is_some() {
            NameKind::Field
        } else if self.all_columns().any(|(column, _)| column.eq_ignore_ascii_case(name)) {
            NameKind::Other
        } else {
            NameKind::NotAColumn
        }
    }

    fn is_hidden(&self, column: usize) -> bool {
        matches!(column, EXPIRES_AT | SIBLINGS)
            || column >= BUILTIN_COLUMNS.len() + self.fields.list.len()
    }

    fn all_columns(&self) -> impl Iterator<Item = (&str, Option<Kind>)> {
        let builtin = BUILTIN_COLUMNS.into_iter().enumerate().map(|(column, name)| {
            let is_text = column == KEY || (column == VALUE && self.values != ValueKind::Sums);
            (name, Some(if is_text { Kind::Text } else { Kind::Integer }))
        });
        builtin
            .chain(self.fields.list.iter().map(|it| (it.column.as_str(), it.kind())))
            .chain(self.indexes.iter().map(|it| (it.column.as_str(), None)))
    }

    /// The columns of `SELECT *`, with their types.
    pub(crate) fn columns(&self) -> impl Iterator<Item = (&str, Option<Kind>)> {
        let visible = self.all_columns().enumerate().filter(|(column, _)| !self.is_hidden(*column));
        visible.map(|(_, column)| column)
    }

    /// All columns, for name resolution and type inference.
    pub(crate) fn attributes(&self) -> Vec<Attribute> {
        let attribute = |(at, (name, kind)): (usize, (&str, Option<Kind>))| Attribute {
            is_hidden: self.is_hidden(at),
            is_stored: true,
            ..Attribute::new(name, kind.map_or(Type::Mixed, Type::Of))
        };
        let mut all: Vec<Attribute> = self.all_columns().enumerate().map(attribute).collect();
        let (fields, indexes) = all[BUILTIN_COLUMNS.len()..].split_at_mut(self.fields.list.len());
        for (column, field) in fields.iter_mut().zip(&self.fields.list) {
            if !BUILTIN_COLUMNS.contains(&field.name.as_str()) {
                column.spelling.clone_from(&field.name);
            }
        }
        for (column, index) in indexes.iter_mut().zip(&self.indexes) {
            let on = index.on.to_string().to_ascii_lowercase().replace(' ', "");
            let operand = on.strip_prefix("lower(").and_then(|it| it.strip_suffix(')'));
            column.is_lowercase = operand.is_some_and(|it| it.parse::<Expression>().is_ok());
        }
        all
    }

    /// The `CREATE TABLE` statement that declares the virtual table to SQLite.
    pub(super) fn declaration(&self) -> String {
        let columns = self.all_columns().enumerate().map(|(column, (name, kind))| {
            let hidden = if self.is_hidden(column) { " HIDDEN" } else { "" };
            let kind = kind.map_or("", Kind::declaration);
            format!("{} {kind}{hidden}, ", quote_name(name))
        });
        let columns: String = columns.collect();
        format!("CREATE TABLE x({columns}PRIMARY KEY (key)) WITHOUT ROWID")
    }

    /// Passes one cell of a row to `consume`. `field_ranges` must be empty or come from an earlier call for this row.
    pub(super) fn cell<T>(
        &self,
        entry: &Entry,
        column: usize,
        field_ranges: &mut FieldRanges,
        consume: impl FnOnce(ValueRef<'_>) -> T,
    ) -> Result<T, SqlError> {
        let number = |number: Option<u64>| {
            let number = number.and_then(|number| i64::try_from(number).ok());
            number.map_or(ValueRef::Null, ValueRef::Integer)
        };
        Ok(match column {
            // Text even if it is not UTF-8, so that SQLite sorts keys bytewise, as Quorate does.
            KEY => consume(ValueRef::Text(&entry.key)),
            VALUE if self.values == ValueKind::Collections && entry.typed.is_some() => {
                consume(ValueRef::Text(&entry.flat_value()))
            }
            VALUE => consume(match (self.values, str::from_utf8(&entry.value)) {
                (ValueKind::Plain, Ok(_)) => ValueRef::Text(&entry.value),
                (ValueKind::Plain, Err(_)) => ValueRef::Blob(&entry.value),
                (ValueKind::Sums, Ok(sum)) => sum.parse().map_or(ValueRef::Null, ValueRef::Integer),
                (ValueKind::Sums | ValueKind::Collections, _) => ValueRef::Null,
            }),
            REVISION => consume(number(Some(entry.revision.0).filter(|it| *it > 0))),
            EXPIRES_AT => consume(number(entry.expires_at.map(|at| at.0))),
            SIBLINGS => consume(ValueRef::Integer(i64::from(entry.siblings))),
            _ if self.is_hidden(column) => {
                let index = &self.indexes[column - BUILTIN_COLUMNS.len() - self.fields.list.len()];
                let is_indexed = entry.key.starts_with(index.prefix.as_bytes());
                let term = index.on.term(&Row::new(&entry.key, &entry.value));
                let term = term.filter(|_| is_indexed);
                if let Some(long @ Term::Integer(integer)) = &term
                    && may_be_rounded(long)
                {
                    return Err(number::too_long(&integer.to_string()));
                }
                with_term(term.as_ref(), None, consume)
            }
            _ => {
                if field_ranges.is_empty() {
                    self.fields.find(&entry.value, field_ranges);
                }
                let field = column - BUILTIN_COLUMNS.len();
                match field_ranges[field].clone() {
                    Some(at) => consume(self.fields.list[field].cell(&entry.value[at])?.as_sql()),
                    None => consume(ValueRef::Null),
                }
            }
        })
    }
}

/// Whether the term may come from an integer outside the range of `i64`.
pub(super) fn may_be_rounded(term: &Term) -> bool {
    match term {
        Term::Integer(integer) => i64::try_from(*integer).is_err(),
        Term::Real(real) => real.abs() >= INTEGER_END,
        Term::Text(_) => false,
    }
}

/// Passes a term to `consume`, converted to the value that a column of type `kind` would contain.
pub(super) fn with_term<T>(
    term: Option<&Term>,
    kind: Option<Kind>,
    consume: impl FnOnce(ValueRef<'_>) -> T,
) -> T {
    consume(match term {
        None => ValueRef::Null,
        Some(Term::Text(text)) => ValueRef::Text(text),
        Some(Term::Real(real)) => ValueRef::Real(*real),
        Some(Term::Integer(integer)) => match i64::try_from(*integer) {
            Ok(integer) if kind != Some(Kind::Real) || !is_exact_as_real(integer) => {
                ValueRef::Integer(integer)
            }
            _ => ValueRef::Real(*integer as f64),
        },
    })
}

fn ready_indexes(keyspace: &v1::Keyspace) -> impl Iterator<Item = &v1::Index> {
    let indexes = keyspace.indexes.iter();
    indexes.filter(|index| index.state() == v1::index::State::Ready)
}

/// Reads the first and last rows of a keyspace.
async fn sample(client: &Client, read: ReadOptions) -> Result<Vec<Entry>, ClientError> {
    let end = |reverse| ScanOptions {
        reverse,
        limit: SAMPLE_ROWS,
        bytes_max: SAMPLE_MAX_BYTES,
        read: read.clone(),
        ..ScanOptions::default()
    };
    let mut first = client.scan(end(false)).await?;
    if !first.next_page_token.is_empty() {
        first.entries.extend(client.scan(end(true)).await?.entries);
    }
    Ok(first.entries)
}
