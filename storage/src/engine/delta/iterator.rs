//! A k-way merge of delta runs and the `current` table, which yields each key's newest row.

use std::collections::VecDeque;

use redb::AccessGuard;

use super::runs::RUN_PREFIX_BYTES;
use crate::engine::error::EngineError;

/// Consecutive rows of one redb table.
pub(super) type TableRange<'a> = redb::Range<'a, &'static [u8], &'static [u8]>;

/// The order in which keys are visited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::engine) enum Direction {
    Ascending,
    Descending,
}

/// A key and its encoded record.
pub(in crate::engine) struct Row<'a> {
    table_key: AccessGuard<'a, &'static [u8]>,
    prefix_bytes: usize,
    record: AccessGuard<'a, &'static [u8]>,
}

impl Row<'_> {
    pub(in crate::engine) fn key(&self) -> &[u8] {
        &self.table_key.value()[self.prefix_bytes..]
    }

    /// The encoded record. Its checksum has not been verified.
    pub(in crate::engine) fn record(&self) -> &[u8] {
        self.record.value()
    }
}

struct Source<'a> {
    rows: TableRange<'a>,
    prefix_bytes: usize,
    head: Option<Row<'a>>,
}

impl Source<'_> {
    fn key(&self) -> Option<&[u8]> {
        self.head.as_ref().map(Row::key)
    }
}

/// An iterator over rows. It ends after its first error.
pub(in crate::engine) struct Rows<'a> {
    direction: Direction,
    /// Newest first.
    sources: Vec<Source<'a>>,
    /// The indexes of the sources that have a head, sorted by its key and then by index.
    queue: VecDeque<usize>,
    /// The indexes of the sources whose next row has not been read yet.
    consumed: Vec<usize>,
}

impl<'a> Rows<'a> {
    /// Merges `runs`, which are listed newest first, over `current`.
    pub(super) fn new(
        runs: Vec<TableRange<'a>>,
        current: Option<TableRange<'a>>,
        direction: Direction,
    ) -> Self {
        let source = |rows, prefix_bytes| Source { rows, prefix_bytes, head: None };
        let runs = runs.into_iter().map(|rows| source(rows, RUN_PREFIX_BYTES));
        let sources: Vec<_> = runs.chain(current.map(|rows| source(rows, 0))).collect();
        Self { direction, queue: VecDeque::new(), consumed: (0..sources.len()).collect(), sources }
    }

    /// The number of sources that have the key of the last row.
    pub(super) fn sources_of_last_key(&self) -> usize {
        self.consumed.len()
    }

    /// Reads the next row of a source.
    fn read(&mut self, index: usize) -> Result<Option<Row<'a>>, EngineError> {
        let source = &mut self.sources[index];
        let next = match self.direction {
            Direction::Ascending => source.rows.next(),
            Direction::Descending => source.rows.next_back(),
        };
        Ok(next.transpose()?.map(|(table_key, record)| Row {
            table_key,
            prefix_bytes: source.prefix_bytes,
            record,
        }))
    }

    fn enqueue(&mut self, index: usize, row: Row<'a>) {
        let key = Some(row.key());
        let position = self.queue.partition_point(|other| {
            let order = self.sources[*other].key().cmp(&key);
            let order = match self.direction {
                Direction::Ascending => order,
                Direction::Descending => order.reverse(),
            };
            order.then(other.cmp(&index)).is_lt()
        });
        self.queue.insert(position, index);
        self.sources[index].head = Some(row);
    }

    fn advance(&mut self) -> Result<Option<Row<'a>>, EngineError> {
        // The common case: a single source needs no merge.
        if let (&[index], true) = (self.consumed.as_slice(), self.queue.is_empty()) {
            return self.read(index);
        }
        while let Some(index) = self.consumed.pop() {
            if let Some(row) = self.read(index)? {
                self.enqueue(index, row);
            }
        }
        let Some(newest) = self.queue.pop_front() else {
            return Ok(None);
        };
        self.consumed.push(newest);
        while let Some(&older) = self.queue.front()
            && self.sources[older].key() == self.sources[newest].key()
        {
            self.queue.pop_front();
            self.consumed.push(older);
        }
        Ok(self.sources[newest].head.take())
    }
}

impl<'a> Iterator for Rows<'a> {
    type Item = Result<Row<'a>, EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.advance();
        if next.is_err() {
            // Without the failed source, the others could yield superseded rows.
            self.queue.clear();
            self.consumed.clear();
        }
        next.transpose()
    }
}
