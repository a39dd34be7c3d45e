//! Finds dependency cycles and classifies them by Adya's anomalies, simplest kinds first.
//!
//! Strongly connected components show in linear time *whether* there are cycles. A breadth-first search
//! from an edge of each wanted kind then finds a short one. The search is bounded, so it may miss a
//! rarer kind in a huge component; the verdict does not rely on it. The search for a cycle without
//! two adjacent read-write edges, which decides snapshot isolation, is bounded too. (Adya, "Weak
//! Consistency", 1999; Cerone and Gotsman, "Analysing Snapshot Isolation", 2018; Kingsbury and Alvaro,
//! "Elle", 2020.)

use std::collections::VecDeque;
use std::collections::hash_map::Entry;

use super::components::components;
use super::graph::{Assumption, Dependency, EdgeFilter, EdgeKind, Graph};
use crate::budget::{Budget, LimitExceeded};
use crate::hash::{FastMap, FastSet};
use crate::report::FINDINGS_SHOWN_MAX;

/// Maximum starting edges per kind of cycle and component.
const STARTS_MAX: usize = 2_000;
/// Maximum total node visits per kind of cycle and component.
const VISITS_MAX: usize = 2_000_000;

/// A cycle of transactions, each with its edge to the next. The last edge leads back to the first.
pub type Cycle = Vec<(u32, EdgeKind)>;

/// The result of a cycle search.
#[derive(Debug, Default)]
pub struct Cycles {
    /// A few cycles of each kind, with their anomaly names.
    pub found: Vec<(String, Cycle)>,
}

/// The anomaly name of a cycle, determined by its edges.
pub fn name(cycle: &Cycle) -> String {
    let is_rw = |at: usize| cycle[at % cycle.len()].1.dependency == Dependency::ReadWrite;
    let rw = (0..cycle.len()).filter(|at| is_rw(*at)).count();
    let adjacent = (0..cycle.len()).any(|at| is_rw(at) && is_rw(at + 1));
    let has_wr = cycle.iter().any(|(_, kind)| kind.dependency == Dependency::WriteRead);
    let base = match (rw, has_wr) {
        (0, false) => "G0",
        (0, true) => "G1c",
        (1, _) => "G-single",
        _ if !adjacent => "G-nonadjacent",
        _ => "G2-item",
    };
    let suffix = match cycle.iter().map(|(_, kind)| kind.assumption).max() {
        Some(Assumption::Session) => "-process",
        Some(Assumption::Realtime) => "-realtime",
        Some(Assumption::Values) | None => "",
    };
    format!("{base}{suffix}")
}

/// A kind of cycle to search for: the type of its first edge, and the types allowed for the rest.
struct CyclePattern {
    start: Dependency,
    rest: Dependency,
    /// Forbids two adjacent read-write edges.
    nonadjacent: bool,
}

const PATTERNS: [CyclePattern; 5] = [
    // G0
    CyclePattern {
        start: Dependency::WriteWrite,
        rest: Dependency::WriteWrite,
        nonadjacent: false,
    },
    // G1c
    CyclePattern { start: Dependency::WriteRead, rest: Dependency::WriteRead, nonadjacent: false },
    // G-single
    CyclePattern { start: Dependency::ReadWrite, rest: Dependency::WriteRead, nonadjacent: false },
    // G-nonadjacent
    CyclePattern { start: Dependency::ReadWrite, rest: Dependency::ReadWrite, nonadjacent: true },
    // G2-item
    CyclePattern { start: Dependency::ReadWrite, rest: Dependency::ReadWrite, nonadjacent: false },
];

/// Searches a graph for cycles, using ordering assumptions up to `assumption`.
///
/// # Errors
///
/// The budget ran out before it was clear whether a cycle exists.
pub fn cycles(
    graph: &Graph,
    assumption: Assumption,
    budget: &mut Budget<'_>,
) -> Result<Cycles, LimitExceeded> {
    let all = EdgeFilter { dependency: Dependency::ReadWrite, assumption };
    let mut cycles = Cycles::default();
    let sccs = components(graph, all, None);
    budget.check_deadline()?;
    let cyclic_nodes: Vec<u32> = sccs.iter().flatten().copied().collect();
    let mut searched = Ok(());
    for assumption in Assumption::ALL.into_iter().filter(|at| *at <= assumption) {
        for pattern in &PATTERNS {
            let mut search = Search { graph, assumption, pattern, cycles: &mut cycles };
            searched = searched.and_then(|()| search.search_all(&cyclic_nodes, budget));
        }
    }

    if cycles.found.is_empty()
        && let Some(scc) = sccs.first()
    {
        let found = any_cycle(graph, all, scc);
        cycles.found.push((name(&found), found));
    }
    Ok(cycles)
}

/// Returns any cycle in a component. Used when the bounded searches found none.
fn any_cycle(graph: &Graph, allowed: EdgeFilter, scc: &[u32]) -> Cycle {
    let finder =
        PathFinder { graph, allowed, members: &scc.iter().copied().collect(), nonadjacent: false };
    let mut starts = scc.iter().filter(|node| graph.is_transaction(**node));
    let found = starts.find_map(|start| {
        let mut first = graph.edges_from(*start).iter();
        first.find_map(|(to, kind)| {
            let is_allowed = allowed.allows(*kind) && finder.members.contains(to);
            let path = is_allowed.then(|| finder.find((*to, *start), *kind, &mut 0))??;
            Some(cycle(graph, *start, *kind, &path))
        })
    });
    found.expect("every transaction in a strongly connected component lies on a cycle")
}

struct Search<'a> {
    graph: &'a Graph,
    assumption: Assumption,
    pattern: &'a CyclePattern,
    cycles: &'a mut Cycles,
}

impl Search<'_> {
    /// Searches for cycles of the wanted kind among the nodes that lie on any cycle.
    fn search_all(
        &mut self,
        cyclic_nodes: &[u32],
        budget: &mut Budget<'_>,
    ) -> Result<(), LimitExceeded> {
        let dependency = self.pattern.rest.max(self.pattern.start);
        let allowed = EdgeFilter { dependency, assumption: self.assumption };
        for part in components(self.graph, allowed, Some(cyclic_nodes)) {
            if self.search_component(&part, budget)? {
                break;
            }
        }
        Ok(())
    }

    /// Searches one component. Returns true if enough cycles were found.
    fn search_component(
        &mut self,
        part: &[u32],
        budget: &mut Budget<'_>,
    ) -> Result<bool, LimitExceeded> {
        let (graph, pattern) = (self.graph, self.pattern);
        let members: FastSet<u32> = part.iter().copied().collect();
        let finder = PathFinder {
            graph,
            allowed: EdgeFilter { dependency: pattern.rest, assumption: self.assumption },
            members: &members,
            nonadjacent: pattern.nonadjacent,
        };
        let (mut starts, mut visits) = (0, 0);
        for node in part.iter().filter(|node| graph.is_transaction(**node)) {
            for (to, kind) in graph.edges_from(*node) {
                let starts_here =
                    kind.dependency == pattern.start && kind.assumption <= self.assumption;
                if !starts_here || !members.contains(to) {
                    continue;
                }
                if starts >= STARTS_MAX || visits >= VISITS_MAX {
                    return Ok(false);
                }
                starts += 1;
                budget.check_deadline()?;
                let found = finder.find((*to, *node), *kind, &mut visits);
                if found.is_some_and(|finder| self.record(cycle(graph, *node, *kind, &finder))) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Records a cycle unless there are already enough of its kind. Returns true if there are enough now.
    fn record(&mut self, cycle: Cycle) -> bool {
        let name = name(&cycle);
        let known = self.cycles.found.iter();
        let known = known.filter(|(other, _)| *other == name).count();
        if known < FINDINGS_SHOWN_MAX && !self.is_known(&cycle) {
            self.cycles.found.push((name, cycle));
        }
        known + 1 >= FINDINGS_SHOWN_MAX
    }

    fn is_known(&self, cycle: &Cycle) -> bool {
        let sorted = |cycle: &Cycle| {
            let mut members: Vec<u32> = cycle.iter().map(|(node, _)| *node).collect();
            members.sort_unstable();
            members
        };
        let members = sorted(cycle);
        self.cycles.found.iter().any(|(_, other)| sorted(other) == members)
    }
}

/// A search state: a node, and whether the path reached it through a read-write edge.
type SearchState = (u32, bool);

/// The constraints on a path that closes a cycle.
struct PathFinder<'a> {
    graph: &'a Graph,
    allowed: EdgeFilter,
    /// The nodes that the path may use.
    members: &'a FastSet<u32>,
    /// Forbids two adjacent read-write edges.
    nonadjacent: bool,
}

impl PathFinder<'_> {
    fn allows(&self, after_rw: bool, kind: EdgeKind) -> bool {
        let adjacent = after_rw && kind.dependency == Dependency::ReadWrite;
        self.allowed.allows(kind) && !(self.nonadjacent && adjacent)
    }

    /// Finds the shortest path between two nodes, as nodes with their outgoing edges. `closing_edge` is the
    /// edge that closes the cycle, so it both precedes and follows the path.
    fn find(
        &self,
        (from, to): (u32, u32),
        closing_edge: EdgeKind,
        visits: &mut usize,
    ) -> Option<Vec<(u32, EdgeKind)>> {
        let closes_with_rw = closing_edge.dependency == Dependency::ReadWrite;
        let start = (from, closes_with_rw);
        let mut predecessors: FastMap<SearchState, (SearchState, EdgeKind)> = FastMap::default();
        let mut queue = VecDeque::from([start]);
        predecessors.insert(start, (start, closing_edge));
        while let Some(state) = queue.pop_front() {
            // The cycle is closed. Its first edge follows the last one, so that pair must be allowed too.
            if state.0 == to && !(self.nonadjacent && state.1 && closes_with_rw) {
                return Some(reconstruct_path(&predecessors, start, state));
            }
            for (next, kind) in self.graph.edges_from(state.0) {
                if !self.members.contains(next) || !self.allows(state.1, *kind) {
                    continue;
                }
                *visits += 1;
                let after_rw = match kind.dependency {
                    Dependency::Link => state.1,
                    Dependency::WriteWrite | Dependency::WriteRead | Dependency::Order => false,
                    Dependency::ReadWrite => true,
                };
                if let Entry::Vacant(entry) = predecessors.entry((*next, after_rw)) {
                    entry.insert((state, *kind));
                    queue.push_back((*next, after_rw));
                }
            }
        }
        None
    }
}

/// Reconstructs a path from the search's predecessor map.
fn reconstruct_path(
    predecessors: &FastMap<SearchState, (SearchState, EdgeKind)>,
    start: SearchState,
    end: SearchState,
) -> Vec<(u32, EdgeKind)> {
    let mut path = Vec::new();
    let mut state = end;
    while state != start {
        let (before, kind) = predecessors[&state];
        path.push((before.0, kind));
        state = before;
    }
    path.reverse();
    path
}

/// Builds a cycle without its joints: each transaction with its outgoing edge.
fn cycle(graph: &Graph, start: u32, first: EdgeKind, path: &[(u32, EdgeKind)]) -> Cycle {
    let mut cycle = vec![(start, first)];
    let real = path.iter().filter(|(node, _)| graph.is_transaction(*node));
    cycle.extend(real);
    cycle
}
