//! The seeded, simulated network: delayed, lost, duplicated and reordered messages, and partitions
//! in either direction.
//!
//! Reachability follows partitions with a delay, like a failure detector.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_eventual::{EventualNode, PeerFailure, Peers, WeakEventualNode};
use quorate_proto::internal::{EventualRequest, EventualResponse};
use quorate_storage::disk::sim::SeededRng;
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{NodeId, RangeId, Timestamp};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

const EPOCH_MICROSECONDS: u64 = 1_700_000_000_000_000;
/// Time for a node to detect that another has failed or recovered.
const DETECTION: Duration = Duration::from_millis(300);
/// A node that has failed and recovered counts as flapping for this long.
const FLAPPING: Duration = Duration::from_secs(2);
/// Reachability changes that do not count as flapping: a node's first appearance and first failure.
const FIRST_CHANGES: u32 = 2;
/// Maximum delay of an ordinary message.
const DELAY_MAX_MICROSECONDS: u64 = 4_000;
/// Maximum delay of a late message.
const LATE_MAX_MICROSECONDS: u64 = 3_000_000;

/// Fault rates, in percent of messages.
#[derive(Clone, Copy, Debug)]
pub struct FaultRates {
    pub lost: u64,
    pub late: u64,
    pub duplicated: u64,
}

impl FaultRates {
    pub const GOOD: FaultRates = FaultRates { lost: 0, late: 0, duplicated: 0 };
    pub const BAD: FaultRates = FaultRates { lost: 3, late: 3, duplicated: 5 };
}

struct State {
    rng: SeededRng,
    fault_rates: FaultRates,
    nodes: BTreeMap<NodeId, WeakEventualNode>,
    /// Blocked directions, as (from, to).
    blocked: BTreeSet<(NodeId, NodeId)>,
    /// Each node's view of each other node's reachability.
    detector_states: BTreeMap<(NodeId, NodeId), DetectorState>,
    started: Instant,
    /// Callers detect a lost message only by timeout, not immediately.
    is_silent: bool,
    /// Added to the delay of every message.
    latency: Duration,
}

/// A peer's previous and current reachability, and when it changed.
#[derive(Clone, Copy)]
struct DetectorState {
    was_reachable: bool,
    is_reachable: bool,
    since: Instant,
    changes: u32,
}

/// The network of one cluster. Cheap to clone.
#[derive(Clone)]
pub struct Network(Arc<Mutex<State>>);

enum Delivery {
    Lost,
    After(Duration),
}

impl Network {
    pub fn new(seed: u64, fault_rates: FaultRates) -> Network {
        Network(Arc::new(Mutex::new(State {
            rng: SeededRng::new(seed ^ 0x0ae7),
            fault_rates,
            nodes: BTreeMap::new(),
            blocked: BTreeSet::new(),
            detector_states: BTreeMap::new(),
            started: Instant::now(),
            is_silent: false,
            latency: Duration::ZERO,
        })))
    }

    pub fn link(&self, from: NodeId, clock_offset_micros: u64) -> Arc<dyn Peers> {
        Arc::new(Link { network: self.clone(), from, clock_offset_micros })
    }

    /// The true time, without clock skew.
    pub fn now(&self) -> Timestamp {
        let elapsed = self.0.lock().started.elapsed();
        let elapsed = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        Timestamp(EPOCH_MICROSECONDS + elapsed)
    }

    pub fn attach(&self, id: NodeId, node: &EventualNode) {
        self.change(|state| {
            state.nodes.insert(id, node.downgrade());
        });
    }

    pub fn detach(&self, id: NodeId) {
        self.change(|state| {
            state.nodes.remove(&id);
        });
    }

    /// From now on, lost messages are detected only by timeout.
    pub fn lose_silently(&self) {
        self.0.lock().is_silent = true;
    }

    pub fn set_latency(&self, latency: Duration) {
        self.0.lock().latency = latency;
    }

    pub fn set_fault_rates(&self, fault_rates: FaultRates) {
        self.0.lock().fault_rates = fault_rates;
    }

    /// Blocks messages in one direction.
    pub fn block(&self, from: NodeId, to: NodeId) {
        self.change(|state| {
            state.blocked.insert((from, to));
        });
    }

    /// Partitions two groups of nodes from each other.
    pub fn partition(&self, left: &[NodeId], right: &[NodeId]) {
        self.change(|state| {
            for one in left {
                for other in right {
                    state.blocked.insert((*one, *other));
                    state.blocked.insert((*other, *one));
                }
            }
        });
    }

    pub fn heal(&self) {
        self.change(|state| state.blocked.clear());
    }

    /// Changes the network, and records the reachability changes that nodes will detect.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.0.lock();
        change(&mut state);
        let ids: Vec<NodeId> = state.nodes.keys().copied().collect();
        let known: BTreeSet<(NodeId, NodeId)> = state.detector_states.keys().copied().collect();
        let pairs = ids.iter().flat_map(|one| ids.iter().map(move |other| (*one, *other)));
        let now = Instant::now();
        for pair in pairs.chain(known).collect::<BTreeSet<_>>() {
            // A node is reachable for those that receive its messages.
            let receives =
                state.nodes.contains_key(&pair.1) && !state.blocked.contains(&(pair.1, pair.0));
            let detector = state.detector_states.entry(pair).or_insert(DetectorState {
                was_reachable: false,
                is_reachable: false,
                since: now,
                changes: 0,
            });
            if detector.is_reachable != receives {
                *detector = DetectorState {
                    was_reachable: detector.is_reachable,
                    is_reachable: receives,
                    since: now,
                    changes: detector.changes + 1,
                };
            }
        }
    }

    fn appears_reachable(&self, from: NodeId, to: NodeId) -> bool {
        let state = self.0.lock();
        let detector = state.detector_states.get(&(from, to));
        detector.is_some_and(|detector| {
            if detector.since.elapsed() < DETECTION {
                detector.was_reachable
            } else {
                detector.is_reachable
            }
        })
    }

    fn is_flapping(&self, from: NodeId, to: NodeId) -> bool {
        let state = self.0.lock();
        let detector = state.detector_states.get(&(from, to));
        detector.is_some_and(|detector| {
            detector.changes > FIRST_CHANGES && detector.since.elapsed() < FLAPPING
        })
    }

    fn next_delivery(&self, from: NodeId, to: NodeId) -> Delivery {
        let mut state = self.0.lock();
        let fault_rates = state.fault_rates;
        if state.blocked.contains(&(from, to)) || state.rng.percent(fault_rates.lost) {
            return Delivery::Lost;
        }
        let max_delay = if state.rng.percent(fault_rates.late) {
            LATE_MAX_MICROSECONDS
        } else {
            DELAY_MAX_MICROSECONDS
        };
        Delivery::After(state.latency + Duration::from_micros(20 + state.rng.below(max_delay)))
    }

    fn target(&self, to: NodeId) -> Option<EventualNode> {
        let node = self.0.lock().nodes.get(&to).cloned();
        node.and_then(|node| node.upgrade())
    }

    fn is_duplicated(&self) -> bool {
        let mut state = self.0.lock();
        let percent = state.fault_rates.duplicated;
        state.rng.percent(percent)
    }

    /// Delivers a request and returns its response.
    async fn deliver(
        self,
        pair: (NodeId, NodeId),
        range: RangeId,
        request: EventualRequest,
    ) -> Option<EventualResponse> {
        let (from, to) = pair;
        let Delivery::After(delay) = self.next_delivery(from, to) else {
            return None;
        };
        tokio::time::sleep(delay).await;
        let node = self.target(to)?;
        let response = node.handle(from, range, request).await;
        drop(node);
        let Delivery::After(delay) = self.next_delivery(to, from) else {
            return None;
        };
        tokio::time::sleep(delay).await;
        Some(response)
    }
}

struct Link {
    network: Network,
    from: NodeId,
    clock_offset_micros: u64,
}

#[async_trait::async_trait]
impl Peers for Link {
    async fn ask(
        &self,
        to: NodeId,
        range: RangeId,
        request: EventualRequest,
        timeout: Duration,
    ) -> Result<EventualResponse, PeerFailure> {
        let pair = (self.from, to);
        if self.network.is_duplicated() {
            tokio::spawn(self.network.clone().deliver(pair, range, request.clone()));
        }
        // The message is delivered even if the caller stops waiting.
        let (response_sender, response) = oneshot::channel();
        let delivery = self.network.clone().deliver(pair, range, request);
        let is_silent = self.network.0.lock().is_silent;
        tokio::spawn(async move {
            match delivery.await {
                // The caller may have stopped waiting.
                Some(response) => drop(response_sender.send(response)),
                None if is_silent => tokio::time::sleep(timeout).await,
                None => {}
            }
        });
        match tokio::time::timeout(timeout, response).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(_)) | Err(_) => Err(PeerFailure::NoResponse(to)),
        }
    }

    fn reachable(&self, node: NodeId) -> bool {
        self.network.appears_reachable(self.from, node)
    }

    fn steady(&self, node: NodeId) -> bool {
        self.reachable(node) && !self.network.is_flapping(self.from, node)
    }

    fn now(&self) -> Timestamp {
        Timestamp(self.network.now().0 + self.clock_offset_micros)
    }

    fn clock_is_sound(&self) -> bool {
        Duration::from_micros(self.clock_offset_micros) <= CLOCK_OFFSET_MAX
    }
}
