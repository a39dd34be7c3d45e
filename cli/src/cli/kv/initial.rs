//! The current values with which a watch or a feed can start: a snapshot at one revision, as put events. A watch from
//! the next revision continues it without a gap.

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_client::{
    Client, ClientError, Entry, ReadOptions, ScanOptions, ScanPage, WatchEvent, WatchKind,
    WatchOptions, WatchState,
};
use quorate_types::{Level, RangeId, Revision};
use serde_json::Value;

use crate::cli::output::json;

/// Size of the keys and values in a page.
const PAGE_BYTES: u32 = 256 << 10;
/// Maximum number of concurrent gets, which keys with siblings need.
const GETS_IN_FLIGHT_MAX: usize = 32;

/// How far a snapshot has been read.
#[derive(Clone, Debug, Default)]
pub(super) struct SnapshotPosition {
    /// The snapshot's revision. `None` chooses one that includes all committed writes.
    pub(super) at: Option<Revision>,
    /// The last key that has been read, or empty.
    pub(super) last_key: Bytes,
}

/// A snapshot of the keys of a watch, in key order.
pub(super) struct InitialValues {
    client: Client,
    scan: ScanOptions,
    /// The watch's single key, or empty.
    only_key: Bytes,
    /// A key that was read before this scan began with it.
    skipped_key: Bytes,
    revision: Revision,
    /// The next page, if it has been read.
    page: Option<ScanPage>,
}

impl InitialValues {
    /// Reads the first page after `position`, which fixes the revision.
    ///
    /// # Errors
    ///
    /// Those of a linearizable scan.
    pub(super) async fn start(
        client: &Client,
        watch: &WatchOptions,
        position: SnapshotPosition,
    ) -> Result<InitialValues, ClientError> {
        let is_one_key = !watch.key.is_empty();
        let scan = ScanOptions {
            prefix: if is_one_key { &watch.key } else { &watch.prefix }.clone(),
            start: watch.start.clone().max(position.last_key.clone()),
            end: watch.end.clone(),
            limit: u32::from(is_one_key),
            bytes_max: PAGE_BYTES,
            read: read_options(position.at),
            ..ScanOptions::default()
        };
        let page = client.scan(scan.clone()).await?;
        Ok(InitialValues {
            client: client.clone(),
            scan,
            only_key: watch.key.clone(),
            skipped_key: position.last_key,
            // Without history, a single page is read at the newest state.
            revision: if page.at.is_none() { page.receipt.revision } else { page.at },
            page: Some(page),
        })
    }

    /// The snapshot's revision.
    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    /// The first revision of the watch that continues the snapshot.
    pub(super) fn next_revision(&self) -> Revision {
        Revision(self.revision.0 + 1)
    }

    /// Returns the next values, or `None` after the last ones.
    ///
    /// # Errors
    ///
    /// `REVISION_COLLECTED` if the snapshot is older than the keyspace's history, and the other errors of a scan.
    pub(super) async fn next_page(&mut self) -> Result<Option<Vec<WatchEvent>>, ClientError> {
        let page = match self.page.take() {
            Some(page) => page,
            None if self.scan.page_token.is_empty() || !self.only_key.is_empty() => {
                return Ok(None);
            }
            None => self.client.scan(self.scan.clone()).await?,
        };
        self.scan.page_token = page.next_page_token;
        let mut rows = page.entries;
        rows.retain(|row| {
            row.key != self.skipped_key && (self.only_key.is_empty() || row.key == self.only_key)
        });
        let events = Vec::from_iter(rows.into_iter().map(|row| self.event(row)));
        stream::iter(events).buffered(GETS_IN_FLIGHT_MAX).try_collect().await.map(Some)
    }

    async fn event(&self, mut entry: Entry) -> Result<WatchEvent, ClientError> {
        let (typed, mut siblings) = (entry.typed.take(), Vec::new());
        if typed.is_none() && entry.siblings > 0 {
            let got =
                self.client.get_with(entry.key.clone(), read_options(Some(self.revision))).await?;
            (entry, siblings) = (got.entry.unwrap_or(entry), got.siblings);
        }
        Ok(WatchEvent {
            kind: WatchKind::Put,
            state: WatchState::Committed,
            entry,
            siblings,
            typed,
            previous: None,
            previous_omitted: false,
            range: RangeId(0),
            dots: Vec::new(),
        })
    }
}

/// The keyspace's default level may be an eventual one, which has no revision to continue from.
fn read_options(at: Option<Revision>) -> ReadOptions {
    ReadOptions { ladder: Some(Level::Linearizable.into()), at, ..ReadOptions::default() }
}

/// The JSON of an initial value: a put event with `"initial":true`.
pub(super) fn to_json(event: &WatchEvent) -> Value {
    let mut object = json::event(event);
    object.insert("initial".to_owned(), Value::Bool(true));
    object.into()
}
