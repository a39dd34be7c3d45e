//! Finds the browser for tests of web pages: `QUORATE_CHROMIUM`, or Chromium in PATH.

use std::path::PathBuf;

const PROGRAMS: [&str; 3] = ["chromium", "chromium-browser", "google-chrome"];

/// Returns the path of the browser. Panics if there is none.
pub fn chromium() -> PathBuf {
    if let Some(named) = std::env::var_os("QUORATE_CHROMIUM") {
        let named = PathBuf::from(named);
        assert!(named.is_file(), "{} does not exist", named.display());
        return named;
    }
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    let dirs: Vec<PathBuf> = std::env::split_paths(&dirs).collect();
    let programs = PROGRAMS.iter().flat_map(|name| {
        let dirs = dirs.iter();
        dirs.map(move |dir| dir.join(name))
    });
    let found = programs.into_iter().find(|path| path.is_file());
    found.expect("this test needs Chromium (Debian: chromium) in PATH, or QUORATE_CHROMIUM")
}
