//! Writes the audit log on a dedicated thread, which buffers lines and syncs once per second.
//!
//! Requests do not wait for the log. If the writer falls behind or the disk fails, lines are dropped, and the
//! next line written records how many.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::{HASH_PREFIX, HASH_SUFFIX, chain_hash, list_files, split_hash};

/// The target of this module's log events. Operators' log filters name it, so it must not change.
const LOG_TARGET: &str = "quorate::audit::log";
/// Maximum number of queued lines. Further lines are dropped.
const QUEUE_LINES_MAX: usize = 16_384;
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Rotation and retention limits.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Size at which a new file is started.
    pub file_bytes: u64,
    /// Number of files to keep. The oldest are removed.
    pub files: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits { file_bytes: 64 << 20, files: 64 }
    }
}

/// A node's audit log. Dropping it writes the queued lines.
#[derive(Debug)]
pub struct AuditLog {
    lines: Option<SyncSender<String>>,
    lost: Arc<AtomicU64>,
    writer: Option<JoinHandle<()>>,
}

impl AuditLog {
    /// Continues the log in a directory, starting a new file.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or read, or the new file cannot be written for
    /// another reason than a full disk.
    pub fn open(dir: &Path, limits: Limits) -> io::Result<AuditLog> {
        quorate_client::private_files::create_dir_all(dir)?;
        let (number, hash) = last_line(dir)?;
        let lost = Arc::new(AtomicU64::new(0));
        let mut writer = Writer {
            dir: dir.to_owned(),
            limits,
            number,
            hash,
            file: None,
            bytes: 0,
            lost: Arc::clone(&lost),
        };
        match writer.begin_file() {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => writer.file = None,
            result => result?,
        }
        let (lines, queue) = mpsc::sync_channel(QUEUE_LINES_MAX);
        let writer = std::thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || writer.run(&queue))?;
        Ok(AuditLog { lines: Some(lines), lost, writer: Some(writer) })
    }

    /// Queues a line, which must be a JSON object with at least one field.
    pub fn write(&self, object: String) {
        let sent = self.lines.as_ref().map(|lines| lines.try_send(object));
        if !matches!(sent, Some(Ok(()))) {
            count_lost(&self.lost, 1);
        }
    }
}

impl quorate_gateway::AuditSink for AuditLog {
    fn write(&self, line: String) {
        AuditLog::write(self, line);
    }
}

impl Drop for AuditLog {
    fn drop(&mut self) {
        self.lines = None;
        if let Some(writer) = self.writer.take() {
            // A panic was already reported by the thread.
            let _ = writer.join();
        }
    }
}

fn count_lost(lost: &AtomicU64, lines: u64) {
    lost.fetch_add(lines, Ordering::Relaxed);
    metrics::counter!("quorate_audit_lost_total").increment(lines);
}

/// The number and hash of the last complete line, or 0 and an empty hash if there is none.
fn last_line(dir: &Path) -> io::Result<(u64, String)> {
    for file in list_files(dir)?.into_iter().rev() {
        let text = fs::read(&file)?;
        let text = String::from_utf8_lossy(&text);
        let whole = text.lines().rev().find_map(|line| {
            let value: serde_json::Value = serde_json::from_str(line).ok()?;
            let (_, hash) = split_hash(line)?;
            Some((value.get("line")?.as_u64()?, hash.to_owned()))
        });
        if let Some(found) = whole {
            return Ok(found);
        }
    }
    Ok((0, String::new()))
}

struct Writer {
    dir: PathBuf,
    limits: Limits,
    /// The number of the last line.
    number: u64,
    hash: String,
    file: Option<BufWriter<File>>,
    bytes: u64,
    lost: Arc<AtomicU64>,
}

impl Writer {
    fn run(mut self, queue: &Receiver<String>) {
        let mut synced = Instant::now();
        let mut is_dirty = false;
        loop {
            let timeout = SYNC_INTERVAL.saturating_sub(synced.elapsed());
            let line = queue.recv_timeout(timeout);
            let is_closed = matches!(line, Err(RecvTimeoutError::Disconnected));
            if let Ok(line) = line {
                is_dirty = true;
                if let Err(error) = self.add(&line) {
                    tracing::error!(target: LOG_TARGET, %error, "failed to write the audit log");
                    count_lost(&self.lost, 1);
                    // The next line starts a new file, if there is disk space by then.
                    self.file = None;
                }
            }
            if is_closed || synced.elapsed() >= SYNC_INTERVAL {
                if std::mem::take(&mut is_dirty)
                    && let Err(error) = self.sync()
                {
                    tracing::error!(target: LOG_TARGET, %error, "failed to sync the audit log");
                }
                synced = Instant::now();
            }
            if is_closed {
                return;
            }
        }
    }

    /// Starts a new file, whose first line holds the last hash of the previous file.
    fn begin_file(&mut self) -> io::Result<()> {
        self.sync()?;
        let name = format!("audit-{:012}.jsonl", self.number + 1);
        let path = self.dir.join(name);
        let file = fs::OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
        self.file = Some(BufWriter::new(file));
        self.bytes = 0;
        let header = format!("{{\"call\":\"begin\",\"previous\":\"{}\"}}", self.hash);
        self.append(&header)?;
        self.sync()?;
        let files = list_files(&self.dir)?;
        for old in &files[..files.len().saturating_sub(self.limits.files)] {
            fs::remove_file(old)?;
        }
        Ok(())
    }

    fn add(&mut self, object: &str) -> io::Result<()> {
        if self.file.is_none() || self.bytes >= self.limits.file_bytes {
            self.begin_file()?;
        }
        let lost = self.lost.swap(0, Ordering::Relaxed);
        let written = if lost > 0 {
            self.append(&format!("{{\"call\":\"lost\",\"lines\":{lost}}}"))
        } else {
            Ok(())
        };
        let written = written.and_then(|()| self.append(object));
        if written.is_err() {
            self.lost.fetch_add(lost, Ordering::Relaxed);
        }
        written
    }

    fn append(&mut self, object: &str) -> io::Result<()> {
        let Some(file) = &mut self.file else {
            return Err(io::Error::other("no audit log file is open"));
        };
        let fields = object.strip_suffix('}').unwrap_or(object);
        let number = self.number + 1;
        let line = format!("{fields},\"line\":{number}");
        let hash = chain_hash(&self.hash, &line);
        let line = format!("{line}{HASH_PREFIX}{hash}{HASH_SUFFIX}\n");
        file.write_all(line.as_bytes())?;
        self.bytes += line.len() as u64;
        (self.number, self.hash) = (number, hash);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let Some(file) = &mut self.file else {
            return Ok(());
        };
        file.flush()?;
        file.get_ref().sync_data()
    }
}
