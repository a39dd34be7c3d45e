//! Chooses the endpoint that can serve a request without forwarding it. Pure logic: it neither waits nor
//! sends. `leader_cache` stores the routes, and `route_refresh` fetches what receipts do not report.
//!
//! A range's replica is the node that the cluster chose for an earlier request. The first eventual request
//! goes to the home endpoint, which serves it if it has a replica, and otherwise forwards it to a random one
//! of the nearest. The home endpoint also defines the client's region.

use std::time::Duration;

use quorate_proto::v1;
use quorate_types::NodeId;

use crate::limits::{LEARN_AFTER_REQUESTS, LEARN_PAUSE, LEARN_PAUSE_MAX};

/// The node that serves a level with the fewest hops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Leader,
    /// An eventual level that waits for the log, or a ladder from `linearizable` to an eventual level: the leader if
    /// it is near, or else a coordinator.
    Majority,
    /// Any other eventual level: the replica that has this client's earlier writes.
    Coordinator,
    /// A weak read of the log: any replica.
    Reader,
}

/// Where a request should go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Preference {
    pub(crate) target: Target,
    /// Whether a rung refers to the region of the node that receives the request.
    pub(crate) is_local: bool,
}

impl Preference {
    /// The first rung decides, because it serves most requests.
    pub(crate) fn new(rungs: &[v1::Rung], is_eventual_by_default: bool) -> Self {
        let first = rungs.first().copied().unwrap_or_default();
        let is_majority = match first.copies() {
            v1::Copies::Quorum | v1::Copies::All => true,
            v1::Copies::Unspecified => first.copies_count == 0,
            _ => false,
        };
        let is_eventual = |rung: &v1::Rung| rung.level() == v1::Level::Eventual;
        let target = match first.level() {
            v1::Level::Unspecified if is_eventual_by_default => Target::Coordinator,
            v1::Level::Linearizable if rungs.iter().any(is_eventual) => Target::Majority,
            v1::Level::Unspecified | v1::Level::Linearizable => Target::Leader,
            v1::Level::Eventual if is_majority && first.ack() == v1::Ack::Disk => Target::Majority,
            v1::Level::Eventual => Target::Coordinator,
            v1::Level::Bounded | v1::Level::Session | v1::Level::Stale => Target::Reader,
        };
        let is_local =
            |rung: &v1::Rung| matches!(rung.copies(), v1::Copies::Local | v1::Copies::LocalQuorum);
        Self { target, is_local: rungs.iter().any(is_local) }
    }

    pub(crate) fn is_eventual(self) -> bool {
        matches!(self.target, Target::Majority | Target::Coordinator)
    }
}

/// The node behind an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) node: NodeId,
    pub(crate) region: String,
    pub(crate) zone: String,
}

/// The endpoints as one request sees them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct View<'a> {
    /// By endpoint. `None` if it has not identified itself since it last failed.
    pub(crate) locations: &'a [Option<Location>],
    pub(crate) home: usize,
    pub(crate) preference: Preference,
}

impl View<'_> {
    /// Whether the request may go to this endpoint instead of the home endpoint.
    pub(crate) fn allows(&self, index: usize) -> bool {
        let Preference { target, is_local } = self.preference;
        if target == Target::Leader && !is_local {
            return true;
        }
        let (Some(home), Some(other)) = (&self.locations[self.home], &self.locations[index]) else {
            return false;
        };
        // Without regions, a local level refers to the zone.
        let is_zonal = is_local && home.region.is_empty();
        home.region == other.region && (!is_zonal || home.zone == other.zone)
    }

    /// Whether the request may go to this endpoint instead of one that is cut off.
    pub(crate) fn allows_detour(&self, index: usize) -> bool {
        !self.preference.is_local || index == self.home || self.allows(index)
    }

    /// The node's endpoint, if the request may go there.
    fn endpoint_of(&self, node: NodeId) -> Option<usize> {
        let mut indexes = std::iter::once(self.home).chain(0..self.locations.len());
        indexes
            .find(|index| matches!(&self.locations[*index], Some(it) if it.node == node))
            .filter(|index| self.allows(*index))
    }
}

/// The nodes that serve one range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RangeRoute {
    pub(crate) leader: Option<NodeId>,
    coordinator: Option<NodeId>,
    /// Separate, so that a weak read never moves eventual requests away from the client's writes.
    reader: Option<NodeId>,
}

impl RangeRoute {
    /// The endpoint that saves the request a hop, if one is known.
    pub(crate) fn endpoint(self, view: View<'_>) -> Option<usize> {
        let find = |node: Option<NodeId>| view.endpoint_of(node?);
        match view.preference.target {
            Target::Leader => find(self.leader),
            Target::Majority => find(self.leader).or_else(|| find(self.coordinator)),
            Target::Coordinator => find(self.coordinator),
            Target::Reader => find(self.reader),
        }
    }

    /// Learns from the receipt of a request that was sent while the route was `sent`. A replica is replaced
    /// only if it has not changed since, or else concurrent requests would keep alternating between two.
    pub(crate) fn learn(&mut self, sent: Self, receipt: &v1::Receipt, view: View<'_>) {
        let node = NodeId(receipt.node);
        let level = receipt.level.unwrap_or_default().level();
        match (receipt.role(), level) {
            (v1::Role::StandIn | v1::Role::Unspecified, _) => return,
            (_, v1::Level::Eventual) => {}
            (v1::Role::Leader, _) => self.leader = Some(node),
            // A follower lists the leader that confirmed its read.
            (v1::Role::Follower, v1::Level::Linearizable) => {
                let leader = receipt.replicas.iter().find(|it| **it != node.0);
                self.leader = leader.copied().map(NodeId);
            }
            _ => {}
        }
        let is_usable = || view.endpoint_of(node).is_some();
        match view.preference.target {
            Target::Majority | Target::Coordinator
                if self.coordinator == sent.coordinator && is_usable() =>
            {
                (self.coordinator, self.reader) = (Some(node), Some(node));
            }
            Target::Reader if self.reader == sent.reader && is_usable() => self.reader = Some(node),
            _ => {}
        }
    }

    /// Forgets the nodes that a failed attempt may have been routed to.
    pub(crate) fn forget(&mut self, target: Target) {
        match target {
            Target::Leader => self.leader = None,
            Target::Majority => *self = Self::default(),
            Target::Coordinator => self.coordinator = None,
            Target::Reader => self.reader = None,
        }
    }
}

/// Limits calls that make a node ask all others: exponential backoff, which restarts after a quiet period.
#[derive(Debug, Default)]
pub(crate) struct RefreshSchedule {
    misses: u64,
    due: Duration,
    pause: Duration,
}

impl RefreshSchedule {
    /// Counts a request that a refresh might have helped, and returns whether to refresh now.
    pub(crate) fn record_miss(&mut self, now: Duration) -> bool {
        self.misses += 1;
        if self.misses < LEARN_AFTER_REQUESTS || now < self.due {
            return false;
        }
        if now > self.due + LEARN_PAUSE_MAX {
            self.pause = Duration::ZERO;
        }
        self.pause = (self.pause * 2).clamp(LEARN_PAUSE, LEARN_PAUSE_MAX);
        (self.misses, self.due) = (0, now + self.pause);
        true
    }

    /// Ends the refreshes, because each denied call would be audited.
    pub(crate) fn stop(&mut self) {
        self.due = Duration::MAX;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// Endpoint `i` is node `i + 1`. Nodes 1 to 3 are in the home region, in zones a, a and b.
    fn locations(region: &str) -> Vec<Option<Location>> {
        let all = [(region, "a"), (region, "a"), (region, "b"), ("far", "a")];
        let location = |(node, (region, zone)): (u64, (&str, &str))| Location {
            node: NodeId(node),
            region: region.to_owned(),
            zone: zone.to_owned(),
        };
        (1..).zip(all).map(location).map(Some).collect()
    }

    fn view(locations: &[Option<Location>], target: Target, is_local: bool) -> View<'_> {
        View { locations, home: 0, preference: Preference { target, is_local } }
    }

    fn rung(level: v1::Level, copies: v1::Copies) -> v1::Rung {
        v1::Rung { level: level.into(), copies: copies.into(), ..v1::Rung::default() }
    }

    fn receipt(node: u64, role: v1::Role, level: v1::Level) -> v1::Receipt {
        v1::Receipt {
            node,
            role: role.into(),
            level: Some(rung(level, v1::Copies::Unspecified)),
            ..v1::Receipt::default()
        }
    }

    #[test]
    fn first_rung_chooses_the_target_and_any_rung_makes_it_local() {
        let eventual = |copies| rung(v1::Level::Eventual, copies);
        let stale = rung(v1::Level::Stale, v1::Copies::Unspecified);
        let target = |rung| Preference::new(&[rung], false).target;
        assert_eq!(Preference::new(&[], false).target, Target::Leader);
        assert_eq!(Preference::new(&[], true).target, Target::Coordinator);
        assert_eq!(target(eventual(v1::Copies::One)), Target::Coordinator);
        assert_eq!(target(eventual(v1::Copies::Quorum)), Target::Majority);
        let strong = rung(v1::Level::Linearizable, v1::Copies::Unspecified);
        let falls_back = Preference::new(&[strong, eventual(v1::Copies::One)], false);
        assert_eq!(falls_back.target, Target::Majority);
        let ladder = Preference::new(&[stale, eventual(v1::Copies::Local)], false);
        assert_eq!((ladder.target, ladder.is_local), (Target::Reader, true));
    }

    #[test]
    fn replica_is_kept_until_it_forwards_or_fails() {
        let locations = locations("near");
        let view = view(&locations, Target::Coordinator, false);
        let primary = |node| receipt(node, v1::Role::Primary, v1::Level::Eventual);
        let (mut route, empty) = (RangeRoute::default(), RangeRoute::default());
        // In another region, without an endpoint, and without a replica.
        let stand_in = receipt(1, v1::Role::StandIn, v1::Level::Eventual);
        for unusable in [primary(4), primary(9), stand_in] {
            route.learn(empty, &unusable, view);
            assert_eq!(route, empty);
        }
        route.learn(empty, &primary(2), view);
        route.learn(empty, &primary(3), view);
        assert_eq!(route.endpoint(view), Some(1));
        route.learn(route, &primary(3), view);
        assert_eq!(route.endpoint(view), Some(2));
        route.forget(Target::Coordinator);
        assert_eq!(route.endpoint(view), None);
    }

    #[test]
    fn only_linearizable_requests_leave_the_region() {
        let endpoint = |region, leader, target, is_local| {
            let route = RangeRoute {
                leader: Some(NodeId(leader)),
                coordinator: Some(NodeId(2)),
                reader: None,
            };
            route.endpoint(view(&locations(region), target, is_local))
        };
        assert_eq!(endpoint("near", 4, Target::Leader, false), Some(3));
        assert_eq!(endpoint("near", 4, Target::Leader, true), None);
        assert_eq!(endpoint("near", 4, Target::Majority, false), Some(1));
        assert_eq!(endpoint("near", 3, Target::Majority, true), Some(2));
        assert_eq!(endpoint("", 3, Target::Majority, false), Some(2));
        assert_eq!(endpoint("", 3, Target::Majority, true), Some(1));
    }

    #[test]
    fn follower_reports_the_leader_of_a_linearizable_read() {
        let locations = locations("");
        let view = view(&locations, Target::Leader, false);
        let mut read = receipt(2, v1::Role::Follower, v1::Level::Linearizable);
        read.replicas = vec![2, 3];
        let mut route = RangeRoute::default();
        route.learn(route, &read, view);
        assert_eq!(route.endpoint(view), Some(2));
    }

    #[test]
    fn refreshes_back_off_and_restart_after_a_quiet_period() {
        let mut schedule = RefreshSchedule::default();
        let mut refreshes = |seconds: std::ops::Range<u64>| -> Vec<u64> {
            let misses = seconds.flat_map(|second| [second; 20]);
            let due = misses.filter(|it| schedule.record_miss(Duration::from_secs(*it)));
            due.collect()
        };
        assert_eq!(refreshes(0..100), [0, 2, 6, 14, 30, 60, 90]);
        assert_eq!(refreshes(200..205), [200, 202]);
    }
}
