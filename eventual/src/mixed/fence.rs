//! Fences: collect a key's state from a majority of the range's primaries and commit it to the Raft log. A
//! strong read that starts afterwards sees every write that a majority of primaries had acknowledged before.
//!
//! Fences of one range share rounds, as linearizable reads do. A fence that arrives during a round waits for
//! the next one, because the running round may have collected before a write that the fence must see. A round
//! sends each primary one request for all its keys, and receives only the keys that have overlay rows; states
//! that are new to the log are committed together. A key whose state does not fit the shared round gets
//! rounds of its own, so that it delays no other key.
//!
//! Not here: the log (`dependencies::CommittedState`), and finding its leader (`propose`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_proto::internal::{
    Collect, Collected, KeyState as WireState, eventual_request::Request,
    eventual_response::Response,
};
use quorate_types::batches::Batch;
use quorate_types::causal::KeyState;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{RangeId, probe};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::error::{EventualError, unexpected};
use crate::host::Host;
use crate::mixed::RaftLogs;
use crate::registry::Replicas;
use crate::replica::Replica;
use crate::timing::RESPONSE_OVERDUE;
use crate::transport::Transport;

/// Timeout of a shared round, because other fences queue up after it.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// Fences in one round; the others wait for the next.
const FENCES_PER_ROUND_MAX: usize = 1_024;
/// A peer's request for at most this many keys is served inline, without spawning a task.
pub(crate) const COLLECT_INLINE_KEYS_MAX: usize = 64;
/// Most bytes of states that one primary contributes to a shared round.
const SHARED_MAX_BYTES: u64 = 4 << 20;

/// Whether a round found anything for the log; `None`: it left out the key as too large, or its primaries as too slow.
type Outcome = Result<Option<bool>, EventualError>;

/// Which fences share rounds.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct LaneKey {
    range: RangeId,
    /// The only key of the lane; `None` for the lane that all keys of the range try first.
    own_key: Option<Bytes>,
}

struct Fence {
    key: Bytes,
    deadline: Instant,
    result_sender: oneshot::Sender<Outcome>,
}

/// Waiting fences, by lane. A lane exists while a round is in flight.
#[derive(Default)]
struct Lanes(Mutex<BTreeMap<LaneKey, Vec<Fence>>>);

impl Lanes {
    /// Queues a fence. Returns true if the lane was idle, in which case the caller must run its rounds.
    fn enqueue(&self, lane_key: &LaneKey, fence: Fence) -> bool {
        let mut lanes = self.0.lock();
        let is_idle = !lanes.contains_key(lane_key);
        lanes.entry(lane_key.clone()).or_default().push(fence);
        is_idle
    }

    /// Closes the lane if no fence waits, and returns whether it is closed.
    fn close(&self, lane_key: &LaneKey) -> bool {
        let mut lanes = self.0.lock();
        if lanes.get(lane_key).is_some_and(Vec::is_empty) {
            lanes.remove(lane_key);
        }
        !lanes.contains_key(lane_key)
    }

    /// Takes the fences of the next round. If none waits, closes the lane and returns `None`.
    fn next(&self, lane_key: &LaneKey) -> Option<Vec<Fence>> {
        let mut lanes = self.0.lock();
        let lane = lanes.get_mut(lane_key)?;
        if lane.is_empty() {
            lanes.remove(lane_key);
            return None;
        }
        let taken = lane.len().min(Batch::Replication.size(FENCES_PER_ROUND_MAX));
        Some(lane.drain(..taken).collect())
    }
}

/// A guard that spawns a task for the remaining rounds when the first round finishes or is cancelled.
struct RoundGuard {
    fences: Arc<Fences>,
    lane: LaneKey,
}

impl Drop for RoundGuard {
    fn drop(&mut self) {
        if self.fences.lanes.close(&self.lane) {
            return;
        }
        let (fences, lane) = (self.fences.clone(), self.lane.clone());
        // Without a runtime, no fence is waiting any more.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { while !fences.run_fence_round(&lane).await {} });
        }
    }
}

/// The joined states that primaries returned for a round's keys.
#[derive(Default)]
struct CollectedStates {
    states: BTreeMap<Bytes, KeyState>,
    /// Keys whose state some primary has left out as too large.
    omitted: BTreeSet<Bytes>,
}

impl CollectedStates {
    fn join(&mut self, other: CollectedStates) {
        for (key, state) in other.states {
            self.states.entry(key).or_default().join(&state);
        }
        self.omitted.extend(other.omitted);
    }
}

/// Runs this node's fences, and serves those of its peers.
pub(crate) struct Fences {
    host: Arc<Host>,
    transport: Arc<Transport>,
    replicas: Arc<Replicas>,
    logs: Arc<RaftLogs>,
    lanes: Lanes,
}

impl Fences {
    pub(crate) fn new(replicas: Arc<Replicas>, logs: Arc<RaftLogs>) -> Fences {
        let (host, transport) = (logs.host.clone(), logs.transport.clone());
        Fences { host, transport, replicas, logs, lanes: Lanes::default() }
    }

    /// Commits a key's state from a majority of primaries to the range's log. Returns whether the round found
    /// anything new for the log, for this key or another.
    ///
    /// # Errors
    /// [`EventualError`] if no majority responds, or the log does not commit in time. A late commit is
    /// harmless.
    pub(crate) async fn fence(
        self: &Arc<Self>,
        range: RangeId,
        key: &Bytes,
        deadline: Instant,
    ) -> Result<bool, EventualError> {
        let mut lane = LaneKey { range, own_key: None };
        let started = Instant::now();
        loop {
            match self.wait_for_round(&lane, key, deadline).await {
                // The round timed out to unblock later fences: retry.
                Err(EventualError::NotCommitted { .. }) if Instant::now() < deadline => {}
                Err(EventualError::TooFewResponses { .. })
                    if self.replicas.await_takeover(range, started, deadline, false).await => {}
                Err(error) => return Err(error),
                Ok(Some(found)) => return Ok(found),
                Ok(None) => lane.own_key = Some(key.clone()),
            }
        }
    }

    /// Waits for the next round.
    async fn wait_for_round(
        self: &Arc<Self>,
        lane: &LaneKey,
        key: &Bytes,
        deadline: Instant,
    ) -> Outcome {
        let (result_sender, outcome) = oneshot::channel();
        let fence = Fence { key: key.clone(), deadline, result_sender };
        if self.lanes.enqueue(lane, fence) {
            // Run the first round inline to save a task wakeup. The guard takes over if this future is
            // dropped, and serves the fences that have arrived since.
            let guard = RoundGuard { fences: self.clone(), lane: lane.clone() };
            let _ = tokio::time::timeout_at(deadline, self.run_fence_round(lane)).await;
            drop(guard);
        }
        match tokio::time::timeout_at(deadline, outcome).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) | Err(_) => Err(EventualError::NotCommitted {
                range: lane.range,
                reason: "the fence timed out".to_owned(),
            }),
        }
    }

    /// Runs the next round, if any fence waits. Returns whether the lane is closed.
    async fn run_fence_round(&self, lane: &LaneKey) -> bool {
        let Some(mut fences) = self.lanes.next(lane) else {
            return true;
        };
        // Skip fences that have timed out.
        fences.retain(|fence| !fence.result_sender.is_closed());
        let Some(deadline) = fences.iter().map(|fence| fence.deadline).max() else {
            return false;
        };
        let (deadline, max_bytes) = match lane.own_key {
            None => (deadline.min(Instant::now() + ROUND_TIMEOUT), SHARED_MAX_BYTES),
            Some(_) => (deadline, 0),
        };
        let keys: BTreeSet<Bytes> = fences.iter().map(|fence| fence.key.clone()).collect();
        let collect = Collect { keys: keys.into_iter().collect(), states_max_bytes: max_bytes };
        let overdue = Instant::now() + RESPONSE_OVERDUE;
        let until = if lane.own_key.is_none() { deadline.min(overdue) } else { deadline };
        let outcome = match self.collect(lane.range, &collect, until).await {
            // Each key waits for slow primaries in its own rounds, until its deadline.
            Err(EventualError::TooFewResponses { .. })
                if lane.own_key.is_none()
                    && Instant::now() >= overdue
                    && self
                        .host
                        .placement(lane.range)
                        .is_ok_and(|it| self.host.has_majority(&it)) =>
            {
                Ok(None)
            }
            Ok(CollectedStates { mut states, omitted }) => {
                states.retain(|key, _| !omitted.contains(key));
                for fence in fences.extract_if(.., |fence| omitted.contains(&fence.key)) {
                    let _ = fence.result_sender.send(Ok(None));
                }
                self.logs.commit_fence(lane.range, states, deadline).await.map(Some)
            }
            Err(error) => Err(error),
        };
        for fence in fences {
            let _ = fence.result_sender.send(outcome.clone());
        }
        false
    }

    /// Collects the states of these keys from a majority of primaries. A primary skips keys without an
    /// overlay row, because the log has committed everything that it knows about them.
    async fn collect(
        &self,
        range: RangeId,
        collect: &Collect,
        deadline: Instant,
    ) -> Result<CollectedStates, EventualError> {
        let placement = self.host.placement(range)?;
        let primaries = &placement.holders.primaries;
        let required = if is_planted(Bug::FenceOfOne) { 1 } else { placement.majority() };
        let (mut collected_states, mut responded) = (CollectedStates::default(), 0);
        let mut pending = FuturesUnordered::new();
        for node in primaries.iter().filter(|node| **node != self.host.node) {
            let request = Request::Collect(collect.clone());
            let response = self.transport.call_for_client(*node, range, request, || true);
            pending.push(async move { (*node, response.await) });
        }
        if primaries.contains(&self.host.node) {
            let replica = self.replicas.get(range)?;
            match collect_local(&replica, collect) {
                Ok(states) => {
                    collected_states.join(states);
                    responded += 1;
                }
                Err(error) => tracing::debug!(%range, %error, "fence skips this replica"),
            }
        }
        while responded < required {
            let next = tokio::time::timeout_at(deadline, pending.next()).await;
            let Ok(Some((node, response))) = next else {
                break;
            };
            match response.map_err(EventualError::from).and_then(decode_collected) {
                Ok(states) => {
                    collected_states.join(states);
                    responded += 1;
                }
                Err(error) => tracing::debug!(%range, %node, %error, "fence skips a replica"),
            }
        }
        if responded < required {
            probe!("absorption: fence without a majority");
            return Err(EventualError::TooFewResponses { range, required, responded });
        }
        Ok(collected_states)
    }

    /// Serves the collect request of another node's fence.
    pub(crate) fn handle_collect(
        &self,
        range: RangeId,
        collect: &Collect,
    ) -> Result<Response, EventualError> {
        let primary = self.host.placement(range)?.holders.is_primary(self.host.node);
        let collected_states = if primary {
            collect_local(&*self.replicas.get(range)?, collect)?
        } else {
            CollectedStates::default()
        };
        let states = collected_states
            .states
            .into_iter()
            .map(|(key, state)| WireState { key, state: state.encode() });
        Ok(Response::Collected(Collected {
            primary,
            states: states.collect(),
            omitted: collected_states.omitted.into_iter().collect(),
        }))
    }
}

/// The states of the requested keys that have overlay rows on this primary.
fn collect_local(replica: &Replica, collect: &Collect) -> Result<CollectedStates, EventualError> {
    replica.check_filled()?;
    let (mut collected_states, mut total_bytes) = (CollectedStates::default(), 0);
    if !replica.may_have_rows() {
        return Ok(collected_states);
    }
    for key in &collect.keys {
        if !replica.has_row(key)? {
            continue;
        }
        let state = replica.fetch(key)?;
        let bytes: u64 = state.live().map(|(_, it)| it.payload.len() as u64).sum();
        if collect.states_max_bytes > 0 && total_bytes + bytes > collect.states_max_bytes {
            collected_states.omitted.insert(key.clone());
        } else {
            total_bytes += bytes;
            collected_states.states.insert(key.clone(), state);
        }
    }
    Ok(collected_states)
}

fn decode_collected(response: Response) -> Result<CollectedStates, EventualError> {
    let Response::Collected(collected) = response else {
        return Err(unexpected());
    };
    if !collected.primary {
        return Err(EventualError::Peer("the node is no longer a primary".to_owned()));
    }
    let states = collected.states.into_iter();
    let states = states.map(|known| Ok((known.key, KeyState::decode(&known.state)?)));
    Ok(CollectedStates {
        states: states.collect::<Result<_, EventualError>>()?,
        omitted: collected.omitted.into_iter().collect(),
    })
}
