//! A file that a feed appends to. Its last mark says how far it is: what a crash has left behind that is cut
//! off and written again, so that the file has each change once.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::cursor::Cursor;

/// How much of a file's end is searched for a mark: first, and at most.
const TAIL_MIN_BYTES: u64 = 64 << 10;
const TAIL_MAX_BYTES: u64 = 1 << 30;

/// An open one, which no other feed can have.
#[derive(Debug)]
pub(super) struct FeedFile {
    file: File,
    /// Where its last mark ends, until the first write.
    cut_at: Option<u64>,
}

impl FeedFile {
    /// Opens or makes it, and says how far it is. It changes nothing in it.
    ///
    /// # Errors
    ///
    /// The system's; it is in use, or holds something else.
    pub(super) fn open(path: &Path) -> io::Result<(FeedFile, Option<Cursor>)> {
        let file = File::options()
            .read(true)
            .append(true)
            .create(true)
            .open(path)?;
        file.try_lock().map_err(|error| match error {
            std::fs::TryLockError::WouldBlock => io::Error::other("another feed writes to it"),
            std::fs::TryLockError::Error(error) => error,
        })?;
        if let Some(folder) = path.canonicalize()?.parent() {
            File::open(folder)?.sync_all()?;
        }
        let (cut_at, cursor) = last_mark(&file)?.unzip();
        Ok((FeedFile { file, cut_at }, cursor))
    }

    /// Returns once changes and mark are on disk, the mark never without the changes.
    pub(super) fn append(&mut self, changes: &str, mark: &str) -> io::Result<()> {
        if let Some(length) = self.cut_at.take() {
            self.file.set_len(length)?;
        }
        for lines in [changes, mark]
            .into_iter()
            .filter(|lines| !lines.is_empty())
        {
            self.file.write_all(lines.as_bytes())?;
            self.file.sync_data()?;
        }
        Ok(())
    }
}

/// The last mark, and where it ends; none: the file is empty.
fn last_mark(file: &File) -> io::Result<Option<(u64, Cursor)>> {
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
            if let Some(cursor) = Cursor::of_mark(line) {
                return Ok(Some((end, cursor)));
            }
            end -= line.len() as u64;
        }
    }
    Err(io::Error::other(
        "it holds something else than a feed: name a new file",
    ))
}
