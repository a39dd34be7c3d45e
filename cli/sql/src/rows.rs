//! Streams a result from the query's thread in batches, with backpressure.

use std::sync::Arc;
use std::time::Duration;

use pgwire::api::Type;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::error::SqlError;
use crate::reader::Reader;
use crate::receipt::QueryReceipt;
use crate::value::{Column, Kind, Row};

/// A message from the query's thread: the columns, batches of rows, then the end. An error can arrive at any
/// point instead.
pub(crate) enum QueryMessage {
    /// The inferred types of the parameters. Optional, and sent first.
    Parameters(Vec<Option<Type>>),
    Columns(Vec<Column>),
    Batch(Vec<Row>),
    End,
}

/// The rows of a result. Dropping this cancels the query.
pub struct Rows {
    columns: Vec<Column>,
    /// The type that the query gives each parameter, if it was only described.
    pub(crate) parameters: Vec<Option<Type>>,
    source: Source,
}

enum Source {
    Static(Vec<Row>),
    Query(QueryHandle),
}

/// The caller's handle to a query's thread.
pub(crate) struct QueryHandle {
    pub(crate) messages: mpsc::Receiver<Result<QueryMessage, SqlError>>,
    pub(crate) reader: Arc<Reader>,
    pub(crate) has_ended: bool,
    /// What remains of the statement timeout. The time for which the caller does not read does not count.
    pub(crate) time_left: Duration,
}

impl QueryHandle {
    async fn next(&mut self) -> Result<QueryMessage, SqlError> {
        if self.has_ended {
            return Ok(QueryMessage::End);
        }
        // A truncated result must not look complete.
        let truncated = || SqlError::Invalid("the query ended before its last row".to_owned());
        let started = Instant::now();
        let received = timeout(self.time_left, self.messages.recv()).await.ok();
        self.time_left = self.time_left.saturating_sub(started.elapsed());
        let Some(message) = received.filter(|_| !self.time_left.is_zero()) else {
            self.reader.cancel();
            return Err(SqlError::TimedOut);
        };
        let message = message.ok_or_else(truncated)??;
        self.has_ended = matches!(message, QueryMessage::End);
        Ok(message)
    }
}

impl Drop for QueryHandle {
    fn drop(&mut self) {
        self.reader.cancel();
    }
}

impl Rows {
    /// Waits until the query has its first rows.
    pub(crate) async fn from_query(mut running: QueryHandle) -> Result<Rows, SqlError> {
        let mut parameters = Vec::new();
        let columns = loop {
            match running.next().await? {
                QueryMessage::Parameters(types) => parameters = types,
                QueryMessage::Columns(columns) => break columns,
                _ => unreachable!("a query sends its columns before its rows"),
            }
        };
        let source = Source::Query(running);
        Ok(Rows { columns, parameters, source })
    }

    /// A result whose rows are already known, so that no query runs.
    pub(crate) fn from_rows(columns: &[(&str, Kind)], rows: Vec<Row>) -> Rows {
        let column = |&(name, kind): &(&str, Kind)| Column { name: name.to_owned(), kind };
        Rows {
            columns: columns.iter().map(column).collect(),
            parameters: Vec::new(),
            source: Source::Static(rows),
        }
    }

    /// The columns, with types that fit all cells of the first batch.
    pub fn columns(&self) -> &[Column] {
        &self.columns
    }

    /// Returns the next batch (at most 1,000 rows and about 1 MiB), or `None` at the end. Cancel-safe.
    ///
    /// # Errors
    ///
    /// The query failed. The rows returned so far are an incomplete result.
    pub async fn next(&mut self) -> Result<Option<Vec<Row>>, SqlError> {
        Ok(match &mut self.source {
            Source::Static(rows) => Some(std::mem::take(rows)).filter(|rows| !rows.is_empty()),
            Source::Query(running) => match running.next().await? {
                QueryMessage::Batch(rows) => Some(rows),
                QueryMessage::Parameters(_) | QueryMessage::Columns(_) | QueryMessage::End => None,
            },
        })
    }

    /// The query's receipt, which is complete after the last row. `None` if no query ran.
    pub fn receipt(&self) -> Option<QueryReceipt> {
        match &self.source {
            Source::Static(_) => None,
            Source::Query(running) => Some(running.reader.receipt()),
        }
    }
}
