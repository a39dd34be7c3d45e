//! The simulated transport: nodes in one process, with seeded delays, partitions and message loss.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::internal::{Envelope, envelope::Body};
use quorate_types::NodeId;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::time::Instant;

use super::{Class, PeerHandler, PeerTransport, SendError};

/// One direction of a connection: sender, receiver and class.
type Lane = (NodeId, NodeId, Class);

/// Bounds of the delay of one message.
const DELAY_MIN_MICROSECONDS: u64 = 50;
const DELAY_MAX_MICROSECONDS: u64 = 2_000;
/// Messages that a process receives within this time of its start are kept for
/// [`SimulatedNetwork::echo`].
const HEARD_TIME: Duration = Duration::from_millis(1_500);
/// How many of those messages, per thousand, are replayed.
const ECHOED_PER_MILLE: u64 = 300;

/// Fault rates of all links, apart from partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quality {
    /// Messages lost, per thousand.
    pub lost_per_mille: u64,
    /// Messages delayed, per thousand. Later messages wait for them.
    pub slow_per_mille: u64,
    /// Maximum extra delay of such a message, in microseconds.
    pub slow_max_micros: u64,
    /// Messages duplicated, per thousand. Forwarded client requests are never duplicated, here or
    /// by `late_per_mille`.
    pub doubled_per_mille: u64,
    /// Messages redelivered much later, per thousand, even if the receiver has restarted.
    pub late_per_mille: u64,
    /// Maximum delay of such a redelivery.
    pub late_max: Duration,
}

/// An event in a message's delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Passage {
    /// The message is in flight.
    Sent,
    /// The message was lost to a partition or a faulty link.
    Lost,
    /// The message was delivered.
    Delivered,
    /// The message was redelivered much later.
    Again,
}

type Sees = dyn Fn(NodeId, NodeId, Class, &Envelope, Passage) + Send + Sync;

/// Observes every message: its sender, receiver, class, content and delivery event.
#[derive(Clone, Default)]
struct Watcher(Option<Arc<Sees>>);

/// All links of a simulated cluster.
#[derive(Clone, Default)]
pub struct SimulatedNetwork {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    random: Option<SmallRng>,
    quality: Quality,
    /// Minimum one-way latency of every message.
    distance: Duration,
    /// Additional one-way latency between specific nodes.
    oceans: BTreeMap<(NodeId, NodeId), Duration>,
    handlers: HashMap<NodeId, Weak<dyn PeerHandler>>,
    cut: HashSet<(NodeId, NodeId)>,
    /// Messages in flight. Each timer delivers the oldest, so order holds whichever timer fires.
    queues: HashMap<Lane, VecDeque<Sent>>,
    busy_until: HashMap<Lane, Instant>,
    /// Number of crashes of each node. Messages from a crashed process are dropped.
    crashes: HashMap<NodeId, u64>,
    /// How many more messages of a lane get through until one is lost.
    losses: HashMap<Lane, u64>,
    /// Nodes that neither send nor receive until the given time.
    paused_until: HashMap<NodeId, Instant>,
    /// Slow nodes, with the maximum extra delay in microseconds of each message that they send or
    /// receive.
    slow: BTreeMap<NodeId, u64>,
    last_number: u64,
    delivered: u64,
    watcher: Watcher,
    keeps_beginnings: bool,
    /// The messages that each node received shortly after its process started.
    heard: BTreeMap<NodeId, Heard>,
    /// Incremented to cancel all pending redeliveries.
    age: u64,
}

/// Whether a message may be delivered twice to one process. A forwarded request may not: a rejection
/// is final only if the request does not arrive again, which the real transport's connection ensures.
fn may_come_twice(envelope: &Envelope) -> bool {
    !matches!(envelope.body, Some(Body::Forward(_) | Body::Etcd(_)))
}

/// Whether a message may be redelivered to the node's next process.
fn may_outlive_process(envelope: &Envelope) -> bool {
    match &envelope.body {
        Some(Body::Forward(forward)) => forward.incarnation != 0,
        _ => may_come_twice(envelope),
    }
}

/// The messages that one process received shortly after it started.
struct Heard {
    since: Instant,
    messages: Vec<(Duration, NodeId, Class, Envelope)>,
    /// Whether to replay them to the node's next process.
    comes_again: bool,
}

impl Heard {
    fn new() -> Heard {
        Heard {
            since: Instant::now(),
            messages: Vec::new(),
            comes_again: false,
        }
    }

    fn take(&mut self, (from, _, class): Lane, envelope: &Envelope) {
        let after = self.since.elapsed();
        if after < HEARD_TIME && may_outlive_process(envelope) {
            self.messages.push((after, from, class, envelope.clone()));
        }
    }
}

impl State {
    fn below(&mut self, bound: u64) -> u64 {
        let random = self.random.as_mut();
        random.map_or(0, |random| random.next_u64() % bound.max(1))
    }

    /// Uses no random number for a rate of zero, so that fault-free runs of a seed stay unchanged.
    fn chance(&mut self, per_mille: u64) -> bool {
        per_mille > 0 && self.below(1_000) < per_mille
    }
}

/// A message in flight. A crash removes messages, so each timer identifies its message by number.
struct Sent {
    number: u64,
    envelope: Envelope,
}

impl std::fmt::Debug for SimulatedNetwork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SimulatedNetwork").finish_non_exhaustive()
    }
}

impl SimulatedNetwork {
    /// A network without faults. The seed determines the delays.
    pub fn new(seed: u64) -> SimulatedNetwork {
        let network = SimulatedNetwork::default();
        network.state.lock().random = Some(SmallRng::seed_from_u64(seed));
        network
    }

    /// The transport of one node.
    pub fn link(&self, node: NodeId) -> Arc<Link> {
        self.begin_hearing(node);
        Arc::new(Link {
            node,
            network: self.clone(),
            handler: OnceLock::new(),
            life: self.crashes(node),
        })
    }

    /// Crashes a node's process, as seen by its peers: messages in flight to and from it are lost,
    /// and its current link stops working. Call [`SimulatedNetwork::link`] for its next process.
    pub fn crash(&self, node: NodeId) {
        let mut state = self.state.lock();
        *state.crashes.entry(node).or_default() += 1;
        state.handlers.remove(&node);
        state
            .queues
            .retain(|(from, to, _), _| *from != node && *to != node);
    }

    /// Starts recording the messages that processes receive shortly after they start, for
    /// [`SimulatedNetwork::echo`].
    pub fn keep_beginnings(&self) {
        self.state.lock().keeps_beginnings = true;
    }

    /// Replays some of the messages that a node's process received after it started to its next
    /// process, at the same offsets from its start. This simulates stale duplicates.
    pub fn echo(&self, node: NodeId) {
        if let Some(heard) = self.state.lock().heard.get_mut(&node) {
            heard.comes_again = true;
        }
    }

    /// Cancels the redelivery of all messages sent so far.
    pub fn end_echoes(&self) {
        let mut state = self.state.lock();
        state.heard.clear();
        state.age += 1;
    }

    /// Starts recording for a node's new process, and replays the previous one's messages if
    /// requested.
    fn begin_hearing(&self, node: NodeId) {
        let mut state = self.state.lock();
        if !state.keeps_beginnings {
            return;
        }
        let before = state.heard.insert(node, Heard::new());
        let heard = before.filter(|heard| heard.comes_again);
        let messages = heard.map_or(Vec::new(), |heard| heard.messages);
        let mut echoed = messages;
        echoed.retain(|_| state.chance(ECHOED_PER_MILLE));
        drop(state);
        for (after, from, class, envelope) in echoed {
            self.again((from, node, class), envelope, after);
        }
    }

    /// Schedules a redelivery of a message after `later`.
    fn again(&self, lane: Lane, envelope: Envelope, later: Duration) {
        let network = self.clone();
        let age = self.state.lock().age;
        tokio::spawn(async move {
            tokio::time::sleep(later).await;
            let (from, to, _) = lane;
            let handler = {
                let mut state = network.state.lock();
                if state.age != age || state.cut.contains(&(from, to)) {
                    return;
                }
                state.delivered += 1;
                state.handlers.get(&to).and_then(Weak::upgrade)
            };
            network.show(lane, &envelope, Passage::Again);
            if let Some(handler) = handler {
                handler.receive(from, vec![envelope]);
            }
        });
    }

    /// Decides whether a message is redelivered, and after what delay.
    fn comes_again(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        let Quality {
            late_per_mille,
            late_max,
            ..
        } = state.quality;
        let is_late = state.chance(late_per_mille);
        is_late.then(|| Duration::from_micros(state.below(late_max.as_micros() as u64)))
    }

    fn crashes(&self, node: NodeId) -> u64 {
        self.state.lock().crashes.get(&node).copied().unwrap_or(0)
    }

    /// Drops all messages from `from` to `to`, including those in flight.
    pub fn cut(&self, from: NodeId, to: NodeId) {
        self.state.lock().cut.insert((from, to));
    }

    /// Partitions two groups of nodes from each other, in both directions.
    pub fn partition(&self, left: &[NodeId], right: &[NodeId]) {
        for (a, b) in left
            .iter()
            .flat_map(|a| right.iter().map(move |b| (*a, *b)))
        {
            self.cut(a, b);
            self.cut(b, a);
        }
    }

    /// Heals all partitions.
    pub fn heal(&self) {
        self.state.lock().cut.clear();
    }

    /// Pauses a node, as seen by its peers: its messages in both directions arrive after the pause.
    pub fn pause(&self, node: NodeId, time: Duration) {
        let until = Instant::now() + time;
        self.state.lock().paused_until.insert(node, until);
    }

    /// Adds a random delay of up to `by` to each message that a node sends or receives. Zero
    /// removes the delay.
    pub fn slow_down(&self, node: NodeId, by: Duration) {
        let mut state = self.state.lock();
        match by.as_micros() as u64 {
            0 => state.slow.remove(&node),
            micros => state.slow.insert(node, micros),
        };
    }

    /// Reports to node `of` that its connections to `to` broke, which fails its pending calls.
    /// Messages in flight still arrive.
    pub fn break_connections(&self, of: NodeId, to: NodeId) {
        let handler = self.state.lock().handlers.get(&of).cloned();
        if let Some(handler) = handler.and_then(|handler| handler.upgrade()) {
            for class in [Class::Consensus, Class::Bulk] {
                handler.lost(to, class);
            }
        }
    }

    /// Drops one message of a lane, after letting `passing` messages through.
    pub fn lose_after(&self, passing: u64, from: NodeId, to: NodeId, class: Class) {
        let mut state = self.state.lock();
        state.losses.insert((from, to, class), passing);
    }

    /// Whether a loss scheduled by [`SimulatedNetwork::lose_after`] is still pending.
    pub fn loss_is_due(&self) -> bool {
        !self.state.lock().losses.is_empty()
    }

    /// Sets a one-way latency that is added to every message.
    pub fn set_distance(&self, distance: Duration) {
        self.state.lock().distance = distance;
    }

    /// Sets an additional one-way latency from one node to another.
    pub fn set_ocean(&self, from: NodeId, to: NodeId, one_way: Duration) {
        self.state.lock().oceans.insert((from, to), one_way);
    }

    /// Sets the fault rates of all links.
    pub fn set_quality(&self, quality: Quality) {
        self.state.lock().quality = quality;
    }

    /// Installs an observer for all messages from now on.
    pub fn watch(
        &self,
        sees: impl Fn(NodeId, NodeId, Class, &Envelope, Passage) + Send + Sync + 'static,
    ) {
        self.state.lock().watcher = Watcher(Some(Arc::new(sees)));
    }

    fn show(&self, (from, to, class): Lane, envelope: &Envelope, passage: Passage) {
        let watcher = self.state.lock().watcher.clone();
        if let Some(sees) = watcher.0 {
            sees(from, to, class, envelope, passage);
        }
    }

    /// Messages delivered so far.
    pub fn delivered(&self) -> u64 {
        self.state.lock().delivered
    }

    /// When a message sent now arrives: delayed, but not before the one sent before it.
    fn schedule(
        &self,
        from: NodeId,
        to: NodeId,
        class: Class,
        envelope: Envelope,
    ) -> Option<(Instant, u64)> {
        let mut state = self.state.lock();
        if state.cut.contains(&(from, to)) || state.loses(&(from, to, class)) {
            return None;
        }
        let quality = state.quality;
        if state.chance(quality.lost_per_mille) {
            return None;
        }
        state.last_number += 1;
        let number = state.last_number;
        state
            .queues
            .entry((from, to, class))
            .or_default()
            .push_back(Sent { number, envelope });
        let span = DELAY_MAX_MICROSECONDS - DELAY_MIN_MICROSECONDS;
        let mut extra = state.random.as_mut().map_or(0, |r| r.next_u64() % span);
        if state.chance(quality.slow_per_mille) {
            extra += state.below(quality.slow_max_micros);
        }
        for node in [from, to] {
            if let Some(by) = state.slow.get(&node).copied() {
                extra += state.below(by);
            }
        }
        let paused = [from, to].map(|node| state.paused_until.get(&node).copied());
        let begin = paused
            .into_iter()
            .flatten()
            .fold(Instant::now(), Instant::max);
        let delay = Duration::from_micros(DELAY_MIN_MICROSECONDS + extra);
        let ocean = state.oceans.get(&(from, to)).copied().unwrap_or_default();
        let arrival = begin + state.distance + ocean + delay;
        let busy = state.busy_until.entry((from, to, class)).or_insert(arrival);
        *busy = (*busy).max(arrival);
        Some((*busy, number))
    }

    fn doubles(&self) -> bool {
        let mut state = self.state.lock();
        let per_mille = state.quality.doubled_per_mille;
        state.chance(per_mille)
    }

    fn dispatch(&self, lane: Lane, envelope: Envelope) {
        let watched = self.state.lock().watcher.0.is_some();
        let shown = watched.then(|| envelope.clone());
        let (from, to, class) = lane;
        let scheduled = self.schedule(from, to, class, envelope);
        if let Some(envelope) = shown {
            let passage = scheduled.map_or(Passage::Lost, |_| Passage::Sent);
            self.show(lane, &envelope, passage);
        }
        let Some((arrival, number)) = scheduled else {
            return;
        };
        let network = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep_until(arrival).await;
            network.deliver_next(from, to, class, number);
        });
    }

    /// Delivers the oldest message of a lane, unless the one the timer was for was lost in a crash.
    fn deliver_next(&self, from: NodeId, to: NodeId, class: Class, number: u64) {
        let mut state = self.state.lock();
        let queue = state.queues.get_mut(&(from, to, class));
        let due = queue.and_then(|q| {
            let is_due = q.front().is_some_and(|sent| sent.number <= number);
            is_due.then(|| q.pop_front()).flatten()
        });
        let Some(Sent { envelope, .. }) = due else {
            return;
        };
        if state.cut.contains(&(from, to)) {
            return;
        }
        state.delivered += 1;
        let handler = state.handlers.get(&to).and_then(Weak::upgrade);
        // Record only delivered messages, so that a lost message never arrives after later ones.
        if let Some(heard) = state.heard.get_mut(&to).filter(|_| handler.is_some()) {
            heard.take((from, to, class), &envelope);
        }
        drop(state);
        self.show((from, to, class), &envelope, Passage::Delivered);
        let Some(handler) = handler else { return };
        if let Some(later) = self.comes_again()
            && may_come_twice(&envelope)
        {
            self.again((from, to, class), envelope.clone(), later);
        }
        handler.receive(from, vec![envelope]);
    }
}

impl State {
    /// Counts a message of a lane, and returns whether it is the one to drop.
    fn loses(&mut self, lane: &Lane) -> bool {
        match self.losses.get_mut(lane) {
            Some(0) => self.losses.remove(lane).is_some(),
            Some(passing) => {
                *passing -= 1;
                false
            }
            None => false,
        }
    }
}

/// One node's transport on a simulated network.
pub struct Link {
    node: NodeId,
    network: SimulatedNetwork,
    handler: OnceLock<Weak<dyn PeerHandler>>,
    life: u64,
}

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Link")
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}

impl PeerTransport for Link {
    fn start(&self, handler: Weak<dyn PeerHandler>) {
        self.network
            .state
            .lock()
            .handlers
            .insert(self.node, handler.clone());
        // A second start keeps the first handler.
        let _ = self.handler.set(handler);
    }

    fn set_peer(&self, _id: NodeId, _address: &str) {}

    fn send(&self, to: NodeId, class: Class, envelope: Envelope) -> Result<(), SendError> {
        // Partitions are silent: the sender gets no error.
        let from = self.node;
        if self.life != self.network.crashes(from) {
            return Ok(());
        }
        let doubles = self.network.doubles() && may_come_twice(&envelope);
        let again = doubles.then(|| envelope.clone());
        for envelope in std::iter::once(envelope).chain(again) {
            self.network.dispatch((from, to, class), envelope);
        }
        Ok(())
    }

    fn connected(&self, to: NodeId) -> bool {
        !self.network.state.lock().cut.contains(&(self.node, to))
    }
}
