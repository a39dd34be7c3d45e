//! Derives a successor range's metadata from the range that ended. Each successor inherits all range-wide
//! guarantees, and the per-key records of its own keys.

use bytes::Bytes;
use prost::Message;
use quorate_proto::internal::{End, Heir, Hold, RangeMeta};
use quorate_types::LeaseId;
use quorate_types::planted::{Bug, is_planted};

use super::causal::{BEYOND_PREFIX, META_CLOCK};
use super::expiry::ExpiryIndex;
use super::lease_history::HistoryRecord;
use super::leases::{parse_attachment_record, parse_lease_record};
use super::tombstones::TOMBSTONE_PREFIX;
use super::transactions::{decision_home, is_finished_record};
use super::{CorruptMeta, META_RECORD, Machine, WINDOW_PREFIX};

/// Length of the keyspace ID at the start of an encoded key.
const KEYSPACE_BYTES: usize = 4;

/// A hold that prevents log compaction while the range is being merged with its neighbour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogHold {
    number: u64,
    is_held: bool,
}

impl LogHold {
    pub(super) fn restore(number: u64, is_held: bool) -> LogHold {
        LogHold { number, is_held }
    }

    /// The number of the last merge that held the log, or 0 if there was none.
    pub fn number(self) -> u64 {
        self.number
    }

    /// Whether log compaction is blocked on all replicas.
    pub fn is_held(self) -> bool {
        self.is_held
    }

    /// Whether the log is held for this merge.
    pub fn is_for(self, number: u64) -> bool {
        self.is_held && self.number == number
    }
}

impl Machine {
    /// If a split or merge has ended the range, the entry that lists its successors.
    pub fn ended(&self) -> Option<&End> {
        self.ended.as_ref()
    }

    /// The log's hold state for merges.
    pub fn hold(&self) -> LogHold {
        self.hold
    }

    /// Applies a `Hold` command. If commands arrive out of order, the later merge wins.
    pub(super) fn hold_log(&mut self, hold: &Hold) {
        let is_held = !hold.lifts;
        let applies =
            if is_held { hold.number > self.hold.number } else { self.hold.is_for(hold.number) };
        if applies {
            self.hold = LogHold::restore(hold.number, is_held);
            self.transactions.set_draining(is_held);
        }
    }
}

fn contains_key(successor: &Heir, key: &[u8]) -> bool {
    key >= &successor.start[..] && (successor.end.is_empty() || key < &successor.end[..])
}

/// A lease belongs to the range that contains its ID, interpreted as a key.
fn owns_lease(successor: &Heir, lease: LeaseId) -> bool {
    let keyspace = &successor.start[..KEYSPACE_BYTES.min(successor.start.len())];
    contains_key(successor, &[keyspace, &lease.home_key()].concat())
        || is_planted(Bug::LeasesWithBoth)
}

/// Selects a successor's metadata from its parent's, as of the parent's last entry.
///
/// # Errors
/// A record cannot be decoded.
pub fn successor_meta(
    stored: &[(Bytes, Bytes)],
    successor: &Heir,
) -> Result<Vec<(Bytes, Bytes)>, CorruptMeta> {
    let mut inherited = Vec::new();
    for (name, value) in stored {
        let corrupt = || CorruptMeta { name: name.clone() };
        if name.as_ref() == META_RECORD {
            let mut meta = RangeMeta::decode(value.clone()).map_err(|_| corrupt())?;
            meta.ended = None;
            meta.drains = false;
            meta.hold = 0;
            meta.is_held = false;
            if is_planted(Bug::SuccessorsWithoutRevisions) {
                (meta.last_revision, meta.ceiling) = (meta.floor, 0);
            }
            // The new leader sets the quotas again, which triggers a recount.
            meta.stored_bytes = 0;
            meta.prefixes.clear();
            if let Some(options) = &mut meta.options {
                options.quota = 0;
                options.prefixes.clear();
            }
            inherited.push((name.clone(), meta.encode_to_vec().into()));
            continue;
        }
        if let Some(home) = decision_home(name, value) {
            let mut home = home?;
            if is_planted(Bug::DecisionsWithFirstSuccessor) {
                home.truncate(KEYSPACE_BYTES);
            }
            if contains_key(successor, &home) {
                inherited.push((name.clone(), value.clone()));
            }
            continue;
        }
        if let Some(record) = HistoryRecord::parse(name) {
            let is_inherited = match record {
                HistoryRecord::Change(_, key) => contains_key(successor, &key),
                HistoryRecord::End(_, lease) => owns_lease(successor, lease),
            };
            inherited.extend(is_inherited.then(|| (name.clone(), value.clone())));
            continue;
        }
        // The deduplication window does not record keys, so both successors inherit all of it.
        let is_shared = (name.first() == Some(&WINDOW_PREFIX)
            && !is_planted(Bug::SuccessorsWithoutDedup))
            || name.as_ref() == META_CLOCK
            || is_finished_record(name);
        let is_inherited = is_shared
            || match (ExpiryIndex::parse_meta_key(name), parse_lease_record(name)) {
                (Some((_, key)), _) => contains_key(successor, &key),
                (None, Some(lease)) => {
                    owns_lease(successor, lease) && !is_planted(Bug::SuccessorsWithoutLeases)
                }
                (None, None) => match (parse_attachment_record(name), name.first()) {
                    (Some(key), _) => contains_key(successor, key),
                    (None, Some(&(BEYOND_PREFIX | TOMBSTONE_PREFIX))) => {
                        contains_key(successor, &name[1..])
                    }
                    (None, _) => false,
                },
            };
        if is_inherited {
            inherited.push((name.clone(), value.clone()));
        }
    }
    Ok(inherited)
}

#[cfg(test)]
mod tests {
    use quorate_proto::internal::command::Operation;
    use quorate_proto::internal::{Command, LeaseGrant, Write};
    use quorate_types::ClientId;

    use super::super::leases::LeaseKey;
    use super::super::plain_store::{PlainStore, assert_detected};
    use super::super::{ApplyOutcome, ApplyRefusal};
    use super::*;

    fn key(text: &str) -> Bytes {
        [&[0, 0, 0, 9], text.as_bytes()].concat().into()
    }

    fn put(sequence: u64, name: &str, lease: u64) -> Command {
        let write = Write { key: key(name), ttl: 5_000_000, lease, ..Write::default() };
        Command {
            checked: None,
            expiry_clock: None,
            has_own_time: false,
            digest: 0,
            client: 7,
            sequence,
            first_tried: 1,
            proposed: 100,
            operation: Some(Operation::Put(write)),
            author: 0,
        }
    }

    fn internal(operation: Operation) -> Command {
        Command { operation: Some(operation), ..Command::default() }
    }

    /// A lease ID that sorts before or after `m` as a key.
    fn lease(first: u8) -> u64 {
        u64::from_be_bytes([first, 0, 0, 0, 0, 0, 0, 1])
    }

    #[test]
    fn lease_owned_by_both_successors_is_detected() {
        let test = successors_inherit_dedup_state_and_their_own_records;
        assert_detected(Bug::LeasesWithBoth, "inherited leases", test);
    }

    #[test]
    fn successors_inherit_dedup_state_and_their_own_records() {
        let successors = [("", "m"), ("m", "")].map(|(start, end)| Heir {
            range: 1,
            start: key(start),
            end: if end.is_empty() { Bytes::from_static(&[0, 0, 0, 10]) } else { key(end) },
        });
        let mut store = PlainStore::default();
        let mut parent = Machine::default();
        for id in [lease(b'a'), lease(b'z')] {
            let grant = LeaseGrant { id, ttl: 9, owner: 7 };
            parent.apply(internal(Operation::LeaseGrant(grant)), &mut store).unwrap();
        }
        parent.apply(put(1, "b", lease(b'a')), &mut store).unwrap();
        parent.apply(put(2, "x", lease(b'a')), &mut store).unwrap();
        let end = End { heirs: successors.to_vec(), ..End::default() };
        parent.apply(internal(Operation::End(end)), &mut store).unwrap();
        // Commands after the end have no effect, and retries are not deduplicated either.
        let last = parent.last_revision();
        for command in [put(3, "c", 0), put(1, "b", 0)] {
            let late = parent.apply(command, &mut store).unwrap();
            assert_eq!(late.outcome, ApplyOutcome::Refused(ApplyRefusal::Ended));
        }
        assert_eq!(parent.last_revision(), last);
        let stored = parent.take_meta().into_iter();
        let stored: Vec<_> = stored.filter_map(|(name, value)| Some((name, value?))).collect();
        assert!(Machine::restore(stored.clone()).unwrap().ended().is_some());
        let granted = parent.leases().get(LeaseId(lease(b'a'))).unwrap().granted;
        let name = LeaseKey { id: LeaseId(lease(b'a')), granted };
        for (successor, (own, home)) in successors.iter().zip([("b", b'a'), ("x", b'z')]) {
            let mut machine =
                Machine::restore(successor_meta(&stored, successor).unwrap()).unwrap();
            assert!(machine.ended().is_none());
            assert_eq!(machine.closed(), parent.closed());
            let ids: Vec<LeaseId> = machine.leases().ids().collect();
            assert_eq!(ids, [LeaseId(lease(home))], "inherited leases");
            let attached: Vec<&Bytes> = machine.leases().keys_of(name).collect();
            assert_eq!(attached, [&key(own)]);
            let due = machine.expiry().due(u64::MAX, 9);
            assert_eq!(due.into_iter().map(|(_, key)| key).collect::<Vec<_>>(), [key(own)]);
            for sequence in [1, 2] {
                let again = machine.apply(put(sequence, own, 0), &mut store).unwrap();
                assert!(again.replayed, "write {sequence} of client {}", ClientId(7));
            }
            machine.validate().unwrap();
        }
    }
}
