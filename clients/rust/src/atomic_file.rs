//! Atomic file replacement: a reader sees either the old or the new content, even after a power
//! failure.
//!
//! For Quorate's own programs; not part of the client's API.

use std::ffi::OsString;
use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// Distinguishes the temporary files of concurrent calls.
static NEXT_TEMP_FILE: AtomicU64 = AtomicU64::new(0);

/// Replaces a file's content with `bytes`, and returns once they are durable.
///
/// An existing file keeps its owner, group and mode; a new one gets `permissions`, or the default. A
/// symbolic link is kept and its target is replaced. Anything other than a regular file (`/dev/stdout`, a
/// pipe) is written to directly.
///
/// # Errors
///
/// Any I/O error. The old file is unchanged and no temporary file is left, unless only the final
/// directory sync failed.
pub fn replace(path: &Path, bytes: &[u8], permissions: Option<Permissions>) -> io::Result<()> {
    let path = &match fs::canonicalize(path) {
        Ok(found) => found,
        Err(error) if error.kind() == io::ErrorKind::NotFound => path.to_owned(),
        Err(error) => return Err(error),
    };
    let old = fs::metadata(path).ok();
    if old.as_ref().is_some_and(|old| !old.is_file()) {
        return OpenOptions::new().write(true).open(path)?.write_all(bytes);
    }
    let mut name = OsString::from(".");
    name.push(path.file_name().unwrap_or_default());
    let sequence = NEXT_TEMP_FILE.fetch_add(1, Ordering::Relaxed);
    name.push(format!(".partial-{}-{sequence}", std::process::id()));
    let temp_path = path.with_file_name(name);
    let permissions = old.as_ref().map(Metadata::permissions).or(permissions);
    write(&temp_path, bytes, permissions, old.as_ref())
        .and_then(|()| fs::rename(&temp_path, path))
        .inspect_err(|_| {
            // Best effort: the caller gets the first error.
            let _ = fs::remove_file(&temp_path);
        })?;
    let dir = path.parent().filter(|it| !it.as_os_str().is_empty());
    File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
}

/// Gives `file` the owner and group of `old`. Without the privilege for that, it is enough that the file's
/// readers keep their access, through the group or because it is world-readable.
fn keep_owner(file: &File, old: &Metadata) -> io::Result<()> {
    let (new, user, group) = (file.metadata()?, old.uid(), old.gid());
    if (new.uid(), new.gid()) == (user, group) {
        return Ok(());
    }
    fchown(file, Some(user), Some(group)).or_else(|error| {
        let has_group = fchown(file, None, Some(group)).is_ok();
        let keeps_readers = if old.mode() & 0o040 == 0 { new.uid() == user } else { has_group };
        if keeps_readers || old.mode() & 0o004 != 0 {
            return Ok(());
        }
        let problem =
            format!("failed to keep its owner {user}:{group}; run as that user or as root");
        Err(io::Error::new(error.kind(), problem))
    })
}

fn write(
    temp_path: &Path,
    bytes: &[u8],
    permissions: Option<Permissions>,
    old: Option<&Metadata>,
) -> io::Result<()> {
    // Start with mode 0600, so that unauthorized users cannot open the file even briefly.
    let mode = if permissions.is_some() { 0o600 } else { 0o666 };
    let mut file =
        OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(temp_path)?;
    if let Some(old) = old {
        keep_owner(&file, old)?;
    }
    if let Some(permissions) = permissions {
        file.set_permissions(permissions)?;
    }
    file.write_all(bytes)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn replace_keeps_permissions_and_leaves_no_temp_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        replace(&path, b"1", Some(Permissions::from_mode(0o600))).unwrap();
        assert_eq!(mode(&path), 0o600);
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        replace(&path, b"22", Some(Permissions::from_mode(0o600))).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"22");
        assert_eq!(mode(&path), 0o640);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        replace(&dir.path().join("none/out"), b"", None).unwrap_err();
    }

    #[test]
    fn concurrent_replacements_succeed_and_keep_the_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        fs::write(&path, "old").unwrap();
        // Only root, as in CI, can give a file away.
        let _ = std::os::unix::fs::chown(&path, Some(1234), Some(4321));
        let owner = || fs::metadata(&path).map(|it| (it.uid(), it.gid())).unwrap();
        let before = owner();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..10).for_each(|_| replace(&path, b"new", None).unwrap()));
            }
        });
        assert_eq!(owner(), before);
    }

    #[test]
    fn symlinks_are_kept_and_special_files_are_written_directly() {
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("file"), dir.path().join("link"));
        fs::write(&path, "old").unwrap();
        symlink(&path, &link).unwrap();
        replace(&link, b"new", None).unwrap();
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read(&path).unwrap(), b"new");
        replace(Path::new("/dev/null"), b"gone", None).unwrap();
        assert!(!fs::metadata("/dev/null").unwrap().is_file());
    }
}
