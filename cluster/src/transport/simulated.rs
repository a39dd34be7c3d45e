//! The simulated transport: nodes in one process, with seeded delays, partitions and message loss.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::num::NonZeroU64;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use prost::Message as _;
use quorate_proto::internal::{Envelope, envelope::Body};
use quorate_types::{NodeId, stable_hash};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use super::{Class, PeerHandler, PeerTransport, SendError};

/// One direction of a connection: sender, receiver and class.
type Lane = (NodeId, NodeId, Class);

/// Selects messages by their content.
pub type MessageFilter = fn(&Body) -> bool;

/// Bounds of the delay of one message.
const DELAY_MIN_MICROSECONDS: u64 = 50;
const DELAY_MAX_MICROSECONDS: u64 = 2_000;
/// Messages that a process receives within this time of its start are kept for
/// [`SimulatedNetwork::replay_startup`].
const STARTUP_WINDOW: Duration = Duration::from_millis(1_500);
/// A paused node's connections deliver only the messages of this much time. Real ones are closed after 3 s.
const PAUSED_BUFFER_TIME: Duration = Duration::from_secs(30);
/// How many of the startup messages, per thousand, are replayed.
const REPLAYED_PER_MILLE: u64 = 300;

/// Fault rates of all links, apart from partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultRates {
    /// Messages lost, per thousand.
    pub lost_per_mille: u64,
    /// Messages delayed, per thousand. Later messages wait for them.
    pub slow_per_mille: u64,
    /// Maximum extra delay of such a message, in microseconds.
    pub slow_max_micros: u64,
    /// Messages duplicated, per thousand. Forwarded client requests are never duplicated, here or
    /// by `late_per_mille`.
    pub duplicated_per_mille: u64,
    /// Messages redelivered much later, per thousand, even if the receiver has restarted.
    pub late_per_mille: u64,
    /// Maximum delay of such a redelivery.
    pub late_max: Duration,
}

/// An event in a message's delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryEvent {
    /// The message is in flight.
    Sent,
    /// The message was lost to a partition or a faulty link.
    Lost,
    /// The message was delivered.
    Delivered,
    /// The message was redelivered much later.
    Redelivered,
}

/// Observes every message: its sender, receiver, class, content and delivery event.
type Observer = dyn Fn(NodeId, NodeId, Class, &Envelope, DeliveryEvent) + Send + Sync;

/// All links of a simulated cluster.
#[derive(Clone, Default)]
pub struct SimulatedNetwork {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    seed: u64,
    /// The random streams: one for each lane, or one under `None` for all.
    streams: HashMap<Option<Lane>, SmallRng>,
    has_stream_per_lane: bool,
    /// The bandwidth of each link, which its lanes share. `None` is unlimited.
    bytes_per_second: Option<NonZeroU64>,
    /// When each lane will have transmitted the messages sent so far.
    transmits_until: HashMap<Lane, Instant>,
    fault_rates: FaultRates,
    /// Minimum one-way latency of every message.
    base_latency: Duration,
    /// Additional one-way latency between specific nodes.
    link_latencies: BTreeMap<(NodeId, NodeId), Duration>,
    handlers: HashMap<NodeId, Weak<dyn PeerHandler>>,
    blocked: HashSet<(NodeId, NodeId)>,
    /// Stopped nodes whose hosts refuse connections.
    refusing: HashSet<NodeId>,
    /// Messages in flight. Each timer delivers the oldest, so order holds whichever timer fires.
    queues: HashMap<Lane, VecDeque<Sent>>,
    busy_until: HashMap<Lane, Instant>,
    /// Number of crashes of each node. Messages from a crashed process are dropped.
    crashes: HashMap<NodeId, u64>,
    /// How many more messages of a lane get through until one is lost.
    losses: HashMap<Lane, u64>,
    /// The messages that are lost on their way to each node, and until when.
    selective_losses: BTreeMap<NodeId, (MessageFilter, Instant)>,
    /// Nodes that neither send nor receive until the given time.
    paused_until: HashMap<NodeId, Instant>,
    /// Slow nodes, with the maximum extra delay in microseconds of each message that they send or
    /// receive.
    slow: BTreeMap<NodeId, u64>,
    last_number: u64,
    delivered: u64,
    watcher: Option<Arc<Observer>>,
    records_startups: bool,
    /// The messages that each node received shortly after its process started.
    startup_messages: BTreeMap<NodeId, StartupMessages>,
    /// Incremented to cancel all pending redeliveries.
    redelivery_epoch: u64,
    /// The addresses that nodes have been told to dial. Messages are routed by node ID regardless.
    dialled: HashSet<String>,
    /// See [`SimulatedNetwork::take_delays`].
    delays: BTreeMap<(NodeId, NodeId), Duration>,
}

/// Whether a message may be delivered twice to one process. A forwarded request may not: a rejection
/// is final only if the request does not arrive again, which the real transport's connection ensures.
fn may_be_duplicated(envelope: &Envelope) -> bool {
    !matches!(envelope.body, Some(Body::Forward(_) | Body::Etcd(_) | Body::Relay(_)))
}

/// Whether a message may be redelivered to the node's next process.
fn may_outlive_process(envelope: &Envelope) -> bool {
    match &envelope.body {
        Some(Body::Forward(forward)) => forward.incarnation != 0,
        _ => may_be_duplicated(envelope),
    }
}

/// The messages that one process received shortly after it started, and all forwarded client requests.
struct StartupMessages {
    since: Instant,
    messages: Vec<(Duration, NodeId, Class, Message)>,
    /// Whether to replay them to the node's next process.
    should_replay: bool,
}

impl StartupMessages {
    fn new() -> StartupMessages {
        StartupMessages { since: Instant::now(), messages: Vec::new(), should_replay: false }
    }

    fn record(&mut self, (from, _, class): Lane, message: &Message) {
        let (after, envelope) = (self.since.elapsed(), &message.envelope);
        let is_request = matches!(envelope.body, Some(Body::Forward(_)));
        if (after < STARTUP_WINDOW || is_request) && may_outlive_process(envelope) {
            let after = after.min(STARTUP_WINDOW);
            self.messages.push((after, from, class, message.clone()));
        }
    }
}

impl State {
    fn below(&mut self, lane: Lane, bound: u64) -> u64 {
        let lane = Some(lane).filter(|_| self.has_stream_per_lane);
        let salt = |(from, to, class): Lane| {
            stable_hash([from.0, to.0, class as u64].map(u64::to_le_bytes).as_flattened())
        };
        let seeded = || SmallRng::seed_from_u64(self.seed ^ lane.map_or(0, salt));
        self.streams.entry(lane).or_insert_with(seeded).next_u64() % bound.max(1)
    }

    /// Uses no random number for a rate of zero, so that fault-free runs of a seed stay unchanged.
    fn chance(&mut self, lane: Lane, per_mille: u64) -> bool {
        per_mille > 0 && self.below(lane, 1_000) < per_mille
    }

    /// Whether `from` learns that `to` refuses connections.
    fn is_refused(&self, from: NodeId, to: NodeId) -> bool {
        self.refusing.contains(&to)
            && !self.blocked.contains(&(from, to))
            && !self.blocked.contains(&(to, from))
    }

    fn record_delay(&mut self, from: NodeId, to: NodeId, delay: Duration) {
        let longest = self.delays.entry((from, to)).or_default();
        *longest = delay.max(*longest);
    }

    /// Counts a message of a lane, and returns whether it is the one to drop.
    fn should_drop(&mut self, lane: &Lane) -> bool {
        match self.losses.get_mut(lane) {
            Some(0) => self.losses.remove(lane).is_some(),
            Some(passing) => {
                *passing -= 1;
                false
            }
            None => false,
        }
    }

    /// When the last byte of a message has left its sender, if the first may leave at `begin`. The busy lanes of a link
    /// get equal shares, as TCP connections do. Only the later messages of the other lanes pay for this one.
    fn transmit(&mut self, lane: Lane, begin: Instant, envelope: &Envelope) -> Instant {
        let Some(bytes_per_second) = self.bytes_per_second else { return begin };
        let nanos = envelope.encoded_len() as u64 * 1_000_000_000 / bytes_per_second;
        let begin = self.transmits_until.get(&lane).map_or(begin, |until| begin.max(*until));
        let (time, mut end) = (Duration::from_nanos(nanos), begin + Duration::from_nanos(nanos));
        for class in Class::ALL {
            if let Some(until) = self.transmits_until.get_mut(&(lane.0, lane.1, class)) {
                let overlap = until.saturating_duration_since(begin).min(time);
                *until += overlap;
                end += overlap;
            }
        }
        self.transmits_until.insert(lane, end);
        end
    }
}

/// A message in flight. A crash removes messages, so each timer identifies its message by number.
struct Sent {
    number: u64,
    message: Message,
}

/// An envelope, and the process that sent it.
#[derive(Clone)]
struct Message {
    incarnation: u64,
    envelope: Envelope,
}

impl Message {
    /// A rejection is dropped: these links have one process for each ID, so it concerns one that has ended.
    fn deliver(self, from: NodeId, handler: &dyn PeerHandler) {
        let _ = handler.receive(from, self.incarnation, vec![self.envelope]);
    }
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
        network.state.lock().seed = seed;
        network
    }

    /// The transport of one node.
    pub fn link(&self, node: NodeId) -> Arc<Link> {
        self.start_recording(node);
        self.state.lock().refusing.remove(&node);
        Arc::new(Link {
            node,
            network: self.clone(),
            handler: OnceLock::new(),
            incarnation: self.crashes(node),
        })
    }

    /// Crashes a node's process, as seen by its peers: messages in flight to and from it are lost,
    /// and its current link stops working. Call [`SimulatedNetwork::link`] for its next process.
    pub fn crash(&self, node: NodeId) {
        let mut state = self.state.lock();
        *state.crashes.entry(node).or_default() += 1;
        state.handlers.remove(&node);
        state.queues.retain(|(from, to, _), _| *from != node && *to != node);
        state.transmits_until.retain(|(from, to, _), _| *from != node && *to != node);
    }

    /// Makes the host of a crashed node reset and refuse connections until the node starts again. Peers
    /// that are not partitioned from it then get errors at once instead of timeouts.
    pub fn refuse_connections(&self, node: NodeId) {
        let mut state = self.state.lock();
        state.refusing.insert(node);
        let mut peers: Vec<NodeId> = state.handlers.keys().copied().collect();
        peers.retain(|peer| state.is_refused(*peer, node));
        drop(state);
        peers.sort_unstable();
        for peer in peers {
            self.break_connections(peer, node);
        }
    }

    /// Starts recording the messages that processes receive shortly after they start, for
    /// [`SimulatedNetwork::replay_startup`].
    pub fn record_startups(&self) {
        self.state.lock().records_startups = true;
    }

    /// Replays some of the messages that a node's process received after it started to its next
    /// process, at the same offsets from its start, followed by some of its later client requests. This
    /// simulates stale duplicates.
    pub fn replay_startup(&self, node: NodeId) {
        if let Some(startup_messages) = self.state.lock().startup_messages.get_mut(&node) {
            startup_messages.should_replay = true;
        }
    }

    /// Cancels the redelivery of all messages sent so far.
    pub fn cancel_redeliveries(&self) {
        let mut state = self.state.lock();
        state.startup_messages.clear();
        state.redelivery_epoch += 1;
    }

    /// Starts recording for a node's new process, and replays the previous one's messages if
    /// requested.
    fn start_recording(&self, node: NodeId) {
        let mut state = self.state.lock();
        if !state.records_startups {
            return;
        }
        let before = state.startup_messages.insert(node, StartupMessages::new());
        let mut replayed =
            before.filter(|it| it.should_replay).map_or(Vec::new(), |it| it.messages);
        replayed
            .retain(|(_, from, class, _)| state.chance((*from, node, *class), REPLAYED_PER_MILLE));
        drop(state);
        for (after, from, class, message) in replayed {
            self.redeliver_after((from, node, class), message, after);
        }
    }

    /// Schedules a redelivery of a message after `delay`.
    fn redeliver_after(&self, lane: Lane, message: Message, delay: Duration) {
        let network = self.clone();
        let redelivery_epoch = self.state.lock().redelivery_epoch;
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            let (from, to, _) = lane;
            let handler = {
                let mut state = network.state.lock();
                if state.redelivery_epoch != redelivery_epoch || state.blocked.contains(&(from, to))
                {
                    return;
                }
                state.delivered += 1;
                state.handlers.get(&to).and_then(Weak::upgrade)
            };
            network.notify_observer(lane, &message.envelope, DeliveryEvent::Redelivered);
            if let Some(handler) = handler {
                message.deliver(from, &*handler);
            }
        });
    }

    /// Decides whether a message is redelivered, and after what delay.
    fn redelivery_delay(&self, lane: Lane) -> Option<Duration> {
        let mut state = self.state.lock();
        let FaultRates { late_per_mille, late_max, .. } = state.fault_rates;
        let is_late = state.chance(lane, late_per_mille);
        is_late.then(|| Duration::from_micros(state.below(lane, late_max.as_micros() as u64)))
    }

    fn crashes(&self, node: NodeId) -> u64 {
        self.state.lock().crashes.get(&node).copied().unwrap_or(0)
    }

    /// Drops all messages from `from` to `to`, including those in flight.
    pub fn block(&self, from: NodeId, to: NodeId) {
        self.state.lock().blocked.insert((from, to));
    }

    /// Partitions two groups of nodes from each other, in both directions.
    pub fn partition(&self, left: &[NodeId], right: &[NodeId]) {
        for (a, b) in left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b))) {
            self.block(a, b);
            self.block(b, a);
        }
    }

    /// Heals all partitions.
    pub fn heal(&self) {
        self.state.lock().blocked.clear();
    }

    /// Pauses a node, as seen by its peers: its messages in both directions arrive after the pause.
    pub fn pause(&self, node: NodeId, time: Duration) {
        let until = Instant::now() + time;
        self.state.lock().paused_until.insert(node, until);
    }

    /// Adds a random delay of up to `max_delay` to each message that a node sends or receives. Zero
    /// removes the delay.
    pub fn slow_down(&self, node: NodeId, max_delay: Duration) {
        let mut state = self.state.lock();
        match max_delay.as_micros() as u64 {
            0 => state.slow.remove(&node),
            micros => state.slow.insert(node, micros),
        };
    }

    /// Reports to node `node` that its connections to `to` broke, which fails its pending calls.
    /// Messages in flight still arrive.
    pub fn break_connections(&self, node: NodeId, to: NodeId) {
        self.state.lock().record_delay(node, to, Duration::MAX);
        if let Some(handler) = self.handler(node) {
            handler.lost(to);
        }
    }

    /// Drops one message of a lane, after letting `passing` messages through.
    pub fn lose_after(&self, passing: u64, from: NodeId, to: NodeId, class: Class) {
        let mut state = self.state.lock();
        state.losses.insert((from, to, class), passing);
    }

    /// For `duration`, loses the messages to a node for which `is_lost` returns true.
    pub fn lose_matching(&self, to: NodeId, is_lost: MessageFilter, duration: Duration) {
        let loss = (is_lost, Instant::now() + duration);
        self.state.lock().selective_losses.insert(to, loss);
    }

    /// Whether a loss scheduled by [`SimulatedNetwork::lose_after`] is still pending.
    pub fn has_pending_loss(&self) -> bool {
        !self.state.lock().losses.is_empty()
    }

    /// Sets a one-way latency that is added to every message.
    pub fn set_base_latency(&self, base_latency: Duration) {
        self.state.lock().base_latency = base_latency;
    }

    /// Sets an additional one-way latency from one node to another.
    pub fn set_link_latency(&self, from: NodeId, to: NodeId, one_way: Duration) {
        self.state.lock().link_latencies.insert((from, to), one_way);
    }

    /// Gives each direction of each connection its own random stream, so that a message on one shifts no delay on
    /// another.
    pub fn separate_streams(&self) {
        self.state.lock().has_stream_per_lane = true;
    }

    /// Limits the bandwidth of each direction of each link. Zero removes the limit.
    pub fn set_bandwidth(&self, bytes_per_second: u64) {
        self.state.lock().bytes_per_second = NonZeroU64::new(bytes_per_second);
    }

    /// Sets the fault rates of all links.
    pub fn set_fault_rates(&self, fault_rates: FaultRates) {
        self.state.lock().fault_rates = fault_rates;
    }

    /// Installs an observer for all messages from now on.
    pub fn watch(
        &self,
        observer: impl Fn(NodeId, NodeId, Class, &Envelope, DeliveryEvent) + Send + Sync + 'static,
    ) {
        self.state.lock().watcher = Some(Arc::new(observer));
    }

    fn notify_observer(&self, (from, to, class): Lane, envelope: &Envelope, event: DeliveryEvent) {
        let watcher = self.state.lock().watcher.clone();
        if let Some(observer) = watcher {
            observer(from, to, class, envelope, event);
        }
    }

    /// The running process of a node.
    pub(super) fn handler(&self, node: NodeId) -> Option<Arc<dyn PeerHandler>> {
        self.state.lock().handlers.get(&node)?.upgrade()
    }

    /// Whether any node has looked for a peer at this address.
    pub fn was_dialled(&self, address: &str) -> bool {
        self.state.lock().dialled.contains(address)
    }

    /// The longest delay of a message on each link since the last call. A lost message, or a broken connection,
    /// counts as [`Duration::MAX`].
    pub fn take_delays(&self) -> BTreeMap<(NodeId, NodeId), Duration> {
        std::mem::take(&mut self.state.lock().delays)
    }

    /// Messages delivered so far.
    pub fn delivered(&self) -> u64 {
        self.state.lock().delivered
    }

    /// When a message sent now arrives: delayed, but not before the one sent before it.
    fn schedule(&self, lane: Lane, message: Message) -> Option<(Instant, u64)> {
        let (mut state, (from, to, _)) = (self.state.lock(), lane);
        if state.blocked.contains(&(from, to)) || state.should_drop(&lane) {
            return None;
        }
        if let Some((is_lost, until)) = state.selective_losses.get(&to)
            && Instant::now() < *until
            && message.envelope.body.as_ref().is_some_and(is_lost)
        {
            return None;
        }
        let fault_rates = state.fault_rates;
        if state.chance(lane, fault_rates.lost_per_mille) {
            return None;
        }
        state.last_number += 1;
        let number = state.last_number;
        let span = DELAY_MAX_MICROSECONDS - DELAY_MIN_MICROSECONDS;
        let mut extra = state.below(lane, span);
        if state.chance(lane, fault_rates.slow_per_mille) {
            extra += state.below(lane, fault_rates.slow_max_micros);
        }
        for node in [from, to] {
            if let Some(max_delay) = state.slow.get(&node).copied() {
                extra += state.below(lane, max_delay);
            }
        }
        let paused = [from, to].map(|node| state.paused_until.get(&node).copied());
        let begin = paused.into_iter().flatten().fold(Instant::now(), Instant::max);
        if begin - Instant::now() > PAUSED_BUFFER_TIME {
            return None;
        }
        let begin = state.transmit(lane, begin, &message.envelope);
        state.queues.entry(lane).or_default().push_back(Sent { number, message });
        let delay = Duration::from_micros(DELAY_MIN_MICROSECONDS + extra);
        let link_latency = state.link_latencies.get(&(from, to)).copied().unwrap_or_default();
        let arrival = begin + state.base_latency + link_latency + delay;
        let busy = state.busy_until.entry(lane).or_insert(arrival);
        *busy = (*busy).max(arrival);
        Some((*busy, number))
    }

    fn should_duplicate(&self, lane: Lane) -> bool {
        let mut state = self.state.lock();
        let per_mille = state.fault_rates.duplicated_per_mille;
        state.chance(lane, per_mille)
    }

    fn dispatch(&self, lane: Lane, message: Message) {
        let watched = self.state.lock().watcher.is_some();
        let observed = watched.then(|| message.envelope.clone());
        let (from, to, class) = lane;
        let scheduled = self.schedule(lane, message);
        let delay = scheduled.map_or(Duration::MAX, |(arrival, _)| arrival - Instant::now());
        self.state.lock().record_delay(from, to, delay);
        if let Some(envelope) = observed {
            let event = scheduled.map_or(DeliveryEvent::Lost, |_| DeliveryEvent::Sent);
            self.notify_observer(lane, &envelope, event);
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
        let Some(Sent { message, .. }) = due else {
            return;
        };
        if state.blocked.contains(&(from, to)) {
            return state.record_delay(from, to, Duration::MAX);
        }
        state.delivered += 1;
        let handler = state.handlers.get(&to).and_then(Weak::upgrade);
        // Record only delivered messages, so that a lost message never arrives after later ones.
        if let Some(startup_messages) =
            state.startup_messages.get_mut(&to).filter(|_| handler.is_some())
        {
            startup_messages.record((from, to, class), &message);
        }
        drop(state);
        self.notify_observer((from, to, class), &message.envelope, DeliveryEvent::Delivered);
        let Some(handler) = handler else { return };
        if let Some(delay) = self.redelivery_delay((from, to, class))
            && may_be_duplicated(&message.envelope)
        {
            self.redeliver_after((from, to, class), message.clone(), delay);
        }
        message.deliver(from, &*handler);
    }
}

/// One node's transport on a simulated network.
#[derive(Debug)]
pub struct Link {
    node: NodeId,
    network: SimulatedNetwork,
    handler: OnceLock<Weak<dyn PeerHandler>>,
    incarnation: u64,
}

impl PeerTransport for Link {
    fn start(&self, handler: Weak<dyn PeerHandler>) {
        self.network.state.lock().handlers.insert(self.node, handler.clone());
        // A second start keeps the first handler.
        let _ = self.handler.set(handler);
    }

    fn set_fallback(&self, _: NodeId, _: &str) {}

    fn set_peer(&self, _id: NodeId, address: &str) {
        if !address.is_empty() {
            self.network.state.lock().dialled.insert(address.to_owned());
        }
    }

    fn send(&self, to: NodeId, class: Class, envelope: Envelope) -> Result<(), SendError> {
        // Partitions are silent: the sender gets no error.
        let from = self.node;
        if self.incarnation != self.network.crashes(from) {
            return Ok(());
        }
        if self.network.state.lock().is_refused(from, to) {
            return Err(SendError::NotConnected);
        }
        let doubles =
            self.network.should_duplicate((from, to, class)) && may_be_duplicated(&envelope);
        let again = doubles.then(|| envelope.clone());
        let incarnation =
            self.handler.get().and_then(Weak::upgrade).map_or(0, |it| it.incarnation());
        for envelope in std::iter::once(envelope).chain(again) {
            self.network.dispatch((from, to, class), Message { incarnation, envelope });
        }
        Ok(())
    }

    fn connected(&self, to: NodeId) -> bool {
        !self.network.state.lock().blocked.contains(&(self.node, to))
    }
}
