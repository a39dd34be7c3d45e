//! The readers of the gRPC API, called through the Rust client.

use futures::TryStreamExt;
use quorate_client::{
    CasOutcome, Client, ClientError, Entry, Expect, Operation, QueryOptions, ReadOptions,
    ScanOptions, Txn, WatchEvent, WatchOptions, WriteOptions,
};
use quorate_types::query::Term;
use quorate_types::{ClientId, Mode, Reason, RequestId, Revision};

use super::seen::{Cell, Expected, Seen};
use super::source::{Key, SPLIT_KEY, Source};
use super::states::State;
use crate::harness::{READY_TIMEOUT, read_at, write_at};

cases! {
    /// A way to read a key through the API.
    enum Reader {
        EventualGet,
        GetAtRevision,
        Scan,
        EventualScan,
        Listing,
        Batch,
        BatchWithWrite,
        EventualBatch,
        Transaction,
        ReplayedTransaction,
        CrossRangeTransaction,
        ReplayedCrossRangeTransaction,
        /// A transaction that reads the key if it has the value that a get returns, or else has siblings.
        ComparedValue,
        FailedCondition,
        ReplayedFailedCondition,
        History,
        Watch,
        PreviousValue,
        Query,
        QueryOfFirstValues,
    }
}

impl Reader {
    /// The fields of the API's messages in which it receives the key.
    pub fn fields(self) -> &'static [&'static str] {
        match self {
            Self::EventualGet | Self::GetAtRevision => {
                &["GetResponse.entry", "GetResponse.siblings", "GetResponse.typed"]
            }
            Self::Scan | Self::EventualScan | Self::Listing => {
                &["ScanResponse.entries", "KeyValue.typed"]
            }
            Self::Batch | Self::BatchWithWrite | Self::EventualBatch => {
                &["BatchResponse.results", "OperationResult.entry"]
            }
            Self::Transaction
            | Self::ReplayedTransaction
            | Self::CrossRangeTransaction
            | Self::ReplayedCrossRangeTransaction
            | Self::ComparedValue => &["TxnResponse.results", "OperationResult.entry"],
            Self::FailedCondition | Self::ReplayedFailedCondition => {
                &["CompareAndSetResponse.current"]
            }
            Self::History => &["HistoryResponse.Entry.version"],
            Self::Watch => &["WatchEvent.entry", "WatchEvent.siblings", "WatchEvent.typed"],
            Self::PreviousValue => &["WatchEvent.previous"],
            Self::Query | Self::QueryOfFirstValues => &["QueryResponse.entries"],
        }
    }

    /// What its cell for a key must be.
    pub fn expected(self, key: &Key) -> Expected<'_> {
        let (is_typed, is_secret) = (key.state.policy().is_typed(), key.state == State::Secret);
        let unless = |is_refused: bool, cause| {
            if is_refused { Expected::Refusal(cause) } else { Expected::Like(&key.got) }
        };
        let has_no_log = key.mode == Mode::Eventual;
        match self {
            Self::Scan | Self::Listing | Self::Batch | Self::BatchWithWrite => {
                Expected::Like(&key.got)
            }
            Self::EventualGet | Self::EventualScan | Self::EventualBatch => {
                unless(key.mode == Mode::Strong, "strong")
            }
            Self::FailedCondition | Self::ReplayedFailedCondition if is_typed => {
                Expected::Refusal("conflict policy")
            }
            Self::ComparedValue if is_typed || is_secret => Expected::Refusal("cannot be compared"),
            Self::PreviousValue if !has_no_log => Expected::Like(&key.twin().got),
            Self::GetAtRevision
            | Self::Transaction
            | Self::ReplayedTransaction
            | Self::CrossRangeTransaction
            | Self::ReplayedCrossRangeTransaction
            | Self::ComparedValue
            | Self::FailedCondition
            | Self::ReplayedFailedCondition
            | Self::History
            | Self::Watch
            | Self::PreviousValue => unless(has_no_log, "eventual"),
            Self::Query | Self::QueryOfFirstValues if is_secret => Expected::Refusal("secret"),
            Self::Query | Self::QueryOfFirstValues => unless(is_typed, "do not support indexes"),
        }
    }

    pub async fn read(self, source: &Source, key: &Key) -> Cell {
        if matches!(self, Self::Query | Self::QueryOfFirstValues) {
            create_index(source, key).await?;
        }
        let seen = Box::pin(self.request(&source.client(key), key)).await;
        let seen = seen.map_err(|error| error.to_string())?.ok_or("the key is missing")?;
        let is_eventual =
            matches!(self, Self::EventualGet | Self::EventualScan | Self::EventualBatch);
        Ok(if is_eventual { seen.without_revision() } else { seen })
    }

    async fn request(self, client: &Client, key: &Key) -> Result<Option<Seen>, ClientError> {
        let name = || key.name.clone();
        let get = || Operation::get(name());
        let scan = ScanOptions::prefix(name());
        let row = match self {
            Self::EventualGet => {
                return Ok(Seen::of_got(&client.get_with(name(), read_at("eventual:all")).await?));
            }
            Self::GetAtRevision => {
                let at = Some(Revision(key.revision().max(1)));
                let options = ReadOptions { at, ..ReadOptions::default() };
                return Ok(Seen::of_got(&client.get_with(name(), options).await?));
            }
            Self::Scan => client.scan(scan).await?.entries.pop(),
            Self::EventualScan => client
                .scan(ScanOptions { read: read_at("eventual:all"), ..scan })
                .await?
                .entries
                .pop(),
            Self::Listing => client.list(scan, "/").await?.page.entries.pop(),
            Self::Batch => client.batch(vec![get()]).await?.results.remove(0)?.entry,
            Self::BatchWithWrite => {
                let operations = vec![get(), Operation::delete("absent")];
                client.batch(operations).await?.results.remove(0)?.entry
            }
            Self::EventualBatch => {
                let done = client.batch_with(vec![get()], write_at("eventual:all"));
                done.await?.results.remove(0)?.entry
            }
            Self::Transaction
            | Self::ReplayedTransaction
            | Self::CrossRangeTransaction
            | Self::ReplayedCrossRangeTransaction => self.transact(client, key).await?,
            Self::ComparedValue => {
                let txn = Txn::default().compare(name(), Expect::Value(key.got.values[0].clone()));
                // A key with siblings is not equal to any value.
                let txn =
                    if key.got.values.len() > 1 { txn.otherwise(get()) } else { txn.then(get()) };
                client
                    .txn(txn, WriteOptions::default())
                    .await?
                    .results
                    .pop()
                    .and_then(|it| it.entry)
            }
            Self::FailedCondition | Self::ReplayedFailedCondition => {
                let swap = client.compare_and_set(name(), Expect::Absent, "", self.attempt(key));
                match swap.await? {
                    CasOutcome::Refused { current, receipt } => {
                        assert_eq!(receipt.replayed, self == Self::ReplayedFailedCondition);
                        current
                    }
                    CasOutcome::Done(_) => None,
                }
            }
            Self::History => {
                client.history(name()).await?.entries.into_iter().next().map(|it| it.entry)
            }
            Self::Watch => {
                let event = first_event(client, key, key.revision()).await?;
                return Ok(Some(Seen::of_values(
                    &event.entry,
                    &event.siblings,
                    event.typed.as_ref(),
                )));
            }
            Self::PreviousValue => {
                first_event(client, key.twin(), key.twin().revision() + 1).await?.previous
            }
            Self::Query | Self::QueryOfFirstValues => {
                let mut options = QueryOptions::equal(index_of(key), Term::text(name()));
                options.first_values = self == Self::QueryOfFirstValues;
                client.query_all(options).try_collect::<Vec<Entry>>().await?.pop()
            }
        };
        Ok(row.as_ref().map(Seen::of_row))
    }

    /// The options of a write. A replay repeats the request ID of the reader that precedes it.
    fn attempt(self, key: &Key) -> WriteOptions {
        let is_replay = matches!(
            self,
            Self::ReplayedTransaction
                | Self::ReplayedCrossRangeTransaction
                | Self::ReplayedFailedCondition
        );
        let client = ClientId(self as u64 - u64::from(is_replay));
        let request_id = Some(RequestId { client, sequence: key.state as u64 + 1 });
        WriteOptions { request_id, ..WriteOptions::default() }
    }

    async fn transact(self, client: &Client, key: &Key) -> Result<Option<Entry>, ClientError> {
        let is_local = matches!(self, Self::Transaction | Self::ReplayedTransaction);
        let other = Operation::delete(if is_local { "absent" } else { SPLIT_KEY });
        let txn = Txn::default().then(Operation::get(key.name.clone())).then(other);
        let mut done = client.txn(txn, self.attempt(key)).await?;
        let is_first = matches!(self, Self::Transaction | Self::CrossRangeTransaction);
        assert_eq!(done.receipt.replayed, !is_first, "{self:?} of {key}");
        Ok(done.results.remove(0).entry)
    }
}

/// The first event of a key at or after a revision.
async fn first_event(client: &Client, key: &Key, from: u64) -> Result<WatchEvent, ClientError> {
    let from = Some(Revision(from.max(1)));
    let options = WatchOptions { from, previous: true, ..WatchOptions::key(key.name.clone()) };
    let mut watch = client.watch(options).await?;
    let first = async {
        loop {
            if let Some(event) = watch.next_batch().await?.events.into_iter().next() {
                return Ok(event);
            }
        }
    };
    tokio::time::timeout(READY_TIMEOUT, first).await.expect("an event")
}

/// The name of the index on the keys with a key's prefix.
pub fn index_of(key: &Key) -> &'static str {
    key.state.prefix().trim_end_matches('/')
}

/// Creates [`index_of`] a key, unless it exists. Returns the message of a refusal.
pub async fn create_index(source: &Source, key: &Key) -> Result<(), String> {
    let (index, client) = (index_of(key), source.client(key));
    let probed = client.query(QueryOptions::equal(index, Term::text("absent"))).await;
    if !probed.is_err_and(|error| error.reason() == Some(Reason::IndexNotFound)) {
        return Ok(());
    }
    let line = format!("index create {index} --on key --prefix {}", key.state.prefix());
    let created = source.cluster.keyspace(&key.keyspace).run(&line).await;
    (created.code == 0).then_some(()).ok_or(created.stderr)
}
