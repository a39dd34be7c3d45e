//! Writes the input files of commands, and reads what they leave in a directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Writes a file, creating its directories. Returns its path, for a command line.
pub fn write(dir: &Path, name: impl AsRef<Path>, bytes: impl AsRef<[u8]>) -> String {
    let path = dir.join(name);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(&path, bytes).unwrap();
    path.display().to_string()
}

/// Returns the contents of all regular files under a directory, by relative path.
pub fn read_tree(dir: impl AsRef<Path>) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = walkdir::WalkDir::new(&dir).into_iter().map(Result::unwrap);
    let files = entries.filter(|entry| entry.file_type().is_file());
    let read = |file: walkdir::DirEntry| {
        let name = file.path().strip_prefix(&dir).unwrap().to_owned();
        (name, std::fs::read(file.path()).unwrap())
    };
    files.map(read).collect()
}
