//! Finds a browser to render pages in tests. If QUORATE_CHROMIUM is set, it is the path of the binary, which
//! must exist.

use std::path::PathBuf;

const PROGRAMS: [&str; 3] = ["chromium", "chromium-browser", "google-chrome"];

/// Returns the browser's path. If there is none, prints that the test is skipped.
pub fn chromium(page: &str) -> Option<PathBuf> {
    if let Some(named) = std::env::var_os("QUORATE_CHROMIUM") {
        let named = PathBuf::from(named);
        assert!(named.is_file(), "{} does not exist", named.display());
        return Some(named);
    }
    let folders = std::env::var_os("PATH").unwrap_or_default();
    let folders: Vec<PathBuf> = std::env::split_paths(&folders).collect();
    let programs = PROGRAMS.iter().flat_map(|name| {
        let folders = folders.iter();
        folders.map(move |folder| folder.join(name))
    });
    let found = programs.into_iter().find(|path| path.is_file());
    if found.is_none() {
        eprintln!("SKIPPED: Chromium not found, cannot render {page} (Debian: chromium)");
    }
    found
}
