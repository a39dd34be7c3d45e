//! A seeded simulation of a range: primaries, stand-ins with hints, a network that delays, duplicates and
//! reorders messages, in-flight repairs, lost disks and restarts. Each step runs on both the real store and
//! the reference model. Bugs are planted only in the real store.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_types::causal::{Clock, Delta, Dots, KeyState, RangeImage, RangeStore};
use quorate_types::{Actor, Author, Dot, Timestamp};

use crate::causal_model::exact::{DotSet, ExactDelta, ExactState, ReferenceStore, expand};
use crate::causal_model::random::Random;

const PRIMARIES: usize = 3;
const STAND_INS: usize = 2;
const CLIENTS: usize = 4;
const KEYS: usize = 2;
/// Number of nodes that acknowledge a write, and of primaries that must receive a hint.
const W: usize = 2;
const STEPS: u64 = 400;
/// Steps between comparisons with the reference model. A divergence persists for many steps.
const STEPS_PER_COMPARISON: u64 = 10;

/// Well-known bugs of causal stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedBug {
    /// A context contains only the live dots of a read.
    LiveOnly,
    /// A context contains the base and the live dots, but not the replaced dots beyond the base.
    Compact,
    /// The dot of a replaced value is removed from the clock.
    Forget,
    /// A hint is deleted once any primary has it, though that one was counted already.
    AnyPrimary,
    /// A lost primary gets the clock first, and its records later.
    ClockFirst,
    /// A range repair sends a clock that is newer than its records.
    ClockNewer,
    /// A primary that lost its disk rejoins empty under its old ID.
    Empty,
    /// A writer's context is reduced to one maximum per actor.
    Maxima,
}

/// The configuration of one run.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunConfig {
    pub planted_bug: Option<PlantedBug>,
    /// Whether one primary is offline for the whole run.
    pub one_offline: bool,
}

#[derive(Clone)]
struct Message {
    key: usize,
    exact: ExactDelta,
    real: Delta,
}

/// A client's context for a key, in both representations.
#[derive(Clone, Default)]
struct ClientContext {
    exact: DotSet,
    real: Dots,
}

struct Write {
    key: usize,
    /// The dots that it replaces, directly or transitively.
    replaced_dots: DotSet,
    value: Option<u64>,
}

struct Node {
    /// The disk ID. A node that loses its disk gets a new one.
    disk: u64,
    incarnation: u32,
    counter: u64,
    exact: ReferenceStore,
    real: RangeStore,
}

impl Node {
    fn new(disk: u64) -> Self {
        Self {
            disk,
            incarnation: 1,
            counter: 0,
            exact: ReferenceStore::new(KEYS),
            real: RangeStore::new(Actor { disk, start: 1 }),
        }
    }

    fn next_dot(&mut self) -> Dot {
        self.counter += 1;
        let actor = Actor { disk: self.disk, start: self.incarnation };
        Dot::new(actor, self.counter)
    }

    fn accept(&mut self, message: &Message) {
        self.exact.accept(message.key, &message.exact);
        let _ = self.real.accept(&key_name(message.key), &message.real);
    }

    fn image(&self) -> Image {
        Image { exact: self.exact.image(), real: self.real.image() }
    }

    fn join_range(&mut self, image: &Image) {
        self.exact.join_range(&image.exact);
        self.real.join_range(&image.real);
    }
}

#[derive(Clone)]
struct Image {
    exact: (Vec<ExactState>, DotSet),
    real: RangeImage,
}

struct Repair {
    from: u64,
    to: u64,
    image: Image,
    /// Whether only the clock comes from the image. Keys are then read and compared later, and equal ones are
    /// skipped, as with Merkle trees.
    piecewise: bool,
}

pub struct Simulation {
    config: RunConfig,
    random: Random,
    nodes: Vec<Node>,
    stand_ins: Vec<Node>,
    /// Each hint with the disk IDs of the primaries that have stored it.
    hints: Vec<(Message, BTreeSet<u64>)>,
    network: Vec<(u64, Message)>,
    repairs: Vec<Repair>,
    /// Whether a full repair has ended since a disk was lost.
    repaired: bool,
    sessions: Vec<Vec<ClientContext>>,
    writes: BTreeMap<Dot, Write>,
    disks: u64,
}

fn key_name(key: usize) -> Bytes {
    Bytes::from(format!("key-{key}"))
}

fn payload(value: u64) -> Bytes {
    Bytes::copy_from_slice(&value.to_be_bytes())
}

impl Simulation {
    pub fn new(seed: u64, config: RunConfig) -> Self {
        // Disk IDs start at 1, because the log has ID 0.
        let disk = |index: usize| index as u64 + 1;
        Self {
            config,
            random: Random::new(seed),
            nodes: (0..PRIMARIES).map(|at| Node::new(disk(at))).collect(),
            stand_ins: (PRIMARIES..PRIMARIES + STAND_INS).map(|at| Node::new(disk(at))).collect(),
            hints: Vec::new(),
            network: Vec::new(),
            repairs: Vec::new(),
            repaired: true,
            sessions: vec![vec![ClientContext::default(); KEYS]; CLIENTS],
            writes: BTreeMap::new(),
            disks: disk(PRIMARIES + STAND_INS),
        }
    }

    /// Runs the whole schedule, and returns the first violation.
    pub fn run(mut self) -> Result<(), String> {
        for step in 1..=STEPS {
            self.step(step).map_err(|error| format!("step {step}: {error}"))?;
            if step % STEPS_PER_COMPARISON == 0 {
                self.compare().map_err(|error| format!("step {step}: {error}"))?;
            }
        }
        self.deliver_all();
        self.compare()?;
        self.check_end()
    }

    fn step(&mut self, step: u64) -> Result<(), String> {
        let action = self.random.unit();
        let key = self.random.below(KEYS);
        match action {
            at if at < 0.30 => self.write(step, key),
            at if at < 0.50 => return self.read(key),
            at if at < 0.66 => self.deliver(),
            at if at < 0.76 => self.deliver_hint(),
            at if at < 0.84 => self.repair(key),
            at if at < 0.88 => self.finish_repair(),
            at if at < 0.90 => self.repair_fully(),
            at if at > 0.97 && self.repaired => self.lose_a_disk(),
            at if at > 0.96 => self.restart(),
            _ => {}
        }
        Ok(())
    }

    fn is_offline(&self, at: usize) -> bool {
        self.config.one_offline && at == PRIMARIES - 1
    }

    /// The primaries that are up, by index.
    fn up(&self) -> Vec<usize> {
        (0..PRIMARIES).filter(|at| !self.is_offline(*at)).collect()
    }

    fn planted(&self, planted_bug: PlantedBug) -> bool {
        self.config.planted_bug == Some(planted_bug)
    }

    /// Writes to at least W nodes. Indexes from `PRIMARIES` on are stand-ins.
    fn write(&mut self, step: u64, key: usize) {
        let client = self.random.below(CLIENTS);
        let mut holders = self.up();
        holders.extend(PRIMARIES..PRIMARIES + STAND_INS);
        self.random.shuffle(&mut holders);
        holders.truncate(W);
        let seen = match self.random.unit() {
            at if at < 0.7 => self.sessions[client][key].clone(),
            _ => ClientContext::default(),
        };
        let coordinator = match holders[0] {
            at if at < PRIMARIES => &mut self.nodes[at],
            at => &mut self.stand_ins[at - PRIMARIES],
        };
        let dot = coordinator.next_dot();
        let value = (self.random.unit() >= 0.25).then_some(step);
        let message = self.message(key, dot, value, seen, step);
        for at in &holders {
            match *at {
                at if at < PRIMARIES => self.nodes[at].accept(&message),
                _ => self.hints.push((message.clone(), BTreeSet::new())),
            }
        }
        for at in (0..PRIMARIES).filter(|at| !holders.contains(at)) {
            if self.random.unit() < 0.3 {
                self.network.push((self.nodes[at].disk, message.clone()));
            }
        }
    }

    fn message(
        &mut self,
        key: usize,
        dot: Dot,
        value: Option<u64>,
        seen: ClientContext,
        step: u64,
    ) -> Message {
        let replaced_dots = self.replaced_dots(key, &seen.real);
        self.writes.insert(dot, Write { key, replaced_dots, value });
        let mut exact = seen.exact;
        if value.is_none() {
            exact.insert(dot);
        }
        let mut context = seen.real;
        if self.planted(PlantedBug::Maxima) {
            for (actor, counters) in context.clone().actors() {
                let below = (1..counters.top()).map(|counter| Dot::new(actor, counter));
                below.for_each(|dot| {
                    context.insert(dot);
                });
            }
        }
        Message {
            key,
            exact: ExactDelta { dot, context: exact, value },
            real: Delta {
                dot,
                context,
                value: value.map(payload),
                timestamp: Timestamp(step),
                expiry: None,
                author: Author::NONE,
                basis: None,
                attempt: None,
            },
        }
    }

    /// These dots of the key, and all dots that they replace.
    fn replaced_dots(&self, key: usize, dots: &Dots) -> DotSet {
        let seen =
            self.writes.iter().filter(|(dot, write)| write.key == key && dots.contains(**dot));
        seen.flat_map(|(dot, write)| write.replaced_dots.iter().copied().chain([*dot])).collect()
    }

    fn read(&mut self, key: usize) -> Result<(), String> {
        let client = self.random.below(CLIENTS);
        let up = self.up();
        let at = up[self.random.below(up.len())];
        let live: Vec<Dot> =
            self.nodes[at].real.record(&key_name(key)).live().map(|(dot, _)| *dot).collect();
        for other in &live {
            if live.iter().any(|dot| self.writes[other].replaced_dots.contains(dot)) {
                return Err("a read returned a value together with one that replaced it".to_owned());
            }
        }
        let seen = self.seen_at(at, key);
        let session = &mut self.sessions[client][key];
        if self.random.unit() < 0.5 {
            session.exact.extend(seen.exact);
            session.real.union(&seen.real);
        } else {
            *session = seen;
        }
        if self.planted(PlantedBug::Forget) {
            self.forget(at, key);
        }
        Ok(())
    }

    fn seen_at(&self, at: usize, key: usize) -> ClientContext {
        let node = &self.nodes[at];
        let record = node.real.record(&key_name(key));
        let live: Dots = record.live().map(|(dot, _)| *dot).collect();
        let real = if self.planted(PlantedBug::LiveOnly) {
            live
        } else if self.planted(PlantedBug::Compact) {
            let mut context = node.real.clock().base();
            context.union(&live);
            context
        } else {
            record.context(node.real.clock())
        };
        ClientContext { exact: node.exact.context(key), real }
    }

    /// Planted bug: removes dead dots from the clock.
    fn forget(&mut self, at: usize, key: usize) {
        let real = &self.nodes[at].real;
        let record = real.record(&key_name(key));
        let live: BTreeSet<Dot> = real
            .records()
            .flat_map(|(_, record)| record.live().map(|(dot, _)| *dot).collect::<Vec<_>>())
            .collect();
        let dead: Dots = expand(real.clock().dots())
            .into_iter()
            .filter(|dot| record.knows(real.clock(), *dot) && !live.contains(dot))
            .collect();
        let mut rebuilt = RangeStore::new(real.actor());
        for (key, record) in real.records() {
            let state = KeyState::new(record.live().cloned(), record.beyond().without(&dead));
            let _ = rebuilt.join_key(key, &state);
        }
        let image = RangeImage {
            clock: Clock::from_dots(real.clock().dots().without(&dead)),
            ..rebuilt.image()
        };
        self.nodes[at].real = RangeStore::from_image(real.actor(), image);
    }

    /// Delivers a random message, so that messages are delayed, duplicated and reordered.
    fn deliver(&mut self) {
        if self.network.is_empty() {
            return;
        }
        let (disk, message) = self.network.swap_remove(self.random.below(self.network.len()));
        if let Some(at) = self.primary(disk)
            && !self.is_offline(at)
        {
            self.nodes[at].accept(&message);
        }
        if self.random.unit() < 0.2 {
            self.network.push((disk, message));
        }
    }

    fn primary(&self, disk: u64) -> Option<usize> {
        self.nodes.iter().position(|node| node.disk == disk)
    }

    /// Delivers a hint to a primary, and deletes it once W distinct disks have it.
    fn deliver_hint(&mut self) {
        if self.hints.is_empty() {
            return;
        }
        let index = self.random.below(self.hints.len());
        let up = self.up();
        let to = up[self.random.below(up.len())];
        let (message, held_by) = &mut self.hints[index];
        self.nodes[to].accept(message);
        held_by.insert(self.nodes[to].disk);
        let present = self.nodes.iter().filter(|node| held_by.contains(&node.disk)).count();
        let enough = if self.planted(PlantedBug::AnyPrimary) { 1 } else { W };
        if present >= enough {
            self.hints.swap_remove(index);
        }
    }

    /// Performs a read repair of one key, or sometimes starts a range repair that finishes later.
    fn repair(&mut self, key: usize) {
        let mut up = self.up();
        self.random.shuffle(&mut up);
        let (from, to) = (up[0], up[1]);
        if self.random.unit() < 0.7 {
            let exact = self.nodes[from].exact.state(key);
            let real = self.nodes[from].real.state(&key_name(key));
            self.nodes[to].exact.join(key, &exact);
            let _ = self.nodes[to].real.join_key(&key_name(key), &real);
        } else {
            self.repairs.push(Repair {
                from: self.nodes[from].disk,
                to: self.nodes[to].disk,
                image: self.nodes[from].image(),
                piecewise: self.random.unit() < 0.5,
            });
        }
    }

    fn finish_repair(&mut self) {
        if self.repairs.is_empty() {
            return;
        }
        let mut repair = self.repairs.swap_remove(self.random.below(self.repairs.len()));
        if let (Some(from), Some(to)) = (self.primary(repair.from), self.primary(repair.to)) {
            if self.planted(PlantedBug::ClockNewer) {
                repair.image.real.clock = self.nodes[from].real.clock().clone();
            }
            if repair.piecewise {
                self.join_pieces(from, to, &repair.image);
            } else {
                self.nodes[to].join_range(&repair.image);
            }
        }
    }

    /// Both models skip the keys whose real records are equal. The reference records could reveal more
    /// differences, but the rules must hold without them.
    fn join_pieces(&mut self, from: usize, to: usize, clocks: &Image) {
        for key in 0..KEYS {
            let peer = &self.nodes[from];
            if peer.real.record(&key_name(key)) == self.nodes[to].real.record(&key_name(key)) {
                continue;
            }
            let (exact, real) = (peer.exact.state(key), peer.real.state(&key_name(key)));
            self.nodes[to].exact.join(key, &exact);
            let _ = self.nodes[to].real.join_key(&key_name(key), &real);
        }
        let base = clocks.real.clock.base();
        self.nodes[to].exact.merge_clock(&expand(&base));
        self.nodes[to].real.merge_base(&base);
    }

    fn repair_fully(&mut self) {
        let up = self.up();
        for (message, _) in &self.hints {
            for at in &up {
                self.nodes[*at].accept(message);
            }
        }
        self.join_all(&up, 2);
        self.repaired = !self.config.one_offline;
    }

    fn join_all(&mut self, nodes: &[usize], rounds: usize) {
        for _ in 0..rounds {
            for from in nodes {
                let image = self.nodes[*from].image();
                for to in nodes.iter().filter(|to| *to != from) {
                    self.nodes[*to].join_range(&image);
                }
            }
        }
    }

    fn lose_a_disk(&mut self) {
        self.repaired = false;
        let lost = self.random.below(PRIMARIES);
        let peer = (lost + 1 + self.random.below(PRIMARIES - 1)) % PRIMARIES;
        let old = self.nodes[lost].disk;
        self.network.retain(|(disk, _)| *disk != old);
        let image = self.nodes[peer].image();
        let mut node = Node::new(self.disks + 1);
        if self.planted(PlantedBug::Empty) {
            node = Node::new(old);
        } else {
            self.disks += 1;
            node.exact = self.nodes[peer].exact.clone();
            let image = if self.planted(PlantedBug::ClockFirst) {
                RangeImage { clock: image.real.clock, ..RangeImage::default() }
            } else {
                image.real
            };
            node.real = RangeStore::from_image(node.real.actor(), image);
        }
        self.nodes[lost] = node;
    }

    /// Restarts a node, which gives its writes a new actor.
    fn restart(&mut self) {
        let node = match self.random.below(PRIMARIES + STAND_INS) {
            at if at < PRIMARIES => &mut self.nodes[at],
            at => &mut self.stand_ins[at - PRIMARIES],
        };
        node.incarnation += 1;
        node.counter = 0;
    }

    fn deliver_all(&mut self) {
        for (message, _) in std::mem::take(&mut self.hints) {
            for node in &mut self.nodes {
                node.accept(&message);
            }
        }
        for (disk, message) in std::mem::take(&mut self.network) {
            if let Some(at) = self.primary(disk) {
                self.nodes[at].accept(&message);
            }
        }
        self.join_all(&[0, 1, 2], 3);
    }

    /// Checks that each record knows every dot of its key that is in the replica's clock. Otherwise a late
    /// copy would be treated as a new write.
    fn check_clocks(&self) -> Result<(), String> {
        for node in &self.nodes {
            for (dot, write) in &self.writes {
                let clock = node.real.clock();
                let record = node.real.record(&key_name(write.key));
                if clock.contains(*dot) && !record.knows(clock, *dot) {
                    return Err(format!("node {}: {dot} could be resurrected", node.disk));
                }
            }
        }
        Ok(())
    }

    /// Checks that the real stores match the reference model. Skipped if a bug is planted, because the other
    /// checks must detect it.
    fn compare(&self) -> Result<(), String> {
        self.check_clocks()?;
        if self.config.planted_bug.is_some() {
            return Ok(());
        }
        for node in &self.nodes {
            if let Err(key) = node.real.validate() {
                return Err(format!("the record of {key:?} is invalid"));
            }
            if expand(node.real.clock().dots()) != node.exact.clock {
                return Err(format!("node {}: clock mismatch", node.disk));
            }
            for key in 0..KEYS {
                let record = node.real.record(&key_name(key));
                let actual: Vec<_> =
                    record.live().map(|(dot, value)| (*dot, value.payload.clone())).collect();
                let expected: Vec<_> = node.exact.live[key]
                    .iter()
                    .map(|(dot, value)| (*dot, payload(*value)))
                    .collect();
                if actual != expected {
                    return Err(format!("node {}: live values of key {key} differ", node.disk));
                }
                let base = node.real.clock().base();
                if expand(&record.beyond().without(&base)) != node.exact.beyond[key] {
                    return Err(format!("node {}: `beyond` of key {key} differs", node.disk));
                }
            }
        }
        Ok(())
    }

    fn check_end(&self) -> Result<(), String> {
        let live_of = |node: &Node, key| -> Vec<_> {
            node.real.record(&key_name(key)).live().cloned().collect()
        };
        let replaced: DotSet =
            self.writes.values().flat_map(|write| write.replaced_dots.iter().copied()).collect();
        for key in 0..KEYS {
            let first = live_of(&self.nodes[0], key);
            if self.nodes.iter().any(|node| live_of(node, key) != first) {
                return Err("primaries differ".to_owned());
            }
        }
        self.check_nothing_is_left()?;
        for (dot, write) in &self.writes {
            let live = live_of(&self.nodes[0], write.key).iter().any(|(other, _)| other == dot);
            if write.value.is_some() && !live && !replaced.contains(dot) {
                return Err(format!("lost: {dot}"));
            }
            if live && replaced.contains(dot) {
                return Err(format!("resurrected: {dot}"));
            }
        }
        Ok(())
    }

    /// Checks that a replica without gaps has records only for keys with live values, and no dots beyond the
    /// base.
    fn check_nothing_is_left(&self) -> Result<(), String> {
        for node in &self.nodes {
            if !self.writes.keys().all(|dot| node.real.clock().contains(*dot)) {
                continue;
            }
            let more = |(_, record): (&Bytes, &quorate_types::causal::Record)| {
                record.live().len() == 0 || !record.beyond().is_empty()
            };
            if node.real.records().any(more) {
                return Err("tombstones or dots beyond the base remain".to_owned());
            }
        }
        Ok(())
    }
}
