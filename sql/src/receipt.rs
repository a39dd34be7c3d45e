//! What a query was really delivered: one snapshot, or what else it was.

use std::fmt::{self, Display};
use std::time::Duration;

use quorate_client::Receipt;
use quorate_types::{Level, Revision};

/// What was delivered to one query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueryReceipt {
    /// One for each keyspace that was read.
    pub reads: Vec<KeyspaceRead>,
}

/// What was delivered of one keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyspaceRead {
    /// Its name.
    pub keyspace: String,
    /// The level that was met; none if this version does not know it.
    pub level: Option<Level>,
    /// That level's place in the ladder, from 0.
    pub rung: u32,
    /// The snapshot that all its rows are of; none: each page showed what there was when it was read.
    pub revision: Option<Revision>,
    /// Upper bound on the age of that snapshot when it was chosen; none: no bound is known.
    pub staleness: Option<Duration>,
    /// Values exist that the log has not committed.
    pub tentative: bool,
    /// Rows that came from the cluster, before the query's conditions; of an aggregate its groups.
    pub rows: u64,
    /// Those of them with concurrent values, of which a row shows the first.
    pub rows_with_siblings: u64,
    /// Requests to the cluster.
    pub requests: u64,
}

impl QueryReceipt {
    /// The revision, if all that the query has read is one snapshot.
    pub fn revision(&self) -> Option<Revision> {
        let first = self.reads.first()?.revision?;
        let is_common = self.reads.iter().all(|read| read.revision == Some(first));
        is_common.then_some(first)
    }
}

impl KeyspaceRead {
    pub(crate) fn new(keyspace: &str, revision: Option<Revision>, first: &Receipt) -> Self {
        Self {
            keyspace: keyspace.to_owned(),
            level: first.level,
            rung: first.rung,
            revision,
            staleness: first.staleness,
            tentative: false,
            rows: 0,
            rows_with_siblings: 0,
            requests: 0,
        }
    }

    /// Counts the answer to one request: its rows, and those with siblings.
    pub(crate) fn count(&mut self, receipt: &Receipt, (rows, with_siblings): (u64, u64)) {
        self.rows_with_siblings += with_siblings;
        self.rows += rows;
        self.tentative |= receipt.tentative;
        self.requests += 1;
    }
}

/// One line, for people.
impl Display for QueryReceipt {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let common = self.revision();
        match common {
            Some(revision) => write!(out, "one snapshot, revision {}", revision.0)?,
            None if self.reads.is_empty() => write!(out, "no keyspace was read")?,
            None => write!(out, "not one snapshot")?,
        }
        for read in &self.reads {
            let level = read
                .level
                .map_or("an unknown level".to_owned(), |it| it.to_string());
            write!(out, "; {}: {level}", read.keyspace)?;
            if let Some(revision) = read.revision.filter(|_| common.is_none()) {
                write!(out, " at revision {}", revision.0)?;
            }
            write!(out, ", {} rows in {} request(s)", read.rows, read.requests)?;
            if read.rows_with_siblings > 0 {
                write!(out, ", {} with siblings", read.rows_with_siblings)?;
            }
        }
        Ok(())
    }
}
