//! Keeps directories and files with stored data or secrets private to their owner.
//!
//! For Quorate's own programs; not part of the client's API.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

/// The permission bits of the group and of other users.
const SHARED_BITS: u32 = 0o077;
/// A directory that a file system creates in its root.
const LOST_AND_FOUND: &str = "lost+found";

/// Creates a directory and its missing parents with mode 0700. Existing ones are left unchanged.
///
/// # Errors
///
/// Any I/O error.
pub fn create_dir_all(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Removes all permissions of the group and of other users from a file or directory, if it exists.
///
/// # Errors
///
/// Any I/O error, for example if another user owns it.
pub fn restrict(path: &Path) -> io::Result<()> {
    let mode = match fs::metadata(path) {
        Ok(metadata) => metadata.permissions().mode(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    if mode & SHARED_BITS == 0 {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(mode & 0o7777 & !SHARED_BITS))
}

/// Restricts the entries of a directory whose names `is_own` accepts, except symbolic links. Also tries to
/// restrict the directory itself if it holds nothing else: otherwise other programs may depend on its mode.
///
/// # Errors
///
/// The first I/O error for an entry. The other entries are still restricted.
pub fn restrict_entries(dir: &Path, is_own: impl Fn(&str) -> bool) -> io::Result<()> {
    let (mut result, mut is_shared) = (Ok(()), false);
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if !entry.file_name().to_str().is_some_and(&is_own) {
            is_shared |= entry.file_name() != LOST_AND_FOUND;
        } else if !entry.path().is_symlink() {
            result = result.and(restrict(&entry.path()));
        }
    }
    if !is_shared {
        // The root of a mounted volume often belongs to another user. Its entries are private regardless.
        let _ = restrict(dir);
    }
    result
}
