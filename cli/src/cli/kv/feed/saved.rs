//! The file in which a feed saves its cursor: the one that the user names, or else a default for its sink.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use quorate_client::private_files;
use quorate_documents::into_text;
use quorate_types::{chain, stable_hash};

use super::cursor::{Cursor, FeedScope};
use crate::cli::error::CliError;
use crate::cli::input;
use crate::cli::output::{Output, write_file};

const CURSOR_MAX_BYTES: u64 = 64 << 20;
/// The directory for the cursors of feeds to URLs, relative to the user's home.
const URL_CURSORS_DIR: &str = ".quorate/feeds";

/// Where a feed's cursor is saved.
pub(super) enum CursorFile {
    /// Nowhere.
    None,
    /// In the file of `--cursor`.
    Named(PathBuf),
    /// Next to the feed's file, in case that is rotated while the feed is stopped.
    NextToFile(PathBuf),
    /// In the user's home, locked against another feed of the same keys to the same URL.
    ForUrl { path: PathBuf, _lock: File },
}

impl CursorFile {
    /// The default for a feed of `keys` to `url`, which must not include credentials that may change.
    ///
    /// # Errors
    ///
    /// The home directory is unknown or not writable, or another feed uses the file.
    pub(super) fn for_url(url: &str, keys: &FeedScope) -> Result<CursorFile, CliError> {
        let refuse = |cause: String| {
            CliError::usage(
                format!(
                    "the feed has no place for its cursor, so a restart would skip changes: {cause}"
                ),
                "specify a file with --cursor FILE",
            )
        };
        let home = std::env::var_os("HOME").filter(|home| !home.is_empty());
        let dir = PathBuf::from(home.ok_or_else(|| refuse("HOME is not set".to_owned()))?)
            .join(URL_CURSORS_DIR);
        // Without the keyspace's ID, so that a feed notices that its keyspace was replaced.
        let name =
            stable_hash(&[url.as_bytes(), keys.keyspace.as_bytes(), &keys.prefix[..]].join(&0));
        let path = dir.join(format!("{name:016x}.cursor"));
        let lock = private_files::create_dir_all(&dir)
            .and_then(|()| File::create(path.with_extension("lock")));
        let lock = lock.map_err(|error| refuse(format!("{}: {error}", dir.display())))?;
        match lock.try_lock() {
            Ok(()) => Ok(CursorFile::ForUrl { path, _lock: lock }),
            Err(TryLockError::WouldBlock) => {
                Err(refuse(format!("another feed uses {}", path.display())))
            }
            Err(TryLockError::Error(error)) => Err(refuse(format!("{}: {error}", dir.display()))),
        }
    }

    /// Loads the cursor from which the feed resumes, if any. A default file is ignored if `has_start` is set.
    ///
    /// # Errors
    ///
    /// The file is unreadable or invalid.
    pub(super) fn load(
        &self,
        keys: &FeedScope,
        has_start: bool,
        output: &Output,
    ) -> Result<Option<Cursor>, CliError> {
        let (path, cursor) = match self {
            Self::Named(path) => return load(path),
            Self::NextToFile(path) if !has_start => {
                (path, load(path)?.filter(|it| it.keys.has_same_names(keys)))
            }
            Self::ForUrl { path, .. } if !has_start => (path, load(path)?),
            Self::None | Self::NextToFile(_) | Self::ForUrl { .. } => return Ok(None),
        };
        let path = path.display();
        if cursor.is_some() {
            output.notice(&format!(
                "resuming the previous feed; to start a new feed instead, delete {path}"
            ));
        } else if matches!(self, Self::ForUrl { .. }) {
            output.notice(&format!(
                "starting a new feed; it resumes from {path}, so keep that file or use --cursor"
            ));
        }
        Ok(cursor)
    }

    /// Replaces the saved cursor.
    ///
    /// # Errors
    ///
    /// The file cannot be written, and the feed needs it to resume.
    pub(super) fn save(&mut self, cursor: &Cursor, output: &Output) -> Result<(), CliError> {
        let write = |path: &Path| write_file(path, format!("{cursor}\n").as_bytes());
        match self {
            Self::None => {}
            Self::Named(path) | Self::ForUrl { path, .. } => write(path)?,
            Self::NextToFile(path) => {
                if let Err(error) = write(path) {
                    output.notice(&format!(
                        "warning: {}; without --cursor, the feed cannot resume if its file is rotated while it is stopped",
                        chain(&error)
                    ));
                    *self = Self::None;
                }
            }
        }
        Ok(())
    }
}

/// Returns `None` if the file does not exist yet.
fn load(path: &Path) -> Result<Option<Cursor>, CliError> {
    if matches!(path.try_exists(), Ok(false)) {
        return Ok(None);
    }
    let text = into_text(input::read_file(path, CURSOR_MAX_BYTES)?).unwrap_or_default();
    let invalid = |reason| {
        CliError::usage(
            format!("{}: {reason}", path.display()),
            "delete the file to start a new feed",
        )
    };
    text.parse().map(Some).map_err(invalid)
}
