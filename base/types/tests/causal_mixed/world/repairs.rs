//! Repairs: incremental ones that run concurrently with other steps, and full ones between all primaries.
//! Incarnations are closed only after a full repair.
//!
//! How a primary applies repaired state is in `primary`.

use quorate_types::Actor;
use quorate_types::causal::{Clock, KeyState};

use super::{PRIMARIES, Simulation};
use crate::causal_mixed::config::PlantedBug;
use crate::causal_mixed::exact::ExactState;
use crate::causal_mixed::primary::expand_issued;
use crate::causal_mixed::table::{ClientContext, ClosedIncarnations, Entry, KEYS};

/// Maximum number of concurrent repairs.
const REPAIRS_MAX: usize = 2;

/// A repair from one primary to another, one key at a time.
pub struct Repair {
    pub from: u64,
    pub to: u64,
    /// The sender's base, read before the first key was compared.
    pub base: ClientContext,
    /// The number of rows that the receiver had created at that time.
    pub rows_created: u64,
    pub keys: Vec<usize>,
    /// The log index that the receiver's disk must reach before it merges the base; `None` while keys remain.
    pub needed: Option<usize>,
}

/// Incarnations waiting to be closed.
pub struct PendingClose {
    /// The leader that closes them, unless it restarts first.
    leader: Actor,
    finished: ClosedIncarnations,
}

impl Simulation {
    pub fn begin_repair(&mut self) {
        let mut nodes: Vec<usize> = (0..PRIMARIES).collect();
        self.random.shuffle(&mut nodes);
        if self.repairs.len() == REPAIRS_MAX {
            return self.continue_repair();
        }
        let mut repair = self.repair(nodes[0], nodes[1]);
        self.random.shuffle(&mut repair.keys);
        self.repairs.push(repair);
    }

    fn repair(&self, from: usize, to: usize) -> Repair {
        Repair {
            from: self.nodes[from].disk_id,
            to: self.nodes[to].disk_id,
            base: self.nodes[from].base(),
            rows_created: self.nodes[to].rows_created,
            keys: (0..KEYS).collect(),
            needed: None,
        }
    }

    pub fn continue_repair(&mut self) {
        if self.repairs.is_empty() {
            return;
        }
        let index = self.random.below(self.repairs.len());
        let mut repair = self.repairs.swap_remove(index);
        if !self.advance(&mut repair) {
            self.repairs.push(repair);
        }
    }

    /// Compares the next key, or finishes the repair. Returns whether it is done.
    fn advance(&mut self, repair: &mut Repair) -> bool {
        let (Some(from), Some(to)) = (self.node(repair.from), self.node(repair.to)) else {
            return true;
        };
        if let Some(key) = repair.keys.pop() {
            self.exchange(from, to, key);
            return false;
        }
        let (sender, receiver) = (&self.nodes[from], &self.nodes[to]);
        let needed = *repair.needed.get_or_insert(sender.durable().index.max(receiver.table.index));
        if receiver.durable().index < needed && !self.config.has(PlantedBug::MergeBeforeFlush) {
            // Either keep waiting, or leave the base to the next repair.
            return self.random.unit() < 0.3;
        }
        self.nodes[to].merge(&repair.base, repair.rows_created);
        true
    }

    /// Sends one key, unless the rows are equal or neither side has one.
    fn exchange(&mut self, from: usize, to: usize, key: usize) {
        let sender = &self.nodes[from];
        if sender.rows.get(&key) != self.nodes[to].rows.get(&key) {
            let state: (KeyState, ExactState) = (sender.view(key), sender.exact_view(key));
            self.nodes[to].join(key, &state);
        }
    }

    /// Delivers, commits, applies and flushes everything pending, then repairs all pairs of primaries.
    /// Finished incarnations are closed later, once the log has absorbed the repaired writes.
    pub fn repair_fully(&mut self) -> Result<(), String> {
        self.deliver_all();
        if self.config.has(PlantedBug::CloseEarly) {
            self.commit(Entry::Close(self.finished()))?;
        }
        self.repair_all()?;
        self.repaired = true;
        if !self.config.closes {
            return Ok(());
        }
        let finished = self.finished();
        if self.config.has(PlantedBug::CloseUnabsorbed) {
            return self.commit(Entry::Close(finished));
        }
        if self.config.has(PlantedBug::CloseUncommitted) {
            let nodes = self.nodes.iter_mut();
            nodes.for_each(|node| node.close(finished.real.dots()));
            return Ok(());
        }
        let leader = &self.nodes[self.random.below(PRIMARIES)];
        self.closing = Some(PendingClose { leader: leader.actor(), finished });
        Ok(())
    }

    /// Closes the pending incarnations, some time after a full repair: the leader of that time absorbs its
    /// rows, then commits the close.
    pub fn close(&mut self) -> Result<(), String> {
        let Some(closing) = self.closing.take() else {
            return Ok(());
        };
        let leader = self.nodes.iter().position(|node| node.actor() == closing.leader);
        let Some(leader) = leader else { return Ok(()) };
        self.absorb_all(leader)?;
        self.commit(Entry::Close(closing.finished))
    }

    /// Repairs all pairs of primaries twice, with no other steps in between.
    pub fn repair_all(&mut self) -> Result<(), String> {
        for at in 0..PRIMARIES {
            self.apply(at, usize::MAX)?;
            self.nodes[at].flush();
        }
        for _ in 0..2 {
            for (from, to) in (0..PRIMARIES * PRIMARIES).map(|at| (at / PRIMARIES, at % PRIMARIES))
            {
                if from != to {
                    let mut repair = self.repair(from, to);
                    while !self.advance(&mut repair) {}
                }
            }
        }
        Ok(())
    }

    /// The finished incarnations and the removed disks. No node holds a hint from them.
    pub fn finished(&self) -> ClosedIncarnations {
        let nodes = self.nodes.iter().map(|node| (node.disk_id, node.incarnation));
        let stand_ins = self.stand_ins.iter().map(|at| (at.disk_id, at.incarnation));
        let left = self.left.iter().map(|disk_id| (*disk_id, u32::MAX));
        let mut real = Clock::default();
        for (disk_id, incarnation) in nodes.chain(stand_ins).chain(left) {
            real.close(disk_id, incarnation);
        }
        let exact = expand_issued(real.dots(), &self.issued);
        ClosedIncarnations { real, exact }
    }
}
