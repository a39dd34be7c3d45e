//! Verifies the integrity of an audit log.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::{chain_hash, list_files, split_hash};

/// The result of verifying a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The number of files read.
    pub files: usize,
    /// The number of complete lines.
    pub lines: u64,
    /// The number of the first line. Earlier lines were removed with old files.
    pub first: u64,
    /// The number of lines that the node reported as lost.
    pub lost: u64,
    /// The first missing or modified line, if any.
    pub problem: Option<Problem>,
}

/// A position at which the log was modified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The path of the affected file.
    pub file: PathBuf,
    /// The line number within the file, starting at 1.
    pub line: usize,
    /// A description of the problem.
    pub description: String,
}

/// Verifies all files in a directory. A file's last line may be incomplete after a crash, which is allowed.
///
/// # Errors
/// Fails if the directory or a file cannot be read.
pub fn check(dir: &Path) -> io::Result<Report> {
    let mut report = Report::default();
    let mut last: Option<(u64, String)> = None;
    for file in list_files(dir)? {
        report.files += 1;
        let text = fs::read(&file)?;
        let text = String::from_utf8_lossy(&text);
        for (index, line) in text.split_inclusive('\n').enumerate() {
            let Some(line) = line.strip_suffix('\n') else {
                break;
            };
            match verify_line(last.as_ref(), line, index == 0) {
                Ok((number, hash, lost)) => {
                    if last.is_none() {
                        report.first = number;
                    }
                    report.lines += 1;
                    report.lost += lost;
                    last = Some((number, hash));
                }
                Err(description) => {
                    let line = index + 1;
                    report.problem = Some(Problem { file, line, description });
                    return Ok(report);
                }
            }
        }
    }
    Ok(report)
}

/// Verifies that a line follows the previous one, and returns its number, hash and count of lost lines.
fn verify_line(
    last: Option<&(u64, String)>,
    line: &str,
    begins_file: bool,
) -> Result<(u64, String, u64), String> {
    let value: Value = serde_json::from_str(line).map_err(|_| "not a JSON object".to_owned())?;
    let (text, hash) = split_hash(line).ok_or("missing hash")?;
    let number = value.get("line").and_then(Value::as_u64);
    let number = number.ok_or("missing line number")?;
    let previous = value.get("previous").and_then(Value::as_str);
    let previous_hash = match (last, previous.filter(|_| begins_file)) {
        (Some((last, _)), _) if number != last + 1 => {
            return Err(format!("line {number} follows line {last}"));
        }
        (Some((_, last)), Some(previous)) if previous != last => {
            return Err("does not continue the previous file".to_owned());
        }
        (Some((_, last)), _) => last,
        (None, Some(previous)) => previous,
        (None, None) => return Err("the start of the file is missing".to_owned()),
    };
    if chain_hash(previous_hash, text) != hash {
        return Err("hash mismatch: the line was changed or moved".to_owned());
    }
    let is_lost = value.get("call").and_then(Value::as_str) == Some("lost");
    let lost = value.get("lines").and_then(Value::as_u64);
    let lost = lost.filter(|_| is_lost).unwrap_or(0);
    Ok((number, hash.to_owned(), lost))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::super::log::{AuditLog, Limits};
    use super::*;

    fn write(dir: &Path, lines: std::ops::Range<u32>, limits: Limits) {
        let log = AuditLog::open(dir, limits).unwrap();
        for number in lines {
            log.write(format!("{{\"call\":\"put\",\"n\":{number}}}"));
        }
    }

    #[test]
    fn log_verifies_across_restarts_and_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let limits = Limits { file_bytes: 1_000, files: 4 };
        write(dir.path(), 0..3, limits);
        write(dir.path(), 3..20, limits);
        let report = check(dir.path()).unwrap();
        assert_eq!(report.problem, None);
        assert_eq!((report.first, report.lost), (1, 0));
        assert_eq!(report.lines, 20 + report.files as u64);
        assert!((3..=4).contains(&report.files), "{report:?}");
        // The oldest files are removed, and the rest is still intact.
        write(dir.path(), 20..60, limits);
        let report = check(dir.path()).unwrap();
        assert_eq!((report.problem, report.files), (None, 4));
        assert!(report.first > 20);
    }

    #[test]
    fn removed_or_changed_line_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 0..5, Limits::default());
        write(dir.path(), 5..10, Limits::default());
        let files = list_files(dir.path()).unwrap();
        let whole = fs::read_to_string(&files[0]).unwrap();
        let lines: Vec<&str> = whole.split_inclusive('\n').collect();
        let damaged = |text: String| {
            fs::write(&files[0], text).unwrap();
            let problem = check(dir.path()).unwrap().problem.unwrap();
            (files.iter().position(|file| *file == problem.file), problem.line)
        };
        let without = |removed: usize| {
            let kept = lines.iter().enumerate().filter(|(index, _)| *index != removed);
            kept.map(|(_, line)| *line).collect::<String>()
        };
        assert_eq!(damaged(without(0)), (Some(0), 1));
        assert_eq!(damaged(without(2)), (Some(0), 3));
        assert_eq!(damaged(without(5)), (Some(1), 1), "the last of a file");
        assert_eq!(damaged(whole.replace("\"n\":3", "\"n\":4")), (Some(0), 5));
        // A crash truncated a line that was never synced.
        fs::write(&files[0], format!("{whole}{{\"call\":\"pu")).unwrap();
        assert_eq!(check(dir.path()).unwrap().problem, None);
    }
}
