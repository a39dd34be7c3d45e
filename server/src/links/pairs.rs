//! Computes the changes that two clusters must exchange for one key. Pure functions without I/O.
//!
//! A dot has meaning only within one cluster, so a replicated value has a dot in each, and the link stores
//! the pair. A value without a pair is new, and is copied to the other cluster. If a cluster's causal context
//! contains its dot of a pair but the value is gone, a write there has seen and replaced the value, so it is
//! removed from the other cluster too. Apart from that, only duplicates, the leased copies of earlier links and
//! the values of a loser (`relink`) are ever removed. Concurrent writes therefore remain siblings, as they do within one cluster.
//!
//! A pair is stored as *pending* before its value is written, with a dot that the link assigns (`actors`). After
//! a crash, the target's context therefore shows whether the value never arrived or was replaced there. The
//! write of a pending pair is repeated, which is idempotent, or cancelled if the value was replaced.
//!
//! A touch or a rewrite keeps a value, and with it its pair (`amendments`).

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::causal::{Actor, Amendments, Dot, Dots, KeyState, Origin, Value};
use quorate_types::{Timestamp, stable_hash};

use super::amendments::missing_amendment;
use super::origins::Labels;
use super::relink::Loser;

/// Maximum number of values added to a key on one side, or cancelled there, in one change.
pub(super) const ADDS_MAX: usize = 256;

/// One value in both clusters.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Pair {
    /// Its dots in this cluster and in the other.
    pub(super) dots: [Dot; 2],
    /// The side that may not have received it yet.
    pub(super) pending: Option<usize>,
    /// Its expiry before any touch that has reached only one side; `None`: none, or unknown.
    pub(super) expiry: Option<Timestamp>,
}

impl Pair {
    /// The pair of a value that is copied to `target`, where it has the dot `dot`.
    pub(super) fn of_copy(source: Dot, target: usize, dot: Dot, value: &Value) -> Pair {
        let mut dots = [source; 2];
        dots[target] = dot;
        Pair { dots, pending: None, expiry: value.expiry }
    }
}

/// The state of a key in both clusters. Index 0 is this cluster, and index 1 the other.
pub(super) struct Key<'a> {
    pub(super) is_typed: bool,
    pub(super) labels: Labels,
    pub(super) states: [&'a KeyState; 2],
    /// For each side, those of [`Key::missed_touches`] that are not known to have been replaced.
    pub(super) expired: [Dots; 2],
    pub(super) loser: Option<Loser>,
}

/// A value that is gone from one side, while a touch has extended it on the other side.
pub(super) struct MissedTouch {
    pub(super) dot: Dot,
    /// An expiry that it may have had on the first side.
    pub(super) expiry: Timestamp,
    /// Whether the link knows that it has had this expiry.
    pub(super) is_known: bool,
}

/// A value that one side must add.
#[derive(Debug, PartialEq)]
pub(super) struct Add {
    /// Its dot on the other side.
    pub(super) source: Dot,
    /// Its dot on this side, once the link has assigned one.
    pub(super) dot: Option<Dot>,
    pub(super) value: Value,
    /// Whether it has a lease on the other side.
    pub(super) is_leased: bool,
}

/// The change that one side must apply to a key.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Change {
    pub(super) replaces: Dots,
    pub(super) adds: Vec<Add>,
    /// The dots of pending values that were replaced. They are written as deletes, so that a late copy has no
    /// effect and the range's clock has no gap.
    pub(super) cancels: Vec<Dot>,
    pub(super) amendments: Vec<v1::ValueAmendment>,
}

/// The result of reconciling one key.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// The pairs that are valid once both changes are applied, except those of adds without a dot.
    pub(super) pairs: Vec<Pair>,
    pub(super) changes: [Change; 2],
    /// Whether work remains for another round.
    pub(super) is_partial: bool,
    /// Whether a change removes a value because it has no pair.
    pub(super) removes_orphans: bool,
}

impl Plan {
    /// Removes the leased copies that an earlier link left. An original that still exists is copied again.
    fn remove_orphans(&mut self, unpaired: &mut [BTreeMap<Dot, &Value>; 2]) {
        for (change, values) in self.changes.iter_mut().zip(unpaired) {
            values.retain(|dot, _| {
                let is_orphan = dot.actor.writes_leased_copies();
                if is_orphan {
                    change.replaces.insert(*dot);
                    self.removes_orphans = true;
                }
                !is_orphan
            });
        }
    }

    /// Gives each add without a dot the one that `next_dot` returns for its side. Returns the new pairs, which
    /// must be stored before the changes are applied.
    pub(super) fn assign_dots(
        &mut self,
        mut next_dot: impl FnMut(usize, &Add) -> Dot,
    ) -> Vec<Pair> {
        let mut new_pairs = Vec::new();
        for (side, change) in self.changes.iter_mut().enumerate() {
            for add in change.adds.iter_mut().filter(|add| add.dot.is_none()) {
                let dot = next_dot(side, add);
                add.dot = Some(dot);
                let pair = Pair::of_copy(add.source, side, dot, &add.value);
                self.pairs.push(pair);
                new_pairs.push(Pair { pending: Some(side), ..pair });
            }
        }
        new_pairs
    }
}

/// Identifies the write that a value came from when no pair does, as after a link was recreated. Equal values
/// with the same microsecond timestamp may count as one write. Equal counter amounts must not, so typed values
/// are identified by the side that wrote them and their dot there.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Identity {
    Value(Timestamp, Bytes),
    Part(usize, Dot),
}

impl Key<'_> {
    fn identity(&self, side: usize, dot: Dot, value: &Value) -> Identity {
        if !self.is_typed {
            // A rewrite changes the payload of one copy, but not its timestamp.
            let mut copies = self.states.iter().flat_map(|state| state.live());
            let is_rewritten = copies.any(|(_, it)| {
                it.timestamp == value.timestamp && it.amendments.rewritten > Timestamp::ZERO
            });
            let payload = if is_rewritten { Bytes::new() } else { value.payload.clone() };
            return Identity::Value(value.timestamp, payload);
        }
        match Origin::split_payload(&value.payload).0 {
            Some(origin) if self.labels.is_from(1 - side, &origin) => {
                Identity::Part(1 - side, origin.dot)
            }
            Some(origin) if self.labels.is_from(side, &origin) => Identity::Part(side, origin.dot),
            Some(_) | None => Identity::Part(side, dot),
        }
    }

    /// The add that copies a value of `side` to the other side.
    fn add_of(&self, side: usize, source: Dot, value: &Value) -> Add {
        let mut value = value.clone();
        if self.is_typed
            && let Identity::Part(writer, dot) = self.identity(side, source, &value)
        {
            let origin = Origin { keyspace: self.labels.current[writer], dot };
            value.payload = origin.prefix(&Origin::split_payload(&value.payload).1);
        }
        Add { source, dot: None, value, is_leased: false }
    }

    fn is_replaced(&self, side: usize, dot: Dot) -> bool {
        self.states[side].context().contains(dot) && !self.states[side].is_live(dot)
    }

    /// The values that are gone from `side`, while a touch has extended them on the other side. Each is given with
    /// its last known expiry, and with the time of that touch, when an earlier one may have shortened it on `side`.
    pub(super) fn missed_touches(&self, side: usize, pairs: &[Pair]) -> Vec<MissedTouch> {
        let gone = pairs.iter().filter(|pair| self.is_replaced(side, pair.dots[side]));
        let missed = gone.filter_map(|pair| {
            let (_, other) = self.states[1 - side].live().find(|it| it.0 == pair.dots[1 - side])?;
            let touched = Some(other.amendments.touched).filter(|at| *at > Timestamp::ZERO);
            let after_touch = touched.map(|at| Timestamp(at.0.saturating_add(1)));
            let expiry = pair.expiry.or(after_touch)?;
            // A write after the expiry would have replaced the value.
            let mut writes = self.states[side].live().filter(|(dot, _)| !dot.actor.is_link());
            let is_kept = other.expiry.is_some_and(|at| at > expiry)
                && writes.all(|(_, it)| it.timestamp < expiry);
            let guess = after_touch.filter(|at| pair.expiry.is_none_or(|known| *at < known));
            let missed = [(pair.expiry, true), (guess, false)].map(|(expiry, is_known)| {
                Some(MissedTouch { dot: pair.dots[side], expiry: expiry?, is_known })
            });
            is_kept.then(|| missed.into_iter().flatten())
        });
        missed.flatten().collect()
    }

    /// Plans the rest of a write to `target` that may have been interrupted. `value` is its live source.
    fn resume(&self, plan: &mut Plan, pair: Pair, target: usize, value: Option<&Value>) {
        let (change, dot) = (&mut plan.changes[target], pair.dots[target]);
        if (0..2).any(|side| self.is_replaced(side, pair.dots[side])) {
            change.cancels.push(dot);
        } else if let Some(value) = value {
            change.adds.push(Add {
                dot: Some(dot),
                ..self.add_of(1 - target, pair.dots[1 - target], value)
            });
            plan.pairs.push(Pair { pending: None, ..pair });
        } else {
            // The replicas that responded lack the source value. A later round finds it, or its end.
            plan.pairs.push(pair);
        }
    }

    /// Computes the changes for both sides, given the stored pairs.
    pub(super) fn plan(&self, stored_pairs: &[Pair]) -> Plan {
        let mut plan = Plan::default();
        let mut unpaired = self
            .states
            .map(|state| BTreeMap::from_iter(state.live().map(|(dot, value)| (*dot, value))));
        // For each identity, whether its pair is already stored.
        let mut paired: BTreeMap<Identity, bool> = BTreeMap::new();
        // For each side, the number of pairs that are or become pending.
        let mut pending = [0; 2];
        for mut pair in stored_pairs.iter().copied() {
            if let Some(side) = (0..2).find(|side| self.expired[*side].contains(pair.dots[*side])) {
                // Without its pair, the touched value is copied again.
                plan.changes[side].replaces.insert(pair.dots[side]);
                continue;
            }
            let replaced = [0, 1].map(|side| self.is_replaced(side, pair.dots[side]));
            let values = [0, 1].map(|side| unpaired[side].remove(&pair.dots[side]));
            for side in [0, 1] {
                if replaced[1 - side] && !replaced[side] {
                    plan.changes[side].replaces.insert(pair.dots[side]);
                } else if let Some(value) = values[side] {
                    paired.insert(self.identity(side, pair.dots[side], value), true);
                }
            }
            if let [Some(here), Some(there)] = values {
                plan.changes[0].amendments.extend(missing_amendment(here, there));
                plan.changes[1].amendments.extend(missing_amendment(there, here));
                pair.expiry = std::cmp::min_by_key(here, there, |it| it.amendments.touched).expiry;
            }
            match pair.pending {
                None => plan.pairs.extend((replaced == [false; 2]).then_some(pair)),
                Some(target) => {
                    pending[target] += 1;
                    self.resume(&mut plan, pair, target, values[1 - target]);
                }
            }
        }
        plan.remove_orphans(&mut unpaired);
        let identities = |side: usize| {
            Vec::from_iter(
                unpaired[side].iter().map(|(dot, value)| (self.identity(side, *dot, value), *dot)),
            )
        };
        let theirs: BTreeMap<Identity, Dot> = identities(1).into_iter().collect();
        for (identity, local) in identities(0) {
            if let (Some(remote), false) = (theirs.get(&identity), paired.contains_key(&identity)) {
                let copies = [(local, unpaired[0][&local]), (*remote, unpaired[1][remote])];
                if self.loser.as_ref().is_some_and(|it| it.has_other_expiry(copies)) {
                    continue;
                }
                plan.pairs.push(Pair::of_copy(local, 1, *remote, unpaired[0][&local]));
                // The next round exchanges the amendments.
                plan.is_partial |= unpaired[0][&local].amendments != unpaired[1][remote].amendments;
                paired.insert(identity, false);
                unpaired[0].remove(&local);
                unpaired[1].remove(remote);
            }
        }
        for (side, other) in [(0, 1), (1, 0)] {
            for (dot, value) in &unpaired[side] {
                let identity = self.identity(side, *dot, value);
                let original = match identity {
                    Identity::Part(writer, dot) if writer == other => Some(dot),
                    Identity::Part(..) | Identity::Value(..) => None,
                };
                // A value whose copy has expired is without a pair too, but is no older than this link.
                if self.loser.as_ref().is_some_and(|it| it.gives_up(side, *dot, value))
                    && stored_pairs.iter().all(|pair| pair.dots[side] != *dot)
                {
                    plan.changes[side].replaces.insert(*dot);
                    plan.removes_orphans = true;
                    continue;
                }
                let is_taken_back = |part: &Dot| {
                    let takes_back = |it: &Loser| it.takes_back(other, self.states[other], *part);
                    self.is_replaced(other, *part) && self.loser.as_ref().is_some_and(takes_back)
                };
                match (paired.get(&identity), original.filter(|part| !is_taken_back(part))) {
                    // A duplicate. Remove it only once the pair is stored: until then, another worker may
                    // treat it as the original.
                    (Some(true), _) => drop(plan.changes[side].replaces.insert(*dot)),
                    (None, Some(original)) if self.is_replaced(other, original) => {
                        plan.changes[side].replaces.insert(*dot);
                    }
                    // Never copy a value back to the cluster that it came from.
                    (None, Some(_)) => {}
                    (None, None) if pending[other] < ADDS_MAX => {
                        pending[other] += 1;
                        plan.changes[other].adds.push(self.add_of(side, *dot, value));
                        paired.insert(identity, false);
                    }
                    (Some(false), _) | (None, None) => plan.is_partial = true,
                }
            }
        }
        plan
    }

    /// Returns the hash that the key has on both sides once it holds exactly the values of these pairs. With a
    /// pending pair it is 0, so that the next comparison visits the key.
    pub(super) fn hash(&self, position: &[u8], pairs: &[Pair]) -> u64 {
        if pairs.iter().any(|pair| pair.pending.is_some()) {
            return 0;
        }
        let live = self
            .states
            .map(|state| BTreeMap::from_iter(state.live().map(|(dot, value)| (*dot, value))));
        let values = pairs
            .iter()
            .filter_map(|pair| live[0].get(&pair.dots[0]).or(live[1].get(&pair.dots[1])).copied());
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
        let payload =
            if is_typed { Origin::split_payload(&value.payload).1 } else { value.payload.clone() };
        let Amendments { touched, rewritten } = value.amendments;
        hash_of(
            position,
            value.timestamp.0.wrapping_add(touched.0).wrapping_add(rewritten.0),
            &payload,
        )
    };
    values.map(hash).reduce(u64::wrapping_add)
}

pub(super) fn dot_to_wire(dot: Dot) -> v1::LinkDot {
    v1::LinkDot { disk: dot.actor.disk, start: dot.actor.start, counter: dot.counter }
}

pub(super) fn dot_from_wire(dot: v1::LinkDot) -> Dot {
    Dot::new(Actor { disk: dot.disk, start: dot.start }, dot.counter)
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
        loser: Option<Loser>,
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
                loser: None,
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
                fold_floor: 0,
                now: timestamp,
                lead: std::time::Duration::ZERO,
            };
            let planned =
                plan(self.policy, &Limits::default(), &self.states[side], by, update).unwrap();
            self.counters[side] += 1;
            let dot = Dot::new(ACTOR, self.counters[side]);
            let delta: Delta = planned[0].clone().delta(dot, timestamp, None);
            self.states[side].join(&delta.state());
            dot
        }

        fn write(&mut self, side: usize, update: Update) {
            self.now += 1;
            self.store(side, WriteContext::Coordinator, &update, Timestamp(self.now));
        }

        /// Runs one round of a link. Each add is repeated `times` times with a new dot, as by successive links, and
        /// pairs are stored only if `stores_pairs`.
        fn run_round(&mut self, times: usize, stores_pairs: bool) {
            let [local, remote] = &self.states;
            let key = Key {
                is_typed: self.policy.is_typed(),
                labels: Labels { current: [7, 8], incarnations: [1, 1] },
                states: [local, remote],
                expired: Default::default(),
                loser: self.loser.clone(),
            };
            let Plan { mut pairs, changes, .. } = key.plan(&self.pairs);
            for (side, change) in changes.into_iter().enumerate() {
                self.store(
                    side,
                    WriteContext::Client(&change.replaces),
                    &Update::Delete,
                    Timestamp(0),
                );
                for Add { source, value, .. } in change.adds {
                    let dots = (0..times).map(|_| {
                        self.counters[side] += 1;
                        let dot = Dot::new(ACTOR, self.counters[side]);
                        let copy = KeyState::new([(dot, value.clone())], Dots::from_iter([dot]));
                        self.states[side].join(&copy);
                        dot
                    });
                    pairs.push(Pair::of_copy(
                        source,
                        side,
                        *Vec::from_iter(dots).last().unwrap(),
                        &value,
                    ));
                }
            }
            if stores_pairs {
                self.pairs = pairs;
            }
        }

        /// Replaces the link with a new one, and runs its first comparison.
        fn relink(&mut self, winner: v1::LinkWinner, meanwhile: impl FnOnce(&mut Self)) {
            let link =
                v1::Link { winner: winner.into(), wins_before: self.now + 1, ..Default::default() };
            (self.pairs, self.loser) = (Vec::new(), Loser::of(&link));
            meanwhile(self);
            (0..3).for_each(|_| self.run_round(1, true));
            self.loser = None;
        }

        fn sums(&self) -> [i64; 2] {
            let amount = |payload: Bytes| match Part::decode(&payload) {
                Ok(Part::Amount(amount)) => amount,
                other => panic!("{other:?}"),
            };
            [0, 1].map(|side| self.values(side).into_iter().map(amount).sum::<i64>())
        }

        fn values(&self, side: usize) -> Vec<Bytes> {
            let mut values =
                Vec::from_iter(self.states[side].live().map(|(_, item)| item.payload.clone()));
            values.sort();
            values
        }
    }

    #[test]
    fn a_value_that_was_rewritten_without_a_link_gets_no_sibling() {
        let mut key = LinkedKeyModel::new(ConflictPolicy::Siblings);
        key.write(0, Update::Put("plain".into()));
        key.run_round(1, false);
        let amendments = Amendments { rewritten: Timestamp(9), ..Amendments::NONE };
        let seal = |it: &Value| Value { payload: "sealed".into(), amendments, ..it.clone() };
        let sealed = key.states[0].live().map(|(dot, it)| (*dot, seal(it)));
        key.states[0] = KeyState::new(sealed, key.states[0].context().clone());
        key.run_round(1, true);
        assert_eq!((key.values(0).len(), key.values(1).len(), key.pairs.len()), (1, 1, 1));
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
            let (mut rng, mut key, mut total) =
                (SeededRng::new(seed), LinkedKeyModel::new(ConflictPolicy::Counter), 0);
            for _ in 0..40 {
                if rng.percent(60) {
                    key.write(rng.below(2) as usize, Update::Increment(1));
                    total += 1;
                } else {
                    key.run_round(1 + rng.below(2) as usize, rng.percent(60));
                }
            }
            (0..3).for_each(|_| key.run_round(1, true));
            assert_eq!(key.sums(), [total; 2], "seed {seed}");
        }
    }

    #[test]
    fn a_winner_imposes_its_values_but_not_on_later_writes() {
        let mut key = LinkedKeyModel::new(ConflictPolicy::Siblings);
        key.write(0, Update::Put("shared".into()));
        key.run_round(1, true);
        key.write(1, Update::Put("won".into()));
        key.relink(v1::LinkWinner::Remote, |_| ());
        assert_eq!([key.values(0), key.values(1)], [["won"], ["won"]]);
        key.write(0, Update::Delete);
        key.relink(v1::LinkWinner::Local, |_| ());
        assert!(key.values(0).is_empty() && key.values(1).is_empty());
        key.relink(v1::LinkWinner::Local, |key| key.write(1, Update::Put("later".into())));
        assert_eq!([key.values(0), key.values(1)], [["later"], ["later"]]);
    }

    #[test]
    fn a_counter_has_its_winners_total_through_any_series_of_links() {
        for seed in 0..300 {
            let (mut rng, mut key) =
                (SeededRng::new(seed), LinkedKeyModel::new(ConflictPolicy::Counter));
            for _ in 0..6 {
                let (before, mut added) = (key.sums()[0], 0);
                for _ in 0..rng.below(4) {
                    key.write(rng.below(2) as usize, Update::Increment(1));
                    added += 1;
                }
                let (winner, total) = match rng.below(3) {
                    0 => (v1::LinkWinner::Local, key.sums()[0]),
                    1 => (v1::LinkWinner::Remote, key.sums()[1]),
                    _ => (v1::LinkWinner::Both, before + added),
                };
                key.relink(winner, |_| ());
                assert_eq!(key.sums(), [total; 2], "seed {seed}, {winner:?}");
            }
        }
    }
}
