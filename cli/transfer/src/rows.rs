//! Reads the full content of keys for an export. A scan returns one value per key, so keys with siblings, and
//! counters, sets and maps, need an additional get. A leased value gets the expiry of its lease, which nothing renews in
//! a copy. A value whose lease is in a linked cluster is omitted, because the end of that lease is unknown.

use futures::stream::{self, Stream, StreamExt, TryStreamExt};
use quorate_client::{Client, ClientError, Entry, Got, Pipeline, ReadOptions, ScanOptions};
use quorate_cluster::environment::{Clock, SystemClock};
use quorate_types::causal::Dot;
use quorate_types::{
    ConflictPolicy, KeyspaceOptions, Ladder, LeaseId, Level, Mode, Reason, Timestamp,
};

use super::content::{Content, StoredValue};
use super::export::Row;
use super::parts::flatten;

/// Maximum number of concurrent gets.
const GETS_IN_FLIGHT_MAX: usize = 64;
/// The level at which an import merges siblings, counters, sets and maps.
pub(super) const EVENTUAL_LEVEL: Level = Level::Eventual {
    copies: quorate_types::Copies::Quorum,
    strict: false,
    ack: quorate_types::Ack::Disk,
};

/// The keys for which a scan does not return the full content, besides those with a lease.
#[derive(Clone, Copy, Debug)]
enum IncompleteKeys {
    None,
    /// Keys whose entry reports siblings.
    Counted,
    All,
}

impl IncompleteKeys {
    fn contains(self, entry: &Entry) -> bool {
        match self {
            Self::None => entry.lease.is_some(),
            Self::Counted => entry.lease.is_some() || entry.siblings > 0,
            Self::All => true,
        }
    }
}

/// Streams the rows of a scan. In a keyspace with a log, all are from one revision.
pub fn rows(
    client: &Client,
    options: ScanOptions,
    keyspace: &KeyspaceOptions,
) -> impl Stream<Item = Result<Row, ClientError>> + Send {
    let is_eventual = keyspace.mode == Mode::Eventual || has_eventual_rung(&options.read);
    let incomplete = match (keyspace.mode, keyspace.conflict) {
        (Mode::Strong, _) | (_, ConflictPolicy::LastWriteWins) => IncompleteKeys::None,
        (_, ConflictPolicy::Counter | ConflictPolicy::Set | ConflictPolicy::Map) => {
            IncompleteKeys::All
        }
        (_, ConflictPolicy::Siblings) => IncompleteKeys::Counted,
    };
    // Without history, only the current state can be read again.
    let is_snapshot = !is_eventual && !keyspace.history.is_zero();
    let read = options.read.clone();
    let pipeline = client.pipeline();
    let keys_only = options.keys_only || matches!(incomplete, IncompleteKeys::All);
    let pages = client.scan_pages(ScanOptions { keys_only, ..options }).map_ok(move |page| {
        // Most pages need no gets, and so no future for each row.
        if !page.entries.iter().any(|entry| incomplete.contains(entry)) {
            return stream::iter(page.entries.into_iter().map(row).map(Ok)).boxed();
        }
        let at = is_snapshot.then_some(page.at).or(read.at);
        let pipeline = pipeline.clone();
        let read = ReadOptions { at, ..read.clone() };
        let rows = stream::iter(page.entries).map(move |entry| {
            let get = incomplete.contains(&entry).then(|| (pipeline.clone(), read.clone()));
            async move {
                match get {
                    Some((pipeline, read)) => read_full_row(&pipeline, entry, read).await,
                    None => Ok(Some(row(entry))),
                }
            }
        });
        // A key that was deleted in the meantime has no row.
        rows.buffered(GETS_IN_FLIGHT_MAX)
            .filter_map(|row| std::future::ready(row.transpose()))
            .boxed()
    });
    pages.try_flatten()
}

fn has_eventual_rung(read: &ReadOptions) -> bool {
    let rungs = read.ladder.as_ref().map(Ladder::rungs).unwrap_or_default();
    let mut levels = rungs.iter().map(|rung| rung.level);
    levels.any(|level| matches!(level, Level::Eventual { .. }))
}

fn row(entry: Entry) -> Row {
    Row {
        key: entry.key.clone(),
        revision: entry.revision,
        content: Content::Values(vec![stored_value(entry)]),
        linked_values: 0,
    }
}

fn stored_value(entry: Entry) -> StoredValue {
    StoredValue { value: entry.value, expires_at: entry.expires_at }
}

async fn read_full_row(
    pipeline: &Pipeline,
    Entry { key, lease, .. }: Entry,
    read: ReadOptions,
) -> Result<Option<Row>, ClientError> {
    let mut response = pipeline.get_with(key.clone(), read).await?;
    let linked_values = remove_linked_values(&mut response);
    if let Some(lease) = lease.filter(|lease| *lease != LeaseId::LINKED) {
        for value in response.entry.iter_mut().chain(&mut response.siblings) {
            // The log's values have no dot, or one that does not parse. Only they can have a lease of this cluster.
            if value.dot.parse::<Dot>().is_ok() {
                continue;
            }
            let end = lease_end(pipeline, lease).await?;
            value.expires_at = Some(value.expires_at.map_or(end, |own| own.min(end)));
        }
    }
    let revision = response.entry.as_ref().map(|entry| entry.revision);
    let no_values = (linked_values > 0).then_some(Content::Values(Vec::new()));
    Ok(content(response).or(no_values).map(|content| Row {
        key,
        content,
        revision: revision.unwrap_or_default(),
        linked_values,
    }))
}

/// Removes the plain values whose lease is in a linked cluster, and returns their number.
fn remove_linked_values(response: &mut Got) -> u64 {
    if response.typed.is_some() {
        return 0;
    }
    let values = response.entry.take().into_iter().chain(std::mem::take(&mut response.siblings));
    let (linked, kept): (Vec<Entry>, Vec<Entry>) =
        values.partition(|value| LeaseId::linked_to(&value.dot).is_some());
    let mut kept = kept.into_iter();
    response.entry = kept.next();
    response.siblings = kept.collect();
    linked.len() as u64
}

/// When a lease ends without a renewal. That is now if it has ended.
async fn lease_end(client: &Client, lease: LeaseId) -> Result<Timestamp, ClientError> {
    match client.lease(lease, false).await {
        Ok(shown) => Ok(SystemClock.now().saturating_add(shown.remaining)),
        Err(error) if error.reason() == Some(Reason::LeaseNotFound) => Ok(SystemClock.now()),
        Err(error) => Err(error),
    }
}

/// Extracts the full content from a get response, or `None` if the key does not exist.
pub fn content(response: Got) -> Option<Content> {
    let first = response.entry?;
    Some(match response.typed {
        Some(typed) if response.parts_expire_at.is_empty() => Content::Typed(typed),
        Some(typed) => {
            let mut parts = flatten(&typed);
            for (part, expires_at) in parts.iter_mut().zip(response.parts_expire_at) {
                part.expires_at = expires_at;
            }
            Content::Expiring(parts)
        }
        None => Content::Values(
            [first].into_iter().chain(response.siblings).map(stored_value).collect(),
        ),
    })
}
