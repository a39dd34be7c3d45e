//! Transaction dependency graphs. Edges are collected in a list, then converted to adjacency rows.
//!
//! A graph also has *joints*: auxiliary nodes that represent many edges with few. The edge that leaves
//! a transaction carries the dependency's kind; edges that leave a joint are plain links.

/// The type of a dependency between two transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Dependency {
    /// The second overwrote what the first wrote.
    WriteWrite,
    /// The second read what the first wrote.
    WriteRead,
    /// The second overwrote what the first read.
    ReadWrite,
    /// Process order or real-time order.
    Order,
    /// An edge that leaves a joint. The preceding edge has the actual type.
    Link,
}

/// The ordering assumption that an edge relies on, beyond the values read and written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Assumption {
    /// No assumption: the edge follows from values alone.
    Values,
    /// Each process's transactions take effect in order.
    Session,
    /// A transaction that ended before another one began precedes it.
    Realtime,
}

impl Assumption {
    /// All assumptions, weakest first.
    pub const ALL: [Self; 3] = [Self::Values, Self::Session, Self::Realtime];
}

/// The kind of an edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct EdgeKind {
    /// The dependency type.
    pub dependency: Dependency,
    /// The ordering assumption that it relies on.
    pub assumption: Assumption,
}

impl EdgeKind {
    /// An edge kind that follows from values alone.
    pub const fn new(dependency: Dependency) -> Self {
        Self { dependency, assumption: Assumption::Values }
    }

    /// An edge kind that relies on the assumption `assumption`.
    pub const fn assuming(dependency: Dependency, assumption: Assumption) -> Self {
        Self { dependency, assumption }
    }
}

/// The edges that a search may follow.
#[derive(Clone, Copy, Debug)]
pub struct EdgeFilter {
    /// The allowed dependency types: only `WriteWrite`, also `WriteRead`, or all.
    pub dependency: Dependency,
    /// The strongest allowed ordering assumption.
    pub assumption: Assumption,
}

impl EdgeFilter {
    /// Whether an edge of this kind may be followed.
    pub fn allows(self, kind: EdgeKind) -> bool {
        let dependency = match kind.dependency {
            Dependency::WriteWrite | Dependency::WriteRead | Dependency::ReadWrite => {
                kind.dependency <= self.dependency
            }
            Dependency::Order | Dependency::Link => true,
        };
        dependency && kind.assumption <= self.assumption
    }
}

/// An edge list under construction.
#[derive(Debug)]
pub struct Edges {
    transactions: u32,
    nodes: u32,
    list: Vec<(u32, u32, EdgeKind)>,
}

impl Edges {
    /// Creates an empty edge list for the given number of transactions.
    pub fn new(transactions: u32) -> Self {
        Self { transactions, nodes: transactions, list: Vec::new() }
    }

    /// Adds an edge. Self-loops are ignored.
    pub fn add(&mut self, from: u32, to: u32, kind: EdgeKind) {
        if from != to {
            self.list.push((from, to, kind));
        }
    }

    /// Adds a joint and returns its node ID.
    pub fn joint(&mut self) -> u32 {
        self.nodes += 1;
        self.nodes - 1
    }

    /// Connects every node in `from` to every node in `to`, except to itself, in linear space. It uses
    /// two chains of joints along `to`, one backward and one forward. Both lists must be sorted.
    pub fn add_all(&mut self, from: &[u32], to: &[u32], kind: EdgeKind) {
        const DIRECT_EDGES_MAX: usize = 16;
        if from.len() * to.len() <= DIRECT_EDGES_MAX {
            for from in from {
                for to in to {
                    self.add(*from, *to, kind);
                }
            }
            return;
        }
        let link = EdgeKind::new(Dependency::Link);
        let rows = to.iter().map(|to| {
            let pair = (self.joint(), self.joint());
            self.add(pair.0, *to, link);
            self.add(pair.1, *to, link);
            pair
        });
        let rows: Vec<(u32, u32)> = rows.collect();
        for pair in rows.windows(2) {
            self.add(pair[1].0, pair[0].0, link);
            self.add(pair[0].1, pair[1].1, link);
        }
        for from in from {
            // Connect to all smaller targets through the backward chain, and all larger ones through
            // the forward chain.
            let at = to.partition_point(|to| to < from);
            if let Some(before) = at.checked_sub(1) {
                self.add(*from, rows[before].0, kind);
            }
            let next = at + usize::from(to.get(at) == Some(from));
            if let Some((_, forwards)) = rows.get(next) {
                self.add(*from, *forwards, kind);
            }
        }
    }

    /// Converts the list to a graph with adjacency rows.
    pub fn into_graph(self) -> Graph {
        let mut starts = vec![0u32; self.nodes as usize + 1];
        for (from, ..) in &self.list {
            starts[*from as usize + 1] += 1;
        }
        for node in 0..self.nodes as usize {
            starts[node + 1] += starts[node];
        }
        let mut at = starts.clone();
        let mut edges = vec![(0, EdgeKind::new(Dependency::Link)); self.list.len()];
        for (from, to, kind) in &self.list {
            let cursor = &mut at[*from as usize];
            edges[*cursor as usize] = (*to, *kind);
            *cursor += 1;
        }
        Graph { transactions: self.transactions, starts, edges }
    }
}

/// An immutable graph in compressed sparse row form.
#[derive(Debug)]
pub struct Graph {
    transactions: u32,
    starts: Vec<u32>,
    edges: Vec<(u32, EdgeKind)>,
}

impl Graph {
    /// How many nodes there are, joints included.
    pub fn nodes(&self) -> u32 {
        self.starts.len() as u32 - 1
    }

    /// Whether a node is a transaction, not a joint.
    pub fn is_transaction(&self, node: u32) -> bool {
        node < self.transactions
    }

    /// The edges that leave a node.
    pub fn edges_from(&self, node: u32) -> &[(u32, EdgeKind)] {
        let node = node as usize;
        &self.edges[self.starts[node] as usize..self.starts[node + 1] as usize]
    }
}
