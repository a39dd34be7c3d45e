//! Query receipts: the consistency that a query actually got, and whether it read a single snapshot.

use std::fmt::{self, Display};
use std::time::Duration;

use quorate_client::Receipt;
use quorate_types::{Level, Revision};

/// How the reads of one query were served.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueryReceipt {
    /// One for each keyspace that was read.
    pub reads: Vec<KeyspaceRead>,
}

/// How the reads of one keyspace were served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyspaceRead {
    /// The keyspace's name.
    pub keyspace: String,
    /// The consistency level that was served, or `None` if this version does not recognize it.
    pub level: Option<Level>,
    /// That level's zero-based position in the ladder.
    pub rung: u32,
    /// The snapshot of all rows, or `None` if each page reflects the state at the time it was read.
    pub revision: Option<Revision>,
    /// Upper bound on the snapshot's age when it was chosen, if known.
    pub staleness: Option<Duration>,
    /// Whether there are values that the log has not committed yet.
    pub tentative: bool,
    /// Rows received from the cluster, before the query's filters. For an aggregate, the number of groups.
    pub rows: u64,
    /// How many of those rows have concurrent values. A row shows only the newest value.
    pub rows_with_siblings: u64,
    /// Number of requests sent to the cluster.
    pub requests: u64,
}

impl QueryReceipt {
    /// The revision, if all reads of the query used the same snapshot.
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

    /// Records one response: its number of rows, and how many of them have siblings.
    pub(crate) fn record(&mut self, receipt: &Receipt, (rows, with_siblings): (u64, u64)) {
        self.rows_with_siblings += with_siblings;
        self.rows += rows;
        self.tentative |= receipt.tentative;
        self.requests += 1;
    }
}

/// A human-readable summary on one line.
impl Display for QueryReceipt {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let common = self.revision();
        match common {
            Some(revision) => write!(out, "one snapshot, revision {}", revision.0)?,
            None if self.reads.is_empty() => write!(out, "no keyspace was read")?,
            None => write!(out, "not one snapshot")?,
        }
        for read in &self.reads {
            let level = read.level.map_or("an unknown level".to_owned(), |it| it.to_string());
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
