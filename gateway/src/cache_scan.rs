//! Measures and evicts the keys of one range of a cache, in short steps. `eviction` decides what to evict.
//!
//! Evictions are ordinary deletes with the causal context that was read, so a concurrent write survives.

use bytes::Bytes;
use futures::future::try_join_all;
use quorate_cluster::catalog::RangeView;
use quorate_eventual::{
    EventualError, EventualNode, ScanRequest, SessionDots, SessionRequirement, WriteRequest,
    WriteRung,
};
use quorate_proto::internal::cache_scan::Cutoff;
use quorate_proto::internal::{CacheScan, CacheScanResult};
use quorate_raft::RaftNode;
use quorate_types::causal::{KeyState, Update};
use quorate_types::limits::TIMEOUT_DEFAULT;
use quorate_types::{Ack, Author, Copies, RangeId, Timestamp, boxed_future, probe};
use tokio::time::Instant;

use crate::request::errors::GatewayError;
use crate::timers::SCAN_SLICE;

/// Maximum number of keys read or deleted without yielding.
const STEP_KEYS: usize = 256;
const STEP_MAX_BYTES: usize = 1 << 20;
/// Ages are rounded down to this many significant bits.
const AGE_PRECISION_BITS: u32 = 7;

/// The rounded time since a key's last write, in microseconds. `None` if the key has no live value.
fn age_of(state: &KeyState, now: Timestamp) -> Option<u64> {
    let written = state.live().map(|(_, value)| value.timestamp.0).max()?;
    let age = now.0.saturating_sub(written);
    let shift = (u64::BITS - age.leading_zeros()).saturating_sub(AGE_PRECISION_BITS);
    Some(age >> shift << shift)
}

/// Whether a key of this age and size is evicted. Deducts it from the cutoff's bytes if it has that age.
fn select(cutoff: &mut Cutoff, age: u64, bytes: u64) -> bool {
    if age == cutoff.age && cutoff.bytes > 0 {
        cutoff.bytes = cutoff.bytes.saturating_sub(bytes);
        return true;
    }
    age > cutoff.age
}

/// Measures and evicts the keys of this node's replicas of caches.
pub(crate) struct CacheScanner {
    node: RaftNode,
    eventual_store: EventualNode,
}

impl CacheScanner {
    pub(crate) fn new(node: RaftNode, eventual_store: EventualNode) -> CacheScanner {
        CacheScanner { node, eventual_store }
    }

    /// Runs one step of a scan on this node's replica.
    ///
    /// # Errors
    ///
    /// The range has ended, or a read or delete failed. Some keys may have been evicted.
    #[boxed_future]
    pub(crate) async fn scan_cache(
        &self,
        id: RangeId,
        mut scan: CacheScan,
    ) -> Result<CacheScanResult, GatewayError> {
        let catalog = self.node.catalog();
        let (keyspace, range) = catalog.range(id).ok_or(GatewayError::RangeMoved { range: id })?;
        let prefix_bytes = keyspace.options.partitioning.prefix_bytes();
        // A replica that is still being filled scans another one, whose changes it does not count.
        let changes = self.eventual_store.changes(id).filter(|_| self.eventual_store.is_filled(id));
        let mut result = CacheScanResult { changes, ..CacheScanResult::default() };
        if scan.known_changes.take().is_some_and(|known| changes == Some(known)) {
            return Ok(result);
        }
        let (started, mut next) = (Instant::now(), Some(scan.start.clone()));
        while started.elapsed() < SCAN_SLICE
            && let Some(rows) = self.next_rows(range, &mut next).await?
        {
            let mut deletes = Vec::new();
            for (key, state) in rows {
                let Some(age) = age_of(&state, Timestamp(scan.now)) else {
                    continue;
                };
                let value_bytes: usize = state.live().map(|(_, value)| value.payload.len()).sum();
                let bytes = (key.len().saturating_sub(prefix_bytes) + value_bytes) as u64;
                *result.bytes_by_age.entry(age).or_default() += bytes;
                if scan.cutoff.as_mut().is_some_and(|cutoff| select(cutoff, age, bytes)) {
                    probe!("quota: key evicted");
                    metrics::counter!("quorate_keys_evicted_total").increment(1);
                    deletes.push(self.delete_with_context(id, key, state));
                }
            }
            try_join_all(deletes).await?;
        }
        result.next = next.map(|start| CacheScan { start, ..scan });
        Ok(result)
    }

    /// Reads the next page of keys from this node's replica. Returns `None` after the last page.
    async fn next_rows(
        &self,
        range: &RangeView,
        next: &mut Option<Bytes>,
    ) -> Result<Option<Vec<(Bytes, KeyState)>>, EventualError> {
        let Some(start) = next.take() else {
            return Ok(None);
        };
        tokio::task::yield_now().await;
        let page = self.eventual_store.scan(ScanRequest {
            range: range.id,
            start,
            end: Bytes::new(),
            reverse: false,
            rows_max: STEP_KEYS,
            bytes_max: STEP_MAX_BYTES,
            copies: Copies::One,
            wanted: SessionRequirement::default(),
            deadline: Instant::now() + TIMEOUT_DEFAULT,
        });
        let page = page.await?;
        *next = page.resume;
        Ok(Some(page.rows))
    }

    async fn delete_with_context(
        &self,
        range: RangeId,
        key: Bytes,
        state: KeyState,
    ) -> Result<(), EventualError> {
        let rung = |copies| WriteRung {
            copies,
            strict: true,
            ack: Ack::Memory,
            deadline: Instant::now() + TIMEOUT_DEFAULT,
        };
        let request = WriteRequest {
            range,
            key,
            update: Update::Delete,
            seen: Some(state.context().clone()),
            session: SessionDots::default(),
            sent_at: None,
            prompt_until: None,
            read_at: quorate_types::Revision::ZERO,
            attempt: quorate_eventual::AttemptKind::First,
            expiry: None,
            timestamp: self.node.clock(),
            author: Author::NONE,
            request_id: None,
            digest: 0,
            strong: Vec::new(),
            // Wait for a quorum if there is one, so that eviction does not outpace the other replicas.
            rungs: vec![rung(Copies::Quorum), rung(Copies::One)],
        };
        self.eventual_store.write(&request).await.map(drop)
    }
}
