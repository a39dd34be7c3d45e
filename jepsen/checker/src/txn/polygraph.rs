//! Decides whether a polygraph is acyclic: a graph with *choices*, each between two sets of edges.
//! (The problem is NP-complete: Papadimitriou, "The Serializability of Concurrent Database Updates", 1979.)
//!
//! A topological order is maintained incrementally (Marchetti-Spaccamela et al., 1996), so only the choices that
//! it violates need a decision. A dead end is left by conflict-directed backjumping (Prosser, 1993).

use std::collections::BTreeSet;
use std::collections::hash_map::Entry;

use crate::budget::{Budget, LimitExceeded};
use crate::hash::FastMap;

/// Maximum number of visits to nodes and edges, in addition to [`VISITS_PER_NODE_MAX`].
const VISITS_MAX: usize = 50_000_000;
const VISITS_PER_NODE_MAX: usize = 200;

#[derive(Clone, Copy)]
pub(super) struct Edge {
    pub(super) from: u32,
    pub(super) to: u32,
}

/// The depths of the decisions that a cycle depends on. The first decision has depth 1.
type Conflict = BTreeSet<u32>;

/// The other end of an edge.
#[derive(Clone, Copy)]
struct Neighbor {
    node: u32,
    /// The depth of the decision that added the edge; 0 for a fixed edge.
    depth: u32,
}

struct Decision {
    /// The edges that it has added to the graph.
    added: Vec<Edge>,
    /// The other set of edges, unless that has been tried.
    alternative: Option<Vec<Edge>>,
    /// Why the sets that were tried failed.
    conflict: Conflict,
}

/// Used in three phases: add fixed edges, [`Polygraph::sort`], and make choices.
#[derive(Default)]
pub(super) struct Polygraph {
    predecessors: Vec<Vec<Neighbor>>,
    order: Vec<u32>,
    positions: Vec<usize>,
    decisions: Vec<Decision>,
    visits: usize,
    /// The first position that has changed since [`Polygraph::take_first_moved`].
    first_moved: Option<usize>,
}

impl Polygraph {
    pub(super) fn new(nodes: u32) -> Self {
        Self { predecessors: vec![Vec::new(); nodes as usize], ..Self::default() }
    }

    pub(super) fn add_node(&mut self) -> u32 {
        self.predecessors.push(Vec::new());
        self.predecessors.len() as u32 - 1
    }

    /// Adds a fixed edge. After [`Polygraph::sort`], it must agree with the order.
    pub(super) fn add(&mut self, from: u32, to: u32) {
        self.predecessors[to as usize].push(Neighbor { node: from, depth: 0 });
    }

    /// Computes a topological order close to that of the node IDs. Returns false if there is a cycle.
    pub(super) fn sort(&mut self) -> bool {
        const UNSEEN: usize = usize::MAX;
        const OPEN: usize = usize::MAX - 1;
        self.positions = vec![UNSEEN; self.predecessors.len()];
        let mut path = Vec::new();
        for root in 0..self.predecessors.len() {
            if self.positions[root] == UNSEEN {
                path.push((root, 0));
            }
            while let Some((node, next)) = path.pop() {
                let Some(before) = self.predecessors[node].get(next) else {
                    self.positions[node] = self.order.len();
                    self.order.push(node as u32);
                    continue;
                };
                self.positions[node] = OPEN;
                path.push((node, next + 1));
                match self.position(before.node) {
                    OPEN => return false,
                    UNSEEN => path.push((before.node as usize, 0)),
                    _ => {}
                }
            }
        }
        true
    }

    /// A node's position in the current order.
    pub(super) fn position(&self, node: u32) -> usize {
        self.positions[node as usize]
    }

    pub(super) fn node_at(&self, position: usize) -> Option<u32> {
        self.order.get(position).copied()
    }

    /// The length of the order's prefix that has not changed since the last call.
    pub(super) fn take_first_moved(&mut self) -> usize {
        self.first_moved.take().unwrap_or(self.order.len())
    }

    /// Whether all edges agree with the current order.
    pub(super) fn satisfies(&mut self, edges: &[Edge]) -> bool {
        self.visits += edges.len();
        edges.iter().all(|edge| self.position(edge.from) < self.position(edge.to))
    }

    /// Fails if the search has taken too long.
    pub(super) fn check_limits(&self, budget: &mut Budget<'_>) -> Result<(), LimitExceeded> {
        if self.visits > VISITS_MAX + VISITS_PER_NODE_MAX * self.order.len() {
            return Err(LimitExceeded::Steps);
        }
        budget.check_deadline()
    }

    pub(super) fn has_path(&mut self, from: u32, to: u32) -> bool {
        self.ancestors(to, from).contains_key(&from)
    }

    /// `node` and its ancestors back to the position of `limit`, each with its edge towards `node`. The
    /// search ends early if it reaches `limit`.
    fn ancestors(&mut self, node: u32, limit: u32) -> FastMap<u32, Neighbor> {
        let mut reached = FastMap::default();
        // Edges of early decisions are followed first, so that a conflict blames as early ones as possible.
        let mut open = BTreeSet::from([(0, node, node)]);
        while let Some((depth, ancestor, next)) = open.pop_first() {
            let Entry::Vacant(entry) = reached.entry(ancestor) else {
                continue;
            };
            entry.insert(Neighbor { node: next, depth });
            if ancestor == limit {
                break;
            }
            for before in &self.predecessors[ancestor as usize] {
                self.visits += 1;
                if self.position(before.node) >= self.position(limit) {
                    open.insert((before.depth, before.node, ancestor));
                }
            }
        }
        reached
    }

    /// Adds an edge to the latest decision, or a fixed edge before the first one, and repairs the order.
    /// Fails without effect if the edge would close a cycle.
    pub(super) fn insert(&mut self, edge: Edge) -> Result<(), Conflict> {
        let (first, last) = (self.position(edge.to), self.position(edge.from));
        if first <= last {
            let ancestors = self.ancestors(edge.from, edge.to);
            if ancestors.contains_key(&edge.to) {
                let (mut node, mut conflict) = (edge.to, Conflict::new());
                while node != edge.from {
                    conflict.insert(ancestors[&node].depth);
                    node = ancestors[&node].node;
                }
                return Err(conflict);
            }
            self.visits += last - first;
            self.first_moved = Some(self.first_moved.map_or(first, |moved| moved.min(first)));
            self.order[first..=last].sort_by_key(|node| !ancestors.contains_key(node));
            for position in first..=last {
                self.positions[self.order[position] as usize] = position;
            }
        }
        let depth = self.decisions.len() as u32;
        self.predecessors[edge.to as usize].push(Neighbor { node: edge.from, depth });
        if let Some(decision) = self.decisions.last_mut() {
            decision.added.push(edge);
        }
        Ok(())
    }

    /// Adds one of two sets of edges or, if both close a cycle, revises an earlier decision and forgets those
    /// after it. Returns false if no revision can help, which proves that the polygraph is cyclic.
    pub(super) fn choose(&mut self, mut edges: Vec<Edge>, alternative: Vec<Edge>) -> bool {
        self.decisions.push(Decision {
            added: Vec::new(),
            alternative: Some(alternative),
            conflict: Conflict::new(),
        });
        loop {
            let Err(mut conflict) = edges.iter().try_for_each(|edge| self.insert(*edge)) else {
                return true;
            };
            conflict.insert(self.decisions.len() as u32);
            let Some(next) = self.backjump(conflict) else {
                return false;
            };
            edges = next;
        }
    }

    /// Undoes decisions up to the latest one in `conflict` that has an alternative, and returns that.
    fn backjump(&mut self, mut conflict: Conflict) -> Option<Vec<Edge>> {
        loop {
            let depth = self.decisions.len() as u32;
            let decision = self.decisions.last_mut()?;
            for edge in decision.added.drain(..) {
                self.predecessors[edge.to as usize].pop();
            }
            if conflict.remove(&depth) {
                conflict.append(&mut decision.conflict);
                if let Some(alternative) = decision.alternative.take() {
                    decision.conflict = conflict;
                    return Some(alternative);
                }
            }
            self.decisions.pop();
        }
    }
}
