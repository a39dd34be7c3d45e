//! The consistent-hash ring: chooses the primaries and stand-ins of a range.
//!
//! Pure code over a set of nodes; the catalog decides when to apply its result.
//!
//! Each node owns [`VIRTUAL_NODES_PER_WEIGHT`] tokens per unit of weight, at hashed positions. With a walk
//! from a single point, a node's share would depend on the random gaps before its tokens: over 300 rings of
//! ten nodes and three replicas, shares had a standard deviation of 5.2 %, and the worst was 20 % off. More
//! tokens would cost memory, and tokens moved to even out the gaps would move again with every membership
//! change. So a walk starts from [`WALK_PROBES`] points at once and always takes the token nearest ahead of
//! any point (multi-probe consistent hashing, Appleton and O'Reilly 2015, applied to virtual nodes). The
//! deciding distances become short compared with the gaps, and shares follow the number of tokens (1.7 %,
//! worst 6.4 %). A node's distance depends only on its own tokens, so adding a node inserts it into each walk
//! without reordering the others.
//!
//! Shares are not always even. A range's primaries are distinct, so a node much heavier than the others gets
//! less than its weight. If zones differ in size, spreading over zones takes priority over even shares.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{NodeId, RangeId};
use crate::limits::NODE_WEIGHT_MAX;
use crate::stable_hash::{GOLDEN_STEP, mix, stable_hash};

/// Tokens of a node per unit of its weight.
pub const VIRTUAL_NODES_PER_WEIGHT: u32 = 128;

/// Points that a walk starts from at the same time.
pub const WALK_PROBES: usize = 8;

/// Walks that [`Ring::shares`] counts.
const SHARE_SAMPLES: u32 = 16_384;

/// A node as the ring knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RingNode {
    /// The node's ID, which determines its tokens.
    pub id: NodeId,
    /// The failure domain that it shares with others.
    pub zone: String,
    /// Its relative capacity. Zero takes it off the ring; values above [`NODE_WEIGHT_MAX`] are clamped.
    pub weight: u32,
}

/// Where a range lives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The nodes that hold it, in order. Fewer than requested if there are not enough nodes.
    pub primaries: Vec<NodeId>,
    /// All other nodes, in the order in which they stand in.
    pub stand_ins: Vec<NodeId>,
}

/// A position on the ring, and the index of the node that owns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Token {
    position: u64,
    node: usize,
}

/// The ring over a set of nodes. Equal sets give equal rings, whatever the order.
#[derive(Clone, Debug)]
pub struct Ring {
    /// Sorted by ID. For duplicate IDs, the later node wins.
    nodes: Vec<RingNode>,
    /// Sorted by position.
    tokens: Vec<Token>,
}

impl Ring {
    /// The ring of these nodes.
    pub fn new(nodes: impl IntoIterator<Item = RingNode>) -> Self {
        let by_id: BTreeMap<NodeId, RingNode> =
            nodes.into_iter().map(|node| (node.id, node)).collect();
        let nodes: Vec<RingNode> = by_id.into_values().filter(|node| node.weight > 0).collect();
        let mut tokens: Vec<Token> =
            nodes.iter().enumerate().flat_map(|(index, node)| node_tokens(index, node)).collect();
        tokens.sort_unstable();
        Self { nodes, tokens }
    }

    /// The nodes on the ring, by id; those of weight zero are not on it.
    pub fn nodes(&self) -> &[RingNode] {
        &self.nodes
    }

    /// All nodes, each once, in the order in which a walk from `point` meets them.
    pub fn walk(&self, point: u64) -> impl Iterator<Item = NodeId> + '_ {
        self.walk_indexes(point).map(|index| self.nodes[index].id)
    }

    /// Places a range. Primaries are spread over as many zones as possible, and otherwise follow the walk's
    /// order. The remaining nodes are stand-ins, in the walk's order.
    pub fn place(&self, range: RangeId, replication: u8) -> Placement {
        let wanted = usize::from(replication);
        let walk: Vec<usize> = self.walk_indexes(range_point(range)).collect();
        let mut zones = BTreeSet::new();
        let (mut primaries, others): (Vec<usize>, Vec<usize>) = walk
            .into_iter()
            .partition(|index| zones.len() < wanted && zones.insert(&self.nodes[*index].zone));
        let more = others.len().min(wanted - primaries.len());
        primaries.extend(&others[..more]);
        let ids = |indexes: &[usize]| indexes.iter().map(|index| self.nodes[*index].id).collect();
        Placement { primaries: ids(&primaries), stand_ins: ids(&others[more..]) }
    }

    /// The fraction of walks that reach each node first, sorted by ID; the sum is 1. Estimated from a fixed
    /// sample of walks, with an error of at most about one percentage point.
    pub fn shares(&self) -> Vec<(NodeId, f64)> {
        let mut firsts = vec![0_u32; self.nodes.len()];
        for sample in 0..SHARE_SAMPLES {
            if let Some(first) = self.walk_indexes(mix(u64::from(sample))).next() {
                firsts[first] += 1;
            }
        }
        self.nodes
            .iter()
            .zip(firsts)
            .map(|(node, count)| (node.id, f64::from(count) / f64::from(SHARE_SAMPLES)))
            .collect()
    }

    fn walk_indexes(&self, point: u64) -> Walk<'_> {
        Walk::new(self, point)
    }
}

/// The point of the ring at which a range's walk starts.
fn range_point(range: RangeId) -> u64 {
    stable_hash(&range.0.to_be_bytes())
}

/// A node's tokens: each at the hash of its id and the token's number.
fn node_tokens(index: usize, node: &RingNode) -> impl Iterator<Item = Token> {
    let count = node.weight.min(NODE_WEIGHT_MAX) * VIRTUAL_NODES_PER_WEIGHT;
    let id = node.id.0.to_be_bytes();
    (0..count).map(move |number| {
        let mut name = [0; 12];
        name[..8].copy_from_slice(&id);
        name[8..].copy_from_slice(&number.to_be_bytes());
        Token { position: stable_hash(&name), node: index }
    })
}

/// One of a walk's starting points, and its progress.
#[derive(Clone, Copy, Debug)]
struct Probe {
    point: u64,
    /// Index of the next token ahead.
    next: usize,
    /// Tokens not yet passed.
    left: usize,
}

/// A walk in progress: yields nodes by their distance from the nearest preceding probe.
struct Walk<'a> {
    ring: &'a Ring,
    probes: [Probe; WALK_PROBES],
    seen: Vec<bool>,
    unseen: usize,
}

impl<'a> Walk<'a> {
    fn new(ring: &'a Ring, point: u64) -> Self {
        let probes = std::array::from_fn(|number| {
            let step = GOLDEN_STEP.wrapping_mul(number as u64);
            let point = mix(point.wrapping_add(step));
            Probe {
                point,
                next: ring.tokens.partition_point(|token| token.position < point),
                left: ring.tokens.len(),
            }
        });
        Self { ring, probes, seen: vec![false; ring.nodes.len()], unseen: ring.nodes.len() }
    }

    /// Returns the token nearest ahead of any probe, and advances that probe past it. Ties go to the lower
    /// node ID, so that the order does not depend on the other nodes.
    fn step(&mut self) -> Option<Token> {
        let tokens = &self.ring.tokens;
        let ahead = |probe: &Probe| tokens[probe.next % tokens.len()];
        let nearest =
            self.probes.iter_mut().filter(|probe| probe.left > 0).min_by_key(|probe| {
                let token = ahead(probe);
                (token.position.wrapping_sub(probe.point), token.node)
            })?;
        let token = ahead(nearest);
        nearest.next += 1;
        nearest.left -= 1;
        Some(token)
    }
}

impl Iterator for Walk<'_> {
    type Item = usize;

    /// The next node, by its index.
    fn next(&mut self) -> Option<usize> {
        if self.unseen == 0 {
            return None;
        }
        loop {
            let node = self.step()?.node;
            if !std::mem::replace(&mut self.seen[node], true) {
                self.unseen -= 1;
                return Some(node);
            }
        }
    }
}
