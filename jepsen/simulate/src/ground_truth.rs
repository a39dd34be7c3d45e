//! What the simulator knows and the nodes do not: the faults in effect, the error of each clock, and which
//! node can have learned of an event. Liveness and receipt checks compare the nodes' claims with it.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_cluster::transport::{DeliveryEvent, FaultRates};
use quorate_proto::internal::eventual_request::Request;
use quorate_proto::internal::{Envelope, envelope::Body};
use quorate_types::limits::CLOCK_OFFSET_MAX;
use tokio::time::Instant;

use crate::node::node_id;
use crate::world::World;

/// The true state of a cluster.
pub(crate) struct GroundTruth {
    pub(crate) nodes: Vec<NodeTruth>,
    /// Whether links lose or delay random messages.
    pub(crate) has_bad_links: bool,
    /// When a fault last began or ended, or a process started or stopped.
    pub(crate) changed_at: Instant,
    /// The size of the largest log entry that a leader has sent.
    pub(crate) largest_entry_bytes: usize,
    /// The links, as sender and receiver, on which an old heartbeat was redelivered since this was last emptied.
    pub(crate) replayed_heartbeats: BTreeSet<(usize, usize)>,
    /// The largest difference between two clock offsets so far.
    clock_spread: Duration,
}

/// The true state of one node.
#[derive(Clone)]
pub(crate) struct NodeTruth {
    pub(crate) clock_offset_ms: i64,
    pub(crate) frozen_until: Instant,
    pub(crate) stalled_since: Option<Instant>,
    /// The fixed delay of the messages that it receives.
    pub(crate) inbound_delay: Duration,
    /// The maximum random delay of its messages and syncs.
    pub(crate) slowdown: Duration,
    /// For each node, the latest time from which a chain of messages leads to this one.
    heard: Vec<Instant>,
    /// The replication messages of its current process that the network dropped.
    pub(crate) lost_copies: Vec<LostCopy>,
}

/// A message with eventual writes that did not arrive.
#[derive(Clone, Copy)]
pub(crate) struct LostCopy {
    pub(crate) to: usize,
    pub(crate) at: Instant,
    call: u64,
}

impl GroundTruth {
    pub(crate) fn new(nodes: usize) -> GroundTruth {
        let now = Instant::now();
        let node = NodeTruth {
            clock_offset_ms: 0,
            frozen_until: now,
            stalled_since: None,
            inbound_delay: Duration::ZERO,
            slowdown: Duration::ZERO,
            heard: vec![now; nodes],
            lost_copies: Vec::new(),
        };
        GroundTruth {
            nodes: vec![node; nodes],
            has_bad_links: false,
            changed_at: now,
            largest_entry_bytes: 0,
            replayed_heartbeats: BTreeSet::new(),
            clock_spread: Duration::ZERO,
        }
    }

    /// Records a network event between two node indexes.
    pub(crate) fn observe(
        &mut self,
        from: usize,
        to: usize,
        envelope: &Envelope,
        event: DeliveryEvent,
    ) {
        let is_copy = matches!(&envelope.body, Some(Body::Eventual(it)) if matches!(it.request, Some(Request::Stores(_))));
        if let Some(Body::Append(append)) = &envelope.body {
            let sizes = append.entries.iter().map(|it| it.payload.len());
            self.largest_entry_bytes = sizes.fold(self.largest_entry_bytes, usize::max);
        }
        let call = envelope.id;
        match event {
            DeliveryEvent::Lost if is_copy => {
                let at = Instant::now();
                self.nodes[from].lost_copies.push(LostCopy { to, at, call });
            }
            DeliveryEvent::Lost | DeliveryEvent::Sent => {}
            DeliveryEvent::Delivered | DeliveryEvent::Redelivered => {
                // A replayed heartbeat makes a failed node look alive. Bad links count as a fault anyway.
                if event == DeliveryEvent::Redelivered && !self.has_bad_links {
                    self.changed_at = self.changed_at.max(Instant::now());
                }
                if event == DeliveryEvent::Redelivered
                    && matches!(envelope.body, Some(Body::Beat(_)))
                {
                    self.replayed_heartbeats.insert((from, to));
                }
                if is_copy {
                    // Only a duplicate was lost.
                    self.nodes[from].lost_copies.retain(|it| it.call != call);
                }
                let known = self.horizon(from);
                for (heard, known) in self.nodes[to].heard.iter_mut().zip(known) {
                    *heard = known.max(*heard);
                }
            }
        }
    }

    /// For each node, a time after which `node` certainly knows nothing of what happened there.
    pub(crate) fn horizon(&self, node: usize) -> Vec<Instant> {
        let mut heard = self.nodes[node].heard.clone();
        heard[node] = Instant::now();
        heard
    }

    /// The largest difference between two clocks so far.
    pub(crate) fn clock_spread(&self) -> Duration {
        self.clock_spread
    }

    /// Whether the clocks have always agreed as closely as bounded reads and expiry require.
    pub(crate) fn are_clocks_in_bounds(&self) -> bool {
        self.clock_spread <= CLOCK_OFFSET_MAX
    }

    /// Whether any messages are currently lost at random or delayed.
    pub(crate) fn is_degraded(&self) -> bool {
        let is_slow = |node: &NodeTruth| !(node.inbound_delay + node.slowdown).is_zero();
        self.has_bad_links || self.nodes.iter().any(is_slow)
    }

    /// The time since the last change of faults or processes, including the end of a freeze.
    pub(crate) fn stable_for(&self) -> Duration {
        let now = Instant::now();
        let thaws = self.nodes.iter().map(|node| node.frozen_until);
        now - thaws.filter(|at| *at <= now).fold(self.changed_at, Instant::max)
    }
}

impl World {
    /// Changes the ground truth, and records the time of the change.
    pub(crate) fn change_truth(&self, change: impl FnOnce(&mut GroundTruth)) {
        let mut truth = self.truth.lock();
        change(&mut truth);
        truth.changed_at = truth.changed_at.max(Instant::now());
    }

    pub(crate) fn set_clock_offset(&self, at: usize, offset_ms: i64) {
        if self.truth.lock().nodes[at].clock_offset_ms == offset_ms {
            return;
        }
        self.sample_conditions();
        self.clock(at).set_offset(offset_ms * 1_000);
        self.change_truth(|truth| {
            for node in &truth.nodes {
                let spread = Duration::from_millis(node.clock_offset_ms.abs_diff(offset_ms));
                truth.clock_spread = truth.clock_spread.max(spread);
            }
            truth.nodes[at].clock_offset_ms = offset_ms;
        });
    }

    pub(crate) fn set_fault_rates(&self, rates: FaultRates) {
        self.network.set_fault_rates(rates);
        self.change_truth(|truth| truth.has_bad_links = rates != FaultRates::default());
    }

    /// Holds a node's messages, in both directions, for at least `duration`.
    pub(crate) fn pause(&self, at: usize, duration: Duration) {
        let now = Instant::now();
        let until = self.truth.lock().nodes[at].frozen_until.max(now + duration);
        self.network.pause(node_id(at), until - now);
        self.change_truth(|truth| truth.nodes[at].frozen_until = until);
    }

    pub(crate) fn set_stalled(&self, at: usize, is_stalled: bool) {
        self.disk(at).set_stalled(is_stalled);
        self.change_truth(|truth| truth.nodes[at].stalled_since = is_stalled.then(Instant::now));
    }

    /// Delays every message that a node receives.
    pub(crate) fn delay_inbound(&self, at: usize, delay: Duration) {
        for from in self.all() {
            let latency = self.region_latency(from, at) + delay;
            self.network.set_link_latency(node_id(from), node_id(at), latency);
        }
        self.change_truth(|truth| {
            // The old delay is in effect until the messages in flight have arrived.
            let old_delay = std::mem::replace(&mut truth.nodes[at].inbound_delay, delay);
            truth.changed_at = truth.changed_at.max(Instant::now() + old_delay);
        });
    }

    /// Adds latency to a node's messages and syncs.
    pub(crate) fn slow_down(&self, at: usize, by: Duration) {
        self.network.slow_down(node_id(at), by);
        self.disk(at).set_sync_latency(self.plan.settings.sync_latency + by);
        self.change_truth(|truth| truth.nodes[at].slowdown = by);
    }
}
