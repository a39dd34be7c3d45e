//! One pass over a cluster: reads the pages of all ranges at one revision and groups them into
//! chunks.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use prost::Message;
use quorate_proto::internal::{Chunk, Draft, Manifest, Part, chunk::Item};
use quorate_proto::v1::{self, ReadRowsRequest, RowCursor, SavedCatalog, SavedPage};
use tokio::time::Instant;

use crate::cluster::with_reported_retries;
use crate::digest_scan::DigestScan;
use crate::{Backup, BackupError, BackupWriter};

/// Target chunk size. The page that reaches it ends the chunk.
const CHUNK_BYTES: usize = 8 << 20;
/// Maximum size of the pages stored inline in a manifest.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of ranges queried concurrently.
pub(crate) const CONCURRENT_RANGES_MAX: usize = 16;

/// For each range without a log, the cursor up to which changes are saved. Keyed by keyspace
/// incarnation and the range's bounds, since a split renumbers the parts.
pub(crate) type ReplicaCursors = BTreeMap<(u64, Bytes, Bytes), v1::ReplicaCursor>;

/// The key of a part in [`ReplicaCursors`], given the request for its first page.
fn cursor_key(part: Part, request: &ReadRowsRequest) -> (u64, Bytes, Bytes) {
    let start = request.from.clone().unwrap_or_default().position;
    (part.incarnation, start, request.end.clone())
}

/// The ranges of all keyspaces, each with the request for its first page.
pub(crate) fn parts(catalog: &SavedCatalog) -> Vec<(Part, ReadRowsRequest)> {
    let (unbounded, mut parts) = (Bytes::new(), Vec::new());
    for v1::SavedKeyspace { name, incarnation, cuts, .. } in &catalog.keyspaces {
        let bounds = [&unbounded].into_iter().chain(cuts).zip(cuts.iter().chain([&unbounded]));
        for (number, (start, end)) in (0..).zip(bounds) {
            let request = ReadRowsRequest {
                keyspace: Some(v1::KeyspaceRef { name: name.clone(), incarnation: *incarnation }),
                from: Some(RowCursor { position: start.clone(), ..RowCursor::default() }),
                end: end.clone(),
                ..ReadRowsRequest::default()
            };
            parts.push((Part { incarnation: *incarnation, number }, request));
        }
    }
    parts
}

/// Records that a pass may lack acknowledged eventual writes.
pub(crate) fn note_missing_writes(pass: &mut Manifest) {
    let note = "possibly the latest eventual writes, which may be missing because not all nodes confirmed them";
    note_omission(pass, note);
}

fn note_omission(pass: &mut Manifest, note: &str) {
    if pass.left_out.iter().all(|known| known != note) {
        pass.left_out.push(note.to_owned());
    }
}

/// A pass in progress.
pub(crate) struct Pass<'a> {
    writer: &'a BackupWriter<'a>,
    id: &'a str,
    manifest: Manifest,
    cursors: ReplicaCursors,
    chunk: Chunk,
    chunk_bytes: usize,
    /// The earliest time at which the rate limit allows the next read.
    next_read: Instant,
}

impl<'a> Pass<'a> {
    /// Reads the pages that `draft` does not cover yet, and stores their chunks. The caller
    /// completes and writes the manifest.
    pub(crate) async fn run(
        writer: &'a BackupWriter<'a>,
        id: &'a str,
        previous: Option<&Backup>,
        draft: Draft,
        cursors: &ReplicaCursors,
    ) -> Result<(Manifest, ReplicaCursors), BackupError> {
        let manifest = draft.manifest.unwrap_or_default();
        let mut parts = manifest.catalog.as_ref().map(parts).unwrap_or_default();
        for (part, request) in &mut parts {
            let has_keyspace = |backup: &&Backup| {
                backup
                    .catalog
                    .keyspaces
                    .iter()
                    .any(|keyspace| keyspace.incarnation == part.incarnation)
            };
            request.after = previous.filter(has_keyspace).map_or(0, |backup| backup.last.through);
            (request.through, request.all_leases) = (manifest.through, manifest.all_leases);
            request.seen = cursors.get(&cursor_key(*part, request)).copied();
        }
        let mut done = draft.parts_done;
        let remaining = parts.get_mut(done as usize..).unwrap_or_default();
        if let (Some((_, request)), Some(cursor)) = (remaining.first_mut(), draft.cursor) {
            request.from = Some(cursor);
        }
        let mut pass = Pass {
            writer,
            id,
            manifest,
            cursors: ReplicaCursors::new(),
            chunk: Chunk::default(),
            chunk_bytes: 0,
            next_read: Instant::now(),
        };
        // Incremental passes read ranges concurrently, since most have few changes. In a full pass
        // that would only cause bursts.
        for batch in remaining.chunks(if previous.is_some() { CONCURRENT_RANGES_MAX } else { 1 }) {
            let first_pages =
                try_join_all(batch.iter().map(|(_, request)| pass.read(request.clone()))).await?;
            for ((part, request), mut page) in batch.iter().zip(first_pages) {
                if let Some(cursor) = page.seen.take() {
                    pass.cursors.insert(cursor_key(*part, request), cursor);
                }
                while let Some(from) = pass.add_page(*part, page, request.after == 0, done).await? {
                    page =
                        pass.read(ReadRowsRequest { from: Some(from), ..request.clone() }).await?;
                }
                done += 1;
            }
        }
        pass.read_digests().await?;
        if pass.chunk_bytes > INLINE_BYTES_MAX {
            pass.store_chunk().await?;
        }
        Ok((Manifest { rest: Some(pass.chunk), ..pass.manifest }, pass.cursors))
    }

    /// Has the nodes compute the digests of the keyspaces with a log, if the pass records digests. An
    /// `eventual` keyspace has no snapshot to read again, so its digest comes with its pages.
    async fn read_digests(&mut self) -> Result<(), BackupError> {
        let Some(catalog) =
            self.manifest.catalog.as_ref().filter(|_| !self.manifest.digests.is_empty())
        else {
            return Ok(());
        };
        let mut scan = DigestScan::new(catalog, self.manifest.through)?;
        while let Some(request) = scan.next_request() {
            scan.add_page(self.read(request).await?);
        }
        self.manifest.digests.extend(scan.digests);
        Ok(())
    }

    fn add_digest(&mut self, incarnation: u64, page: &mut SavedPage) {
        let total = self.manifest.digests.get_mut(&incarnation);
        if let Some((digest, total)) = page.digest.take().zip(total) {
            total.merge_with(digest);
        }
    }

    async fn read(&self, request: ReadRowsRequest) -> Result<SavedPage, BackupError> {
        tokio::time::sleep_until(self.next_read).await;
        let action = format!("read keyspace {}", request.keyspace.clone().unwrap_or_default().name);
        let read = || self.writer.admin.read_rows(request.clone());
        with_reported_retries(&action, self.writer.observer, read).await
    }

    /// Adds a page to the pass, and returns the cursor of the range's next page, if any.
    async fn add_page(
        &mut self,
        part: Part,
        mut page: SavedPage,
        is_new: bool,
        parts_done: u32,
    ) -> Result<Option<RowCursor>, BackupError> {
        let next = page.next.take();
        self.add_digest(part.incarnation, &mut page);
        if std::mem::take(&mut page.is_partial) {
            note_missing_writes(&mut self.manifest);
        }
        if std::mem::take(&mut page.lacks_leases) {
            let note = "the leases of some keys, because too many leased keys changed during the backup; run it again";
            note_omission(&mut self.manifest, note);
        }
        self.manifest.copied.extend(page.begins_copy.then_some(part));
        self.manifest.floor = self.manifest.floor.max(page.floor);
        if !is_new && page.rows.is_empty() && page.leases.is_empty() && page.sweep.is_none() {
            return Ok(next);
        }
        let (rows, bytes) = (page.rows.len() as u64, page.encoded_len());
        self.writer.observer.on_progress(rows, bytes as u64);
        self.manifest.rows += rows;
        self.manifest.bytes += bytes as u64;
        if self.writer.bytes_per_second > 0 {
            let read_time =
                Duration::from_secs_f64(bytes as f64 / self.writer.bytes_per_second as f64);
            self.next_read = (self.next_read + read_time).max(Instant::now());
        }
        self.chunk.items.push(Item { part: Some(part), page: Some(page) });
        self.chunk_bytes += bytes;
        if self.chunk_bytes >= CHUNK_BYTES {
            self.store_chunk().await?;
            let draft = Draft {
                manifest: Some(self.manifest.clone()),
                parts_done: parts_done + u32::from(next.is_none()),
                cursor: next.clone(),
            };
            self.writer.archive.set_draft(self.id, Some(&draft)).await?;
        }
        Ok(next)
    }

    async fn store_chunk(&mut self) -> Result<(), BackupError> {
        let chunk = std::mem::take(&mut self.chunk);
        self.manifest
            .chunks
            .push(self.writer.archive.add_chunk(self.id, self.manifest.number, &chunk).await?);
        self.chunk_bytes = 0;
        Ok(())
    }
}
