//! The faults of the atlas.
//!
//! Faults name nodes by role. Role A (index 0) is the node that leads when the fault starts, so the leader
//! has the same position in every store.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_jepsen::liveness::ClusterState;

use crate::error::LabError;
use crate::hosts::LinkFault;

/// The directed links of three nodes, as (sender, receiver).
const LINKS: [(usize, usize); 6] = [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)];
/// The group of the 64 link states.
const LINK_GROUP: &str = "links";
/// The partitions of five nodes. Two nodes are connected if a word contains both.
const FIVE_NODES: [(&str, &str); 10] = [
    ("leader-in-majority", "ABC DE"),
    ("leader-in-minority", "AB CDE"),
    ("one-link", "ACDE BCDE"),
    ("bridge", "ABC CDE"),
    ("leader-as-bridge", "ABC ADE"),
    ("ring", "AB BC CD DE EA"),
    ("chain", "AB BC CD DE"),
    ("star", "BA BC BD BE"),
    ("leader-as-hub", "AB AC AD AE"),
    ("star-without-leader", "BC BD BE"),
];

/// One fault.
#[derive(Clone, Debug)]
pub(super) struct Cell {
    /// `GROUP/NAME`.
    pub(super) name: String,
    /// The state of the cluster during the fault, by role.
    pub(super) state: ClusterState,
    /// The degradation of all links. It excuses no request.
    pub(super) degradation: LinkFault,
    /// Whether the cluster gets no requests from before the fault until the end of the grace period.
    pub(super) is_idle: bool,
}

/// The letter of a role.
pub(super) fn role_name(role: usize) -> char {
    ('A'..='Z').nth(role).unwrap_or('?')
}

impl Cell {
    fn new(name: impl Into<String>, state: ClusterState) -> Self {
        Self { name: name.into(), state, degradation: LinkFault::default(), is_idle: false }
    }

    pub(super) fn group(&self) -> &str {
        self.name.split('/').next().unwrap_or_default()
    }

    /// The roles whose process runs during the fault.
    pub(super) fn running_roles(&self) -> impl Iterator<Item = usize> {
        (0..self.state.nodes).filter(|role| !self.state.down.contains(role))
    }
}

fn partitioned(nodes: usize, links: impl IntoIterator<Item = (usize, usize)>) -> ClusterState {
    ClusterState { blocked: links.into_iter().collect(), ..ClusterState::healthy(nodes) }
}

/// Orders the states of three nodes by which are isolated: none, a follower, the leader, or all.
fn link_class(state: &ClusterState) -> usize {
    let is_isolated =
        |role: &usize| (1..3).all(|step| !state.is_connected(*role, (role + step) % 3));
    match (0..3).filter(is_isolated).collect::<Vec<_>>()[..] {
        [] => 0,
        [0] => 2,
        [_] => 1,
        _ => 3,
    }
}

fn link_states() -> Vec<Cell> {
    let cell = |mask: usize| {
        let bits = (0..LINKS.len()).filter(|bit| mask >> bit & 1 == 1);
        let links: Vec<_> = bits.map(|bit| LINKS[bit]).collect();
        let letters = |&(from, to): &(usize, usize)| String::from_iter([from, to].map(role_name));
        let name = match mask {
            0 => "none".to_owned(),
            _ => links.iter().map(letters).collect::<Vec<_>>().join("-"),
        };
        let state = partitioned(3, links);
        Cell::new(format!("{LINK_GROUP}/{name}"), state)
    };
    let mut cells: Vec<Cell> = (0..1 << LINKS.len()).map(cell).collect();
    cells.sort_by_key(|cell| (link_class(&cell.state), cell.state.is_connected(0, 2)));
    cells
}

fn five_nodes(name: &str, cliques: &str) -> Cell {
    let links = (0..5).flat_map(|from| (0..5).map(move |to| (from, to)));
    let blocked = links.filter(|&(from, to)| {
        let has_both = |word: &str| word.contains(role_name(from)) && word.contains(role_name(to));
        from != to && !cliques.split(' ').any(has_both)
    });
    Cell::new(format!("five/{name}"), partitioned(5, blocked))
}

/// All cells, in the order of the heat map.
pub(super) fn all() -> Vec<Cell> {
    let frozen = |role| ClusterState { down: BTreeSet::from([role]), ..ClusterState::healthy(3) };
    let stalled =
        |role| ClusterState { stalled: BTreeSet::from([role]), ..ClusterState::healthy(3) };
    let idle = |name, state| Cell { is_idle: true, ..Cell::new(name, state) };
    let degraded = |name, loss_percent, delay_ms| Cell {
        degradation: LinkFault {
            loss_percent,
            delay: Duration::from_millis(delay_ms),
            ..LinkFault::default()
        },
        ..Cell::new(name, ClusterState::healthy(3))
    };
    let mut cells = link_states();
    cells.extend([
        Cell::new("node/frozen-leader", frozen(0)),
        Cell::new("node/frozen-follower", frozen(1)),
        Cell::new("node/leader-disk", stalled(0)),
        Cell::new("node/follower-disk", stalled(1)),
        idle("idle/frozen-leader", frozen(0)),
        idle("idle/AB-AC", partitioned(3, [(0, 1), (0, 2)])),
        idle("idle/BA-CA", partitioned(3, [(1, 0), (2, 0)])),
        idle("idle/AB-BA", partitioned(3, [(0, 1), (1, 0)])),
        degraded("net/loss", 5, 0),
        degraded("net/delay", 0, 50),
    ]);
    cells.extend(FIVE_NODES.map(|(name, cliques)| five_nodes(name, cliques)));
    cells
}

/// The cells whose name or group is in `names`, ignoring case; all cells if `names` is empty.
pub(super) fn select(names: &[String]) -> Result<Vec<Cell>, LabError> {
    let matches = |cell: &Cell, name: &str| {
        name.eq_ignore_ascii_case(&cell.name) || name.eq_ignore_ascii_case(cell.group())
    };
    let mut cells = all();
    if let Some(unknown) = names.iter().find(|name| !cells.iter().any(|cell| matches(cell, name))) {
        let named = cells.iter().filter(|cell| cell.group() != LINK_GROUP);
        let named: Vec<&str> = named.map(|cell| cell.name.as_str()).collect();
        let hint = format!(
            "use a group (links, node, idle, net, five); blocked links in the order of \
             links/AB-BA-AC-CA-BC-CB; or one of links/none, {}",
            named.join(", ")
        );
        return Err(LabError::refused(format!("unknown cell {unknown:?}"), hint));
    }
    cells.retain(|cell| names.is_empty() || names.iter().any(|name| matches(cell, name)));
    Ok(cells)
}
