//! `explain`: reports for each level whether a get or put of a key could be served now, through which nodes,
//! at what latency and staleness, and which failures would prevent it. It applies the rules that serve
//! requests (`read_point` and the eventual store's coordinator) to this node's view, and contacts no other
//! node.

use std::time::Duration;

use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_eventual::staleness::{HolderOutlook, visible_after};
use quorate_proto::v1;
use quorate_types::{Mode, NodeId, RangeId, Timestamp, per_mille};

use crate::gateway::Gateway;
use crate::request::errors::GatewayError;
use crate::request::key::any_keyspace;
use crate::request::receipt::as_micros;
use crate::state::recent_latencies::Kind;

/// The staleness bound used to represent the `bounded` level.
const BOUNDED: Duration = Duration::from_secs(5);

/// A range that has made no progress for this long is no longer in an ordinary election.
const STALLED_AFTER: Duration = Duration::from_secs(2);

/// One row of the `explain` table: an operation at a level.
#[derive(Clone, Copy)]
pub(super) struct Asked {
    pub(super) is_put: bool,
    level: v1::Level,
    copies: v1::Copies,
    strict: bool,
}

/// Returns the rows of the table, gets first.
pub(super) fn all_levels() -> Vec<Asked> {
    let asked = |is_put, level, copies, strict| Asked {
        is_put,
        level,
        copies,
        strict,
    };
    let strong = |is_put, level| asked(is_put, level, v1::Copies::Unspecified, false);
    let eventual = |is_put, copies, strict| asked(is_put, v1::Level::Eventual, copies, strict);
    vec![
        strong(false, v1::Level::Linearizable),
        strong(false, v1::Level::Bounded),
        strong(false, v1::Level::Session),
        strong(false, v1::Level::Stale),
        eventual(false, v1::Copies::One, false),
        eventual(false, v1::Copies::Quorum, false),
        eventual(false, v1::Copies::All, false),
        strong(true, v1::Level::Linearizable),
        eventual(true, v1::Copies::One, false),
        eventual(true, v1::Copies::Quorum, false),
        eventual(true, v1::Copies::Quorum, true),
        eventual(true, v1::Copies::All, true),
    ]
}

impl Asked {
    pub(super) fn rung(&self) -> v1::Rung {
        v1::Rung {
            level: self.level as i32,
            copies: self.copies as i32,
            strict: self.strict,
            staleness_max_ms: match self.level {
                v1::Level::Bounded => BOUNDED.as_millis() as u32,
                v1::Level::Unspecified
                | v1::Level::Linearizable
                | v1::Level::Session
                | v1::Level::Stale
                | v1::Level::Eventual => 0,
            },
            ..v1::Rung::default()
        }
    }

    fn is_eventual(&self) -> bool {
        self.level == v1::Level::Eventual
    }

    pub(super) fn is_served_by(&self, mode: Mode) -> bool {
        match mode {
            Mode::Strong => !self.is_eventual(),
            Mode::Mixed => true,
            Mode::Eventual => self.is_eventual(),
        }
    }

    /// Whether the level needs every replica, so that one failure makes it unavailable.
    pub(super) fn wants_all(&self) -> bool {
        self.copies == v1::Copies::All
    }

    /// Returns the number of copies that the level needs in a range with this many primaries.
    fn wanted(&self, primaries: usize) -> usize {
        match self.copies {
            v1::Copies::All => primaries,
            v1::Copies::Quorum | v1::Copies::LocalQuorum => primaries / 2 + 1,
            v1::Copies::Unspecified | v1::Copies::One | v1::Copies::Local | v1::Copies::Count => 1,
        }
    }
}

/// A range as this node sees it.
#[derive(Clone)]
pub(super) struct Seen {
    pub(super) holders: Vec<HolderOutlook>,
    pub(super) leader: Option<NodeId>,
    /// An upper bound on the staleness of the local replica.
    pub(super) age: Option<Duration>,
    pub(super) health: Health,
}

/// What heartbeats and the local replica show about a range, beyond which nodes are reachable.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Health {
    /// Holders whose disks are too slow to acknowledge writes.
    slow_disks: Vec<NodeId>,
    /// The replicas connected to the leader, if that is another node and reports them. In a partial
    /// partition they differ from those connected to this node.
    pub(super) at_leader: Option<Vec<NodeId>>,
    /// A replica that is connected to both this node and the leader, if those two are not connected.
    /// It can serve this node's reads, but not its writes.
    pub(super) relay: Option<NodeId>,
    /// The local replica has no leader or applies nothing.
    is_stalled: bool,
}

/// Whether a level can be served, and if not, why.
pub(super) struct Outlook {
    through: Vec<NodeId>,
    pub(super) problem: Option<String>,
    refused_if: String,
}

impl Outlook {
    fn of(reachable: Vec<NodeId>, wanted: usize, what: &str) -> Outlook {
        let problem = (reachable.len() < wanted).then(|| {
            let count = reachable.len();
            format!("needs {wanted} {what}, but only {count} can be reached")
        });
        Outlook {
            refused_if: unless(&reachable, wanted),
            problem,
            through: reachable,
        }
    }
}

impl Seen {
    fn reachable(&self, stand_ins: bool) -> Vec<NodeId> {
        let holders = self.holders.iter();
        let counted = holders.filter(|one| one.reachable && (one.is_primary || stand_ins));
        counted.map(|one| one.node).collect()
    }

    fn primaries(&self) -> usize {
        self.holders.iter().filter(|one| one.is_primary).count()
    }

    /// The outlook for a level that needs `wanted` reachable nodes.
    fn counted(&self, wanted: usize, stand_ins: bool, what: &str) -> Outlook {
        Outlook::of(self.reachable(stand_ins), wanted, what)
    }

    /// The outlook for a level that needs `wanted` of the `reachable` nodes to have working disks.
    fn stored(&self, mut reachable: Vec<NodeId>, wanted: usize, what: &str) -> Outlook {
        let slow_disks = &self.health.slow_disks;
        let slow = slow_disks.iter().find(|node| reachable.contains(node));
        reachable.retain(|node| !slow_disks.contains(node));
        let mut outlook = Outlook::of(reachable, wanted, what);
        if let (Some(problem), Some(node)) = (&mut outlook.problem, slow) {
            problem.push_str(&format!(": the disk of node {node} is stalled"));
        }
        outlook
    }

    pub(super) fn committed(&self) -> Outlook {
        let majority = self.primaries() / 2 + 1;
        let reachable = self.reachable(false);
        let lost = self.leader.filter(|leader| !reachable.contains(leader));
        let replicas = self.health.at_leader.clone().unwrap_or(reachable);
        let mut outlook = self.stored(replicas, majority, "replicas");
        if let (None, Some(leader)) = (&outlook.problem, lost) {
            let remedy = self.health.relay.map_or_else(
                || "a new leader is being elected".to_owned(),
                |relay| format!("send writes to node {relay}, which can reach it"),
            );
            outlook.problem = Some(format!(
                "the leader, node {leader}, is unreachable: {remedy}"
            ));
        }
        if outlook.problem.is_none() && self.health.is_stalled {
            let problem = "the range is stalled: it has no leader or is not committing entries";
            outlook.problem = Some(problem.to_owned());
        }
        outlook
    }

    /// Like [`Seen::committed`], for a read, which any replica that reaches the leader can serve.
    fn confirmed(&self) -> Outlook {
        match self.health.relay {
            Some(relay) => Outlook::of(vec![relay], 1, "replicas"),
            None => self.committed(),
        }
    }

    /// Whether the local replica is fresh enough to serve `bounded` without contacting other nodes.
    pub(super) fn is_young(&self) -> bool {
        self.age.is_some_and(|age| age <= BOUNDED)
    }

    fn bounded(&self) -> Outlook {
        let mut outlook = self.confirmed();
        if outlook.problem.is_some() && self.is_young() {
            let left = BOUNDED.saturating_sub(self.age.unwrap_or_default());
            outlook.problem = None;
            outlook.refused_if = format!("this state lasts another {:.1} s", left.as_secs_f64());
        }
        outlook
    }

    /// The outlook for an eventual read. It needs a primary: stand-ins hold only the writes sent to them, and
    /// cannot tell whether any other key exists.
    fn shown(&self, wanted: usize) -> Outlook {
        let mut outlook = self.counted(wanted, true, "holders");
        if outlook.problem.is_none() && self.reachable(false).is_empty() {
            let problem =
                "no primary is reachable, and stand-ins hold only the writes sent to them";
            outlook.problem = Some(problem.to_owned());
        }
        outlook
    }

    pub(super) fn of(&self, asked: &Asked) -> Outlook {
        let wanted = asked.wanted(self.primaries());
        match asked.level {
            v1::Level::Linearizable | v1::Level::Unspecified if asked.is_put => self.committed(),
            v1::Level::Linearizable | v1::Level::Unspecified => self.confirmed(),
            v1::Level::Bounded => self.bounded(),
            v1::Level::Session | v1::Level::Stale => self.counted(1, false, "replicas"),
            v1::Level::Eventual if asked.strict => {
                self.stored(self.reachable(false), wanted, "primaries")
            }
            v1::Level::Eventual if asked.is_put => {
                self.stored(self.reachable(true), wanted, "holders")
            }
            v1::Level::Eventual => self.shown(wanted),
        }
    }
}

/// Describes the failures that would leave fewer than `wanted` nodes.
fn unless(reachable: &[NodeId], wanted: usize) -> String {
    let Some(spare) = reachable.len().checked_sub(wanted) else {
        return String::new();
    };
    let nodes: Vec<String> = reachable.iter().map(ToString::to_string).collect();
    format!("{} of nodes {} fail", spare + 1, nodes.join(", "))
}

impl Gateway {
    /// Returns the current outlook of each level for a key, or for the least available range of a keyspace.
    ///
    /// # Errors
    ///
    /// `KEYSPACE_NOT_FOUND`.
    pub fn explain(
        &self,
        request: &v1::ExplainRequest,
    ) -> Result<v1::ExplainResponse, GatewayError> {
        let catalog = self.node().catalog();
        let keyspace = any_keyspace(&catalog, &request.keyspace)?;
        let ranges: Vec<&RangeView> = match &request.key {
            Some(key) => vec![keyspace.route(key).0],
            None => keyspace.ranges.iter().collect(),
        };
        let explained = ranges
            .into_iter()
            .map(|range| self.explain_range(keyspace, range));
        let refused = |answer: &v1::ExplainResponse| {
            let levels = answer.levels.iter();
            levels.filter(|level| !level.servable).count()
        };
        explained
            .max_by_key(refused)
            .ok_or_else(|| GatewayError::internal("keyspace has no ranges"))
    }

    fn explain_range(&self, keyspace: &KeyspaceView, range: &RangeView) -> v1::ExplainResponse {
        let seen = self.range_seen(range.id, &range.replicas);
        let mode = keyspace.options.mode;
        let levels = all_levels()
            .into_iter()
            .filter(|asked| asked.is_served_by(mode));
        let mut levels: Vec<_> = levels.map(|asked| self.level(&asked, &seen)).collect();
        levels.extend(self.local_levels(mode, &seen));
        levels.sort_by_key(|level| level.operation == "put");
        let holders = seen.holders.iter().map(|holder| self.holder(holder, &seen));
        v1::ExplainResponse {
            answered_by: self.node_id().0,
            mode: mode.to_string(),
            range: range.id.0,
            holders: holders.collect(),
            levels,
            // Finding the hot key needs other nodes: see `explained_hot_key`.
            hot_key: None,
            geography: Some(keyspace.geography.to_wire()),
        }
    }

    /// Returns the outlook of the region-local levels, if the range has primaries in this node's region.
    fn local_levels(&self, mode: Mode, seen: &Seen) -> Vec<v1::LevelOutlook> {
        let distances = self.node().distances();
        let mut near = seen.clone();
        near.holders
            .retain(|holder| distances.to(holder.node).is_zero());
        if !distances.has_regions() || mode == Mode::Strong || near.primaries() == 0 {
            return Vec::new();
        }
        let of = |is_put| {
            [v1::Copies::Local, v1::Copies::LocalQuorum].map(|copies| {
                let asked = Asked {
                    is_put,
                    level: v1::Level::Eventual,
                    copies,
                    strict: false,
                };
                v1::LevelOutlook {
                    // No estimate: writes from other regions must reach this one first.
                    visible_after_us: None,
                    ..self.level(&asked, &near)
                }
            })
        };
        [false, true].into_iter().flat_map(of).collect()
    }

    pub(super) fn range_seen(&self, range: RangeId, replicas: &[NodeId]) -> Seen {
        let here = self.node_id();
        let without_plane = || {
            let holder = |node: &NodeId| HolderOutlook {
                node: *node,
                is_primary: true,
                reachable: *node == here || self.node().peer_reachable(*node),
                ..HolderOutlook::default()
            };
            replicas.iter().map(holder).collect()
        };
        let group = self.node().group(range);
        let age = group.as_ref().map(|group| {
            let closed = Timestamp(group.closed().0);
            self.node().now().saturating_duration_since(closed) + group.clock_uncertainty()
        });
        let holders = self.eventual().outlook(range);
        let holders: Vec<HolderOutlook> = holders.unwrap_or_else(|_| without_plane());
        let leader = match &group {
            Some(group) => group.leader(),
            // The node that served the last request may have lost leadership since.
            None => self
                .last_served(range)
                .filter(|node| replicas.contains(node) && self.node().peer_reachable(*node)),
        };
        let nodes = holders.iter().map(|holder| holder.node);
        let slow_disks: Vec<NodeId> = nodes.filter(|it| self.node().is_disk_slow(*it)).collect();
        // Requests bypass a local replica whose disk is slow, so its state says nothing about them.
        let local = group.filter(|_| !slow_disks.contains(&here));
        let health = Health {
            at_leader: leader.and_then(|leader| self.node().connected_to(leader, replicas)),
            relay: leader.and_then(|leader| self.relay_to(leader, replicas)),
            is_stalled: local.is_some_and(|group| group.stalled_for() >= STALLED_AFTER),
            slow_disks,
        };
        Seen {
            holders,
            leader,
            age,
            health,
        }
    }

    /// See [`Health::relay`].
    fn relay_to(&self, leader: NodeId, replicas: &[NodeId]) -> Option<NodeId> {
        if self.node().peer_reachable(leader) {
            return None;
        }
        replicas.iter().copied().find(|replica| {
            let connected = self.node().connected_to(*replica, replicas);
            connected
                .is_some_and(|nodes| nodes.contains(&leader) && nodes.len() * 2 > replicas.len())
        })
    }

    fn holder(&self, holder: &HolderOutlook, seen: &Seen) -> v1::HolderOutlook {
        let micros = |latencies: &[Duration], p| per_mille(latencies.to_vec(), p).map(as_micros);
        v1::HolderOutlook {
            node: holder.node.0,
            region: self.node().catalog().region_of(holder.node).to_owned(),
            distance_us: as_micros(self.node().distances().to(holder.node)),
            primary: holder.is_primary,
            reachable: holder.reachable,
            leader: seen.leader == Some(holder.node),
            read_p50_us: micros(&holder.reads, 500),
            read_p99_us: micros(&holder.reads, 990),
            copy_p50_us: micros(&holder.copies, 500),
            copy_p99_us: micros(&holder.copies, 990),
        }
    }

    fn level(&self, asked: &Asked, seen: &Seen) -> v1::LevelOutlook {
        let outlook = seen.of(asked);
        let rung = asked.rung();
        let recent = self.costs().recent(Kind::of(asked.is_put, &rung));
        let servable = outlook.problem.is_none();
        let age = match asked.level {
            _ if asked.is_put || !servable => None,
            v1::Level::Linearizable => Some(Duration::ZERO),
            v1::Level::Bounded => Some(BOUNDED),
            v1::Level::Session | v1::Level::Stale => seen.age,
            v1::Level::Eventual | v1::Level::Unspecified => None,
        };
        let wanted = asked.wanted(seen.primaries());
        let visible = (asked.is_eventual() && !asked.is_put && servable)
            .then(|| visible_after(self.node_id(), &seen.holders, wanted))
            .flatten();
        v1::LevelOutlook {
            operation: if asked.is_put { "put" } else { "get" }.to_owned(),
            level: Some(rung),
            servable,
            problem: outlook.problem.unwrap_or_default(),
            through: outlook.through.iter().map(|node| node.0).collect(),
            refused_if: outlook.refused_if,
            p50_us: per_mille(recent.clone(), 500).map(as_micros),
            p99_us: per_mille(recent, 990).map(as_micros),
            staleness_ms: age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            visible_after_us: visible.map(as_micros),
        }
    }
}
