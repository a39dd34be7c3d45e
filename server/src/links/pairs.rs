//! Computes the changes that two clusters must exchange for one key. Pure functions without I/O.
//!
//! A dot has meaning only within one cluster, so a replicated value has a dot in each, and the link stores
//! the pair. A value without a pair is new, and is copied to the other cluster. If a cluster's causal context
//! contains its dot of a pair but the value is gone, a write there has seen and replaced the value, so it is
//! removed from the other cluster too. Apart from that, only duplicates are ever removed. Concurrent writes
//! therefore remain siblings, as they do within one cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::causal::{Actor, Dot, Dots, KeyState, Origin, Value};
use quorate_types::{Timestamp, stable_hash};

/// Maximum number of values added to a key on one side in one change.
pub(super) const ADDS_MAX: usize = 256;

/// The dots of one value, in this cluster and in the other.
pub(super) type Pair = [Dot; 2];

/// The state of a key in both clusters. Index 0 is this cluster, and index 1 the other.
pub(super) struct Key<'a> {
    pub(super) is_typed: bool,
    pub(super) incarnations: [u64; 2],
    pub(super) states: [&'a KeyState; 2],
}

/// The change that one side must apply to a key.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Change {
    pub(super) replaces: Dots,
    /// The values to add, with their dots on the other side.
    pub(super) adds: Vec<(Dot, Value)>,
}

/// The result of reconciling one key.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// The pairs that remain valid or were newly matched. Applying the adds creates more.
    pub(super) pairs: Vec<Pair>,
    pub(super) changes: [Change; 2],
    /// Whether work remains for another round.
    pub(super) is_partial: bool,
}

/// Identifies the write that a value came from when no pair does, because the link may have failed before
/// storing one. Equal values with the same microsecond timestamp may count as one write. Equal counter
/// amounts must not, so typed values are identified by their origin.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Identity {
    Value(Timestamp, Bytes),
    Part(Origin),
}

impl Key<'_> {
    fn identity(&self, side: usize, dot: Dot, value: &Value) -> Identity {
        if !self.is_typed {
            return Identity::Value(value.timestamp, value.payload.clone());
        }
        let foreign_origin = Origin::split_payload(&value.payload)
            .0
            .filter(|item| item.keyspace == self.incarnations[1 - side]);
        Identity::Part(foreign_origin.unwrap_or(Origin {
            keyspace: self.incarnations[side],
            dot,
        }))
    }

    /// Computes the changes for both sides, given the stored pairs.
    pub(super) fn plan(&self, stored_pairs: &[Pair]) -> Plan {
        let mut plan = Plan::default();
        let mut unpaired = self
            .states
            .map(|state| BTreeMap::from_iter(state.live().map(|(dot, value)| (*dot, value))));
        let is_replaced = |unpaired: &BTreeMap<Dot, &Value>, side: usize, dot| {
            self.states[side].context().contains(dot) && !unpaired.contains_key(&dot)
        };
        let live = unpaired.clone();
        // For each identity, whether its pair is already stored.
        let mut paired: BTreeMap<Identity, bool> = BTreeMap::new();
        for pair in stored_pairs {
            let replaced = [0, 1].map(|side| is_replaced(&live[side], side, pair[side]));
            for side in [0, 1] {
                let value = unpaired[side].remove(&pair[side]);
                if replaced[1 - side] && !replaced[side] {
                    plan.changes[side].replaces.insert(pair[side]);
                } else if let Some(value) = value {
                    paired.insert(self.identity(side, pair[side], value), true);
                }
            }
            plan.pairs.extend((replaced == [false; 2]).then_some(*pair));
        }
        let identities = |side: usize| {
            Vec::from_iter(
                unpaired[side]
                    .iter()
                    .map(|(dot, value)| (self.identity(side, *dot, value), *dot)),
            )
        };
        let theirs: BTreeMap<Identity, Dot> = identities(1).into_iter().collect();
        for (identity, local) in identities(0) {
            if let (Some(remote), false) = (theirs.get(&identity), paired.contains_key(&identity)) {
                plan.pairs.push([local, *remote]);
                paired.insert(identity, false);
                unpaired[0].remove(&local);
                unpaired[1].remove(remote);
            }
        }
        for (side, other) in [(0, 1), (1, 0)] {
            for (dot, value) in &unpaired[side] {
                let identity = self.identity(side, *dot, value);
                let origin = match &identity {
                    Identity::Part(origin) => Some(*origin),
                    Identity::Value(..) => None,
                };
                let foreign_origin =
                    origin.filter(|origin| origin.keyspace == self.incarnations[other]);
                match (paired.get(&identity), foreign_origin) {
                    // A duplicate. Remove it only once the pair is stored: until then, another worker may
                    // treat it as the original.
                    (Some(true), _) => drop(plan.changes[side].replaces.insert(*dot)),
                    (None, Some(origin)) if is_replaced(&live[other], other, origin.dot) => {
                        plan.changes[side].replaces.insert(*dot);
                    }
                    // Never copy a value back to the cluster that it came from.
                    (None, Some(_)) => {}
                    (None, None) if plan.changes[other].adds.len() < ADDS_MAX => {
                        let mut value = (*value).clone();
                        if let Some(origin) = origin {
                            value.payload = origin.prefix(&Origin::split_payload(&value.payload).1);
                        }
                        plan.changes[other].adds.push((*dot, value));
                        paired.insert(identity, false);
                    }
                    (Some(false), _) | (None, None) => plan.is_partial = true,
                }
            }
        }
        plan
    }

    /// Returns the hash that the key has on both sides once it holds exactly the values of these pairs.
    pub(super) fn hash(&self, position: &[u8], pairs: &[Pair]) -> u64 {
        let live = self
            .states
            .map(|state| BTreeMap::from_iter(state.live().map(|(dot, value)| (*dot, value))));
        let values = pairs
            .iter()
            .filter_map(|[local, remote]| live[0].get(local).or(live[1].get(remote)).copied());
        hash_of_values(position, self.is_typed, values).unwrap_or(0)
    }
}

/// Hashes one value. The result is the same in both clusters.
pub(super) fn hash_of(position: &[u8], timestamp: u64, payload: &[u8]) -> u64 {
    let parts = [stable_hash(position), timestamp, stable_hash(payload)];
    stable_hash(parts.map(u64::to_be_bytes).as_flattened())
}

/// Hashes a key of the eventual store, independently of the order of its values. `None` if it has no values.
pub(super) fn hash_of_values<'a>(
    position: &[u8],
    is_typed: bool,
    values: impl Iterator<Item = &'a Value>,
) -> Option<u64> {
    let hash = |value: &Value| {
        let payload = if is_typed {
            Origin::split_payload(&value.payload).1
        } else {
            value.payload.clone()
        };
        hash_of(position, value.timestamp.0, &payload)
    };
    values.map(hash).reduce(u64::wrapping_add)
}

pub(super) fn dot_to_wire(dot: Dot) -> v1::LinkDot {
    v1::LinkDot {
        disk: dot.actor.disk,
        start: dot.actor.start,
        counter: dot.counter,
    }
}

pub(super) fn dot_from_wire(dot: v1::LinkDot) -> Dot {
    Dot::new(
        Actor {
            disk: dot.disk,
            start: dot.start,
        },
        dot.counter,
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_storage::disk::sim::SeededRng;
    use quorate_types::ConflictPolicy;
    use quorate_types::causal::{Delta, Limits, Part, Update, WriteContext, WriteSource, plan};

    use super::*;

    /// One key in two clusters that assign the same dots to their writes.
    struct LinkedKeyModel {
        policy: ConflictPolicy,
        states: [KeyState; 2],
        counters: [u64; 2],
        now: u64,
        pairs: Vec<Pair>,
    }

    const ACTOR: Actor = Actor { disk: 1, start: 1 };

    impl LinkedKeyModel {
        fn new(policy: ConflictPolicy) -> LinkedKeyModel {
            LinkedKeyModel {
                policy,
                states: Default::default(),
                counters: [0; 2],
                now: 0,
                pairs: Vec::new(),
            }
        }

        fn store(
            &mut self,
            side: usize,
            seen: WriteContext<'_>,
            update: &Update,
            timestamp: Timestamp,
        ) -> Dot {
            let by = WriteSource {
                seen,
                actor: ACTOR,
                now: timestamp,
            };
            let planned = plan(
                self.policy,
                &Limits::default(),
                &self.states[side],
                by,
                update,
            )
            .unwrap();
            self.counters[side] += 1;
            let dot = Dot::new(ACTOR, self.counters[side]);
            let delta: Delta = planned[0].clone().delta(dot, timestamp, None);
            self.states[side].join(&delta.state());
            dot
        }

        fn write(&mut self, side: usize, update: Update) {
            self.now += 1;
            self.store(
                side,
                WriteContext::Coordinator,
                &update,
                Timestamp(self.now),
            );
        }

        /// Runs one round of the link. Each add is repeated `times` times, and pairs are stored only if
        /// `stores_pairs`.
        fn run_round(&mut self, times: usize, stores_pairs: bool) {
            let [local, remote] = &self.states;
            let key = Key {
                is_typed: self.policy.is_typed(),
                incarnations: [7, 8],
                states: [local, remote],
            };
            let Plan {
                mut pairs, changes, ..
            } = key.plan(&self.pairs);
            for (side, change) in changes.into_iter().enumerate() {
                self.store(
                    side,
                    WriteContext::Client(&change.replaces),
                    &Update::Delete,
                    Timestamp(0),
                );
                for (theirs, value) in change.adds {
                    let (update, nothing) = (Update::Linked(value.payload), Dots::new());
                    let dots = (0..times).map(|_| {
                        self.store(
                            side,
                            WriteContext::Client(&nothing),
                            &update,
                            value.timestamp,
                        )
                    });
                    let mut pair = [theirs; 2];
                    pair[side] = *Vec::from_iter(dots).last().unwrap();
                    pairs.push(pair);
                }
            }
            if stores_pairs {
                self.pairs = pairs;
            }
        }

        fn values(&self, side: usize) -> Vec<Bytes> {
            let mut values = Vec::from_iter(
                self.states[side]
                    .live()
                    .map(|(_, item)| item.payload.clone()),
            );
            values.sort();
            values
        }
    }

    #[test]
    fn seen_values_are_replaced_and_concurrent_ones_kept() {
        let mut key = LinkedKeyModel::new(ConflictPolicy::Siblings);
        let mut both = |local: Option<Update>, remote: Option<Update>| {
            local.into_iter().for_each(|update| key.write(0, update));
            remote.into_iter().for_each(|update| key.write(1, update));
            key.run_round(1, true);
            assert_eq!(key.values(0), key.values(1));
            key.values(0)
        };
        let put = |value: &'static str| Some(Update::Put(value.into()));
        assert_eq!(both(put("a"), None), ["a"]);
        assert_eq!(both(None, put("b")), ["b"]);
        assert_eq!(both(put("c"), put("d")), ["c", "d"]);
        assert_eq!(both(Some(Update::Delete), put("e")), ["e"]);
        assert_eq!(
            both(Some(Update::Delete), put("e")),
            ["e"],
            "an equal value is still a separate write"
        );
        assert!(both(Some(Update::Delete), None).is_empty());
        assert!(key.pairs.is_empty());
    }

    #[test]
    fn missing_value_is_not_treated_as_replaced() {
        let mut key = LinkedKeyModel::new(ConflictPolicy::Siblings);
        key.write(0, Update::Put("a".into()));
        key.run_round(1, true);
        key.states[0] = KeyState::default();
        key.run_round(1, true);
        assert_eq!(key.values(1), ["a"]);
    }

    #[test]
    fn counters_converge_despite_repeats_and_lost_pairs() {
        for seed in 0..300 {
            let (mut rng, mut key, mut total) = (
                SeededRng::new(seed),
                LinkedKeyModel::new(ConflictPolicy::Counter),
                0,
            );
            for _ in 0..40 {
                if rng.percent(60) {
                    key.write(rng.below(2) as usize, Update::Increment(1));
                    total += 1;
                } else {
                    key.run_round(1 + rng.below(2) as usize, rng.percent(60));
                }
            }
            (0..3).for_each(|_| key.run_round(1, true));
            let amount = |payload: Bytes| match Part::decode(&payload) {
                Ok(Part::Amount(amount)) => amount,
                other => panic!("{other:?}"),
            };
            let sums = [0, 1].map(|side| key.values(side).into_iter().map(amount).sum::<i64>());
            assert_eq!(sums, [total; 2], "seed {seed}");
        }
    }
}
