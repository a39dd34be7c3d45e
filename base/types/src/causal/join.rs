//! The CRDT join rules: how a replica applies writes, as functions of its clock and one record.
//!
//! Joins never fail and enforce no limits; limits apply only to new client writes (see `write`). Each
//! function updates the clock in place and returns the new record. The caller must store both atomically and
//! notify [`super::UnsettledKeys`]. Not here: how repair compares two replicas, and which keys it sends.

use super::batch::accept_with_author;
use super::record::{KeyState, LiveValues, Record};
use super::{Actor, Clock, Delta, Dots};
use crate::invariant;

/// The changes that a join made.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the record must be stored atomically with the clock"]
pub struct JoinOutcome {
    /// The new record, if it changed. The caller stores it, or removes it if `is_empty` is true.
    pub record: Option<Record>,
    /// Whether the clock gained a dot.
    pub clock_grew: bool,
}

impl JoinOutcome {
    /// Whether there is anything to store. False for a duplicate of a known write.
    pub const fn has_changes(&self) -> bool {
        self.record.is_some() || self.clock_grew
    }
}

/// Applies a write: a delta, a hint, or a duplicate of either, in any order.
///
/// Adds the value unless its dot is already known. The dots in the delta's context become known and dead.
pub fn accept(clock: &mut Clock, record: &Record, delta: &Delta) -> JoinOutcome {
    if delta.basis.is_some() {
        return accept_with_author(clock, record, std::slice::from_ref(delta)).0;
    }
    let known = record.knows(clock, delta.dot);
    let mut live: LiveValues =
        record.live().filter(|(dot, _)| !delta.context.contains(*dot)).cloned().collect();
    let mut live_changed = live.iter().len() != record.live().len();
    if !known && let Some(value) = delta.live_value() {
        live.insert(delta.dot, value);
        live_changed = true;
    }
    let clock_grew = clock.add(delta.dot);
    let mut beyond = record.beyond.clone();
    beyond.insert(delta.dot);
    finish(clock, record, live, live_changed, beyond, &delta.context, clock_grew)
}

/// Joins the key's state from one or more other replicas: the repair of one key.
///
/// A dot that either side knows but does not have live is dead. The clock gains only the dots of new values,
/// excluding those of the log.
pub fn join_key(clock: &mut Clock, record: &Record, peer: &KeyState) -> JoinOutcome {
    let kept =
        record.live().filter(|(dot, _)| peer.live.contains(*dot) || !peer.context.contains(*dot));
    let fresh = peer.live().filter(|(dot, _)| !record.knows(clock, *dot));
    let fresh: Vec<_> = fresh.cloned().collect();
    let amended = record.live().filter_map(|own| peer.live.later_copy(own));
    let mut live: LiveValues = kept.chain(amended.clone()).cloned().collect();
    let live_changed =
        live.iter().len() != record.live().len() || !fresh.is_empty() || amended.count() > 0;
    let mut clock_grew = false;
    for (dot, value) in fresh {
        // Log dots are sparse, so an overlay's clock would keep an interval for each of them forever. The
        // record learns them from the peer's context instead.
        if dot.actor != Actor::LOG {
            clock_grew |= clock.add(dot);
        }
        live.insert(dot, value);
    }
    invariant!(
        live.iter().all(|(dot, _)| record.live.contains(*dot) || !record.beyond.contains(*dot)),
        "a dead dot stays dead: a join must not revive a dot that the record knows"
    );
    invariant!(
        live.iter().all(|(dot, _)| peer.live.contains(*dot) || !peer.context.contains(*dot)),
        "a dead dot stays dead: a join must drop the values that the peer has replaced"
    );
    let beyond = record.beyond.clone();
    finish(clock, record, live, live_changed, beyond, &peer.context, clock_grew)
}

/// Joins a whole replica of the range: first each key that either side holds, given as the local record and
/// the peer's state, then the peer's clock. Passes every changed record to `store`.
///
/// `peer` is the peer's clock from the same moment as its keys, or earlier (see [`Clock::merge`]). Keys with
/// equal records may be skipped if everything was read at one moment; a repair that compares Merkle trees
/// over time must end with [`Clock::merge_base`] instead. Returns whether the clock grew, in which case the
/// caller settles the records that [`super::UnsettledKeys`] reports.
pub fn join_range<K>(
    clock: &mut Clock,
    peer: &Clock,
    keys: impl IntoIterator<Item = (K, Record, KeyState)>,
    mut store: impl FnMut(K, Record),
) -> bool {
    let mut grew = false;
    for (key, record, state) in keys {
        let outcome = join_key(clock, &record, &state);
        grew |= outcome.clock_grew;
        if let Some(record) = outcome.record {
            store(key, record);
        }
    }
    grew | clock.merge(peer)
}

/// Drops the dots that the base now covers. Returns the new record if it changed.
///
/// A growing clock covers dots of many keys. Until they are settled, their records are correct but larger
/// than necessary.
pub fn settle(clock: &Clock, record: &Record) -> Option<Record> {
    let mut beyond = record.beyond.clone();
    beyond.settle(clock).then(|| Record { live: record.live.clone(), beyond })
}

/// The record with only the values in `left`; `None` if that removes nothing.
pub(super) fn keep_only(clock: &Clock, record: &Record, left: LiveValues) -> Option<Record> {
    if left.iter().len() == record.live().len() {
        return None;
    }
    let mut beyond = record.beyond.clone();
    beyond.settle(clock);
    Some(Record { live: left, beyond })
}

/// Adds a context to `beyond`, settles it, and compares the result with the previous record.
fn finish(
    clock: &Clock,
    before: &Record,
    live: LiveValues,
    live_changed: bool,
    mut beyond: Dots,
    context: &Dots,
    clock_grew: bool,
) -> JoinOutcome {
    add_context(clock, &mut beyond, context);
    let changed = live_changed || beyond != before.beyond;
    JoinOutcome { record: changed.then_some(Record { live, beyond }), clock_grew }
}

/// Adds a context to `beyond`, and settles it.
pub(super) fn add_context(clock: &Clock, beyond: &mut Dots, context: &Dots) {
    // When an incarnation was closed, all primaries at that time knew all its dots. A replica that is being
    // filled knows few of them, and must not treat a replaced write as new.
    for (disk, incarnation) in context.closed() {
        if !clock.has_closed(disk, incarnation) {
            beyond.close(disk, incarnation);
        }
    }
    for (actor, counters) in context.actors() {
        if counters.top() > clock.base_of(actor) {
            beyond.insert_all(actor, counters);
        }
    }
    beyond.settle(clock);
}
