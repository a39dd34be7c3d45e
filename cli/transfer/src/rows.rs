//! Reads the full content of keys for an export. A scan returns one value per key, so keys with siblings, and
//! counters, sets and maps, need an additional get.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt, TryStreamExt};
use quorate_client::{Client, ClientError, Entry, Got, Pipeline, ReadOptions, ScanOptions};
use quorate_cluster::version::SCAN_SIBLINGS_VERSION;
use quorate_types::{ConflictPolicy, KeyspaceOptions, Ladder, Level, Mode, Revision};

use super::content::{Content, StoredValue};
use super::export::Row;
use super::parts::flatten;

/// Maximum number of concurrent gets.
const GETS_IN_FLIGHT_MAX: usize = 64;
/// The level used to find keys with siblings in a mixed keyspace.
pub(super) const EVENTUAL_LEVEL: Level = Level::Eventual {
    copies: quorate_types::Copies::Quorum,
    strict: false,
    ack: quorate_types::Ack::Disk,
};

/// The keys for which a scan does not return the full content.
#[derive(Debug)]
enum IncompleteKeys {
    None,
    /// Keys whose entry reports siblings.
    Counted,
    /// The listed keys, and those changed after the given revision.
    Listed(HashSet<Bytes>, Revision),
    All,
}

impl IncompleteKeys {
    fn contains(&self, entry: &Entry) -> bool {
        match self {
            Self::None => false,
            Self::Counted => entry.siblings > 0,
            Self::Listed(keys, since) => entry.revision > *since || keys.contains(&entry.key),
            Self::All => true,
        }
    }
}

/// Streams the rows of a scan. In a keyspace with a log, all are from one revision.
///
/// # Errors
///
/// See [`ClientError`].
pub async fn rows(
    client: &Client,
    options: ScanOptions,
    keyspace: &KeyspaceOptions,
) -> Result<impl Stream<Item = Result<Row, ClientError>> + Send, ClientError> {
    let is_eventual = keyspace.mode == Mode::Eventual || has_eventual_rung(&options.read);
    let incomplete = match (keyspace.mode, keyspace.conflict) {
        (Mode::Strong, _) | (_, ConflictPolicy::LastWriteWins) => IncompleteKeys::None,
        (_, ConflictPolicy::Counter | ConflictPolicy::Set | ConflictPolicy::Map) => {
            IncompleteKeys::All
        }
        (_, ConflictPolicy::Siblings) if is_eventual || counts_siblings(client).await => {
            IncompleteKeys::Counted
        }
        // It is unknown which keys had siblings at that revision.
        (_, ConflictPolicy::Siblings) if options.read.at.is_some() => IncompleteKeys::All,
        (_, ConflictPolicy::Siblings) => find_keys_with_siblings(client, &options).await?,
    };
    // Without history, only the current state can be read again.
    let is_snapshot = !is_eventual && !keyspace.history.is_zero();
    let (incomplete, read) = (Arc::new(incomplete), options.read.clone());
    let pipeline = client.pipeline();
    let pages = client.scan_pages(options).map_ok(move |page| {
        // Most pages need no gets, and so no future for each row.
        if !page.entries.iter().any(|entry| incomplete.contains(entry)) {
            return stream::iter(page.entries.into_iter().map(row).map(Ok)).boxed();
        }
        let at = is_snapshot.then_some(page.at).or(read.at);
        let (incomplete, pipeline) = (Arc::clone(&incomplete), pipeline.clone());
        let read = ReadOptions { at, ..read.clone() };
        let rows = stream::iter(page.entries).map(move |entry| {
            let get = incomplete.contains(&entry).then(|| (pipeline.clone(), read.clone()));
            async move {
                match get {
                    Some((pipeline, read)) => read_full_row(&pipeline, entry.key, read).await,
                    None => Ok(Some(row(entry))),
                }
            }
        });
        // A key that was deleted in the meantime has no row.
        rows.buffered(GETS_IN_FLIGHT_MAX)
            .filter_map(|row| std::future::ready(row.transpose()))
            .boxed()
    });
    Ok(pages.try_flatten())
}

fn has_eventual_rung(read: &ReadOptions) -> bool {
    let rungs = read.ladder.as_ref().map(Ladder::rungs).unwrap_or_default();
    let mut levels = rungs.iter().map(|rung| rung.level);
    levels.any(|level| matches!(level, Level::Eventual { .. }))
}

/// Whether all nodes are known to count siblings in scans of committed state.
async fn counts_siblings(client: &Client) -> bool {
    let status = client.admin().status().await;
    status.is_ok_and(|status| status.cluster_version >= SCAN_SIBLINGS_VERSION.0)
}

/// Finds the keys that currently have siblings with a second scan, for older clusters.
async fn find_keys_with_siblings(
    client: &Client,
    options: &ScanOptions,
) -> Result<IncompleteKeys, ClientError> {
    let first = ScanOptions { limit: 1, keys_only: true, ..options.clone() };
    let since = client.scan(first).await?.at;
    let eventual = ScanOptions {
        keys_only: true,
        read: ReadOptions { ladder: Some(EVENTUAL_LEVEL.into()), ..options.read.clone() },
        ..options.clone()
    };
    let entries = client.scan_all(eventual);
    let found = entries.try_filter(|entry| std::future::ready(entry.siblings > 0));
    let keys = found.map_ok(|entry| entry.key).try_collect();
    Ok(IncompleteKeys::Listed(keys.await?, since))
}

fn row(entry: Entry) -> Row {
    Row {
        key: entry.key.clone(),
        revision: entry.revision,
        content: Content::Values(vec![stored_value(entry)]),
    }
}

fn stored_value(entry: Entry) -> StoredValue {
    StoredValue { value: entry.value, expires_at: entry.expires_at }
}

async fn read_full_row(
    pipeline: &Pipeline,
    key: Bytes,
    read: ReadOptions,
) -> Result<Option<Row>, ClientError> {
    let response = pipeline.get_with(key.clone(), read).await?;
    let revision = response.entry.as_ref().map(|entry| entry.revision);
    Ok(content(response).map(|content| Row {
        key,
        content,
        revision: revision.unwrap_or_default(),
    }))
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
