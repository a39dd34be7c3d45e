//! Converts between keys and paths, byte for byte.
//!
//! All functions are pure. A path derived from a key never escapes its target directory.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;
use thiserror::Error;

/// Maximum length of a file or directory name on common file systems.
pub const NAME_MAX_BYTES: usize = 255;

/// The reason why a key cannot be exported as a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum KeyPathError {
    /// The key has the name of the file that lists secrets.
    #[error("the name is reserved for the list of secrets")]
    Reserved,
    /// The key equals the prefix.
    #[error("the key is empty after removing the prefix")]
    Empty,
    /// The key starts with a slash.
    #[error("the key starts with `/` and would escape the directory")]
    Absolute,
    /// The key has a `..` or `.` segment.
    #[error("the key has a `..` or `.` segment and could escape the directory")]
    Dots,
    /// The key has consecutive slashes or a trailing slash.
    #[error("the key has an empty segment (`//`, or a trailing `/`)")]
    EmptyPart,
    /// The key has a zero byte, which file systems do not allow.
    #[error("the key contains a zero byte")]
    ZeroByte,
    /// A segment is longer than `NAME_MAX_BYTES`.
    #[error("a segment of the key is longer than 255 bytes")]
    PartTooLong,
    /// The same path would be a file for one key and a directory for another.
    #[error("the key conflicts with another: a path cannot be both a file and a directory")]
    FileAndDir,
    /// A counter, set or map.
    #[error("the key is a counter, set or map, and a file can only hold a value")]
    NoValue,
}

/// Whether a path has the `.jsonl` extension.
pub fn is_jsonl(path: &Path) -> bool {
    let extension = path.extension();
    extension.is_some_and(|extension| extension.eq_ignore_ascii_case("jsonl"))
}

/// The key for a file at `relative` in the imported directory, or `None` if that is not a plain relative
/// path.
pub fn path_to_key(prefix: &[u8], relative: &Path) -> Option<Bytes> {
    let mut key = prefix.to_vec();
    let mut first = true;
    for component in relative.components() {
        let Component::Normal(name) = component else {
            return None;
        };
        if !first {
            key.push(b'/');
        }
        key.extend_from_slice(name.as_bytes());
        first = false;
    }
    Some(Bytes::from(key))
}

/// Converts a key, without its prefix, to a path relative to the export directory.
///
/// # Errors
///
/// [`KeyPathError`] if the key is not a plain relative path.
pub fn key_to_path(rest: &[u8]) -> Result<PathBuf, KeyPathError> {
    if rest.is_empty() {
        return Err(KeyPathError::Empty);
    }
    if rest.starts_with(b"/") {
        return Err(KeyPathError::Absolute);
    }
    let mut path = PathBuf::new();
    for part in rest.split(|byte| *byte == b'/') {
        match part {
            b"" => return Err(KeyPathError::EmptyPart),
            b"." | b".." => return Err(KeyPathError::Dots),
            _ if part.contains(&0) => return Err(KeyPathError::ZeroByte),
            _ if part.len() > NAME_MAX_BYTES => return Err(KeyPathError::PartTooLong),
            _ => path.push(OsStr::from_bytes(part)),
        }
    }
    Ok(path)
}

/// Formats a key for messages: as text if it is printable UTF-8, otherwise escaped.
pub fn display_key(key: &[u8]) -> String {
    match std::str::from_utf8(key) {
        Ok(text) if !text.chars().any(char::is_control) => text.to_owned(),
        _ => key.escape_ascii().to_string(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use proptest::prelude::*;

    #[test]
    fn keys_that_leave_the_dir_are_refused_by_their_reason() {
        for (key, reason) in [
            (&b""[..], KeyPathError::Empty),
            (b"/etc/passwd", KeyPathError::Absolute),
            (b"../up", KeyPathError::Dots),
            (b"a/../../up", KeyPathError::Dots),
            (b"a/./b", KeyPathError::Dots),
            (b"a//b", KeyPathError::EmptyPart),
            (b"a/", KeyPathError::EmptyPart),
            (b"a\0b", KeyPathError::ZeroByte),
        ] {
            assert_eq!(key_to_path(key), Err(reason), "{}", display_key(key));
        }
        let long = [b'x'; NAME_MAX_BYTES + 1];
        assert_eq!(key_to_path(&long), Err(KeyPathError::PartTooLong));
        key_to_path(&long[1..]).unwrap();
    }

    #[test]
    fn names_keep_their_bytes() {
        let name = OsStr::from_bytes(b"caf\xe9 au lait");
        let key = path_to_key(b"menu/", &Path::new("drinks").join(name)).unwrap();
        assert_eq!(&key[..], b"menu/drinks/caf\xe9 au lait");
        let back = key_to_path(&key[b"menu/".len()..]).unwrap();
        assert_eq!(back, Path::new("drinks").join(name));
    }

    #[test]
    fn shown_is_text_or_escapes() {
        assert_eq!(display_key("straße".as_bytes()), "straße");
        assert_eq!(display_key(b"\xff\n"), "\\xff\\n");
    }

    proptest! {
        #[test]
        fn any_key_that_fits_comes_back_and_stays_inside(
            key in proptest::collection::vec(any::<u8>(), 0..64)
        ) {
            if let Ok(path) = key_to_path(&key) {
                prop_assert!(path.components().all(|part| matches!(part, Component::Normal(_))));
                prop_assert_eq!(&path_to_key(b"", &path).unwrap()[..], &key[..]);
            }
        }
    }
}
