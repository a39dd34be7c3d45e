//! The destination of an export: a directory or a JSON lines file, which has a temporary name until it is
//! complete.
//!
//! The keys are read in `export`.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_client::secrets::Secrets;

use super::content::{Content, StoredValue};
use super::error::TransferError;
use super::export::{Row, Sink};
use super::path::{self, KeyPathError, is_jsonl};
use super::{jsonl, marks};

/// Size of the writes to a JSON lines file.
const BUFFER_BYTES: usize = 256 << 10;

/// An export's destination. Dropped before [`Target::finish`], it leaves nothing behind.
#[derive(Debug)]
pub struct Target {
    final_path: PathBuf,
    partial: PathBuf,
    output: Output,
    finished: bool,
    secrets: Secrets,
    /// The marks of the files written so far.
    marks: BTreeSet<String>,
}

#[derive(Debug)]
enum Output {
    Dir { last_created_dir: PathBuf, prefix_bytes: usize },
    Lines(BufWriter<File>),
}

impl Target {
    /// Prepares an export to a path: JSON lines if it ends in `.jsonl`, otherwise a directory with files
    /// named by their keys without `prefix`.
    ///
    /// # Errors
    ///
    /// [`TransferError::TargetExists`] if the path exists, unless it is an empty directory for a directory
    /// export. [`TransferError::File`] if it cannot be created.
    pub fn create(final_path: &Path, prefix: &[u8]) -> Result<Self, TransferError> {
        let name = final_path.file_name().ok_or_else(|| {
            let source = io::Error::from(io::ErrorKind::InvalidInput);
            TransferError::file("export to", final_path, source)
        })?;
        let lines = is_jsonl(final_path);
        check_free(final_path, lines)?;
        let mut partial_name = OsString::from(".");
        partial_name.push(name);
        partial_name.push(format!(".partial-{}", std::process::id()));
        let partial = final_path.with_file_name(partial_name);
        if let Some(parent) = final_path.parent() {
            fs::create_dir_all(parent)
                .map_err(|error| TransferError::file("create", parent, error))?;
        }
        let output = if lines {
            File::create(&partial)
                .map(|file| Output::Lines(BufWriter::with_capacity(BUFFER_BYTES, file)))
        } else {
            fs::create_dir(&partial).map(|()| Output::Dir {
                last_created_dir: partial.clone(),
                prefix_bytes: prefix.len(),
            })
        }
        .map_err(|error| TransferError::file("create", &partial, error))?;
        Ok(Self {
            final_path: final_path.to_owned(),
            partial,
            output,
            finished: false,
            secrets: Secrets::default(),
            marks: BTreeSet::new(),
        })
    }

    /// Makes the export private to its owner, and records which of its keys are secrets. Call it before the
    /// first key is written.
    ///
    /// # Errors
    ///
    /// [`TransferError::File`] on I/O errors.
    pub fn protect(&mut self, secrets: Secrets) -> Result<(), TransferError> {
        self.secrets = secrets;
        let protected = match &mut self.output {
            Output::Dir { .. } => {
                fs::set_permissions(&self.partial, fs::Permissions::from_mode(0o700))
            }
            // A new file, because another user may have opened the first one.
            Output::Lines(writer) => fs::remove_file(&self.partial)
                .and_then(|()| {
                    OpenOptions::new().write(true).create_new(true).mode(0o600).open(&self.partial)
                })
                .map(|file| *writer.get_mut() = file),
        };
        protected.map_err(|error| TransferError::file("protect", &self.partial, error))
    }

    /// Writes one key with a value. The inner error concerns only this key.
    ///
    /// # Errors
    ///
    /// [`TransferError::File`] on I/O errors.
    pub fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
    ) -> Result<Result<(), KeyPathError>, TransferError> {
        let content = Bytes::copy_from_slice(value).into();
        let put = self.put_content(key, &content)?;
        Ok(put.map(|_| ()))
    }

    /// Writes a key's full content. The inner result holds an error for this key only, or a note on content
    /// that a file cannot store.
    ///
    /// # Errors
    ///
    /// [`TransferError::File`] on I/O errors.
    pub fn put_content(
        &mut self,
        key: &[u8],
        content: &Content,
    ) -> Result<Result<Option<String>, KeyPathError>, TransferError> {
        let (last_created_dir, prefix_bytes) = match &mut self.output {
            Output::Lines(writer) => {
                let marks = marks::covering(&self.secrets, key);
                let written = if marks.is_empty() {
                    jsonl::write(writer, key, content)
                } else {
                    let mut object = jsonl::object(key, content);
                    object.insert("secret".to_owned(), marks.into());
                    writeln!(writer, "{}", serde_json::Value::Object(object))
                };
                return written
                    .map(|()| Ok(None))
                    .map_err(|error| TransferError::file("write", &self.partial, error));
            }
            Output::Dir { last_created_dir, prefix_bytes } => (last_created_dir, *prefix_bytes),
        };
        let (value, left_out) = match content {
            Content::Values(values) => match &values[..] {
                [] => return Ok(Err(KeyPathError::NoValue)),
                [first, others @ ..] => (&first.value, left_out(first, others.len())),
            },
            Content::Typed(_) | Content::Expiring(_) => return Ok(Err(KeyPathError::NoValue)),
        };
        let relative = match path::key_to_path(key.get(prefix_bytes..).unwrap_or_default()) {
            Ok(relative) => relative,
            Err(reason) => return Ok(Err(reason)),
        };
        let file = self.partial.join(relative);
        if file == self.partial.join(marks::MARKS_FILE) {
            return Ok(Err(KeyPathError::Reserved));
        }
        self.marks.extend(marks::relative(&self.secrets, key, &key[..prefix_bytes]));
        match write_file(&file, value, last_created_dir) {
            Ok(()) => Ok(Ok(left_out)),
            Err(error) if is_conflict(&error) => Ok(Err(KeyPathError::FileAndDir)),
            Err(error) => Err(TransferError::file("write", file, error)),
        }
    }

    /// Renames the export to its final name.
    ///
    /// # Errors
    ///
    /// [`TransferError::File`] on I/O errors.
    pub fn finish(mut self) -> Result<(), TransferError> {
        if let Output::Lines(writer) = &mut self.output {
            writer
                .flush()
                .and_then(|()| writer.get_ref().sync_all())
                .map_err(|error| TransferError::file("write", &self.partial, error))?;
        }
        marks::write(&self.partial, &self.marks)?;
        fs::rename(&self.partial, &self.final_path)
            .map_err(|error| TransferError::file("rename to", &self.final_path, error))?;
        self.finished = true;
        Ok(())
    }
}

impl Sink for Target {
    type Output = ();

    fn write(&mut self, row: &Row) -> Result<Result<Option<String>, KeyPathError>, TransferError> {
        self.put_content(&row.key, &row.content)
    }

    fn close(self) -> Result<(), TransferError> {
        self.finish()
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        if self.finished {
            return;
        }
        // Best effort: the name marks a leftover as partial, and identifies its process.
        let _ = match self.output {
            Output::Dir { .. } => fs::remove_dir_all(&self.partial),
            Output::Lines(_) => fs::remove_file(&self.partial),
        };
    }
}

/// Describes the content that a key's file omits, if any.
fn left_out(first: &StoredValue, others: usize) -> Option<String> {
    let others = (others > 0).then(|| format!("{others} concurrent value(s)"));
    let expires = first.expires_at.map(|_| "its time to live".to_owned());
    let all: Vec<String> = others.into_iter().chain(expires).collect();
    (!all.is_empty()).then(|| all.join(", "))
}

fn check_free(final_path: &Path, lines: bool) -> Result<(), TransferError> {
    let metadata = match fs::symlink_metadata(final_path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(TransferError::file("stat", final_path, error)),
    };
    let is_empty = || fs::read_dir(final_path).is_ok_and(|mut entries| entries.next().is_none());
    if !lines && metadata.is_dir() && is_empty() {
        return Ok(());
    }
    Err(TransferError::TargetExists { path: final_path.to_owned() })
}

/// Writes a new file. The last argument caches a directory that is known to exist: keys arrive in order, so
/// the next file usually has the same parent.
fn write_file(file: &Path, value: &[u8], last_created_dir: &mut PathBuf) -> io::Result<()> {
    let parent = file.parent().expect("a file is inside the export directory");
    if parent != last_created_dir {
        fs::create_dir_all(parent)?;
        parent.clone_into(last_created_dir);
    }
    OpenOptions::new().write(true).create_new(true).open(file)?.write_all(value)
}

/// Keys are unique, so an existing path means a file where a directory is needed, or the reverse.
fn is_conflict(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::AlreadyExists | io::ErrorKind::NotADirectory | io::ErrorKind::IsADirectory
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn nothing_has_the_final_name_before_the_end() {
        let dir = tempfile::tempdir().unwrap();
        let final_path = dir.path().join("out");
        let mut target = Target::create(&final_path, b"p/").unwrap();
        target.put(b"p/a/b", b"1").unwrap().unwrap();
        assert!(!final_path.exists());
        target.finish().unwrap();
        assert_eq!(fs::read(final_path.join("a/b")).unwrap(), b"1");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn aborted_export_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["out", "out.jsonl"] {
            let mut target = Target::create(&dir.path().join(name), b"").unwrap();
            target.put(b"a", b"1").unwrap().unwrap();
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_file_that_is_a_dir_too_is_refused_in_either_order() {
        let dir = tempfile::tempdir().unwrap();
        let mut target = Target::create(&dir.path().join("out"), b"").unwrap();
        target.put(b"a", b"1").unwrap().unwrap();
        assert_eq!(target.put(b"a/b", b"2").unwrap(), Err(KeyPathError::FileAndDir));
        target.put(b"c/d", b"1").unwrap().unwrap();
        assert_eq!(target.put(b"c", b"2").unwrap(), Err(KeyPathError::FileAndDir));
        assert_eq!(target.put(b"../x", b"2").unwrap(), Err(KeyPathError::Dots));
    }

    #[test]
    fn existing_target_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let final_path = dir.path().join("out");
        fs::create_dir(&final_path).unwrap();
        Target::create(&final_path, b"").unwrap().finish().unwrap();
        fs::write(final_path.join("mine"), b"").unwrap();
        let file = dir.path().join("out.jsonl");
        fs::write(&file, b"old").unwrap();
        for existing in [&final_path, &file] {
            let error = Target::create(existing, b"").unwrap_err();
            assert!(matches!(error, TransferError::TargetExists { .. }));
        }
        assert_eq!(fs::read(file).unwrap(), b"old");
    }

    #[test]
    fn lines_keep_whole_keys() {
        let dir = tempfile::tempdir().unwrap();
        let final_path = dir.path().join("out.jsonl");
        let mut target = Target::create(&final_path, b"p/").unwrap();
        target.put(b"p/a", b"\xff").unwrap().unwrap();
        target.finish().unwrap();
        assert_eq!(
            fs::read_to_string(&final_path).unwrap(),
            "{\"key\":\"p/a\",\"value_base64\":\"/w==\"}\n"
        );
    }
}
