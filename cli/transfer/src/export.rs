//! Exports the pages of one snapshot, writing them on a separate thread.
//!
//! `target` implements the destination, and the caller provides the stream of rows.

use bytes::Bytes;
use futures::{Stream, StreamExt};
use quorate_client::ClientError;
use quorate_types::Revision;
use quorate_types::config_keys::is_instance_key;
use tokio::sync::mpsc;

use super::Observer;
use super::content::Content;
use super::error::TransferError;
use super::path::{self, KeyPathError};

/// Maximum entries per chunk. Each side of the channel also holds about a page of data.
const CHUNK_ENTRIES: usize = 4096;
/// A chunk is sent once its values reach this size.
const CHUNK_BYTES: u64 = 4 << 20;
/// Maximum number of chunks queued for the disk.
const CHUNKS_AHEAD_MAX: usize = 2;

/// The result of an export.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExportSummary {
    /// The number of keys written.
    pub keys: u64,
    /// The total size of their values.
    pub bytes: u64,
    /// The number of keys whose siblings or TTL could not be stored in a file.
    pub left_out: u64,
    /// The number of values that were omitted because their lease is in a linked cluster.
    pub linked_values: u64,
}

/// A key and its full content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The full key, including any prefix.
    pub key: Bytes,
    /// The key's values, or its counter, set or map.
    pub content: Content,
    /// The revision of the last write, or zero if no write is committed to a log.
    pub revision: Revision,
    /// The number of values that `content` omits because their lease is in a linked cluster. It may have none left.
    pub linked_values: u64,
}

/// A destination for rows, which is written on a separate thread.
pub trait Sink: Send + 'static {
    /// The result of closing the sink.
    type Output: Send + 'static;
    /// Writes one key. The inner result holds an error for this key only, or a note on omitted content.
    ///
    /// # Errors
    ///
    /// [`TransferError::File`] on I/O errors.
    fn write(&mut self, row: &Row) -> Result<Result<Option<String>, KeyPathError>, TransferError>;
    /// Finishes the sink after the last row.
    ///
    /// # Errors
    ///
    /// [`TransferError::File`] on I/O errors.
    fn close(self) -> Result<Self::Output, TransferError>;
}

/// Maximum number of rejected or incomplete keys to report by name. The rest are only counted.
const REPORTED_KEYS_MAX: usize = 100;

type Chunk = Vec<Row>;

/// Writes all rows of a stream into `target`, and finishes it. Only with `allow_incomplete` may it omit content that
/// the target cannot hold.
///
/// # Errors
///
/// [`TransferError`], in which case the target leaves nothing behind. Keys that cannot be written as files
/// are first reported to the observer.
pub async fn export<S: Sink>(
    mut target: S,
    rows: impl Stream<Item = Result<Row, ClientError>>,
    allow_incomplete: bool,
    observer: &mut dyn Observer,
) -> Result<(ExportSummary, S::Output), TransferError> {
    let (chunks, mut receiver) = mpsc::channel::<Chunk>(CHUNKS_AHEAD_MAX);
    let writer = tokio::task::spawn_blocking(move || {
        let (mut refused, mut left_out) =
            (KeyReports::<KeyPathError>::default(), KeyReports::default());
        while let Some(chunk) = receiver.blocking_recv() {
            for row in chunk {
                match target.write(&row)? {
                    Err(reason) => refused.record(&row.key, reason),
                    // An import skips the reports of configuration instances.
                    Ok(Some(detail)) if !is_instance_key(&row.key) => {
                        left_out.record(&row.key, detail)
                    }
                    Ok(_) => {}
                }
            }
        }
        Ok((target, refused, left_out))
    });
    let read = send_chunks(rows, chunks, observer).await;
    let (target, refused, left_out) = writer.await.map_err(|error| {
        let source = std::io::Error::other(error);
        TransferError::file("write", "the export", source)
    })??;
    for (name, problem) in &refused.named {
        observer.failed(name, &problem.to_string());
    }
    for (name, detail) in &left_out.named {
        observer.left_out(name, detail);
    }
    let mut summary = read?;
    summary.left_out = left_out.count;
    if refused.count > 0 {
        return Err(TransferError::KeysNotExportable { count: refused.count });
    }
    if left_out.count > 0 && !allow_incomplete {
        return Err(TransferError::ContentNotExportable { count: left_out.count });
    }
    let done = target.close()?;
    Ok((summary, done))
}

/// A bounded list of keys to report, and their total count.
struct KeyReports<T> {
    count: u64,
    named: Vec<(String, T)>,
}

impl<T> Default for KeyReports<T> {
    fn default() -> Self {
        Self { count: 0, named: Vec::new() }
    }
}

impl<T> KeyReports<T> {
    fn record(&mut self, key: &[u8], detail: T) {
        self.count += 1;
        if self.named.len() < REPORTED_KEYS_MAX {
            self.named.push((path::display_key(key), detail));
        }
    }
}

/// Sends rows to the writer. Returns early if the writer has stopped, whose error then takes precedence.
async fn send_chunks(
    rows: impl Stream<Item = Result<Row, ClientError>>,
    chunks: mpsc::Sender<Chunk>,
    observer: &mut dyn Observer,
) -> Result<ExportSummary, TransferError> {
    let mut rows = std::pin::pin!(rows);
    let mut summary = ExportSummary::default();
    let mut chunk = Chunk::new();
    let mut chunk_bytes = 0;
    let mut last = String::from("the first key");
    while let Some(row) = rows.next().await {
        let row = row.map_err(|source| TransferError::Stopped { name: last.clone(), source })?;
        summary.linked_values += row.linked_values;
        if matches!(&row.content, Content::Values(values) if values.is_empty()) {
            continue;
        }
        let bytes = row.content.size_bytes();
        summary.keys += 1;
        summary.bytes += bytes;
        chunk_bytes += bytes;
        chunk.push(row);
        if chunk.len() >= CHUNK_ENTRIES || chunk_bytes >= CHUNK_BYTES {
            last = chunk.last().map_or(last, |row| path::display_key(&row.key));
            observer.on_progress(chunk.len() as u64, chunk_bytes);
            chunk_bytes = 0;
            if chunks.send(std::mem::take(&mut chunk)).await.is_err() {
                return Ok(summary);
            }
        }
    }
    observer.on_progress(chunk.len() as u64, chunk_bytes);
    // If the writer has stopped, it returns its own error.
    let _ = chunks.send(chunk).await;
    Ok(summary)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::super::content::StoredValue;
    use super::super::{SkipKind, Target};
    use super::*;
    use quorate_types::{FieldError, Timestamp};

    #[derive(Default)]
    struct RecordingObserver(Vec<String>);

    impl Observer for RecordingObserver {
        fn skipped(&mut self, _kind: SkipKind, _name: &str) {}

        fn left_out(&mut self, name: &str, detail: &str) {
            self.0.push(format!("{name}: left out: {detail}"));
        }

        fn failed(&mut self, name: &str, problem: &str) {
            self.0.push(format!("{name}: {problem}"));
        }

        fn on_progress(&mut self, _keys: u64, _bytes: u64) {}
    }

    fn entry(key: &str) -> Result<Row, ClientError> {
        Ok(Row {
            key: Bytes::copy_from_slice(key.as_bytes()),
            content: Bytes::from_static(b"value").into(),
            revision: Revision(7),
            linked_values: 0,
        })
    }

    #[tokio::test]
    async fn content_is_omitted_only_on_request() {
        let dir = tempfile::tempdir().unwrap();
        let held = |value: &'static [u8], at: Option<u64>| StoredValue {
            value: Bytes::from_static(value),
            expires_at: at.map(Timestamp),
        };
        let row = |key: &'static str, values| {
            Ok(Row {
                key: Bytes::from_static(key.as_bytes()),
                content: Content::Values(values),
                revision: Revision(7),
                linked_values: 0,
            })
        };
        let rows = || {
            futures::stream::iter([
                row("goes", vec![held(b"1", Some(7))]),
                row("stays", vec![held(b"1", None)]),
                row("two", vec![held(b"1", None), held(b"2", None)]),
            ])
        };
        let mut observer = RecordingObserver::default();
        let target = Target::create(&dir.path().join("out"), b"").unwrap();
        let refused = export(target, rows(), false, &mut RecordingObserver::default()).await;
        assert!(matches!(refused, Err(TransferError::ContentNotExportable { count: 2 })));
        let target = Target::create(&dir.path().join("out"), b"").unwrap();
        let (summary, ()) = export(target, rows(), true, &mut observer).await.unwrap();
        assert_eq!((summary.keys, summary.left_out), (3, 2));
        assert!(observer.0[0].starts_with("goes: left out: "), "{:?}", observer.0);
        assert!(observer.0[1].starts_with("two: left out: "), "{:?}", observer.0);
        let target = Target::create(&dir.path().join("out.jsonl"), b"").unwrap();
        let (summary, ()) =
            export(target, rows(), false, &mut RecordingObserver::default()).await.unwrap();
        assert_eq!((summary.keys, summary.left_out), (3, 0));
    }

    #[tokio::test]
    async fn all_keys_become_files() {
        let dir = tempfile::tempdir().unwrap();
        let wanted = dir.path().join("out");
        let target = Target::create(&wanted, b"").unwrap();
        let keys: Vec<_> = (0..1000).map(|n| entry(&format!("d{}/{n}", n % 7))).collect();
        let (summary, ()) =
            export(target, futures::stream::iter(keys), false, &mut RecordingObserver::default())
                .await
                .unwrap();
        assert_eq!((summary.keys, summary.bytes), (1000, 5000));
        assert_eq!(std::fs::read(wanted.join("d6/6")).unwrap(), b"value");
    }

    #[tokio::test]
    async fn unexportable_keys_are_reported_and_abort_export() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::create(&dir.path().join("out"), b"").unwrap();
        let keys = ["../up", "a", "a/b", "ok"].map(entry);
        let mut observer = RecordingObserver::default();
        let error =
            export(target, futures::stream::iter(keys), false, &mut observer).await.unwrap_err();
        assert!(matches!(error, TransferError::KeysNotExportable { count: 2 }));
        assert!(observer.0[0].starts_with("../up: "), "{:?}", observer.0);
        assert!(observer.0[1].starts_with("a/b: "), "{:?}", observer.0);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn a_lost_cluster_in_the_middle_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::create(&dir.path().join("out.jsonl"), b"").unwrap();
        let broken = Err(ClientError::Invalid(FieldError::new("page_token", "old")));
        let result = export(
            target,
            futures::stream::iter([entry("a"), broken]),
            false,
            &mut RecordingObserver::default(),
        )
        .await;
        assert!(matches!(result, Err(TransferError::Stopped { .. })));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
