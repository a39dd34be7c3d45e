//! `explain`: reports for each level whether a get or put of a key could be served now, through which nodes,
//! at what latency and staleness, and which failures would prevent it. It applies the rules that serve
//! requests (`read_point` and the eventual store's coordinator) to this node's view, and contacts no other
//! node.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_eventual::staleness::{ReplicaMeasurements, visible_after};
use quorate_proto::v1;
use quorate_types::{Mode, NodeId, RangeId, per_mille};

use crate::admin::Admin;
use crate::request::errors::GatewayError;
use crate::request::key::any_keyspace;
use crate::request::receipt::as_micros;
use crate::state::recent_latencies::RequestKind;

/// The staleness bound used to represent the `bounded` level.
const STALENESS_BOUND: Duration = Duration::from_secs(5);

/// One row of the `explain` table: an operation at a level.
#[derive(Clone, Copy)]
pub(super) struct LevelQuery {
    pub(super) is_put: bool,
    level: v1::Level,
    copies: v1::Copies,
    strict: bool,
}

/// Returns the rows of the table, gets first.
pub(super) fn all_levels() -> Vec<LevelQuery> {
    let query = |is_put, level, copies, strict| LevelQuery { is_put, level, copies, strict };
    let strong = |is_put, level| query(is_put, level, v1::Copies::Unspecified, false);
    let eventual = |is_put, copies, strict| query(is_put, v1::Level::Eventual, copies, strict);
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

impl LevelQuery {
    pub(super) fn rung(&self) -> v1::Rung {
        v1::Rung {
            level: self.level as i32,
            copies: self.copies as i32,
            strict: self.strict,
            staleness_max_ms: match self.level {
                v1::Level::Bounded => STALENESS_BOUND.as_millis() as u32,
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
    pub(super) fn needs_all_replicas(&self) -> bool {
        self.copies == v1::Copies::All
    }

    /// Returns the number of copies that the level needs in a range with this many primaries.
    fn required_copies(&self, primaries: usize) -> usize {
        match self.copies {
            v1::Copies::All => primaries,
            v1::Copies::Quorum | v1::Copies::LocalQuorum => primaries / 2 + 1,
            v1::Copies::Unspecified | v1::Copies::One | v1::Copies::Local | v1::Copies::Count => 1,
        }
    }
}

/// A range as this node sees it.
#[derive(Clone)]
pub(super) struct RangeState {
    pub(super) holders: Vec<ReplicaMeasurements>,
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
    /// The other routable primaries, each with the holders that it is connected to. In a partial partition
    /// these differ from the holders that this node is connected to.
    pub(super) peer_connections: Vec<(NodeId, Vec<NodeId>)>,
    /// Whether this node is a primary.
    pub(super) is_primary: bool,
    /// The local replica has no leader or applies nothing.
    is_stalled: bool,
    /// The other primaries that report the same.
    stalled_peers: Vec<NodeId>,
    /// The primaries whose replicas cannot vote, even if they are reachable.
    pub(super) non_voters: BTreeSet<NodeId>,
}

/// Whether a level can be served, and if not, why.
pub(super) struct Availability {
    through: Vec<NodeId>,
    pub(super) problem: Option<String>,
    refused_if: String,
}

impl Availability {
    fn from_reachable(reachable: Vec<NodeId>, required: usize, noun: &str) -> Availability {
        let problem = (reachable.len() < required).then(|| {
            let count = reachable.len();
            format!("needs {required} {noun}, but only {count} can be reached")
        });
        Availability {
            refused_if: describe_fatal_failures(&reachable, required),
            problem,
            through: reachable,
        }
    }
}

impl RangeState {
    fn reachable(&self, stand_ins: bool) -> Vec<NodeId> {
        let holders = self.holders.iter();
        let eligible = holders.filter(|one| one.reachable && (one.is_primary || stand_ins));
        eligible.map(|one| one.node).collect()
    }

    /// The primaries that requests reach, directly or through relays.
    fn routable(&self) -> Vec<NodeId> {
        let mut nodes = self.reachable(false);
        nodes.extend(self.health.peer_connections.iter().map(|(peer, _)| *peer));
        self.eligible(&nodes, false)
    }

    fn primaries(&self) -> usize {
        self.holders.iter().filter(|one| one.is_primary).count()
    }

    /// Those of `nodes` that are primaries or, if `stand_ins` is set, any holders.
    fn eligible(&self, nodes: &[NodeId], stand_ins: bool) -> Vec<NodeId> {
        let holders = self.holders.iter();
        let eligible =
            holders.filter(|one| nodes.contains(&one.node) && (one.is_primary || stand_ins));
        eligible.map(|one| one.node).collect()
    }

    fn durable_count(&self, nodes: &[NodeId]) -> usize {
        let slow_disks = &self.health.slow_disks;
        nodes.iter().filter(|it| !slow_disks.contains(it)).count()
    }

    /// The holders that the best-connected coordinator reaches: this node, or a primary that it forwards to.
    fn coordinated(&self, stand_ins: bool) -> Vec<NodeId> {
        let peers = self.health.peer_connections.iter();
        let views = peers.map(|(_, nodes)| self.eligible(nodes, stand_ins));
        let views = views.chain([self.reachable(stand_ins)]);
        views.max_by_key(|nodes| (self.durable_count(nodes), nodes.len())).unwrap_or_default()
    }

    /// The outlook for a level that needs `required` of the `reachable` nodes to have working disks.
    fn durable_availability(
        &self,
        mut reachable: Vec<NodeId>,
        required: usize,
        noun: &str,
    ) -> Availability {
        let slow_disks = &self.health.slow_disks;
        let slow = slow_disks.iter().find(|node| reachable.contains(node));
        reachable.retain(|node| !slow_disks.contains(node));
        let mut availability = Availability::from_reachable(reachable, required, noun);
        if let (Some(problem), Some(node)) = (&mut availability.problem, slow) {
            problem.push_str(&format!(": the disk of node {node} is stalled"));
        }
        availability
    }

    /// The outlook for a linearizable request. It needs a primary that is connected to a majority.
    pub(super) fn commit_availability(&self) -> Availability {
        let majority = self.primaries() / 2 + 1;
        let reachable = self.reachable(false);
        // For each primary: whether it is stalled, and the primaries that it is connected to.
        let peers = self.health.peer_connections.iter();
        let mut views: Vec<_> = peers
            .map(|(peer, nodes)| {
                (self.health.stalled_peers.contains(peer), self.eligible(nodes, false))
            })
            .collect();
        if self.health.is_primary {
            views.push((self.health.is_stalled, reachable.clone()));
        }
        for (_, nodes) in &mut views {
            nodes.retain(|node| !self.health.non_voters.contains(node));
        }
        // The only primary with a majority cannot be elected if its log is outdated.
        let may_commit = views
            .iter()
            .any(|(is_stalled, nodes)| !is_stalled && self.durable_count(nodes) >= majority);
        let replicas =
            views.into_iter().map(|(_, nodes)| nodes).max_by_key(|it| self.durable_count(it));
        let mut availability =
            self.durable_availability(replicas.unwrap_or_default(), majority, "replicas");
        let non_voter = reachable.iter().find(|node| self.health.non_voters.contains(node));
        if let (Some(problem), Some(node)) = (&mut availability.problem, non_voter) {
            problem.push_str(&format!(": the replica on node {node} cannot vote"));
        }
        // The leader may be a primary that is reached through a relay. The local replica then lags, and
        // its state says nothing about requests.
        let has_relay = self.routable() != reachable;
        if availability.problem.is_some() || has_relay && may_commit {
            return availability;
        }
        if let Some(leader) = self.leader.filter(|it| !has_relay && !reachable.contains(it)) {
            availability.problem = Some(format!(
                "the leader, node {leader}, is unreachable: a new leader is being elected"
            ));
        } else if self.health.is_stalled || !may_commit {
            let problem = "the range is stalled: it has no leader or is not committing entries";
            availability.problem = Some(problem.to_owned());
        }
        availability
    }

    /// Whether the local replica is fresh enough to serve `bounded` without contacting other nodes.
    pub(super) fn is_fresh(&self) -> bool {
        self.age.is_some_and(|age| age <= STALENESS_BOUND)
    }

    fn bounded_availability(&self) -> Availability {
        let mut availability = self.commit_availability();
        if availability.problem.is_some() && self.is_fresh() {
            let left = STALENESS_BOUND.saturating_sub(self.age.unwrap_or_default());
            availability.problem = None;
            availability.refused_if =
                format!("this state lasts another {:.1} s", left.as_secs_f64());
        }
        availability
    }

    /// The outlook for an eventual read. It needs a primary: stand-ins hold only the writes sent to them, and
    /// cannot tell whether any other key exists.
    fn eventual_read_availability(&self, required: usize) -> Availability {
        let mut availability =
            Availability::from_reachable(self.coordinated(true), required, "holders");
        if availability.problem.is_none() && self.routable().is_empty() {
            let problem =
                "no primary is reachable, and stand-ins hold only the writes sent to them";
            availability.problem = Some(problem.to_owned());
        }
        availability
    }

    pub(super) fn availability(&self, query: &LevelQuery) -> Availability {
        let required = query.required_copies(self.primaries());
        match query.level {
            v1::Level::Linearizable | v1::Level::Unspecified => self.commit_availability(),
            v1::Level::Bounded => self.bounded_availability(),
            v1::Level::Session | v1::Level::Stale => {
                Availability::from_reachable(self.routable(), 1, "replicas")
            }
            v1::Level::Eventual if query.strict => {
                self.durable_availability(self.coordinated(false), required, "primaries")
            }
            v1::Level::Eventual if query.is_put => {
                self.durable_availability(self.coordinated(true), required, "holders")
            }
            v1::Level::Eventual => self.eventual_read_availability(required),
        }
    }
}

/// Describes the failures that would leave fewer than `required` nodes.
fn describe_fatal_failures(reachable: &[NodeId], required: usize) -> String {
    let Some(spare) = reachable.len().checked_sub(required) else {
        return String::new();
    };
    let nodes: Vec<String> = reachable.iter().map(ToString::to_string).collect();
    format!("{} of nodes {} fail", spare + 1, nodes.join(", "))
}

impl Admin {
    /// Returns the current outlook of each level for a key, or for the least available range of a keyspace.
    ///
    /// # Errors
    ///
    /// `KEYSPACE_NOT_FOUND`.
    pub fn explain(
        &self,
        request: &v1::ExplainRequest,
    ) -> Result<v1::ExplainResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = any_keyspace(&catalog, &request.keyspace)?;
        let ranges: Vec<&RangeView> = match &request.key {
            Some(key) => vec![keyspace.route(key).0],
            None => keyspace.ranges.iter().collect(),
        };
        let explained = ranges.into_iter().map(|range| self.explain_range(keyspace, range));
        let refused_count = |response: &v1::ExplainResponse| {
            let levels = response.levels.iter();
            levels.filter(|level| !level.servable).count()
        };
        explained
            .max_by_key(refused_count)
            .ok_or_else(|| GatewayError::internal("keyspace has no ranges"))
    }

    fn explain_range(&self, keyspace: &KeyspaceView, range: &RangeView) -> v1::ExplainResponse {
        let state = self.range_state(range.id, &range.replicas);
        let mode = keyspace.options.mode;
        let levels = all_levels().into_iter().filter(|query| query.is_served_by(mode));
        let mut levels: Vec<_> = levels.map(|query| self.level_outlook(&query, &state)).collect();
        levels.extend(self.local_levels(mode, &state));
        levels.sort_by_key(|level| level.operation == "put");
        let holders = state.holders.iter().map(|holder| self.holder_outlook(holder, &state));
        v1::ExplainResponse {
            answered_by: self.node.node_id().0,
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
    fn local_levels(&self, mode: Mode, state: &RangeState) -> Vec<v1::LevelOutlook> {
        let distances = self.node.distances();
        let mut regional = state.clone();
        regional.holders.retain(|holder| distances.round_trip_to(holder.node).is_zero());
        if !distances.has_regions() || mode == Mode::Strong || regional.primaries() == 0 {
            return Vec::new();
        }
        let levels_for = |is_put| {
            [v1::Copies::Local, v1::Copies::LocalQuorum].map(|copies| {
                let query =
                    LevelQuery { is_put, level: v1::Level::Eventual, copies, strict: false };
                v1::LevelOutlook {
                    // No estimate: writes from other regions must reach this one first.
                    visible_after_us: None,
                    ..self.level_outlook(&query, &regional)
                }
            })
        };
        [false, true].into_iter().flat_map(levels_for).collect()
    }

    pub(super) fn range_state(&self, range: RangeId, replicas: &[NodeId]) -> RangeState {
        let local_id = self.node.node_id();
        let without_eventual_store = || {
            let holder = |node: &NodeId| ReplicaMeasurements {
                node: *node,
                is_primary: true,
                reachable: *node == local_id || self.node.peer_reachable(*node),
                ..ReplicaMeasurements::default()
            };
            replicas.iter().map(holder).collect()
        };
        let group = self.node.group(range);
        let age = group.as_ref().and_then(|group| group.age_bound());
        let holders = self.eventual_store.measurements(range);
        let mut holders: Vec<ReplicaMeasurements> =
            holders.unwrap_or_else(|_| without_eventual_store());
        holders.iter_mut().for_each(|it| it.reachable &= self.node.has_valid_disk(it.node));
        let leader = match &group {
            Some(group) => group.leader(),
            // The node that served the last request may have lost leadership since.
            None => self
                .router
                .last_served(range)
                .filter(|node| replicas.contains(node) && self.node.peer_reachable(*node)),
        };
        let mut nodes: Vec<NodeId> = holders.iter().map(|holder| holder.node).collect();
        nodes.retain(|node| self.node.has_valid_disk(*node));
        let mut slow_disks = nodes.clone();
        slow_disks.retain(|node| self.node.is_disk_unresponsive(*node));
        // Requests bypass a local replica whose disk is slow, so its state says nothing about them.
        let is_bypassed = self.node.is_disk_slow(local_id);
        let leader = leader.filter(|leader| !is_bypassed || self.node.peer_reachable(*leader));
        let is_peer = |node: &&NodeId| {
            **node != local_id && self.node.is_routable(**node) && self.node.has_valid_disk(**node)
        };
        let peer_connections = replicas
            .iter()
            .filter(is_peer)
            .map(|peer| (*peer, self.node.connected_to(*peer, &nodes)));
        let health = Health {
            peer_connections: peer_connections.collect(),
            stalled_peers: replicas
                .iter()
                .copied()
                .filter(|it| self.node.is_stalled_at(*it, range))
                .collect(),
            is_primary: replicas.contains(&local_id),
            is_stalled: !is_bypassed && group.is_some_and(|it| it.is_stalled()),
            slow_disks,
            non_voters: self.node.quorum(&self.node.catalog(), range).missing(),
        };
        RangeState { holders, leader, age, health }
    }

    fn holder_outlook(
        &self,
        holder: &ReplicaMeasurements,
        state: &RangeState,
    ) -> v1::HolderOutlook {
        let micros = |latencies: &[Duration], p| per_mille(latencies.to_vec(), p).map(as_micros);
        v1::HolderOutlook {
            node: holder.node.0,
            region: self.node.catalog().region_of(holder.node).to_owned(),
            distance_us: as_micros(self.node.distances().round_trip_to(holder.node)),
            primary: holder.is_primary,
            reachable: holder.reachable,
            leader: state.leader == Some(holder.node),
            read_p50_us: micros(&holder.reads, 500),
            read_p99_us: micros(&holder.reads, 990),
            copy_p50_us: micros(&holder.copies, 500),
            copy_p99_us: micros(&holder.copies, 990),
        }
    }

    fn level_outlook(&self, query: &LevelQuery, state: &RangeState) -> v1::LevelOutlook {
        let availability = state.availability(query);
        let rung = query.rung();
        let recent = self.latencies.recent(RequestKind::new(query.is_put, &rung));
        let servable = availability.problem.is_none();
        let age = match query.level {
            _ if query.is_put || !servable => None,
            v1::Level::Linearizable => Some(Duration::ZERO),
            v1::Level::Bounded => Some(STALENESS_BOUND),
            v1::Level::Session | v1::Level::Stale => state.age,
            v1::Level::Eventual | v1::Level::Unspecified => None,
        };
        let required = query.required_copies(state.primaries());
        let visible = (query.is_eventual() && !query.is_put && servable)
            .then(|| visible_after(self.node.node_id(), &state.holders, required))
            .flatten();
        v1::LevelOutlook {
            operation: if query.is_put { "put" } else { "get" }.to_owned(),
            level: Some(rung),
            servable,
            problem: availability.problem.unwrap_or_default(),
            through: availability.through.iter().map(|node| node.0).collect(),
            refused_if: availability.refused_if,
            p50_us: per_mille(recent.clone(), 500).map(as_micros),
            p99_us: per_mille(recent, 990).map(as_micros),
            staleness_ms: age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            visible_after_us: visible.map(as_micros),
        }
    }
}
