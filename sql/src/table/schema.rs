//! The columns of a keyspace's table, and the extraction of a row's cells.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_client::{Client, ClientError, Entry, ReadOptions, ScanOptions};
use quorate_proto::v1;
use quorate_types::query::{Expression, Row, Term};
use quorate_types::{Reason, Revision};
use rusqlite::types::ValueRef;

use super::fields::{Fields, Found};
use super::span::Span;
use crate::text::{Named, quote_name};
use crate::value::{Kind, is_exact_as_real};

/// The columns that every table has. `SELECT *` omits those after `revision`.
const OWN: [&str; 5] = ["key", "value", "revision", "expires_at", "siblings"];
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
enum Values {
    Plain,
    /// A counter's sum, in decimal.
    Sums,
    /// No value, for sets and maps.
    Absent,
}

/// The columns of one table.
#[derive(Debug)]
pub(crate) struct Schema {
    values: Values,
    fields: Fields,
    /// Each index is a column after the fields. `SELECT *` omits these columns.
    indexes: Vec<Indexed>,
}

/// An index that is ready.
#[derive(Debug)]
struct Indexed {
    name: String,
    /// The column's name: the index's name, with `_` appended until it is unique.
    column: String,
    prefix: String,
    on: Expression,
}

/// A session's schema cache, keyed by keyspace and requested revision.
#[derive(Debug, Default)]
pub(crate) struct Schemas(Mutex<HashMap<KeyspaceAt, Arc<Schema>>>);

/// The keyspace ID, the requested revision, and the IDs of the keyspace's ready indexes.
type KeyspaceAt = (u32, Option<Revision>, Vec<u64>);

impl Schemas {
    /// Returns a keyspace's schema from the cache, or infers it.
    pub(crate) async fn of(
        &self,
        client: &Client,
        keyspace: &v1::Keyspace,
        read: &ReadOptions,
    ) -> Result<Arc<Schema>, ClientError> {
        let ids = ready(keyspace).map(|index| index.id).collect();
        let name = (keyspace.id, read.at, ids);
        if let Some(known) = self.0.lock().get(&name) {
            return Ok(Arc::clone(known));
        }
        let (mut schema, is_settled) = Schema::find(client, keyspace, read).await?;
        ready(keyspace).for_each(|index| schema.add_index(index));
        let schema = Arc::new(schema);
        if is_settled {
            let mut known = self.0.lock();
            known.retain(|(id, ..), _| *id != keyspace.id);
            known.insert(name, Arc::clone(&schema));
        }
        Ok(schema)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub(crate) fn forget(&self) {
        self.0.lock().clear();
    }
}

impl Schema {
    /// Infers a schema and returns whether to cache it. The schema of an empty keyspace is not cached.
    async fn find(
        client: &Client,
        keyspace: &v1::Keyspace,
        read: &ReadOptions,
    ) -> Result<(Schema, bool), ClientError> {
        let options = keyspace.options.clone().unwrap_or_default();
        let values = match options.conflict.as_str() {
            "counter" => Values::Sums,
            "set" | "map" => Values::Absent,
            _ => Values::Plain,
        };
        let mut fields = Fields::default();
        if values != Values::Plain {
            return Ok((Schema::new(values, fields), true));
        }
        for declared in &options.schemas {
            fields.declare(&declared.schema, &OWN);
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
            fields.learn(&entry.value, &OWN);
        }
        let is_settled = sample.is_none_or(|rows| !rows.is_empty());
        Ok((Schema::new(values, fields), is_settled))
    }

    fn new(values: Values, fields: Fields) -> Schema {
        let indexes = Vec::new();
        Schema {
            values,
            fields,
            indexes,
        }
    }

    fn add_index(&mut self, index: &v1::Index) {
        // Skip an index whose expression comes from a newer version.
        let Ok(on) = index.on.parse() else { return };
        let mut column = index.name.clone();
        while self
            .all()
            .any(|(other, _)| other.eq_ignore_ascii_case(&column))
        {
            column.push('_');
        }
        self.indexes.push(Indexed {
            name: index.name.clone(),
            column,
            prefix: index.prefix.clone(),
            on,
        });
    }

    /// Finds an index on `column` that covers all keys of `span`. Returns its name and the column's type.
    pub(super) fn index_of(&self, column: usize, span: &Span) -> Option<(&str, Option<Kind>)> {
        let at = column.checked_sub(OWN.len())?;
        let Some(field) = self.fields.list.get(at) else {
            return Some((&self.indexes.get(at - self.fields.list.len())?.name, None));
        };
        let fits = |it: &&Indexed| {
            it.on.field() == Some(&field.name) && span.has_prefix(it.prefix.as_bytes())
        };
        Some((&self.indexes.iter().find(fits)?.name, field.kind()))
    }

    /// The expression with which replicas compute the named column, and its type. `None` if they cannot.
    pub(super) fn computed(&self, column: &str) -> Option<(Expression, Option<Kind>)> {
        let mut fields = self.fields.list.iter();
        let field = fields.find(|field| field.column.eq_ignore_ascii_case(column))?;
        // In a JSON column, a string keeps its quotes.
        let field = Some(field).filter(|field| field.kind() != Some(Kind::Json))?;
        Some((Expression::of_field(&field.name)?, field.kind()))
    }

    /// Classifies a name with respect to this table.
    pub(crate) fn named(&self, name: &str) -> Named {
        if self.computed(name).is_some() {
            Named::Field
        } else if self
            .all()
            .any(|(column, _)| column.eq_ignore_ascii_case(name))
        {
            Named::Other
        } else {
            Named::Nothing
        }
    }

    fn is_hidden(&self, column: usize) -> bool {
        matches!(column, EXPIRES_AT | SIBLINGS) || column >= OWN.len() + self.fields.list.len()
    }

    fn all(&self) -> impl Iterator<Item = (&str, Option<Kind>)> {
        let own = OWN.into_iter().enumerate().map(|(column, name)| {
            let is_text = column == KEY || (column == VALUE && self.values != Values::Sums);
            (name, Some(if is_text { Kind::Text } else { Kind::Integer }))
        });
        own.chain(
            self.fields
                .list
                .iter()
                .map(|it| (it.column.as_str(), it.kind())),
        )
        .chain(self.indexes.iter().map(|it| (it.column.as_str(), None)))
    }

    /// The columns of `SELECT *`, with their types.
    pub(crate) fn columns(&self) -> impl Iterator<Item = (&str, Option<Kind>)> {
        let shown = self
            .all()
            .enumerate()
            .filter(|(column, _)| !self.is_hidden(*column));
        shown.map(|(_, column)| column)
    }

    /// The `CREATE TABLE` statement that declares the virtual table to SQLite.
    pub(super) fn declaration(&self) -> String {
        let columns = self.all().enumerate().map(|(column, (name, kind))| {
            let hidden = if self.is_hidden(column) {
                " HIDDEN"
            } else {
                ""
            };
            let kind = kind.map_or("", Kind::declaration);
            format!("{} {kind}{hidden}, ", quote_name(name))
        });
        let columns: String = columns.collect();
        format!("CREATE TABLE x({columns}PRIMARY KEY (key)) WITHOUT ROWID")
    }

    /// Passes one cell of a row to `take`. `found` must be empty or come from an earlier call for this row.
    pub(super) fn cell<T>(
        &self,
        entry: &Entry,
        column: usize,
        found: &mut Found,
        take: impl FnOnce(ValueRef<'_>) -> T,
    ) -> T {
        let number = |number: Option<u64>| {
            let number = number.and_then(|number| i64::try_from(number).ok());
            number.map_or(ValueRef::Null, ValueRef::Integer)
        };
        match column {
            // Text even if it is not UTF-8, so that SQLite sorts keys bytewise, as Quorate does.
            KEY => take(ValueRef::Text(&entry.key)),
            VALUE => take(match (self.values, str::from_utf8(&entry.value)) {
                (Values::Plain, Ok(_)) => ValueRef::Text(&entry.value),
                (Values::Plain, Err(_)) => ValueRef::Blob(&entry.value),
                (Values::Sums, Ok(sum)) => sum.parse().map_or(ValueRef::Null, ValueRef::Integer),
                (Values::Sums | Values::Absent, _) => ValueRef::Null,
            }),
            REVISION => take(number(Some(entry.revision.0).filter(|it| *it > 0))),
            EXPIRES_AT => take(number(entry.expires_at.map(|at| at.0))),
            SIBLINGS => take(ValueRef::Integer(i64::from(entry.siblings))),
            _ if self.is_hidden(column) => {
                let index = &self.indexes[column - OWN.len() - self.fields.list.len()];
                let is_indexed = entry.key.starts_with(index.prefix.as_bytes());
                let term = index.on.term(&Row::new(&entry.key, &entry.value));
                with_term(term.as_ref().filter(|_| is_indexed), None, take)
            }
            _ => {
                if found.is_empty() {
                    self.fields.find(&entry.value, found);
                }
                let field = column - OWN.len();
                match found[field].clone() {
                    Some(at) => take(self.fields.list[field].cell(&entry.value[at]).as_sql()),
                    None => take(ValueRef::Null),
                }
            }
        }
    }
}

/// Passes a term to `take`, converted to the value that a column of type `kind` would contain.
pub(super) fn with_term<T>(
    term: Option<&Term>,
    kind: Option<Kind>,
    take: impl FnOnce(ValueRef<'_>) -> T,
) -> T {
    take(match term {
        None => ValueRef::Null,
        Some(Term::Text(text)) => ValueRef::Text(text),
        Some(Term::Real(real)) => ValueRef::Real(*real),
        Some(Term::Integer(whole)) => match i64::try_from(*whole) {
            Ok(whole) if kind != Some(Kind::Real) || !is_exact_as_real(whole) => {
                ValueRef::Integer(whole)
            }
            _ => ValueRef::Real(*whole as f64),
        },
    })
}

fn ready(keyspace: &v1::Keyspace) -> impl Iterator<Item = &v1::Index> {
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
