//! The columns of a keyspace's table, and what a row has in each.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_client::{Client, ClientError, Entry, ReadOptions, ScanOptions};
use quorate_proto::v1;
use quorate_types::{Reason, Revision};
use rusqlite::types::ValueRef;

use super::fields::{Fields, Found};
use crate::text::quote_name;
use crate::value::Kind;

/// The columns that every table has. `SELECT *` leaves out those after `revision`.
const OWN: [&str; 5] = ["key", "value", "revision", "expires_at", "siblings"];
pub(super) const KEY: usize = 0;
const VALUE: usize = 1;
pub(super) const REVISION: usize = 2;
const EXPIRES_AT: usize = 3;
const SIBLINGS: usize = 4;
/// Rows that are read at each end of a keyspace to find its fields.
const SAMPLE_ROWS: u32 = 100;
const SAMPLE_MAX_BYTES: u32 = 1 << 20;

/// What a scan shows as the value of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Values {
    Plain,
    /// A counter's sum, in decimal.
    Sums,
    /// Nothing, of sets and maps.
    Absent,
}

/// The columns of one table.
#[derive(Debug)]
pub(crate) struct Schema {
    values: Values,
    fields: Fields,
}

/// The schemas that a session has found, by keyspace and by the revision that was asked for.
#[derive(Debug, Default)]
pub(crate) struct Schemas(Mutex<HashMap<KeyspaceAt, Arc<Schema>>>);

type KeyspaceAt = (u32, Option<Revision>);

impl Schemas {
    /// The columns of a keyspace, as they were found before or are now.
    pub(crate) async fn of(
        &self,
        client: &Client,
        keyspace: &v1::Keyspace,
        read: &ReadOptions,
    ) -> Result<Arc<Schema>, ClientError> {
        let name = (keyspace.id, read.at);
        if let Some(known) = self.0.lock().get(&name) {
            return Ok(Arc::clone(known));
        }
        let (schema, is_settled) = Schema::find(client, keyspace, read).await?;
        let schema = Arc::new(schema);
        if is_settled {
            let mut known = self.0.lock();
            known.retain(|(id, _), _| *id != keyspace.id);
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
    /// Also says whether it is worth keeping: that of an empty keyspace is not.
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
            return Ok((Schema { values, fields }, true));
        }
        for declared in &options.schemas {
            fields.declare(&declared.schema, &OWN);
        }
        let mut read = read.clone();
        // Without history no stronger level serves a part of the keys.
        if options.history_ms == Some(0) && options.mode != "eventual" {
            read.ladder = Some(quorate_types::Level::Stale.into());
        }
        let sample = match sample(&client.keyspace(&keyspace.name)?, read).await {
            // Whoever may read only some prefixes has the declared fields.
            Err(error) if error.reason() == Some(Reason::PermissionDenied) => None,
            other => Some(other?),
        };
        for entry in sample.iter().flatten() {
            fields.learn(&entry.value, &OWN);
        }
        let is_settled = sample.is_none_or(|rows| !rows.is_empty());
        Ok((Schema { values, fields }, is_settled))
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
    }

    /// The columns of `SELECT *`, with their types.
    pub(crate) fn columns(&self) -> impl Iterator<Item = (&str, Option<Kind>)> {
        let shown = self
            .all()
            .enumerate()
            .filter(|(column, _)| !is_hidden(*column));
        shown.map(|(_, column)| column)
    }

    /// The table as SQLite wants it declared.
    pub(super) fn declaration(&self) -> String {
        let columns = self.all().enumerate().map(|(column, (name, kind))| {
            let hidden = if is_hidden(column) { " HIDDEN" } else { "" };
            let kind = kind.map_or("", Kind::declaration);
            format!("{} {kind}{hidden}, ", quote_name(name))
        });
        let columns: String = columns.collect();
        format!("CREATE TABLE x({columns}PRIMARY KEY (key)) WITHOUT ROWID")
    }

    /// Hands one cell of a row to `take`. `found` is empty, or from an earlier call for this row.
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
            // Text even where it is not UTF-8: SQLite then sorts keys by their bytes, as we do.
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

fn is_hidden(column: usize) -> bool {
    matches!(column, EXPIRES_AT | SIBLINGS)
}

/// The first rows of a keyspace, and its last ones.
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
