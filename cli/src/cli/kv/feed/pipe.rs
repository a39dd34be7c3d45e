//! How much of a feed the reader of standard output has received. A successful write shows only that the bytes are in
//! the pipe's buffer, where they are lost if the reader exits.
//!
//! A batch counts as received once it has left the buffer, and a later write has shown that the reader is still there.

use std::collections::VecDeque;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;

use super::cursor::Cursor;

/// The writing end of a pipe or socket.
pub(super) struct Pipe {
    file: File,
    written_bytes: u64,
    /// The offset after the last change.
    changes_end: u64,
    /// The cursors that cannot be saved yet, each with the offset after the changes that precede it.
    pending: VecDeque<(u64, Cursor)>,
}

impl Pipe {
    /// Returns `None` if `output` is a file or a terminal.
    pub(super) fn new(output: impl AsFd) -> Option<Pipe> {
        let file = File::from(output.as_fd().try_clone_to_owned().ok()?);
        let kind = file.metadata().ok()?.file_type();
        let pipe = Pipe { file, written_bytes: 0, changes_end: 0, pending: VecDeque::new() };
        (kind.is_fifo() || kind.is_socket()).then_some(pipe)
    }

    /// The number of bytes that have left the buffer. A socket does not report its buffer, so all bytes count.
    pub(super) fn read_bytes(&self) -> u64 {
        let unread = match self.file.metadata() {
            // Linux reports the buffered bytes to the ioctl, and macOS as the size.
            Ok(it) if it.file_type().is_fifo() => {
                it.len().max(rustix::io::ioctl_fionread(&self.file).unwrap_or(0))
            }
            Ok(_) => 0,
            Err(_) => u64::MAX,
        };
        self.written_bytes.saturating_sub(unread)
    }

    /// Whether the next write would advance the cursor.
    pub(super) fn can_advance(&self) -> bool {
        self.pending.front().is_some_and(|(end, _)| *end <= self.read_bytes())
    }

    /// Records a successful write of a batch, before which `read_bytes` had left the buffer. Returns the cursor to save.
    pub(super) fn record(&mut self, batch: WrittenBatch, read_bytes: u64) -> Option<Cursor> {
        if batch.change_bytes > 0 {
            self.changes_end = self.written_bytes + batch.change_bytes as u64;
        }
        self.written_bytes += (batch.change_bytes + batch.checkpoint_bytes) as u64;
        self.pending.push_back((self.changes_end, batch.cursor));
        let received = self.pending.partition_point(|(end, _)| *end <= read_bytes);
        self.pending.drain(..received).next_back().map(|(_, cursor)| cursor)
    }
}

/// The sizes of a batch's two parts, and the cursor that follows it.
pub(super) struct WrittenBatch {
    pub(super) change_bytes: usize,
    pub(super) checkpoint_bytes: usize,
    pub(super) cursor: Cursor,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::{Read, Write};

    use quorate_types::Revision;

    use super::super::cursor::FeedScope;
    use super::*;

    #[test]
    fn cursor_passes_only_changes_that_the_reader_has_taken() {
        let (mut reader, mut writer) = std::io::pipe().unwrap();
        let mut pipe = Pipe::new(&writer).unwrap();
        let mut write = |revision, change_bytes: usize| {
            let keys =
                FeedScope { keyspace: "k".to_owned(), id: 1, prefix: "".into(), incarnation: None };
            let cursor = Cursor::new(keys, Revision(revision), Vec::new());
            let read_bytes = pipe.read_bytes();
            writer.write_all(&vec![b'x'; change_bytes + 10]).unwrap();
            let batch = WrittenBatch { change_bytes, checkpoint_bytes: 10, cursor };
            pipe.record(batch, read_bytes).map(|it| it.resolved.0)
        };
        assert_eq!([write(1, 0), write(2, 100), write(3, 0)], [Some(1), None, None]);
        reader.read_exact(&mut [0; 109]).unwrap();
        assert_eq!(write(4, 100), None);
        reader.read_exact(&mut [0; 1]).unwrap();
        assert_eq!(write(5, 0), Some(3));
    }
}
