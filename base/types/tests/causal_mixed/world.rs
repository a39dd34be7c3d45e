//! A seeded simulation of a `mixed` range: primaries, stand-ins with hints, a network and a log that delay,
//! duplicate and drop messages, slow repairs, crashes, snapshots and lost disks.
//!
//! Client writes are in `writes`, repairs in `repairs`, a primary's rules in `primary`, and the checks in
//! `oracle`.

mod repairs;
mod writes;

use std::collections::BTreeSet;

use quorate_types::causal::{Dots, log_dot};
use quorate_types::{Dot, Revision, Timestamp};

use crate::causal_mixed::config::{PlantedBug, RunConfig, ValueKind};
use crate::causal_mixed::oracle::{Oracle, Write};
use crate::causal_mixed::primary::{IssuedDots, Primary};
use crate::causal_mixed::random::Random;
use crate::causal_mixed::table::{ClientContext, Disk, Entry, KEYS, Message, Table};
use repairs::{PendingClose, Repair};

pub const PRIMARIES: usize = 3;
const STAND_INS: usize = 2;
const CLIENTS: usize = 4;
/// Number of nodes that acknowledge a write, and of primaries that must receive a hint.
const W: usize = 2;
const STEPS: u64 = 300;
/// Steps per phase. Busy phases alternate with calm ones, in which rows are trimmed.
const STEPS_PER_PHASE: u64 = 40;
const STEP_KINDS: usize = 19;
/// How often each kind of step is taken.
const BUSY: [u64; STEP_KINDS] = [18, 12, 8, 9, 12, 12, 5, 2, 7, 5, 5, 3, 2, 2, 2, 1, 1, 6, 1];
const CALM: [u64; STEP_KINDS] = [3, 5, 3, 4, 8, 12, 4, 3, 14, 6, 4, 6, 2, 2, 2, 0, 1, 6, 20];
/// Index of the kind of step that expires values.
const EXPIRE_STEP: usize = 17;
/// Steps between comparisons with the reference model. A divergence persists for many steps.
const STEPS_PER_COMPARISON: u64 = 10;
/// Rounds of absorption, repair and trimming after which the overlay must be empty.
const ROUNDS_MAX: usize = 8;

pub struct StandIn {
    disk_id: u64,
    incarnation: u32,
    counter: u64,
}

struct Hint {
    message: Message,
    /// The disk IDs of the primaries that have stored it.
    held_by: BTreeSet<u64>,
}

pub struct Simulation {
    pub config: RunConfig,
    pub random: Random,
    pub nodes: Vec<Primary>,
    pub stand_ins: Vec<StandIn>,
    hints: Vec<Hint>,
    network: Vec<(u64, Message)>,
    pub repairs: Vec<Repair>,
    /// Incarnations waiting to be closed.
    closing: Option<PendingClose>,
    log: Vec<(Revision, Entry)>,
    /// The committed state at the end of the log. `history` has it after each entry.
    head: Table,
    history: Vec<Table>,
    /// Proposed entries, each with the log length at which it is committed.
    proposals: Vec<(usize, Entry)>,
    sessions: Vec<Vec<ClientContext>>,
    pub oracle: Oracle,
    issued: IssuedDots,
    last_disk_id: u64,
    /// The IDs of lost disks.
    left: Vec<u64>,
    /// Whether a full repair has ended since a disk was lost.
    pub repaired: bool,
    requests: u64,
    step: u64,
    /// The weight of each kind of step, in quarters of its usual frequency. Each run has its own weights, so
    /// that rare combinations are frequent in some runs (Groce et al., "Swarm testing", 2012).
    step_weights: [u64; STEP_KINDS],
    /// The probability that a write is also sent to a primary that did not acknowledge it.
    delivery_probability: f64,
}

impl Simulation {
    pub fn new(seed: u64, config: RunConfig) -> Self {
        let with_exact = config.planted_bug.is_none();
        // Disk IDs start at 1, because the log has ID 0.
        let disk_id = |index: usize| index as u64 + 1;
        let stand_in = |at| StandIn { disk_id: disk_id(at), incarnation: 1, counter: 0 };
        let mut random = Random::new(seed);
        let mut head = Table::new(with_exact);
        // Revisions are timestamps, so none is as low as 1.
        head.at = Revision(1);
        Self {
            config,
            nodes: (0..PRIMARIES)
                .map(|at| Primary::new(disk_id(at), Disk::new(with_exact), config))
                .collect(),
            stand_ins: (PRIMARIES..PRIMARIES + STAND_INS).map(stand_in).collect(),
            hints: Vec::new(),
            network: Vec::new(),
            repairs: Vec::new(),
            closing: None,
            log: Vec::new(),
            head,
            history: Vec::new(),
            proposals: Vec::new(),
            sessions: vec![vec![ClientContext::default(); KEYS]; CLIENTS],
            oracle: Oracle::new(config.kind),
            issued: IssuedDots::new(),
            last_disk_id: disk_id(PRIMARIES + STAND_INS),
            left: Vec::new(),
            repaired: true,
            requests: 0,
            step: 0,
            step_weights: [(); STEP_KINDS].map(|()| [1, 4, 12][random.below(3)]),
            delivery_probability: [0.3, 0.6, 0.95][random.below(3)],
            random,
        }
    }

    /// Runs the whole schedule, and returns the first violation.
    pub fn run(mut self) -> Result<(), String> {
        for step in 1..=STEPS {
            self.step = step;
            self.step()
                .and_then(|()| self.check(step % STEPS_PER_COMPARISON == 0))
                .map_err(|error| format!("step {step}: {error}"))?;
        }
        self.end()
    }

    fn step(&mut self) -> Result<(), String> {
        let key = self.random.below(KEYS);
        let calm = self.step / STEPS_PER_PHASE % 2 == 1;
        let mut weights = if calm { CALM } else { BUSY };
        for (weight, factor) in weights.iter_mut().zip(&self.step_weights) {
            *weight *= factor;
        }
        if self.config.kind != ValueKind::Timed {
            weights[EXPIRE_STEP] = 0;
        }
        if calm && self.step.is_multiple_of(STEPS_PER_PHASE) && self.random.unit() < 0.7 {
            self.deliver_all();
            if self.random.unit() < 0.7 {
                self.repair_all()?;
            }
        }
        if self.config.closes {
            self.close_some()?;
        }
        match pick(&mut self.random, &weights) {
            0 => self.write(key),
            1 => self.read(key),
            2 => self.strong_put(key)?,
            3 => self.absorb(),
            4 => self.apply_some()?,
            5 => self.deliver(),
            6 => self.deliver_hint(),
            7 => self.begin_repair(),
            8 => self.continue_repair(),
            9 => self.random_primary().flush(),
            10 => self.random_primary().take_checkpoint(),
            11 => {
                let at = self.random.below(PRIMARIES);
                self.trim(at)?;
            }
            12 => self.random_primary().abort_proposal(),
            13 => self.crash(),
            14 => self.snapshot(),
            15 => self.repair_fully()?,
            16 if self.repaired => self.lose_a_disk()?,
            16 => {}
            EXPIRE_STEP => self.expire(),
            _ => {
                let at = self.random.below(PRIMARIES);
                if self.random.unit() < 0.5 {
                    let leader = (self.step / STEPS_PER_PHASE) as usize / 2 % PRIMARIES;
                    self.absorb_all(leader)?;
                }
                self.apply(at, usize::MAX)?;
                if self.random.unit() < 0.5 {
                    self.nodes[at].flush();
                }
                self.nodes[at].take_checkpoint();
                self.trim(at)?;
            }
        }
        self.commit_due()
    }

    fn close_some(&mut self) -> Result<(), String> {
        if self.random.unit() < 0.2 {
            self.close()?;
        }
        if self.random.unit() < 0.1 {
            self.random_primary().close_rows();
        }
        Ok(())
    }

    pub fn random_primary(&mut self) -> &mut Primary {
        let at = self.random.below(PRIMARIES);
        &mut self.nodes[at]
    }

    fn read(&mut self, key: usize) {
        let client = self.random.below(CLIENTS);
        let node = &self.nodes[self.random.below(PRIMARIES)];
        let (mut seen, view) = (node.seen(key), node.view(key));
        let live: Dots = view.live().map(|(dot, _)| *dot).collect();
        if self.config.has(PlantedBug::LiveOnly) {
            seen.real = live;
        } else if self.config.has(PlantedBug::Compact) {
            let mut base = node.base().real;
            base.union(&node.table.causal.clock(node.table.at).base());
            base.union(&live);
            seen.real = base;
        }
        let joins = self.random.unit() < 0.5;
        let session = &mut self.sessions[client][key];
        if joins {
            session.exact.extend(seen.exact);
            session.real.union(&seen.real);
        } else {
            *session = seen;
        }
    }

    /// Planted bug: reduces a context to one maximum per actor.
    fn as_written(&self, seen: &Dots) -> Dots {
        let mut written = seen.clone();
        if self.config.has(PlantedBug::Maxima) {
            for (actor, counters) in seen.actors() {
                for counter in 1..counters.top() {
                    written.insert(Dot::new(actor, counter));
                }
            }
        }
        written
    }

    /// A current or stale leader proposes an absorption, which may commit late or never.
    fn absorb(&mut self) {
        let Some(absorb) = self.random_primary().propose() else {
            return;
        };
        if self.random.unit() < 0.85 {
            let due = self.log.len() + self.random.below(4);
            self.proposals.push((due, Entry::Absorb(absorb)));
        }
    }

    /// A current or stale leader proposes to remove the values that have expired by its clock.
    fn expire(&mut self) {
        let now = Timestamp(self.config.kind.clock(self.step));
        let table = &self.random_primary().table;
        let live = (0..KEYS).flat_map(|key| table.live(key).into_iter().map(move |at| (key, at)));
        let due = live.filter_map(|(key, (_, value))| {
            let expiry = value.expiry.filter(|expiry| *expiry <= now)?;
            Some((key, expiry))
        });
        let due: Vec<(usize, Timestamp)> = due.collect();
        if !due.is_empty() {
            let when = self.log.len() + self.random.below(6);
            self.proposals.push((when, Entry::Expire(due)));
        }
    }

    /// Absorbs all rows of a leader that can reach all its peers.
    fn absorb_all(&mut self, at: usize) -> Result<(), String> {
        self.nodes[at].abort_proposal();
        while let Some(absorb) = self.nodes[at].propose() {
            self.commit(Entry::Absorb(absorb))?;
            self.apply(at, usize::MAX)?;
        }
        Ok(())
    }

    fn commit_due(&mut self) -> Result<(), String> {
        let length = self.log.len();
        let (due, later) =
            std::mem::take(&mut self.proposals).into_iter().partition(|(due, _)| *due <= length);
        self.proposals = later;
        let due: Vec<(usize, Entry)> = due;
        due.into_iter().try_for_each(|(_, entry)| self.commit(entry))
    }

    /// The next revision: a timestamp from the leader's clock, strictly increasing.
    fn next_revision(&mut self) -> Revision {
        let min_revision = self.head.at.0 + 1;
        match self.config.kind {
            ValueKind::Values | ValueKind::Counters => {
                Revision(min_revision + self.random.below(3) as u64)
            }
            ValueKind::Timed => {
                let clock = self.step.saturating_sub(self.random.below(20) as u64);
                Revision(min_revision.max(clock))
            }
        }
    }

    /// Commits and applies the next log entry.
    fn commit(&mut self, mut entry: Entry) -> Result<(), String> {
        let at = self.next_revision();
        if self.config.has(PlantedBug::ClockNewer)
            && let Entry::Absorb(absorb) = &mut entry
            && let Some(node) = self.nodes.iter().find(|node| node.disk_id == absorb.from.0)
        {
            absorb.base = absorb.base.as_ref().map(|_| node.base());
        }
        let live_before = |key| self.head.live(key).into_iter().map(|(dot, _)| dot);
        if let Entry::Put(put) = &entry
            && !self.head.knows_request(put.request)
        {
            let mut seen = put.seen.real.clone();
            live_before(put.key).for_each(|dot| {
                seen.insert(dot);
            });
            let write = Write {
                key: put.key,
                replaced_dots: self.oracle.replaced_dots(put.key, &seen),
                value: put.value,
                counted: BTreeSet::new(),
                expiry: put.value.and_then(|value| self.config.kind.expiry_of(value)),
            };
            self.oracle.add(log_dot(at), write);
        }
        let before: Vec<Dots> = (0..KEYS).map(|key| live_before(key).collect()).collect();
        let repeated = matches!(&entry, Entry::Put(put) if self.head.knows_request(put.request));
        self.head.apply(at, &entry, &self.config, &[]);
        self.check_committed(at, &entry, &before, repeated)?;
        for key in 0..KEYS {
            self.oracle
                .check(key, &self.head.state(key))
                .map_err(|error| format!("the log: {error}"))?;
        }
        self.log.push((at, entry));
        self.history.push(self.head.without_exact());
        Ok(())
    }

    /// Checks that an entry removed only the values that it was allowed to.
    fn check_committed(
        &mut self,
        at: Revision,
        entry: &Entry,
        before: &[Dots],
        repeated: bool,
    ) -> Result<(), String> {
        let removed = |key: usize| {
            let left: Dots = self.head.live(key).iter().map(|(dot, _)| *dot).collect();
            crate::causal_mixed::exact::expand(&before[key].without(&left))
        };
        match entry {
            Entry::Put(put) if repeated && !removed(put.key).is_empty() => {
                Err("a retried write removed other writes".to_owned())
            }
            Entry::Delta(message) => {
                let write = &self.oracle.writes[&message.real.dot];
                // An increment's context also lists dots that other writes have replaced.
                let is_known = self.config.kind == ValueKind::Counters;
                let unseen = |dot: &Dot| {
                    !(write.replaced_dots.contains(dot) || is_known && self.oracle.is_removed(*dot))
                };
                if removed(message.key).iter().any(unseen) {
                    Err("a ladder removed a value that it had not seen".to_owned())
                } else {
                    Ok(())
                }
            }
            Entry::Expire(_) => {
                let expired = (0..KEYS).flat_map(removed).collect();
                self.oracle.expired(at, &expired)
            }
            Entry::Put(_) | Entry::Absorb(_) | Entry::Close(_) => Ok(()),
        }
    }

    fn apply_some(&mut self) -> Result<(), String> {
        let at = self.random.below(PRIMARIES);
        let count = 1 + self.random.below(4);
        self.apply(at, count)
    }

    fn apply(&mut self, at: usize, count: usize) -> Result<(), String> {
        for _ in 0..count {
            let node = &mut self.nodes[at];
            let index = node.table.index;
            let Some((revision, entry)) = self.log.get(index) else {
                return Ok(());
            };
            node.apply(*revision, entry);
            if !node.table.has_same_state(&self.history[index]) {
                return Err("committed state differs at equal positions".to_owned());
            }
        }
        Ok(())
    }

    /// Delivers a random message, so that messages are delayed, duplicated and reordered.
    fn deliver(&mut self) {
        if self.network.is_empty() {
            return;
        }
        let index = self.random.below(self.network.len());
        let (disk_id, message) = self.network.swap_remove(index);
        if let Some(at) = self.node(disk_id) {
            self.nodes[at].accept(&message);
        }
        if self.random.unit() < 0.2 {
            self.network.push((disk_id, message));
        }
    }

    pub fn node(&self, disk_id: u64) -> Option<usize> {
        self.nodes.iter().position(|node| node.disk_id == disk_id)
    }

    /// Delivers a hint to a primary, and deletes it once W distinct disks have it.
    fn deliver_hint(&mut self) {
        if self.hints.is_empty() {
            return;
        }
        let index = self.random.below(self.hints.len());
        let to = self.random.below(PRIMARIES);
        let hint = &mut self.hints[index];
        self.nodes[to].accept(&hint.message);
        hint.held_by.insert(self.nodes[to].disk_id);
        let present = self.nodes.iter().filter(|node| hint.held_by.contains(&node.disk_id));
        if present.count() >= W {
            self.hints.swap_remove(index);
        }
    }

    fn trim(&mut self, at: usize) -> Result<(), String> {
        let disk_id = self.nodes[at].disk_id;
        let compared = self.repairs.iter().any(|repair| repair.to == disk_id);
        if !compared || self.config.has(PlantedBug::TrimInRepair) {
            self.nodes[at].trim()?;
        }
        Ok(())
    }

    /// Restarts a node, which aborts the repairs that it is receiving.
    fn crash(&mut self) {
        let at = self.random.below(PRIMARIES + STAND_INS);
        if at >= PRIMARIES {
            let stand_in = &mut self.stand_ins[at - PRIMARIES];
            stand_in.incarnation += 1;
            stand_in.counter = 0;
            return;
        }
        let disk_id = self.nodes[at].disk_id;
        self.repairs.retain(|repair| repair.to != disk_id);
        self.nodes[at].restart();
    }

    fn snapshot(&mut self) {
        let mut nodes: Vec<usize> = (0..PRIMARIES).collect();
        self.random.shuffle(&mut nodes);
        let peer = self.nodes[nodes[0]].disk.clone();
        let node = &mut self.nodes[nodes[1]];
        if peer.table().index > node.table.index {
            node.install(&peer);
        }
    }

    /// Replaces a primary's disk. The replacement participates once its committed state on disk has reached
    /// the current end of the log, because it never receives the writes of incarnations closed by then.
    fn lose_a_disk(&mut self) -> Result<(), String> {
        self.repaired = false;
        self.closing = None;
        let lost = self.random.below(PRIMARIES);
        let peer = (lost + 1 + self.random.below(PRIMARIES - 1)) % PRIMARIES;
        let old = self.nodes[lost].disk_id;
        self.network.retain(|(disk_id, _)| *disk_id != old);
        self.left.push(old);
        self.last_disk_id += 1;
        let disk = self.nodes[peer].disk.clone();
        self.nodes[lost] = Primary::new(self.last_disk_id, disk, self.config);
        self.apply(lost, usize::MAX)?;
        self.nodes[lost].flush();
        Ok(())
    }

    /// Delivers all hints to all primaries, and all in-flight messages.
    fn deliver_all(&mut self) {
        for hint in std::mem::take(&mut self.hints) {
            for node in &mut self.nodes {
                node.accept(&hint.message);
            }
        }
        for (disk_id, message) in std::mem::take(&mut self.network) {
            if let Some(at) = self.node(disk_id) {
                self.nodes[at].accept(&message);
            }
            if self.random.unit() < 0.2 {
                self.network.push((disk_id, message));
            }
        }
    }

    fn check(&self, thoroughly: bool) -> Result<(), String> {
        for (at, node) in self.nodes.iter().enumerate() {
            if !node.touched.replace(false) && !thoroughly {
                continue;
            }
            for key in 0..KEYS {
                self.oracle
                    .check(key, &node.view(key))
                    .map_err(|error| format!("node {at}: {error}"))?;
            }
            self.oracle.check_claims(node).map_err(|error| format!("node {at}: {error}"))?;
            if thoroughly {
                node.compare(&self.issued).map_err(|error| format!("node {at}: {error}"))?;
            }
        }
        Ok(())
    }

    fn end(&mut self) -> Result<(), String> {
        self.repairs.clear();
        for (_, entry) in std::mem::take(&mut self.proposals) {
            self.commit(entry)?;
        }
        self.repair_fully()?;
        if self.config.closes {
            (0..PRIMARIES).for_each(|at| self.nodes[at].restart());
            self.stand_ins.iter_mut().for_each(|at| at.incarnation += 1);
            self.repair_fully()?;
            self.close()?;
        }
        for _ in 0..ROUNDS_MAX {
            self.settle_all()?;
            self.check(true)?;
        }
        self.check_end()
    }

    fn settle_all(&mut self) -> Result<(), String> {
        for at in 0..PRIMARIES {
            self.absorb_all(at)?;
        }
        self.repair_all()?;
        for node in &mut self.nodes {
            node.close_rows();
            node.take_checkpoint();
            node.take_checkpoint();
            node.trim()?;
        }
        Ok(())
    }

    fn check_end(&self) -> Result<(), String> {
        for (at, node) in self.nodes.iter().enumerate() {
            for key in 0..KEYS {
                self.oracle.check_end(key, &node.view(key))?;
                let live = |node: &Primary| -> Vec<_> { node.view(key).live().cloned().collect() };
                if live(node) != live(&self.nodes[0]) {
                    return Err(format!("node {at}: the views of key {key} differ"));
                }
            }
            if !node.is_settled() {
                return Err(format!("node {at}: the overlay is not empty"));
            }
            if node.table.causal.beyond_keys() > 0 {
                return Err(format!("node {at}: dots beyond base are left"));
            }
        }
        Ok(())
    }
}

/// Picks an index at random, in proportion to the weights.
fn pick(random: &mut Random, weights: &[u64]) -> usize {
    let mut left = random.0.next_u64() % weights.iter().sum::<u64>();
    let at = weights.iter().position(|weight| match left.checked_sub(*weight) {
        Some(less) => {
            left = less;
            false
        }
        None => true,
    });
    at.expect("the draw is below the sum of the weights")
}
