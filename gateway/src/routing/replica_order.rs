//! The order in which a range's replicas are tried. Pure logic: it neither waits nor sends.
//!
//! A hint is followed first, then the replicas in turn. A round ends with a pause after at most twice as many
//! hops as there are replicas, so that nodes whose hints point at each other cause no busy loop.

use std::borrow::Cow;
use std::time::Duration;

use quorate_types::NodeId;

use crate::timers::Backoff;

/// What to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Try this replica.
    Try(NodeId),
    /// All replicas were tried: wait, look for a new leader, and continue.
    Pause(Duration),
}

/// The search for a replica that serves one request.
#[derive(Debug)]
pub struct ReplicaOrder<'a> {
    replicas: Cow<'a, [NodeId]>,
    hint: Option<NodeId>,
    last: Option<NodeId>,
    next: usize,
    hops: usize,
    backoff: Backoff,
}

impl<'a> ReplicaOrder<'a> {
    /// Starts with `first`, if given.
    pub fn new(replicas: &'a [NodeId], first: Option<NodeId>) -> ReplicaOrder<'a> {
        ReplicaOrder {
            replicas: Cow::Borrowed(replicas),
            hint: first,
            last: None,
            next: 0,
            hops: 0,
            backoff: Backoff::default(),
        }
    }

    /// Sorts the replicas of each round by distance.
    pub fn nearest_first(&mut self, distance: impl Fn(NodeId) -> Duration) {
        self.replicas.to_mut().sort_by_cached_key(|node| distance(*node));
    }

    /// Sets the node to try next. A hint that points at the node tried last is ignored.
    pub fn hint(&mut self, hint: Option<NodeId>) {
        self.hint = hint.filter(|hint| Some(*hint) != self.last);
    }

    /// The number of completed rounds.
    pub fn rounds(&self) -> u32 {
        self.backoff.pauses
    }

    /// The next step.
    pub fn step(&mut self) -> Step {
        if self.replicas.is_empty() || self.hops >= 2 * self.replicas.len() {
            return self.pause();
        }
        if let Some(hint) = self.hint.take() {
            return self.attempt(hint);
        }
        if self.next >= self.replicas.len() {
            return self.pause();
        }
        let node = self.replicas[self.next];
        self.next += 1;
        if Some(node) == self.last {
            return self.step();
        }
        self.attempt(node)
    }

    fn attempt(&mut self, node: NodeId) -> Step {
        self.hops += 1;
        self.last = Some(node);
        Step::Try(node)
    }

    fn pause(&mut self) -> Step {
        let pause = self.backoff.next_pause();
        self.hops = 0;
        self.next = 0;
        self.last = None;
        Step::Pause(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::timers::{PAUSE_MAX, PAUSE_MIN};

    const REPLICAS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn tried(order: &mut ReplicaOrder<'_>) -> Vec<u64> {
        let mut tried = Vec::new();
        while let Step::Try(node) = order.step() {
            tried.push(node.0);
        }
        tried
    }

    #[test]
    fn all_replicas_each_round() {
        let mut order = ReplicaOrder::new(&REPLICAS, None);
        assert_eq!(tried(&mut order), [1, 2, 3]);
        assert_eq!(tried(&mut order), [1, 2, 3]);
        assert_eq!(order.rounds(), 2);
    }

    #[test]
    fn the_hint_is_first_and_not_repeated_at_once() {
        let mut order = ReplicaOrder::new(&REPLICAS, Some(NodeId(1)));
        assert_eq!(tried(&mut order), [1, 2, 3]);
        order.hint(Some(NodeId(3)));
        assert_eq!(tried(&mut order), [3, 1, 2, 3]);
    }

    #[test]
    fn nodes_that_point_at_each_other_lead_to_a_pause() {
        let mut order = ReplicaOrder::new(&REPLICAS, Some(NodeId(1)));
        let mut hops = 0;
        while let Step::Try(node) = order.step() {
            let other = if node == NodeId(1) { NodeId(2) } else { NodeId(1) };
            order.hint(Some(other));
            hops += 1;
        }
        assert_eq!(hops, 6);
    }

    #[test]
    fn pauses_grow_to_their_limit() {
        let mut order = ReplicaOrder::new(&[], None);
        let pauses: Vec<Step> = (0..6).map(|_| order.step()).collect();
        assert_eq!(pauses[0], Step::Pause(PAUSE_MIN));
        assert_eq!(pauses[5], Step::Pause(PAUSE_MAX));
    }
}
