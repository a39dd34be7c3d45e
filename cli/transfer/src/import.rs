//! Imports keys concurrently, comparing each with the stored content and writing only the differences.
//!
//! `source` reads the input, and the `Store` sends the requests.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_client::ClientError;
use quorate_client::config::ConfigPrefix;
use quorate_types::{Effect, Reason, Timestamp};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::Observer;
use super::batch::{BATCH_INITIAL_KEYS, next_batch_keys};
use super::configurations::{Backlog, is_transient};
use super::content::{Content, Write};
use super::error::{TransferError, is_final};
use super::source::{self, ImportOptions, Item, SkipKind, SourceEvent};

/// Maximum number of keys compared or written concurrently outside of batches.
const IMPORT_IN_FLIGHT_MAX: usize = 256;
/// Maximum number of concurrent batches. More would time out on a busy cluster.
const BATCHES_IN_FLIGHT_MAX: usize = 2;

/// The outcome for each key of a batch, or `None` if the key must be imported individually.
pub(super) type BatchOutcomes = Vec<Option<KeyOutcome>>;

/// The store that an import reads and writes.
pub trait Store {
    /// Reads a key's content at a level that sees an earlier import of `wanted`, or `None` if it is absent.
    fn get(
        &self,
        key: Bytes,
        wanted: &Content,
    ) -> impl Future<Output = Result<Option<Content>, ClientError>>;
    /// Applies one of the writes that lead to `wanted`.
    fn write(
        &self,
        key: Bytes,
        write: Write,
        wanted: &Content,
    ) -> impl Future<Output = Result<(), ClientError>>;
    /// The cluster's current time.
    fn now(&self) -> Timestamp;
    /// Whether keys written without a TTL expire by default.
    fn all_expire(&self) -> bool;
    /// Whether [`Store::import_batch`] can import any keys.
    fn has_batches(&self) -> bool {
        false
    }
    /// The prefixes that have steps or running instances.
    fn configurations(&self) -> impl Future<Output = Vec<ConfigPrefix>> {
        std::future::ready(Vec::new())
    }
    /// Imports those of the keys that can share requests, optionally in one transaction.
    fn import_batch(
        &self,
        items: &[(&Bytes, &Content)],
        _is_atomic: bool,
    ) -> impl Future<Output = Result<BatchOutcomes, ClientError>> {
        std::future::ready(Ok(vec![None; items.len()]))
    }
}

/// The result of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImportSummary {
    /// The number of keys written.
    pub written: u64,
    /// The number of keys that already had their value.
    pub unchanged: u64,
    /// The number of skipped items, by kind.
    pub skipped: BTreeMap<SkipKind, u64>,
    /// The number of files or lines that failed.
    pub failed: u64,
    /// The total size of the values written.
    pub bytes_written: u64,
    /// Whether the import was stopped before the end of the input.
    pub interrupted: bool,
}

/// The outcome for one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyOutcome {
    /// The key was written. Holds the size of its values.
    Written(u64),
    /// The key already had this content. Holds the size of its values.
    Unchanged(u64),
    /// All of the key's values have expired.
    Expired,
}

/// Imports until the input ends, `stop` completes, or a cluster error occurs.
///
/// The summary covers the completed work, even if an error ended the import early.
pub async fn import<S: Store>(
    store: &S,
    options: ImportOptions,
    observer: &mut dyn Observer,
    stop: impl Future<Output = ()>,
) -> (ImportSummary, Result<(), TransferError>) {
    let mut summary = ImportSummary::default();
    let mut stop = pin!(stop);
    // Opening a table reads all of it.
    let opening = tokio::task::spawn_blocking(|| source::open(options));
    let opened = tokio::select! {
        opened = opening => opened.expect("opening the source does not panic"),
        () = &mut stop => Err(TransferError::Interrupted),
    };
    summary.interrupted = matches!(opened, Err(TransferError::Interrupted));
    let mut events = match opened {
        Ok(events) => events,
        Err(error) => return (summary, Err(error)),
    };
    let (mut batch_keys, in_flight_max) = if store.has_batches() {
        (BATCH_INITIAL_KEYS, BATCHES_IN_FLIGHT_MAX)
    } else {
        (1, IMPORT_IN_FLIGHT_MAX)
    };
    let (slots, mut received) = (Semaphore::new(IMPORT_IN_FLIGHT_MAX), Vec::new());
    let mut in_flight = FuturesUnordered::new();
    let mut open = true;
    let mut fatal_error = None;
    let mut backlog = Backlog::default();
    for prefix in store.configurations().await {
        backlog.add_configuration(&prefix);
    }
    loop {
        while open && in_flight.len() < in_flight_max && !backlog.ready.is_empty() {
            let count = batch_keys.min(backlog.ready.len());
            in_flight.push(timed_transfer(store, backlog.ready.drain(..count).collect(), &slots));
        }
        if !open && in_flight.is_empty() {
            break;
        }
        tokio::select! {
            biased;
            () = &mut stop, if open => {
                summary.interrupted = true;
                open = false;
            }
            Some((results, next_keys)) = in_flight.next(), if !in_flight.is_empty() => {
                if store.has_batches() {
                    batch_keys = next_keys;
                }
                for (name, result) in results {
                    if let Err(error) = record_outcome(&mut summary, observer, name, result) {
                        open = false;
                        fatal_error.get_or_insert(error);
                    }
                }
            }
            count = events.recv_many(&mut received, batch_keys), if open && in_flight.len() < in_flight_max => {
                open = count > 0;
                for event in received.drain(..) {
                    if let Some(item) = item_of(event, &mut summary, observer) {
                        backlog.push(item, observer);
                    }
                }
            }
        }
    }
    if fatal_error.is_none() && !summary.interrupted {
        tokio::select! {
            biased;
            done = import_configurations(store, backlog, &slots, &mut summary, observer) => fatal_error = done.err(),
            () = &mut stop => summary.interrupted = true,
        }
    }
    let result = final_result(&summary, fatal_error);
    (summary, result)
}

/// Writes each configuration in one transaction, and then, if no key has failed, the heads of their histories.
async fn import_configurations<S: Store>(
    store: &S,
    mut backlog: Backlog,
    slots: &Semaphore,
    summary: &mut ImportSummary,
    observer: &mut dyn Observer,
) -> Result<(), TransferError> {
    while let Some(items) = backlog.pop_configuration() {
        for (name, result) in transfer(store, items, slots, true).await {
            record_outcome(summary, observer, name, result)?;
        }
    }
    let is_complete = summary.failed == 0;
    for head in backlog.heads {
        if is_complete {
            let result = import_key(store, head.key, head.content).await;
            record_outcome(summary, observer, head.name, result)?;
        } else {
            let problem = "not imported, because its bundle may be incomplete; fix the other errors, and import again";
            record_failure(summary, observer, &head.name, problem);
        }
    }
    Ok(())
}

fn final_result(
    summary: &ImportSummary,
    fatal_error: Option<TransferError>,
) -> Result<(), TransferError> {
    match fatal_error {
        Some(error) => Err(error),
        None if summary.interrupted => Err(TransferError::Interrupted),
        None if summary.failed > 0 => Err(TransferError::Incomplete {
            failed: summary.failed,
            imported: summary.written + summary.unchanged,
        }),
        None => Ok(()),
    }
}

/// Returns the event's item, or reports an event of another kind.
fn item_of(
    event: SourceEvent,
    summary: &mut ImportSummary,
    observer: &mut dyn Observer,
) -> Option<Item> {
    match event {
        SourceEvent::Item(item) if is_transient(&item) => {
            *summary.skipped.entry(SkipKind::Transient).or_default() += 1;
            observer.on_progress(1, 0);
        }
        SourceEvent::Item(item) => return Some(item),
        SourceEvent::Skipped { kind, name } => {
            *summary.skipped.entry(kind).or_default() += 1;
            observer.skipped(kind, &name);
        }
        SourceEvent::Failed { name, problem } => record_failure(summary, observer, &name, &problem),
        SourceEvent::LeftOut { name, detail } => observer.left_out(&name, &detail),
        SourceEvent::Notice(text) => observer.notice(&text),
    }
    None
}

/// Runs [`transfer`], and also returns the key limit of the next batch.
async fn timed_transfer<S: Store>(
    store: &S,
    items: Vec<Item>,
    slots: &Semaphore,
) -> (Vec<(String, Result<KeyOutcome, ClientError>)>, usize) {
    let item_bytes = |item: &Item| item.key.len() + item.content.size_bytes() as usize;
    let (keys, size_bytes) = (items.len(), items.iter().map(item_bytes).sum());
    let started = Instant::now();
    let results = transfer(store, items, slots, false).await;
    (results, next_batch_keys(keys, size_bytes, started.elapsed()))
}

/// Imports items as a batch, and the rest individually, each in one of `slots`. Returns results by name.
async fn transfer<S: Store>(
    store: &S,
    items: Vec<Item>,
    slots: &Semaphore,
    is_atomic: bool,
) -> Vec<(String, Result<KeyOutcome, ClientError>)> {
    let batch: Vec<_> = items.iter().map(|item| (&item.key, &item.content)).collect();
    let outcomes = match store.import_batch(&batch, is_atomic).await {
        Ok(outcomes) => outcomes,
        // One invalid key fails the whole batch.
        Err(error) if is_final(&error) => vec![None; items.len()],
        Err(error) => {
            return items.into_iter().map(|item| (item.name, Err(error.clone()))).collect();
        }
    };
    let (mut results, mut individual) = (Vec::new(), FuturesUnordered::new());
    for (item, outcome) in items.into_iter().zip(outcomes) {
        match outcome {
            Some(outcome) => results.push((item.name, Ok(outcome))),
            None => individual.push(async move {
                let _slot = slots.acquire().await.ok()?;
                let result = import_key(store, item.key, item.content).await;
                drop(item.permit);
                if result.as_ref().is_err_and(is_fatal) {
                    // The import ends, so the waiting keys need not time out in turn.
                    slots.close();
                }
                Some((item.name, result))
            }),
        }
    }
    while let Some(result) = individual.next().await {
        results.extend(result);
    }
    results
}

/// Sets a key to `content`, excluding expired values, regardless of its current content.
///
/// # Errors
///
/// Any error of the store. Some writes may have been applied; repeating the call applies the rest.
pub async fn import_key<S: Store>(
    store: &S,
    key: Bytes,
    content: Content,
) -> Result<KeyOutcome, ClientError> {
    let Some(content) = content.without_expired(store.now()) else {
        return Ok(KeyOutcome::Expired);
    };
    let size_bytes = content.size_bytes();
    let present = store.get(key.clone(), &content).await?;
    let writes = content.writes_from(present.as_ref(), store.all_expire());
    if writes.is_empty() {
        return Ok(KeyOutcome::Unchanged(size_bytes));
    }
    for write in writes {
        store.write(key.clone(), write, &content).await?;
    }
    Ok(KeyOutcome::Written(size_bytes))
}

/// Records the outcome for one key. An error that would also affect the next key ends the import.
fn record_outcome(
    summary: &mut ImportSummary,
    observer: &mut dyn Observer,
    name: String,
    result: Result<KeyOutcome, ClientError>,
) -> Result<(), TransferError> {
    match result {
        Ok(KeyOutcome::Written(bytes)) => {
            summary.written += 1;
            summary.bytes_written += bytes;
            observer.on_progress(1, bytes);
        }
        Ok(KeyOutcome::Unchanged(bytes)) => {
            summary.unchanged += 1;
            observer.on_progress(1, bytes);
        }
        Ok(KeyOutcome::Expired) => {
            *summary.skipped.entry(SkipKind::Expired).or_default() += 1;
            observer.on_progress(1, 0);
            observer.skipped(SkipKind::Expired, &name);
        }
        Err(source) if is_fatal(&source) => {
            return Err(TransferError::Stopped { name, source });
        }
        Err(error) => {
            record_failure(summary, observer, &name, &error.to_string());
        }
    }
    Ok(())
}

/// Whether an error concerns the cluster or the keyspace rather than a single key.
fn is_fatal(error: &ClientError) -> bool {
    match error.reason() {
        // An invalid key or value was rejected on every attempt.
        Some(
            Reason::KeyEmpty
            | Reason::KeyTooLong
            | Reason::ValueTooLong
            | Reason::SchemaViolated
            | Reason::FieldInvalid,
        ) => false,
        Some(
            Reason::KeyspaceNotFound
            | Reason::LevelNotServed
            | Reason::NotImplemented
            | Reason::PolicyMismatch
            | Reason::QuotaExceeded
            | Reason::DiskFull,
        ) => true,
        Some(_) | None => error.effect() == Effect::Unknown || error.is_retryable(),
    }
}

fn record_failure(
    summary: &mut ImportSummary,
    observer: &mut dyn Observer,
    name: &str,
    problem: &str,
) {
    summary.failed += 1;
    observer.on_progress(1, 0);
    observer.failed(name, problem);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::cell::RefCell;
    use std::collections::HashMap;
    use std::os::unix::fs::symlink;
    use std::path::Path;

    use quorate_types::FieldError;

    use super::*;

    /// An in-memory store that rejects values over a limit.
    #[derive(Default)]
    struct Memory {
        values: RefCell<HashMap<Bytes, Bytes>>,
        puts: RefCell<u64>,
    }

    const MEMORY_VALUE_MAX_BYTES: usize = 100;

    impl Store for Memory {
        async fn get(&self, key: Bytes, _: &Content) -> Result<Option<Content>, ClientError> {
            Ok(self.values.borrow().get(&key).cloned().map(Content::from))
        }

        async fn write(&self, key: Bytes, write: Write, _: &Content) -> Result<(), ClientError> {
            let value = match write {
                Write::Put { stored: held, .. } => held.value,
                other @ (Write::Change { .. } | Write::Delete) => panic!("{other:?}"),
            };
            if value.len() > MEMORY_VALUE_MAX_BYTES {
                let problem = format!("at most {MEMORY_VALUE_MAX_BYTES} bytes");
                return Err(ClientError::Invalid(FieldError::new("value", problem)));
            }
            *self.puts.borrow_mut() += 1;
            self.values.borrow_mut().insert(key, value);
            Ok(())
        }

        fn now(&self) -> Timestamp {
            Timestamp::from_millis(1_700_000_000_000)
        }

        fn all_expire(&self) -> bool {
            false
        }
    }

    #[derive(Default)]
    struct RecordingObserver {
        failed: Vec<(String, String)>,
        skipped: Vec<(SkipKind, String)>,
        keys: u64,
    }

    impl Observer for RecordingObserver {
        fn skipped(&mut self, kind: SkipKind, name: &str) {
            self.skipped.push((kind, name.to_owned()));
        }

        fn left_out(&mut self, name: &str, detail: &str) {
            self.failed(name, detail);
        }

        fn failed(&mut self, name: &str, problem: &str) {
            self.failed.push((name.to_owned(), problem.to_owned()));
        }

        fn on_progress(&mut self, keys: u64, _bytes: u64) {
            self.keys += keys;
        }
    }

    async fn run(store: &Memory, path: &Path, prefix: &str) -> (ImportSummary, RecordingObserver) {
        let options = ImportOptions {
            records: Default::default(),
            input: path.into(),
            prefix: Bytes::copy_from_slice(prefix.as_bytes()),
            follow_links: false,
        };
        let mut observer = RecordingObserver::default();
        let (summary, _) = import(store, options, &mut observer, std::future::pending()).await;
        (summary, observer)
    }

    fn tree() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        std::fs::create_dir_all(at("sub/deep")).unwrap();
        std::fs::create_dir(at("bare")).unwrap();
        std::fs::write(at("sub/deep/größe"), b"12").unwrap();
        std::fs::write(at("sub/with space"), b"x").unwrap();
        std::fs::write(at("empty"), b"").unwrap();
        symlink("empty", at("link")).unwrap();
        dir
    }

    #[tokio::test]
    async fn a_tree_becomes_keys_and_a_second_import_writes_nothing() {
        let (dir, store) = (tree(), Memory::default());
        let (summary, observer) = run(&store, dir.path(), "p/").await;
        assert_eq!((summary.written, summary.unchanged, summary.failed), (3, 0, 0));
        assert_eq!(
            observer.skipped,
            [(SkipKind::EmptyDir, "bare".to_owned()), (SkipKind::SymbolicLink, "link".to_owned()),]
        );
        let mut keys: Vec<Bytes> = store.values.borrow().keys().cloned().collect();
        keys.sort();
        assert_eq!(keys, ["p/empty", "p/sub/deep/größe", "p/sub/with space"]);

        let (again, _) = run(&store, dir.path(), "p/").await;
        assert_eq!((again.written, again.unchanged), (0, 3));
        assert_eq!(*store.puts.borrow(), 3);
    }

    #[tokio::test]
    async fn only_what_differs_is_written() {
        let (dir, store) = (tree(), Memory::default());
        run(&store, dir.path(), "").await;
        std::fs::write(dir.path().join("empty"), b"no more").unwrap();
        let (summary, _) = run(&store, dir.path(), "").await;
        assert_eq!((summary.written, summary.unchanged), (1, 2));
    }

    #[tokio::test]
    async fn failed_file_is_reported_and_import_continues() {
        let (dir, store) = (tree(), Memory::default());
        std::fs::write(dir.path().join("big"), vec![0; 101]).unwrap();
        let (summary, observer) = run(&store, dir.path(), "").await;
        assert_eq!((summary.written, summary.failed), (3, 1));
        assert_eq!(observer.failed[0].0, "big");
        assert!(observer.failed[0].1.contains("at most 100 bytes"));
        assert_eq!(observer.keys, 4);
    }

    #[tokio::test]
    async fn lines_are_imported_and_wrong_ones_named_by_number() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys.jsonl");
        let lines = "{\"key\":\"a\",\"value\":\"1\"}\n\ngarbage\n\
                     {\"key\":\"a\",\"value\":\"2\"}\n{\"key_base64\":\"/w==\",\"value\":\"\"}";
        std::fs::write(&path, lines).unwrap();
        let store = Memory::default();
        let (summary, observer) = run(&store, &path, "").await;
        assert_eq!((summary.written, summary.failed), (2, 2));
        assert!(observer.failed[0].0.ends_with("line 3"), "{:?}", observer.failed);
        assert!(observer.failed[1].0.ends_with("line 4"), "{:?}", observer.failed);
        assert_eq!(store.values.borrow()[&b"a"[..]], "1");
    }

    #[tokio::test]
    async fn a_bundle_gets_its_head_only_with_all_its_keys_however_many() {
        let (dir, store) = (tempfile::tempdir().unwrap(), Memory::default());
        let (path, head) = (dir.path().join("keys.jsonl"), ".quorate/config/prefix/app/head");
        let keys =
            [head.to_owned()].into_iter().chain((0..10_000).map(|index| format!("app/{index}")));
        let lines =
            Vec::from_iter(keys.map(|key| format!(r#"{{"key":"{key}","value":"1"}}"#))).join("\n");
        for (ending, written, has_head) in [("\n{", 10_000, false), ("", 1, true)] {
            std::fs::write(&path, format!("{lines}{ending}")).unwrap();
            assert_eq!(run(&store, &path, "").await.0.written, written);
            assert_eq!(store.values.borrow().contains_key(head.as_bytes()), has_head);
        }
    }

    #[tokio::test]
    async fn only_the_empty_directory_keys_of_consul_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let consul = r#"[{"key":"a/","value":null},{"key":"a/b","value":""},{"key":"c/","flags":0,"value":"dg=="}]"#;
        for (name, text, expected) in [
            ("consul.json", consul, &["a/b", "c/"][..]),
            ("list.json", r#"[{"key":"a/","value":""}]"#, &["a/"]),
            ("own.jsonl", r#"{"key":"a/","value":""}"#, &["a/"]),
        ] {
            let (path, store) = (dir.path().join(name), Memory::default());
            std::fs::write(&path, text).unwrap();
            run(&store, &path, "").await;
            let mut keys: Vec<Bytes> = store.values.borrow().keys().cloned().collect();
            keys.sort();
            assert_eq!(keys, expected);
        }
    }

    #[tokio::test]
    async fn expired_keys_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys.jsonl");
        let lines = "{\"key\":\"old\",\"value\":\"1\",\"expires_at\":1600000000000000}\n\
                     {\"key\":\"new\",\"value\":\"1\",\"expires_at\":1800000000000000}\n";
        std::fs::write(&path, lines).unwrap();
        let store = Memory::default();
        let (summary, observer) = run(&store, &path, "").await;
        assert_eq!((summary.written, summary.failed), (1, 0));
        assert_eq!(observer.skipped.len(), 1);
        assert_eq!(summary.skipped[&SkipKind::Expired], 1);
    }

    /// Uses the layout of a mounted Kubernetes ConfigMap.
    #[tokio::test]
    async fn a_mounted_volume_has_the_keys_that_it_shows() {
        let (dir, store) = (tempfile::tempdir().unwrap(), Memory::default());
        let mount = dir.path().join("etc");
        std::fs::create_dir_all(mount.join("..2026_01_02/sub")).unwrap();
        std::fs::write(mount.join("..2026_01_02/port"), b"8080").unwrap();
        std::fs::write(mount.join("..2026_01_02/sub/file"), b"x").unwrap();
        symlink("..2026_01_02", mount.join("..data")).unwrap();
        symlink("..data/port", mount.join("port")).unwrap();
        symlink("..data/sub", mount.join("sub")).unwrap();
        for (path, prefix) in [(&mount, "a/"), (&dir.path().to_owned(), "b/")] {
            for follow_links in [false, true] {
                let options = ImportOptions {
                    records: Default::default(),
                    input: path.as_path().into(),
                    prefix: Bytes::from_static(prefix.as_bytes()),
                    follow_links,
                };
                let mut observer = RecordingObserver::default();
                import(&store, options, &mut observer, std::future::pending()).await.1.unwrap();
                assert_eq!(observer.skipped, []);
            }
        }
        let mut keys: Vec<Bytes> = store.values.borrow().keys().cloned().collect();
        keys.sort();
        assert_eq!(keys, ["a/port", "a/sub/file", "b/etc/port", "b/etc/sub/file"]);
    }

    #[tokio::test]
    async fn what_cannot_be_imported_is_refused() {
        let dir = tree();
        for (name, expected) in [("empty", "neither a directory nor"), ("none", "cannot import")] {
            let options = ImportOptions {
                records: Default::default(),
                input: dir.path().join(name).as_path().into(),
                prefix: Bytes::new(),
                follow_links: false,
            };
            let mut observer = RecordingObserver::default();
            let store = Memory::default();
            let (_, result) = import(&store, options, &mut observer, std::future::pending()).await;
            let error = result.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[tokio::test]
    async fn a_stopped_import_says_so_and_can_be_repeated() {
        let (dir, store) = (tree(), Memory::default());
        let options = ImportOptions {
            records: Default::default(),
            input: dir.path().into(),
            prefix: Bytes::new(),
            follow_links: false,
        };
        let mut observer = RecordingObserver::default();
        let (summary, result) =
            import(&store, options, &mut observer, std::future::ready(())).await;
        assert!(summary.interrupted);
        assert!(matches!(result, Err(TransferError::Interrupted)));
        let (summary, _) = run(&store, dir.path(), "").await;
        assert_eq!(summary.written + summary.unchanged, 3);
    }
}
