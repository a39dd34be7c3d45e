//! The levels, request options and value formats that several workloads use.

use quorate_client::{
    Client, ClientError, Got, Operation, ReadOptions, Receipt, Txn, WriteOptions,
};
use quorate_types::{Ack, Copies, Ladder, Level};

use crate::caller::Caller;
use crate::keys::name;
use crate::random::Random;

/// `eventual:one`.
pub(crate) const ONE: Level = Level::eventual(Copies::One);
/// A strict quorum, so that any two quorums intersect.
pub(crate) const QUORUM: Level =
    Level::Eventual { copies: Copies::Quorum, strict: true, ack: Ack::Disk };

/// The eventual levels that a workload uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventualLevels {
    /// Always this one.
    Only(Level),
    /// One copy, a quorum or all, strict or not.
    Any,
    /// Like `Any`, without single copies. For runs that destroy a disk.
    Replicated,
}

impl EventualLevels {
    pub(crate) fn pick(self, random: &mut Random) -> Level {
        let copies = match (self, random.below(5)) {
            (Self::Only(level), _) => return level,
            (Self::Any, 0 | 1) => Copies::One,
            (_, 0..4) => Copies::Quorum,
            (_, _) => Copies::All,
        };
        Level::Eventual { copies, strict: random.percent(40), ack: Ack::Disk }
    }
}

/// The options of a read at `level`, without `strict` and `memory`, which apply only to writes.
pub(crate) fn read_at(level: Level) -> ReadOptions {
    let level = match level {
        Level::Eventual { copies, .. } => Level::eventual(copies),
        Level::Linearizable | Level::Bounded(_) | Level::Session | Level::Stale => level,
    };
    ReadOptions { ladder: Some(level.into()), ..ReadOptions::default() }
}

/// The options of a write at a level or ladder.
pub(crate) fn write_at(ladder: impl Into<Ladder>) -> WriteOptions {
    WriteOptions { ladder: Some(ladder.into()), ..WriteOptions::default() }
}

/// The options of a write that the client sends without first reading its keys, which the history would not show.
pub(crate) fn without_read(options: WriteOptions) -> WriteOptions {
    WriteOptions { replace_siblings: true, ..options }
}

/// Like [`write_at`], but half the writes that will not be retried leave their request ID to the gateway.
pub(crate) fn write_with_any_id(caller: &mut Caller, level: Level) -> WriteOptions {
    WriteOptions {
        at_least_once: !caller.harness.retries() && caller.random.percent(50),
        ..write_at(level)
    }
}

/// Chooses a second key for some puts. It sorts before or after `key`, and is often in another range.
pub(crate) fn second_key(key: i64, random: &mut Random) -> Option<String> {
    let prefix = random.pick(&["beside", "other"]);
    random.percent(40).then(|| format!("{prefix}-{key}"))
}

/// Puts a value. With a second key and its value, puts both in one transaction.
pub(crate) async fn put(
    client: &Client,
    key: i64,
    value: i64,
    second: Option<(String, i64)>,
    options: WriteOptions,
) -> Result<Receipt, ClientError> {
    let (key, value) = (name(key), value.to_string());
    let Some((second_key, second_value)) = second else {
        return Ok(client.put_with(key, value, options).await?.receipt);
    };
    let txn = Txn::default()
        .then(Operation::put(key, value))
        .then(Operation::put(second_key, second_value.to_string()));
    Ok(client.txn(txn, options).await?.receipt)
}

/// An error's reason or code, without details that vary between calls.
pub fn problem(error: &ClientError) -> String {
    match error.reason() {
        Some(reason) => reason.as_str().to_owned(),
        None => format!("{:?}", error.code()),
    }
}

/// Parses a key's values as integers, in ascending order. A corrupt value becomes a number that no
/// client writes.
pub fn numbers(response: &Got) -> Vec<i64> {
    let entries = response.entry.iter().chain(&response.siblings);
    let mut numbers: Vec<i64> = entries.map(|entry| number(&entry.value)).collect();
    numbers.sort_unstable();
    numbers
}

/// Parses a value as an integer, or returns `i64::MIN` if it is corrupt.
pub fn number(value: &[u8]) -> i64 {
    let text = std::str::from_utf8(value).unwrap_or_default();
    text.parse().unwrap_or(i64::MIN)
}

/// Parses a value as a list. A corrupt value becomes an element that no client adds.
pub(crate) fn list(value: &[u8]) -> Vec<i64> {
    serde_json::from_slice(value).unwrap_or_else(|_| vec![i64::MIN])
}
