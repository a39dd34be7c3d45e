//! `render`'s output file, and whether its program has loaded it.
//!
//! From before a replacement until a successful reload, the hidden file `.NAME.reload` exists next to it, so that
//! a restart forgets neither the reload nor the content that last worked.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use quorate_client::atomic_file;

use crate::cli::error::CliError;
use crate::cli::output::write_private_file;

/// Precedes the last content that worked. The marker is empty if there was no file.
const MARKER_HEADER: &[u8] = b"# Last loaded content:\n";

pub(super) struct OutputFile {
    path: PathBuf,
    mode: Option<Permissions>,
    /// `None` if there is no reload command, or the output is a device or a pipe.
    marker_path: Option<PathBuf>,
    /// The marker's content, while a reload is pending.
    marker: Option<Vec<u8>>,
    /// The content that the file was last given.
    text: Option<Vec<u8>>,
    /// The mode that the file was last seen with. It gets that mode again after it was deleted.
    last_mode: Option<Permissions>,
}

impl OutputFile {
    pub(super) fn open(path: &Path, mode: Option<u32>, is_reloaded: bool) -> Self {
        let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let mut name = OsString::from(".");
        name.push(target.file_name().unwrap_or_default());
        name.push(".reload");
        let is_regular = path.is_file() || !path.exists();
        let marker_path = (is_reloaded && is_regular).then(|| target.with_file_name(name));
        Self {
            path: path.to_owned(),
            mode: mode.map(Permissions::from_mode),
            marker: marker_path.as_ref().and_then(|path| fs::read(path).ok()),
            marker_path,
            text: None,
            last_mode: None,
        }
    }

    /// Whether the next replacement creates the file, and `--mode` does not set its mode.
    pub(super) fn needs_mode(&self) -> bool {
        self.mode.is_none() && self.last_mode.is_none() && !self.path.exists()
    }

    /// Sets the file's mode and content. Returns whether the content changed.
    ///
    /// Without `--mode`, an existing file keeps its mode. A new one follows the umask if `is_public`, and is
    /// private otherwise.
    pub(super) fn replace(&mut self, text: &[u8], is_public: bool) -> Result<bool, CliError> {
        let is_replaced = self.write(text, is_public)?;
        self.text = Some(text.to_vec());
        self.record_mode();
        Ok(is_replaced)
    }

    /// Writes the last content again if the file has been deleted, and returns whether it did.
    pub(super) fn restore_if_deleted(&mut self) -> Result<bool, CliError> {
        self.record_mode();
        match &self.text {
            Some(text) if !self.path.exists() => {
                let text = text.clone();
                self.write(&text, false)
            }
            _ => Ok(false),
        }
    }

    fn record_mode(&mut self) {
        if let Ok(file) = fs::metadata(&self.path) {
            self.last_mode = Some(file.permissions());
        }
    }

    fn write(&mut self, text: &[u8], is_public: bool) -> Result<bool, CliError> {
        let failed = |error| CliError::file("write", &self.path, error);
        let mut old = None;
        if self.path.is_file() {
            if let Some(mode) = &self.mode {
                fs::set_permissions(&self.path, mode.clone()).map_err(failed)?;
            }
            old = fs::read(&self.path).ok();
        }
        if old.as_deref() == Some(text) {
            return Ok(false);
        }
        if self.marker.is_none() {
            let loaded = old.or_else(|| self.text.clone());
            let marker = loaded.map_or_else(Vec::new, |old| [MARKER_HEADER, &old].concat());
            if let Some(path) = &self.marker_path {
                write_private_file(path, &marker)?;
            }
            self.marker = Some(marker);
        }
        let mode = self.mode.clone().or_else(|| self.last_mode.clone());
        if is_public || mode.is_some() {
            atomic_file::replace(&self.path, text, mode).map_err(failed)?;
        } else {
            write_private_file(&self.path, text)?;
        }
        Ok(true)
    }

    pub(super) fn needs_reload(&self) -> bool {
        self.marker.is_some()
    }

    /// The content that last worked, while a reload is pending.
    pub(super) fn last_loaded(&self) -> Option<Vec<u8>> {
        self.marker.as_ref()?.strip_prefix(MARKER_HEADER).map(<[u8]>::to_vec)
    }

    pub(super) fn record_reload(&mut self) {
        self.marker = None;
        if let Some(path) = &self.marker_path {
            // A marker that remains causes one more reload after a restart.
            let _ = fs::remove_file(path);
        }
    }

    pub(super) fn is_world_readable(&self) -> bool {
        fs::metadata(&self.path)
            .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o004 != 0)
    }
}
