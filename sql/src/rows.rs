//! A result as it comes from a query's thread: batch by batch, as fast as it is taken.

use std::sync::Arc;

use tokio::sync::mpsc;

use crate::error::SqlError;
use crate::reader::Reader;
use crate::receipt::QueryReceipt;
use crate::value::{Column, Kind, Row};

/// What a query's thread sends: the columns, batches of rows, and the end; or an error at any point.
pub(crate) enum Part {
    Columns(Vec<Column>),
    Batch(Vec<Row>),
    End,
}

/// The rows of a result. Dropping them ends the query.
pub struct Rows {
    columns: Vec<Column>,
    source: Source,
}

enum Source {
    Known(Vec<Row>),
    Query(Running),
}

/// A query's thread, as its caller sees it.
pub(crate) struct Running {
    pub(crate) parts: mpsc::Receiver<Result<Part, SqlError>>,
    pub(crate) reader: Arc<Reader>,
    pub(crate) has_ended: bool,
}

impl Running {
    async fn next(&mut self) -> Result<Part, SqlError> {
        if self.has_ended {
            return Ok(Part::End);
        }
        // A result that is cut short must not look complete.
        let broken = || SqlError::Invalid("the query has ended before its last row".to_owned());
        let part = self.parts.recv().await.ok_or_else(broken)??;
        self.has_ended = matches!(part, Part::End);
        Ok(part)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.reader.cancel();
    }
}

impl Rows {
    /// Waits until the query has its first rows.
    pub(crate) async fn of(mut running: Running) -> Result<Rows, SqlError> {
        let Part::Columns(columns) = running.next().await? else {
            unreachable!("a query sends its columns first")
        };
        let source = Source::Query(running);
        Ok(Rows { columns, source })
    }

    /// Rows that need no query.
    pub(crate) fn known(columns: &[(&str, Kind)], rows: Vec<Row>) -> Rows {
        let column = |&(name, kind): &(&str, Kind)| Column {
            name: name.to_owned(),
            kind,
        };
        Rows {
            columns: columns.iter().map(column).collect(),
            source: Source::Known(rows),
        }
    }

    /// The columns, with types that hold the first batch.
    pub fn columns(&self) -> &[Column] {
        &self.columns
    }

    /// The next rows, at most 1,000 and about 1 MiB; none: that was all. Safe to cancel.
    ///
    /// # Errors
    ///
    /// The query has failed, and the rows so far are not its whole result.
    pub async fn next(&mut self) -> Result<Option<Vec<Row>>, SqlError> {
        Ok(match &mut self.source {
            Source::Known(rows) => Some(std::mem::take(rows)).filter(|rows| !rows.is_empty()),
            Source::Query(running) => match running.next().await? {
                Part::Batch(rows) => Some(rows),
                Part::Columns(_) | Part::End => None,
            },
        })
    }

    /// What was delivered: complete after the last row. None where no query ran.
    pub fn receipt(&self) -> Option<QueryReceipt> {
        match &self.source {
            Source::Known(_) => None,
            Source::Query(running) => Some(running.reader.receipt()),
        }
    }
}
