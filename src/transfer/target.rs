//! The destination of an export: a directory or a JSON lines file, which has a temporary name until it is
//! complete.
//!
//! The keys are read in `export`.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::content::{Content, Held};
use super::error::TransferError;
use super::export::{Row, Sink};
use super::jsonl;
use super::path::{self, Unfit, is_lines};

/// An export's destination. Dropped before [`Target::finish`], it leaves nothing behind.
#[derive(Debug)]
pub struct Target {
    wanted: PathBuf,
    partial: PathBuf,
    form: Form,
    finished: bool,
}

#[derive(Debug)]
enum Form {
    Folder { made: PathBuf, prefix_bytes: usize },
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
    pub fn create(wanted: &Path, prefix: &[u8]) -> Result<Self, TransferError> {
        let name = wanted.file_name().ok_or_else(|| {
            let source = io::Error::from(io::ErrorKind::InvalidInput);
            TransferError::file("export to", wanted, source)
        })?;
        let lines = is_lines(wanted);
        check_free(wanted, lines)?;
        let mut partial_name = OsString::from(".");
        partial_name.push(name);
        partial_name.push(format!(".partial-{}", std::process::id()));
        let partial = wanted.with_file_name(partial_name);
        if let Some(parent) = wanted.parent() {
            fs::create_dir_all(parent)
                .map_err(|error| TransferError::file("create", parent, error))?;
        }
        let form = if lines {
            File::create(&partial).map(|file| Form::Lines(BufWriter::new(file)))
        } else {
            fs::create_dir(&partial).map(|()| Form::Folder {
                made: partial.clone(),
                prefix_bytes: prefix.len(),
            })
        }
        .map_err(|error| TransferError::file("create", &partial, error))?;
        Ok(Self {
            wanted: wanted.to_owned(),
            partial,
            form,
            finished: false,
        })
    }

    /// Writes one key with a value. The inner error concerns only this key.
    ///
    /// # Errors
    ///
    /// [`TransferError::File`] on I/O errors.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<Result<(), Unfit>, TransferError> {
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
    ) -> Result<Result<Option<String>, Unfit>, TransferError> {
        let (made, prefix_bytes) = match &mut self.form {
            Form::Lines(writer) => {
                return jsonl::write(writer, key, content)
                    .map(|()| Ok(None))
                    .map_err(|error| TransferError::file("write", &self.partial, error));
            }
            Form::Folder { made, prefix_bytes } => (made, *prefix_bytes),
        };
        let (value, left_out) = match content {
            Content::Values(values) => match &values[..] {
                [] => return Ok(Err(Unfit::NoValue)),
                [first, others @ ..] => (&first.value, left_out(first, others.len())),
            },
            Content::Typed(_) => return Ok(Err(Unfit::NoValue)),
        };
        let relative = match path::path_of(key.get(prefix_bytes..).unwrap_or_default()) {
            Ok(relative) => relative,
            Err(unfit) => return Ok(Err(unfit)),
        };
        let file = self.partial.join(relative);
        match write_file(&file, value, made) {
            Ok(()) => Ok(Ok(left_out)),
            Err(error) if is_conflict(&error) => Ok(Err(Unfit::FileAndFolder)),
            Err(error) => Err(TransferError::file("write", file, error)),
        }
    }

    /// Renames the export to its final name.
    ///
    /// # Errors
    ///
    /// [`TransferError::File`] on I/O errors.
    pub fn finish(mut self) -> Result<(), TransferError> {
        if let Form::Lines(writer) = &mut self.form {
            writer
                .flush()
                .and_then(|()| writer.get_ref().sync_all())
                .map_err(|error| TransferError::file("write", &self.partial, error))?;
        }
        fs::rename(&self.partial, &self.wanted)
            .map_err(|error| TransferError::file("rename to", &self.wanted, error))?;
        self.finished = true;
        Ok(())
    }
}

impl Sink for Target {
    type Done = ();

    fn write(&mut self, row: &Row) -> Result<Result<Option<String>, Unfit>, TransferError> {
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
        let _ = match self.form {
            Form::Folder { .. } => fs::remove_dir_all(&self.partial),
            Form::Lines(_) => fs::remove_file(&self.partial),
        };
    }
}

/// Describes the content that a key's file omits, if any.
fn left_out(first: &Held, others: usize) -> Option<String> {
    let others = (others > 0).then(|| format!("{others} concurrent value(s)"));
    let expires = first.expires_at.map(|_| "its time to live".to_owned());
    let all: Vec<String> = others.into_iter().chain(expires).collect();
    (!all.is_empty()).then(|| all.join(", "))
}

fn check_free(wanted: &Path, lines: bool) -> Result<(), TransferError> {
    let metadata = match fs::symlink_metadata(wanted) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(TransferError::file("stat", wanted, error)),
    };
    let is_empty = || fs::read_dir(wanted).is_ok_and(|mut held| held.next().is_none());
    if !lines && metadata.is_dir() && is_empty() {
        return Ok(());
    }
    Err(TransferError::TargetExists {
        path: wanted.to_owned(),
    })
}

/// Writes a new file. The last argument caches a directory that is known to exist: keys arrive in order, so
/// the next file usually has the same parent.
fn write_file(file: &Path, value: &[u8], made: &mut PathBuf) -> io::Result<()> {
    let parent = file
        .parent()
        .expect("a file is inside the export directory");
    if parent != made {
        fs::create_dir_all(parent)?;
        parent.clone_into(made);
    }
    OpenOptions::new()
        .write(true)
        .create_new(true)
        .open(file)?
        .write_all(value)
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
        let folder = tempfile::tempdir().unwrap();
        let wanted = folder.path().join("out");
        let mut target = Target::create(&wanted, b"p/").unwrap();
        target.put(b"p/a/b", b"1").unwrap().unwrap();
        assert!(!wanted.exists());
        target.finish().unwrap();
        assert_eq!(fs::read(wanted.join("a/b")).unwrap(), b"1");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn an_export_that_is_given_up_leaves_nothing() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["out", "out.jsonl"] {
            let mut target = Target::create(&folder.path().join(name), b"").unwrap();
            target.put(b"a", b"1").unwrap().unwrap();
        }
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_file_that_is_a_folder_too_is_refused_in_either_order() {
        let folder = tempfile::tempdir().unwrap();
        let mut target = Target::create(&folder.path().join("out"), b"").unwrap();
        target.put(b"a", b"1").unwrap().unwrap();
        assert_eq!(target.put(b"a/b", b"2").unwrap(), Err(Unfit::FileAndFolder));
        target.put(b"c/d", b"1").unwrap().unwrap();
        assert_eq!(target.put(b"c", b"2").unwrap(), Err(Unfit::FileAndFolder));
        assert_eq!(target.put(b"../x", b"2").unwrap(), Err(Unfit::Dots));
    }

    #[test]
    fn what_is_there_is_not_written_over() {
        let folder = tempfile::tempdir().unwrap();
        let wanted = folder.path().join("out");
        fs::create_dir(&wanted).unwrap();
        Target::create(&wanted, b"").unwrap().finish().unwrap();
        fs::write(wanted.join("mine"), b"").unwrap();
        let file = folder.path().join("out.jsonl");
        fs::write(&file, b"old").unwrap();
        for there in [&wanted, &file] {
            let error = Target::create(there, b"").unwrap_err();
            assert!(matches!(error, TransferError::TargetExists { .. }));
        }
        assert_eq!(fs::read(file).unwrap(), b"old");
    }

    #[test]
    fn lines_keep_whole_keys() {
        let folder = tempfile::tempdir().unwrap();
        let wanted = folder.path().join("out.jsonl");
        let mut target = Target::create(&wanted, b"p/").unwrap();
        target.put(b"p/a", b"\xff").unwrap().unwrap();
        target.finish().unwrap();
        assert_eq!(
            fs::read_to_string(&wanted).unwrap(),
            "{\"key\":\"p/a\",\"value_base64\":\"/w==\"}\n"
        );
    }
}
