//! Reads the full content of keys for an export. A scan returns one value per key, so keys with siblings, and
//! counters, sets and maps, need an additional get.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt, TryStreamExt};
use quorate_client::{Client, ClientError, Entry, Got, Pipeline, ReadOptions, ScanOptions};
use quorate_types::{ConflictPolicy, KeyspaceOptions, Ladder, Level, Mode, Revision};

use super::content::{Content, Held};
use super::export::Row;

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
enum Untold {
    None,
    /// Keys whose entry reports siblings.
    Counted,
    /// The listed keys, and those changed after the given revision.
    Listed(HashSet<Bytes>, Revision),
    All,
}

impl Untold {
    fn is(&self, entry: &Entry) -> bool {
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
    let is_eventual = keyspace.mode == Mode::Eventual || names_eventual(&options.read);
    let untold = match (keyspace.mode, keyspace.conflict) {
        (Mode::Strong, _) | (_, ConflictPolicy::LastWriteWins) => Untold::None,
        (_, ConflictPolicy::Counter | ConflictPolicy::Set | ConflictPolicy::Map) => Untold::All,
        (_, ConflictPolicy::Siblings) if is_eventual => Untold::Counted,
        // It is unknown which keys had siblings at that revision.
        (_, ConflictPolicy::Siblings) if options.read.at.is_some() => Untold::All,
        (_, ConflictPolicy::Siblings) => with_siblings(client, &options).await?,
    };
    // Without history, only the current state can be read again.
    let is_snapshot = !is_eventual && !keyspace.history.is_zero();
    let (untold, read) = (Arc::new(untold), options.read.clone());
    let pipeline = client.pipeline();
    let entries = client
        .scan_pages(options)
        .map_ok(|page| {
            let at = page.at;
            stream::iter(page.entries).map(move |entry| Ok::<_, ClientError>((entry, at)))
        })
        .try_flatten();
    let rows = entries.map(move |scanned| {
        let (untold, pipeline, read) = (Arc::clone(&untold), pipeline.clone(), read.clone());
        async move {
            let (entry, at) = scanned?;
            if !untold.is(&entry) {
                return Ok(Some(row(entry)));
            }
            let at = is_snapshot.then_some(at).or(read.at);
            whole(&pipeline, entry.key, ReadOptions { at, ..read }).await
        }
    });
    // A key that was deleted in the meantime has no row.
    let rows = rows.buffered(GETS_IN_FLIGHT_MAX);
    Ok(rows.filter_map(|row| std::future::ready(row.transpose())))
}

fn names_eventual(read: &ReadOptions) -> bool {
    let rungs = read.ladder.as_ref().map(Ladder::rungs).unwrap_or_default();
    let mut levels = rungs.iter().map(|rung| rung.level);
    levels.any(|level| matches!(level, Level::Eventual { .. }))
}

/// Finds the keys that currently have siblings, in a keyspace with a log.
async fn with_siblings(client: &Client, options: &ScanOptions) -> Result<Untold, ClientError> {
    let first = ScanOptions {
        limit: 1,
        keys_only: true,
        ..options.clone()
    };
    let since = client.scan(first).await?.at;
    let eventual = ScanOptions {
        keys_only: true,
        read: ReadOptions {
            ladder: Some(EVENTUAL_LEVEL.into()),
            ..options.read.clone()
        },
        ..options.clone()
    };
    let entries = client.scan_all(eventual);
    let found = entries.try_filter(|entry| std::future::ready(entry.siblings > 0));
    let keys = found.map_ok(|entry| entry.key).try_collect();
    Ok(Untold::Listed(keys.await?, since))
}

fn row(entry: Entry) -> Row {
    Row {
        key: entry.key.clone(),
        revision: entry.revision,
        content: Content::Values(vec![held(entry)]),
    }
}

fn held(entry: Entry) -> Held {
    Held {
        value: entry.value,
        expires_at: entry.expires_at,
    }
}

async fn whole(
    pipeline: &Pipeline,
    key: Bytes,
    read: ReadOptions,
) -> Result<Option<Row>, ClientError> {
    let got = pipeline.get_with(key.clone(), read).await?;
    let revision = got.entry.as_ref().map(|entry| entry.revision);
    Ok(content(got).map(|content| Row {
        key,
        content,
        revision: revision.unwrap_or_default(),
    }))
}

/// Extracts the full content from a get response, or `None` if the key does not exist.
pub fn content(got: Got) -> Option<Content> {
    let first = got.entry?;
    Some(match got.typed {
        Some(typed) => Content::Typed(typed),
        None => Content::Values([first].into_iter().chain(got.siblings).map(held).collect()),
    })
}
