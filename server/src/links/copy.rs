//! One-way links, for strong keyspaces: this cluster keeps a read-only copy of the other cluster's keyspace.
//!
//! Whole source revisions are applied as transactions, so the copy is always a past state of the source. If
//! the source's history no longer reaches back to the copy's revision, the two are compared instead. The copy
//! is consistent again once its watch has passed the end of that comparison.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::link_step_request::{Read, Step};
use quorate_proto::v1::{self, operation, pipeline_request::Request};
use quorate_types::limits::{CLOCK_OFFSET_MAX, TTL_MAX};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Reason, Revision, Timestamp};
use tokio::time::Instant;

use super::secrets::{MARKS_INTERVAL, exchange_marks};
use super::side::{KeyChange, Sides, describe, next_update};
use super::state::LinkState;
use super::{LinkError, STEP_TIMEOUT, compare, leases};
use crate::links::execute_for_link;

/// Maximum keys and bytes per transaction. A larger source transaction is applied in parts.
const TXN_KEYS_MAX: usize = 1_000;
const TXN_BYTES_MAX: usize = 4 << 20;
/// Maximum size of the changes buffered while other source ranges catch up. Above it, they are applied
/// without waiting.
const PENDING_BYTES_MAX: usize = 64 << 20;
/// The memory overhead of a change, in addition to its key and value.
const CHANGE_BYTES: usize = 128;
/// Maximum number of watch messages received before any of them is applied.
const ROUND_MESSAGES: usize = 64;
const IDLE_WAIT: Duration = Duration::from_millis(250);
/// The interval between checks for leases without keys.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);

/// The new value of each key, or `None` for a delete.
type Values = BTreeMap<Bytes, Option<v1::LinkValue>>;

fn bytes_of(key: &Bytes, value: Option<&v1::LinkValue>) -> usize {
    CHANGE_BYTES + key.len() + value.map_or(0, |item| item.payload.len())
}

/// Changes that were received but not yet applied, by revision.
#[derive(Default)]
struct PendingChanges {
    revisions: BTreeMap<u64, Vec<KeyChange>>,
    bytes: usize,
}

impl PendingChanges {
    fn add(&mut self, changed: KeyChange) {
        self.bytes += bytes_of(&changed.key, changed.value.as_ref());
        self.revisions.entry(changed.revision).or_default().push(changed);
    }

    /// Removes the next revisions up to `complete` that fit in one transaction, and returns the last revision
    /// and the values. All revisions up to `applied` are taken together: the copy may already contain them,
    /// and must not move backwards.
    fn take(&mut self, complete: u64, applied: u64) -> Option<(u64, Values)> {
        let (mut values, mut bytes, mut last) = (Values::new(), 0, None);
        while let Some(next) = self.revisions.first_entry().filter(|item| *item.key() <= complete) {
            let more: usize =
                next.get().iter().map(|item| bytes_of(&item.key, item.value.as_ref())).sum();
            let fits =
                values.len() + next.get().len() <= TXN_KEYS_MAX && bytes + more <= TXN_BYTES_MAX;
            if !fits && last.is_some() && *next.key() > applied {
                break;
            }
            (bytes, last) = (bytes + more, Some(*next.key()));
            values.extend(next.remove().into_iter().map(|item| (item.key, item.value)));
        }
        self.bytes -= bytes;
        Some((last?, values))
    }
}

/// Keeps the copy up to date until an error occurs.
pub(super) async fn replicate(
    sides: &Sides,
    state: &mut LinkState,
) -> Result<Infallible, LinkError> {
    let Err(error) = follow(sides, state).await;
    if matches!(&error, LinkError::Remote(error) if error.reason() == Some(Reason::RevisionCollected))
    {
        // If the source has lost writes, this fails, and the copy stays as consistent as it is.
        describe(sides).await?;
        state.progress.complete = 0;
    }
    Err(error)
}

async fn follow(sides: &Sides, state: &mut LinkState) -> Result<Infallible, LinkError> {
    let from = Some(state.progress.complete).filter(|complete| *complete > 0);
    let mut changes = sides[1].changes(from.map(|complete| Revision(complete + 1)), false).await?;
    // A watch identifies its keyspace only by name, so check the incarnation too.
    describe(sides).await?;
    // A copy that was made before cluster version 9 gets its leases from a comparison.
    let mut position = (from.is_none() || !state.progress.has_leases).then(Bytes::new);
    // A node that does not know the link yet could accept a write behind the comparison.
    let node = sides[0].gateway.node();
    let epoch = node.catalog().epoch();
    node.await_catalog_everywhere(epoch, Instant::now() + STEP_TIMEOUT).await;
    // When maintenance last ran, and how many keys had been received when leases were last revoked.
    let (mut maintained, mut revoked_at) = (Instant::now(), None);
    let (mut pending, mut complete) = (PendingChanges::default(), 0);
    let mut marks_exchanged = Instant::now();
    loop {
        let mut wait = if position.is_none() { IDLE_WAIT } else { Duration::ZERO };
        for _ in 0..ROUND_MESSAGES {
            let Some(update) = next_update(&mut changes, std::mem::take(&mut wait)).await? else {
                break;
            };
            update.changed.into_iter().for_each(|changed| pending.add(changed));
            complete = complete.max(update.complete.unwrap_or(0));
        }
        if marks_exchanged.elapsed() >= MARKS_INTERVAL {
            exchange_marks(sides, state).await?;
            marks_exchanged = Instant::now();
        }
        state.progress.is_comparing = position.is_some();
        state.progress.problem.clear();
        if (position.is_some() || pending.bytes > PENDING_BYTES_MAX)
            && let Some((last, values)) = pending.take(u64::MAX, u64::MAX)
        {
            state.progress.whole_from = state.progress.whole_from.max(last);
            apply(sides, state, values).await?;
        }
        if let Some(start) = &position {
            position = repair_page(sides, state, start).await?;
            state.progress.has_leases |= position.is_none();
        } else if complete >= state.progress.applying {
            while let Some((last, values)) = pending.take(complete, state.progress.applying) {
                state.progress.applying = state.progress.applying.max(last);
                apply(sides, state, values).await?;
                state.progress.complete = last;
            }
            state.progress.complete = state.progress.complete.max(complete);
        }
        if maintained.elapsed() >= MAINTENANCE_INTERVAL {
            let received = Some(state.progress.keys_received);
            if std::mem::replace(&mut revoked_at, received) != received {
                leases::revoke_unused(&sides[0], state).await?;
            }
            maintained = Instant::now();
        }
        state.save_if_due().await?;
    }
}

/// Records that the copy holds values that the source had at its time `now`, so that the copy is not
/// consistent before its watch has reached that time.
fn record_read(state: &mut LinkState, now: u64) {
    let read_until = Timestamp(now).saturating_add(CLOCK_OFFSET_MAX).0;
    state.progress.whole_from = state.progress.whole_from.max(read_until);
}

/// Repairs one page of the copy to match the source's current state. Returns the start of the next page, if
/// any.
async fn repair_page(
    sides: &Sides,
    state: &mut LinkState,
    start: &Bytes,
) -> Result<Option<Bytes>, LinkError> {
    let page = compare::page(sides, start).await?;
    record_read(state, page.now);
    let mut rest = &page.differing[..];
    while !rest.is_empty() {
        let read =
            sides[1].step(Step::Read(Read { positions: rest.to_vec(), ..Read::default() })).await?;
        let keys = read.keys.into_iter().map(|key| key.value);
        let values: Values = rest.iter().cloned().zip(keys).collect();
        rest = &rest[values.len().max(1)..];
        record_read(state, read.now);
        apply(sides, state, values).await?;
    }
    Ok(Some(page.end).filter(|end| !end.is_empty()))
}

/// Writes values to the copy, in one transaction if they fit.
async fn apply(sides: &Sides, state: &mut LinkState, values: Values) -> Result<(), LinkError> {
    let local = &sides[0];
    let mut values = values.into_iter().peekable();
    while values.peek().is_some() {
        let (mut changes, mut versions, mut bytes) = (Vec::new(), Vec::new(), 0);
        while changes.len() < TXN_KEYS_MAX
            && bytes < TXN_BYTES_MAX
            && let Some((key, value)) = values.next()
        {
            bytes += bytes_of(&key, value.as_ref());
            versions.extend(
                value
                    .as_ref()
                    .map(|value| v1::LinkVersion { key: key.clone(), revision: value.timestamp }),
            );
            changes.push((key, value));
        }
        let mut lease_ids = Vec::new().into_iter();
        if !versions.is_empty() && !is_planted(Bug::CopyWithoutLeases) {
            lease_ids = leases::grant_for(sides, versions).await?.into_iter();
        }
        if values.peek().is_some() {
            // Until the last part is applied, the copy must not be promoted.
            state.progress.whole_from = state.progress.whole_from.max(state.progress.applying);
        }
        let count = changes.len() as u64;
        let deadline = state.begin_write().await?;
        let now = local.gateway.node().expiry_clock().wall();
        let mut operations = Vec::new();
        for (key, value) in changes {
            let operation = match value {
                None => operation::Operation::Delete(operation::Delete { key }),
                Some(value) => operation::Operation::Put(operation::Put {
                    key,
                    ttl_ms: ttl_ms(value.expiry, now),
                    value: value.payload,
                    lease: lease_ids.next().unwrap_or(0),
                }),
            };
            operations.push(v1::Operation { operation: Some(operation) });
        }
        let txn = v1::TxnRequest {
            keyspace: local.keyspace.clone(),
            then: operations,
            ..v1::TxnRequest::default()
        };
        execute_for_link::<v1::TxnResponse>(&local.gateway, Request::Txn(txn), deadline).await?;
        state.end_write();
        state.progress.keys_received += count;
    }
    Ok(())
}

/// The TTL that ends at `expiry`, within the limits of a TTL. Both are 0 for a key that does not expire.
fn ttl_ms(expiry: u64, now: Timestamp) -> u64 {
    match expiry {
        0 => 0,
        _ => expiry.saturating_sub(now.0).div_ceil(1_000).clamp(1, TTL_MAX.as_millis() as u64),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending() -> PendingChanges {
        let mut pending = PendingChanges::default();
        // Three transactions of 600 keys each, interleaved as if reported by several ranges.
        for number in 0..1_800_u64 {
            let key = Bytes::from(number.to_string());
            pending.add(KeyChange { key, revision: 10 + number % 3, value: None });
        }
        pending
    }

    #[test]
    fn revisions_are_applied_atomically_once_complete() {
        let mut pending = pending();
        let mut take =
            |complete| pending.take(complete, 0).map(|(last, values)| (last, values.len()));
        assert_eq!(
            [9, 11, 11, 11, 12].map(&mut take),
            [None, Some((10, 600)), Some((11, 600)), None, Some((12, 600))]
        );
        assert_eq!(pending.bytes, 0);
    }

    #[test]
    fn ttl_stays_valid_if_the_clocks_differ() {
        let (longest, now) = (TTL_MAX.as_millis() as u64, Timestamp(5_000));
        let expiries = [0, 1_000, 7_000, longest * 1_000 + 9_000];
        assert_eq!(expiries.map(|expiry| ttl_ms(expiry, now)), [0, 1, 2, longest]);
    }

    #[test]
    fn possibly_applied_revisions_are_taken_together() {
        assert_eq!(pending().take(12, 11).map(|(last, _)| last), Some(11));
    }
}
