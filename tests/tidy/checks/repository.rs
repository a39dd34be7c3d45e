//! Reads the repository's files and reports violations.

use std::path::{Path, PathBuf};

use walkdir::{DirEntry, WalkDir};

/// Larger files are not read as text.
const TEXT_MAX_BYTES: u64 = 4 << 20;

/// Fails with `advice` and the list of offenders, if there are any.
pub fn report(advice: &str, offenders: impl IntoIterator<Item = String>) {
    let offenders: Vec<String> = offenders.into_iter().collect();
    assert!(offenders.is_empty(), "{advice}:\n  {}", offenders.join("\n  "));
}

/// `path:line: text` of all lines that offend.
pub fn lines_of(
    files: impl Iterator<Item = (String, String)>,
    offends: impl Fn(&str) -> bool,
) -> Vec<String> {
    let mut found = Vec::new();
    for (path, text) in files {
        for (number, line) in text.lines().enumerate() {
            if offends(line) {
                found.push(format!("{path}:{}: {}", number + 1, line.trim()));
            }
        }
    }
    found
}

/// The identifiers and words of a line.
pub fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split(|c: char| !c.is_alphanumeric() && c != '_')
}

/// The root directory of the repository.
pub fn root() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().nth(2).unwrap()
}

/// A path relative to the root.
pub fn relative(path: &Path) -> String {
    let path = path.strip_prefix(root()).unwrap();
    path.to_str().unwrap().to_string()
}

/// Excludes build output and version control.
fn is_ours(entry: &DirEntry) -> bool {
    let name = entry.file_name();
    let excluded = ["target", ".git", "node_modules", ".venv", "__pycache__"];
    !excluded.iter().any(|excluded| name == *excluded)
}

/// All files of the repository, sorted.
pub fn files() -> impl Iterator<Item = PathBuf> {
    WalkDir::new(root())
        .sort_by_file_name()
        .into_iter()
        .filter_entry(is_ours)
        .map(|entry| entry.unwrap())
        .filter(|entry| entry.file_type().is_file())
        .map(DirEntry::into_path)
}

/// Every file that is text, with its path from the root.
pub fn text_files() -> impl Iterator<Item = (String, String)> {
    files()
        .filter(|path| path.metadata().unwrap().len() <= TEXT_MAX_BYTES)
        .filter_map(|path| Some((relative(&path), std::fs::read_to_string(&path).ok()?)))
}

/// The path and text of every Rust file.
pub fn rust_files() -> impl Iterator<Item = (String, String)> {
    text_files().filter(|(path, _)| path.ends_with(".rs"))
}

/// The manifest of every workspace package.
pub fn manifest_paths() -> impl Iterator<Item = PathBuf> {
    let workspace = manifest(&root().join("Cargo.toml"));
    let members = workspace["workspace"]["members"].as_array().unwrap();
    let dirs: Vec<String> = members
        .iter()
        .map(|member| member.as_str().unwrap().to_string())
        .chain([String::new()])
        .collect();
    dirs.into_iter().map(|dir| root().join(dir).join("Cargo.toml"))
}

/// Parses a manifest.
pub fn manifest(path: &Path) -> toml::Table {
    std::fs::read_to_string(path).unwrap().parse().unwrap()
}

/// The text of a file, given its path from the root.
pub fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}
