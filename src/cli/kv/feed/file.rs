//! A file sink for a feed. The last checkpoint line records its progress. Anything that a crash left after
//! that line is truncated and rewritten, so the file contains each change exactly once.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::cursor::Cursor;

/// Initial and maximum size of the file's tail that is searched for a checkpoint.
const TAIL_MIN_BYTES: u64 = 64 << 10;
const TAIL_MAX_BYTES: u64 = 1 << 30;

/// An open, exclusively locked feed file.
#[derive(Debug)]
pub(super) struct FeedFile {
    file: File,
    /// The end of the last checkpoint, at which the first write truncates the file.
    truncate_at: Option<u64>,
}

impl FeedFile {
    /// Opens or creates the file and returns its last cursor, without modifying its contents.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors, or if the file is in use or is not a feed.
    pub(super) fn open(path: &Path) -> io::Result<(FeedFile, Option<Cursor>)> {
        let file = File::options()
            .read(true)
            .append(true)
            .create(true)
            .open(path)?;
        file.try_lock().map_err(|error| match error {
            std::fs::TryLockError::WouldBlock => {
                io::Error::other("another feed is writing to the file")
            }
            std::fs::TryLockError::Error(error) => error,
        })?;
        if let Some(dir) = path.canonicalize()?.parent() {
            File::open(dir)?.sync_all()?;
        }
        let (truncate_at, cursor) = last_checkpoint(&file)?.unzip();
        Ok((FeedFile { file, truncate_at }, cursor))
    }

    /// Appends and syncs the changes, then the checkpoint, so that a checkpoint never outlives its changes.
    pub(super) fn append(&mut self, changes: &str, checkpoint: &str) -> io::Result<()> {
        if let Some(length) = self.truncate_at.take() {
            self.file.set_len(length)?;
        }
        for lines in [changes, checkpoint]
            .into_iter()
            .filter(|lines| !lines.is_empty())
        {
            self.file.write_all(lines.as_bytes())?;
            self.file.sync_data()?;
        }
        Ok(())
    }
}

/// Returns the end offset and cursor of the last checkpoint, or `None` if the file is empty.
fn last_checkpoint(file: &File) -> io::Result<Option<(u64, Cursor)>> {
    let length = file.metadata()?.len();
    if length == 0 {
        return Ok(None);
    }
    let mut searched = 0;
    while searched < length.min(TAIL_MAX_BYTES) {
        searched = (4 * searched).max(TAIL_MIN_BYTES).min(length);
        let mut tail = vec![0; searched as usize];
        file.read_exact_at(&mut tail, length - searched)?;
        let mut end = length;
        for line in tail.split_inclusive(|byte| *byte == b'\n').rev() {
            if let Some(cursor) = Cursor::from_checkpoint(line) {
                return Ok(Some((end, cursor)));
            }
            end -= line.len() as u64;
        }
    }
    Err(io::Error::other(
        "the file does not contain a feed; specify a new file",
    ))
}
