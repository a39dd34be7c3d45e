//! Combines the metadata of two merged ranges, preserving the guarantees of both. See `successors` for
//! splits.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use quorate_proto::internal::{ClientWindow, Heir, KeySpan, RangeMeta};
use quorate_types::causal::Clock;
use quorate_types::planted::{Bug, is_planted};

use super::causal::META_CLOCK;
use super::dedup::{merge_parts, merge_windows};
use super::successors::successor_meta;
use super::{CorruptMeta, META_RECORD, WINDOW_PREFIX};

type Records = Vec<(Bytes, Bytes)>;

/// Builds a merged range's metadata from the key span and final metadata of each parent.
///
/// # Errors
/// A record cannot be decoded.
pub fn merged_meta(
    ranges: [(KeySpan, Records); 2],
    successor: &Heir,
) -> Result<Records, CorruptMeta> {
    let mut metas = [RangeMeta::default(), RangeMeta::default()];
    let mut windows: BTreeMap<Bytes, [Option<ClientWindow>; 2]> = BTreeMap::new();
    // Records of keys, leases and transactions. If both ranges have one, the two are identical.
    let mut others = BTreeMap::new();
    // Both ranges have absorbed the old dots by now, and each new dot belongs to only one range.
    let mut clock: Option<Clock> = None;
    let mut spans = Vec::with_capacity(2);
    for (side, (span, stored)) in ranges.into_iter().enumerate() {
        spans.push(span);
        for (name, value) in successor_meta(&stored, successor)? {
            let corrupt = |_| CorruptMeta { name: name.clone() };
            if name.as_ref() == META_RECORD {
                metas[side] = RangeMeta::decode(value).map_err(corrupt)?;
            } else if name.first() == Some(&WINDOW_PREFIX) {
                let window = ClientWindow::decode(value).map_err(corrupt)?;
                windows.entry(name).or_default()[side] =
                    (side == 0 || !is_planted(Bug::DedupOfLeftOnly)).then_some(window);
            } else if name.as_ref() == META_CLOCK {
                let own = Clock::decode(&value).map_err(|_| CorruptMeta { name })?;
                clock.get_or_insert_default().merge(&own);
            } else {
                others.insert(name, value);
            }
        }
    }
    let [left, mut right] = metas;
    if is_planted(Bug::RevisionsOfLeft) {
        (right.last_revision, right.ceiling) = (0, 0);
    }
    let has_policy = |it: &RangeMeta| it.options.as_ref().is_some_and(|it| !it.conflict.is_empty());
    let takes_right_options = has_policy(&right) && !has_policy(&left);
    let policy_since = if has_policy(&left) == has_policy(&right) {
        left.policy_since.max(right.policy_since)
    } else {
        left.last_revision.max(right.last_revision) + 1
    };
    let span_pair = <[KeySpan; 2]>::try_from(spans).unwrap_or_default();
    let [left_span, right_span] = span_pair;
    let (parts, numbers) = merge_parts([(left_span, left.parts), (right_span, right.parts)]);
    let meta = RangeMeta {
        last_revision: left.last_revision.max(right.last_revision),
        ceiling: left.ceiling.max(right.ceiling),
        floor: left.floor.max(right.floor),
        window_floor: left.window_floor.max(right.window_floor),
        last_change: left.last_change.max(right.last_change),
        // Deadlines need the conflict policy, which only one of the ranges may have yet.
        options: if takes_right_options { right.options } else { left.options },
        expiry_deadlines: [left.expiry_deadlines, right.expiry_deadlines].concat(),
        policy_since,
        lease_history_floor: left.lease_history_floor.max(right.lease_history_floor),
        guard: left.guard.max(right.guard),
        loaded: left.loaded.max(right.loaded),
        parts: if windows.is_empty() { Vec::new() } else { parts },
        ..RangeMeta::default()
    };
    let mut records = vec![(Bytes::from_static(META_RECORD), meta.encode_to_vec().into())];
    records.extend(windows.into_iter().map(|(name, windows)| {
        let window = merge_windows(windows, &numbers);
        (name, Bytes::from(window.encode_to_vec()))
    }));
    records.extend(clock.map(|clock| (Bytes::from_static(META_CLOCK), clock.encode())));
    records.extend(others);
    Ok(records)
}

#[cfg(test)]
mod tests {
    use quorate_proto::internal::command::Operation;
    use quorate_proto::internal::{
        Command, DeleteInterval, End, Hold, LeaseGrant, TransactionOperation, Write, WriteBatch,
        transaction_operation,
    };
    use quorate_types::{LeaseId, Revision};

    use super::super::plain_store::{PlainStore, assert_detected};
    use super::super::{ApplyOutcome, ApplyRefusal, Machine};
    use super::*;

    fn key(text: &str) -> Bytes {
        [&[0, 0, 0, 9], text.as_bytes()].concat().into()
    }

    fn span(start: &str, end: &str) -> KeySpan {
        KeySpan { start: key(start), end: key(end) }
    }

    fn write(name: &str, lease: u64) -> Write {
        Write { key: key(name), ttl: 5_000_000, lease, ..Write::default() }
    }

    fn with_request_id(sequence: u64, proposed: u64, operation: Operation) -> Command {
        Command {
            checked: None,
            expiry_clock: None,
            has_own_time: false,
            digest: 0,
            client: 7,
            sequence,
            first_tried: 1,
            proposed,
            operation: Some(operation),
            author: 0,
        }
    }

    fn batch(name: &[&str]) -> Operation {
        let put = |name: &&str| TransactionOperation {
            operation: Some(transaction_operation::Operation::Put(write(name, 0))),
        };
        Operation::Batch(WriteBatch { operations: name.iter().map(put).collect() })
    }

    fn internal(operation: Operation) -> Command {
        Command { operation: Some(operation), ..Command::default() }
    }

    fn stored(machine: &mut Machine) -> Records {
        let records = machine.take_meta().into_iter();
        let records = records.filter_map(|(name, value)| Some((name, value?)));
        records.collect()
    }

    #[test]
    fn merged_range_keeps_the_guarantees_of_both_parents() {
        let mut store = PlainStore::default();
        let mut sides = [Machine::default(), Machine::default()];
        let lease = |first: u8| u64::from_be_bytes([first, 0, 0, 0, 0, 0, 0, 1]);
        let successor = Heir { range: 3, start: key(""), end: key("~") };
        let commands = [
            vec![
                internal(Operation::LeaseGrant(LeaseGrant { id: lease(b'a'), ttl: 9, owner: 7 })),
                with_request_id(1, 100, Operation::Put(write("b", lease(b'a')))),
                // A batch across both ranges whose other part was lost.
                with_request_id(2, 200, batch(&["c", "d"])),
            ],
            vec![with_request_id(3, 900, Operation::Put(write("x", 0)))],
        ];
        for (side, commands) in sides.iter_mut().zip(commands) {
            for command in commands {
                side.apply(command, &mut store).unwrap();
            }
            let end = End { heirs: vec![successor.clone()], joined: vec![1, 2], ..End::default() };
            side.apply(internal(Operation::End(end)), &mut store).unwrap();
            assert!(side.ended().is_some());
        }
        let last = sides[1].last_revision();
        let [left, right] = sides.each_mut().map(stored);
        let ranges = [(span("", "m"), left), (span("m", "~"), right)];
        let meta = merged_meta(ranges, &successor).unwrap();
        let mut machine = Machine::restore(meta).unwrap();
        assert!(machine.ended().is_none());
        assert_eq!(machine.last_revision(), last, "revision after the merge");
        assert_eq!(machine.expiry().due(u64::MAX, 9).len(), 4);
        let leases: Vec<LeaseId> = machine.leases().ids().collect();
        assert_eq!(leases, [LeaseId(lease(b'a'))]);
        let mut apply = |command| machine.apply(command, &mut store).unwrap();
        for (sequence, name) in [(1, "b"), (3, "x")] {
            let put = Operation::Put(write(name, 0));
            assert!(apply(with_request_id(sequence, 0, put)).replayed, "write {sequence}");
        }
        let both = apply(with_request_id(2, 0, batch(&["c", "d", "y"])));
        let unknown = ApplyOutcome::Refused(ApplyRefusal::BelowWindow);
        assert_eq!(both.outcome, unknown, "one part was applied");
        let lost = apply(with_request_id(2, 0, batch(&["y"])));
        assert!(!lost.replayed && lost.revision > last);
        assert!(apply(with_request_id(2, 0, batch(&["y"]))).replayed);
        let rest = DeleteInterval { start: key("n"), end: key("z"), limit: 9 };
        assert!(apply(with_request_id(2, 0, Operation::DeleteInterval(rest))).replayed);
        machine.validate().unwrap();
    }

    #[test]
    fn using_only_left_parent_revisions_is_detected() {
        assert_detected(
            Bug::RevisionsOfLeft,
            "revision after the merge",
            merged_range_keeps_the_guarantees_of_both_parents,
        );
    }

    #[test]
    fn log_hold_applies_only_to_the_latest_merge() {
        let mut machine = Machine::default();
        let mut store = PlainStore::default();
        let mut hold = |number, lifts| {
            let hold = Operation::Hold(Hold { number, lifts });
            machine.apply(internal(hold), &mut store).unwrap();
            let held = machine.hold();
            assert_eq!(held.is_held(), machine.transactions().is_draining());
            (held.number(), held.is_held())
        };
        assert_eq!(hold(5, false), (5, true));
        assert_eq!(hold(4, true), (5, true), "lifting another merge's hold has no effect");
        assert_eq!(hold(5, true), (5, false));
        assert_eq!(hold(5, false), (5, false), "a late hold has no effect");
        assert_eq!(hold(8, false), (8, true));
        let revision = machine.last_revision();
        let restored = Machine::restore(stored(&mut machine)).unwrap();
        assert_eq!(restored.hold(), machine.hold());
        assert!(revision > Revision::ZERO);
    }
}
