//! Searches for a *witness*: an order of each key's versions under which the history satisfies a model.
//!
//! Every model is reduced to the acyclicity of a polygraph with a choice for each pair of versions. For snapshot
//! isolation, a transaction has separate nodes for its snapshot and its commit. Atomic visibility needs only
//! fixed edges (Biswas and Enea, "On the Complexity of Checking Transactional Consistency", 2019).

use std::collections::BTreeSet;

use super::graph::{Assumption, Edges};
use super::lattice;
use super::observations::{BadRead, KeyVersions, Observations, Read, ReadAnomaly, Version};
use super::polygraph::{Edge, Polygraph};
use super::store::{StepAction, Store};
use crate::budget::{Budget, LimitExceeded};

/// Why no witness was found.
pub(super) enum NoWitness {
    BadRead(BadRead),
    /// Every order violates the model.
    Impossible,
    /// There may be one. Contains the reason.
    Undecided(String),
}

impl From<LimitExceeded> for NoWitness {
    fn from(limit: LimitExceeded) -> Self {
        Self::Undecided(format!("the search for an order of the writes was incomplete: {limit}"))
    }
}

/// Which reads must return the latest version.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FreshReads {
    None,
    /// Those of keys that the transaction also writes.
    OfWrittenKeys,
    AtSnapshot,
    AtCommit,
}

/// An order that the model does not require, but that real stores tend to follow. It leaves far fewer choices,
/// and a witness that respects it is still a witness.
#[derive(Clone, Copy)]
enum Guess {
    /// All transactions take effect in real-time order.
    RealTime,
    /// Writes commit in real-time order, but snapshots may be stale.
    CommitsInRealTime,
}

/// Succeeds if the history satisfies `model`.
pub(super) fn find(
    store: &Store,
    observations: &Observations,
    model: &str,
    budget: &mut Budget<'_>,
) -> Result<(), NoWitness> {
    let has_choices = lattice::implies(model, "cursor-stability")
        && observations.keys.iter().any(|key| key.versions.len() > key.last_ordered + 2);
    let mut attempt = |guess| find_with(store, observations, model, guess, budget);
    if has_choices
        && lattice::assumption(model) != Assumption::Realtime
        && (attempt(Some(Guess::RealTime)).is_ok()
            || attempt(Some(Guess::CommitsInRealTime)).is_ok())
    {
        return Ok(());
    }
    attempt(None)
}

fn find_with(
    store: &Store,
    observations: &Observations,
    model: &str,
    guess: Option<Guess>,
    budget: &mut Budget<'_>,
) -> Result<(), NoWitness> {
    let implies = |weaker| lattice::implies(model, weaker);
    // Without predicate reads, repeatable read is the same as serializability.
    let fresh_reads = if implies("repeatable-read") {
        FreshReads::AtCommit
    } else if implies("snapshot-isolation") {
        FreshReads::AtSnapshot
    } else if implies("cursor-stability") {
        FreshReads::OfWrittenKeys
    } else {
        FreshReads::None
    };
    let mut search = Search { observations, fresh_reads, graph: Polygraph::default() };
    search.add_transactions();
    let is_committed = |it: u32| observations.committed[it as usize];
    search.add_order(store, lattice::assumption(model), &is_committed, Search::snapshot);
    match guess {
        None => {}
        Some(Guess::RealTime) => {
            search.add_order(store, Assumption::Realtime, &is_committed, Search::snapshot)
        }
        Some(Guess::CommitsInRealTime) => {
            let is_writer = |it| {
                is_committed(it)
                    && store
                        .steps(it)
                        .iter()
                        .any(|step| matches!(step.action, StepAction::Write(_)))
            };
            search.add_order(store, Assumption::Realtime, &is_writer, Search::commit);
        }
    }
    for (key, versions) in (0..).zip(&observations.keys) {
        search.add_known_order(key, versions);
    }
    if !search.graph.sort() {
        return Err(NoWitness::Impossible);
    }
    if implies("monotonic-atomic-view") && !implies("snapshot-isolation") {
        for reads in observations.reads.chunk_by(|one, next| one.transaction == next.transaction) {
            search.graph.check_limits(budget)?;
            search.require_atomic_view(reads, implies("read-atomic"))?;
        }
    }
    search.order_versions(budget)?;
    if model == "consistent-view" && search.has_single_antidependency_cycle(budget)? {
        // The absence of G-single is not a polygraph property, but a stronger model's witness also proves it.
        let reason = "the history is not snapshot isolation, and not every order of its writes was checked for G-single";
        return find_with(store, observations, "snapshot-isolation", guess, budget)
            .map_err(|_| NoWitness::Undecided(reason.to_owned()));
    }
    Ok(())
}

struct Search<'a> {
    observations: &'a Observations,
    fresh_reads: FreshReads,
    graph: Polygraph,
}

impl Search<'_> {
    fn snapshot(&self, transaction: u32) -> u32 {
        transaction << u32::from(self.fresh_reads == FreshReads::AtSnapshot)
    }

    fn commit(&self, transaction: u32) -> u32 {
        self.snapshot(transaction + 1) - 1
    }

    fn add_transactions(&mut self) {
        let count = self.observations.committed.len() as u32;
        self.graph = Polygraph::new(self.snapshot(count));
        if self.fresh_reads == FreshReads::AtSnapshot {
            for transaction in 0..count {
                self.graph.add(self.snapshot(transaction), self.commit(transaction));
            }
        }
    }

    /// Orders the commit of each included transaction before the `target` node of those that follow it.
    fn add_order(
        &mut self,
        store: &Store,
        assumption: Assumption,
        is_included: &dyn Fn(u32) -> bool,
        target: fn(&Self, u32) -> u32,
    ) {
        let count = store.rows.len() as u32;
        let mut edges = Edges::new(count);
        store.add_order_edges(&mut edges, assumption, is_included);
        let order = edges.into_graph();
        let joints: Vec<u32> = (count..order.nodes()).map(|_| self.graph.add_node()).collect();
        let joint = |node: u32| Some(joints[node.checked_sub(count)? as usize]);
        for node in 0..order.nodes() {
            for &(next, _) in order.edges_from(node) {
                let (from, to) = (
                    joint(node).unwrap_or(self.commit(node)),
                    joint(next).unwrap_or(target(self, next)),
                );
                self.graph.add(from, to);
            }
        }
    }

    fn writes(&self, transaction: u32, key: u32) -> bool {
        self.observations.indexes.contains_key(&(key, transaction))
    }

    /// The readers of a version that must precede the next version.
    fn fresh_readers(&self, key: u32, version: &Version) -> impl Iterator<Item = u32> {
        version.readers.iter().copied().filter(move |reader| match self.fresh_reads {
            FreshReads::None => false,
            FreshReads::OfWrittenKeys => self.writes(*reader, key),
            FreshReads::AtSnapshot | FreshReads::AtCommit => true,
        })
    }

    /// The edges that follow if `earlier` precedes `later`.
    fn precedence(&self, key: u32, earlier: &Version, later: &Version) -> Vec<Edge> {
        let next = later.writer.expect("nothing precedes the initial state");
        let overwrite = earlier
            .writer
            .map(|writer| Edge { from: self.commit(writer), to: self.snapshot(next) });
        let readers = self.fresh_readers(key, earlier).filter(|reader| *reader != next);
        let missed =
            readers.map(|reader| Edge { from: self.snapshot(reader), to: self.commit(next) });
        overwrite.into_iter().chain(missed).collect()
    }

    fn add_precedence(&mut self, key: u32, earlier: &Version, later: &Version) {
        for edge in self.precedence(key, earlier, later) {
            self.graph.add(edge.from, edge.to);
        }
    }

    fn add_known_order(&mut self, key: u32, known: &KeyVersions) {
        let versions = &known.versions;
        for version in versions {
            let Some(writer) = version.writer else {
                continue;
            };
            for &reader in &version.readers {
                self.graph.add(self.commit(writer), self.snapshot(reader));
            }
            // A transaction's write follows the version that it read. Fixing that now saves choices.
            let update = version
                .readers
                .iter()
                .find_map(|it| self.observations.indexes.get(&(key, *it)).copied());
            if let Some(index) = update {
                self.add_precedence(key, version, &versions[index]);
            }
        }
        let (ordered, unordered) = versions.split_at(known.last_ordered + 1);
        for pair in ordered.windows(2) {
            self.add_precedence(key, &pair[0], &pair[1]);
        }
        // The last ordered version precedes all others. A joint keeps the number of edges linear. Readers that
        // write the key cannot use it, but two of those already form a cycle.
        let last = &ordered[known.last_ordered];
        let (mut updaters, readers): (Vec<u32>, Vec<u32>) =
            self.fresh_readers(key, last).partition(|it| self.writes(*it, key));
        updaters.truncate(2);
        let last = Version { writer: last.writer, readers: updaters };
        let joint = self.graph.add_node();
        for reader in readers {
            self.graph.add(self.snapshot(reader), joint);
        }
        for version in unordered {
            self.add_precedence(key, &last, version);
            if let Some(writer) = version.writer {
                self.graph.add(joint, self.commit(writer));
            }
        }
    }

    /// Requires one transaction's reads to include all writes of the transactions that it has observed: in an
    /// earlier read or, if `in_any_read`, also in a later one.
    fn require_atomic_view(&mut self, reads: &[Read], in_any_read: bool) -> Result<(), NoWitness> {
        let Observations { keys, indexes, .. } = self.observations;
        let writers_of = |read: &Read| {
            let key = &keys[read.key as usize];
            // A list also shows the writers of all earlier versions.
            let first = if read.version <= key.last_ordered { 0 } else { read.version };
            key.versions[first..=read.version].iter().filter_map(|version| version.writer)
        };
        let mut observed: BTreeSet<u32> =
            reads.iter().filter(|_| in_any_read).flat_map(writers_of).collect();
        for read in reads {
            let key = &keys[read.key as usize];
            for &writer in &observed {
                let Some(&index) = indexes.get(&(read.key, writer)) else {
                    continue;
                };
                let is_included = match key.versions[read.version].writer {
                    Some(returned) if read.version > key.last_ordered && returned != writer => {
                        let edge = Edge { from: self.commit(writer), to: self.snapshot(returned) };
                        self.graph.insert(edge).is_ok()
                    }
                    _ => index <= read.version,
                };
                if !is_included {
                    return Err(NoWitness::BadRead(BadRead {
                        anomaly: ReadAnomaly::Fractured,
                        transaction: read.transaction,
                        key: read.key,
                        writer: Some(writer),
                    }));
                }
            }
            observed.extend(writers_of(read));
        }
        Ok(())
    }

    fn in_current_order<'v>(&self, versions: &'v [Version]) -> Vec<&'v Version> {
        let mut sorted = Vec::from_iter(versions);
        sorted.sort_by_key(|version| {
            version.writer.map(|writer| self.graph.position(self.commit(writer)))
        });
        sorted
    }

    /// Makes choices until the order fits all adjacent versions, and by transitivity all pairs.
    ///
    /// It sweeps the order once, and steps back only as far as a choice has changed it. Choices that conflict are then
    /// made at about the same time, so a backjump discards no unrelated ones.
    fn order_versions(&mut self, budget: &mut Budget<'_>) -> Result<(), NoWitness> {
        let keys = &self.observations.keys;
        let mut writes = Vec::new();
        for (key, known) in (0..).zip(keys) {
            let unordered = known.versions[known.last_ordered + 1..].iter();
            writes.extend(unordered.filter_map(|it| Some((self.commit(it.writer?), key, it))));
        }
        writes.sort_by_key(|(node, ..)| *node);
        let mut latest: Vec<Option<&Version>> = vec![None; keys.len()];
        // Each change of `latest`: its position, its key, and the previous value.
        let mut trail = Vec::new();
        let mut position = 0;
        'sweep: while let Some(node) = self.graph.node_at(position) {
            let start = writes.partition_point(|(writer, ..)| *writer < node);
            for &(_, key, version) in writes[start..].iter().take_while(|it| it.0 == node) {
                let previous = latest[key as usize].replace(version);
                trail.push((position, key, previous));
                let Some(previous) = previous else { continue };
                let forward = self.precedence(key, previous, version);
                if self.graph.satisfies(&forward) {
                    continue;
                }
                self.graph.check_limits(budget)?;
                if !self.graph.choose(forward, self.precedence(key, version, previous)) {
                    return Err(NoWitness::Impossible);
                }
                position = position.min(self.graph.take_first_moved());
                while let Some((_, key, previous)) = trail.pop_if(|it| it.0 >= position) {
                    latest[key as usize] = previous;
                }
                continue 'sweep;
            }
            position += 1;
        }
        Ok(())
    }

    /// Whether the current order has G-single: a transaction depends on a write that it missed.
    fn has_single_antidependency_cycle(
        &mut self,
        budget: &mut Budget<'_>,
    ) -> Result<bool, LimitExceeded> {
        let observations = self.observations;
        let mut missed = Vec::new();
        for (key, known) in (0..).zip(&observations.keys) {
            for pair in self.in_current_order(&known.versions).windows(2) {
                self.add_precedence(key, pair[0], pair[1]);
                missed.extend(
                    pair[0].readers.iter().filter_map(|reader| Some((pair[1].writer?, *reader))),
                );
            }
        }
        for (writer, reader) in missed {
            self.graph.check_limits(budget)?;
            if writer != reader && self.graph.has_path(self.commit(writer), self.snapshot(reader)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
