//! Quotes the output of nodes and clients in errors and reports.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

/// The file in a run's directory that receives the standard error of an adapter's clients.
pub(crate) const CLIENT_LOG: &str = "client.log";
const TAIL_BYTES: u64 = 2 << 10;
const TAIL_LINES: usize = 12;

/// The last `bytes` of a file.
pub(crate) fn read_end(path: &Path, bytes: u64) -> io::Result<Vec<u8>> {
    let (mut file, mut end) = (File::open(path)?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(bytes)))?;
    file.take(bytes).read_to_end(&mut end).map(|_| end)
}

/// A log's path and last lines, each preceded by a line break. Empty if the log is empty or missing.
pub(crate) fn tail(dir: &Path, name: &str) -> String {
    let path = dir.join(name);
    let end = read_end(&path, TAIL_BYTES).unwrap_or_default();
    let quote = |line: &str| format!("\n  | {}", line.replace(char::is_control, " "));
    let mut lines: Vec<String> = String::from_utf8_lossy(&end).lines().map(quote).collect();
    lines.dedup();
    match &lines[lines.len().saturating_sub(TAIL_LINES)..] {
        [] => String::new(),
        last => format!("\n{} ends with:{}", path.display(), last.concat()),
    }
}
