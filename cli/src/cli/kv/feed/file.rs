//! A file sink for a feed. The last checkpoint line records its progress. Anything that a crash left after
//! that line is truncated and rewritten, so the file contains each change exactly once.
//!
//! The feed follows the file's path through log rotation. A new file starts with the last checkpoint of the
//! previous one.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::cursor::Cursor;

/// Initial and maximum size of the file's tail that is searched for a checkpoint.
const TAIL_MIN_BYTES: u64 = 64 << 10;
const TAIL_MAX_BYTES: u64 = 1 << 30;

/// How a file was rotated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rotation {
    /// It was renamed or deleted.
    Moved,
    /// It was truncated in place, which discards anything that was written after it was copied.
    Truncated,
}

/// An open, exclusively locked feed file.
#[derive(Debug)]
pub(super) struct FeedFile {
    path: PathBuf,
    file: File,
    /// The end of the last checkpoint, at which the next write truncates the file.
    length: u64,
    /// The last checkpoint that was delivered, to this file or an earlier one. Empty if there is none.
    checkpoint: String,
}

impl FeedFile {
    /// Opens or creates the file and returns its last cursor, without modifying its contents.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors, or if the file is in use or is not a feed.
    pub(super) fn open(path: &Path) -> io::Result<(FeedFile, Option<Cursor>)> {
        let file = File::options().read(true).append(true).create(true).open(path)?;
        file.try_lock().map_err(|error| match error {
            std::fs::TryLockError::WouldBlock => {
                io::Error::other("another feed is writing to the file")
            }
            std::fs::TryLockError::Error(error) => error,
        })?;
        if let Some(dir) = path.canonicalize()?.parent() {
            File::open(dir)?.sync_all()?;
        }
        let (length, cursor) = last_checkpoint(&file)?.unzip();
        let opened = FeedFile {
            path: path.to_owned(),
            file,
            length: length.unwrap_or(0),
            checkpoint: cursor.as_ref().map(Cursor::to_checkpoint).unwrap_or_default(),
        };
        Ok((opened, cursor))
    }

    /// The hidden file next to the feed that keeps its cursor, in case the feed is rotated while it is stopped.
    pub(super) fn fallback_cursor_path(&self) -> Option<PathBuf> {
        let path = self.path.canonicalize().ok()?;
        let name = path.file_name()?.to_string_lossy();
        Some(path.with_file_name(format!(".{name}.cursor")))
    }

    /// Appends a batch to the file that has the feed's path. Returns the rotation that it has followed, if any.
    ///
    /// A batch that is concurrent with a rotation is written again, because the old file may have been copied
    /// or compressed without it.
    pub(super) fn append(
        &mut self,
        changes: &str,
        checkpoint: &str,
    ) -> io::Result<Option<Rotation>> {
        let (mut followed, mut is_written) = (None, false);
        loop {
            match self.rotation()? {
                None if is_written => break,
                None => {
                    self.write(changes, checkpoint)?;
                    is_written = true;
                }
                Some(rotation) => {
                    self.follow(rotation)?;
                    (followed, is_written) = (Some(rotation), false);
                }
            }
        }
        checkpoint.clone_into(&mut self.checkpoint);
        Ok(followed)
    }

    fn rotation(&self) -> io::Result<Option<Rotation>> {
        let open = self.file.metadata()?;
        let is_same = match std::fs::metadata(&self.path) {
            Ok(named) => (named.dev(), named.ino()) == (open.dev(), open.ino()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(error),
        };
        if !is_same {
            return Ok(Some(Rotation::Moved));
        }
        Ok((open.is_file() && open.len() < self.length).then_some(Rotation::Truncated))
    }

    /// Starts the next file with the last checkpoint.
    fn follow(&mut self, rotation: Rotation) -> io::Result<()> {
        if rotation == Rotation::Moved {
            let (next, _) = FeedFile::open(&self.path)?;
            if next.length > 0 && next.checkpoint != self.checkpoint {
                return Err(io::Error::other(
                    "the file was replaced by another feed's file, or by an older copy",
                ));
            }
            (self.file, self.length) = (next.file, next.length);
        } else {
            // A write that raced with the truncation may have left a part of a batch.
            let kept = last_checkpoint(&self.file).unwrap_or(None);
            self.length = kept.map_or(0, |(length, _)| length);
        }
        let checkpoint = self.checkpoint.clone();
        self.write("", &checkpoint)
    }

    /// Writes and syncs the changes, then the checkpoint, so that a checkpoint never outlives its changes.
    fn write(&mut self, changes: &str, checkpoint: &str) -> io::Result<()> {
        if self.file.metadata()?.len() > self.length {
            self.file.set_len(self.length)?;
        }
        for lines in [changes, checkpoint].into_iter().filter(|lines| !lines.is_empty()) {
            self.file.write_all(lines.as_bytes())?;
            self.file.sync_data()?;
            self.length += lines.len() as u64;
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
    Err(io::Error::other("the file does not contain a feed; specify a new file"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_types::Revision;

    use super::super::cursor::FeedScope;
    use super::*;

    fn checkpoint(revision: u64) -> String {
        let keys =
            FeedScope { keyspace: "k".to_owned(), id: 1, prefix: "".into(), incarnation: None };
        Cursor::new(keys, Revision(revision), Vec::new()).to_checkpoint()
    }

    #[test]
    fn feed_follows_each_kind_of_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let (path, old) = (dir.path().join("feed"), dir.path().join("old"));
        let (mut feed, _) = FeedFile::open(&path).unwrap();
        assert_eq!(feed.append("", &checkpoint(1)).unwrap(), None);
        let rename = || std::fs::rename(&path, &old).unwrap();
        let empty = || std::fs::write(&path, "").unwrap();
        let mut check = |revision, rotation| {
            let followed = feed.append("change\n", &checkpoint(revision)).unwrap();
            assert_eq!(followed, Some(rotation));
            let expected = checkpoint(revision - 1) + "change\n" + &checkpoint(revision);
            assert_eq!(std::fs::read_to_string(&path).unwrap(), expected);
        };
        rename();
        check(2, Rotation::Moved);
        assert_eq!(std::fs::read_to_string(&old).unwrap(), checkpoint(1));
        rename();
        empty();
        check(3, Rotation::Moved);
        std::fs::remove_file(&path).unwrap();
        check(4, Rotation::Moved);
        empty();
        check(5, Rotation::Truncated);
        std::fs::rename(&old, &path).unwrap();
        let error = feed.append("change\n", &checkpoint(6)).unwrap_err();
        assert!(error.to_string().contains("older copy"), "{error}");
    }
}
