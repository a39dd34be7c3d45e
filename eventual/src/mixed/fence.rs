//! Fences: collect a key's state from a majority of the range's primaries and commit it to the Raft log. A
//! strong read that starts afterwards sees every write that a majority of primaries had acknowledged before.
//!
//! Fences of one range share rounds, as linearizable reads do. A fence that arrives during a round waits for
//! the next one, because the running round may have collected before a write that the fence must see. A round
//! sends each primary one request for all its keys, and receives only the keys that have overlay rows; states
//! that are new to the log are committed together. A key whose state does not fit the shared round gets
//! rounds of its own, so that it delays no other key.
//!
//! Not here: the log (`seam::CommittedState`), and finding its leader (`propose`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use quorate_proto::internal::{
    Collect, Collected, KeyState as WireState, eventual_request::Request,
    eventual_response::Response,
};
use quorate_types::causal::{Actor, Dots, KeyState};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{RangeId, boxed_future};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::error::EventualError;
use crate::mixed::propose::{Unmet, differs};
use crate::node::{EventualNode, Inner};
use crate::replica::Replica;
use crate::seam::Proposal;

/// A round continues without a primary that has not responded within this time.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of a shared round, because other fences queue up after it.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// Fences in one round; the others wait for the next.
const FENCES_PER_ROUND_MAX: usize = 1_024;
/// A peer's request for at most this many keys is served inline, without spawning a task.
pub(crate) const COLLECT_AT_ONCE_KEYS_MAX: usize = 64;
/// Most bytes of states that one primary contributes to a shared round.
const SHARED_MAX_BYTES: u64 = 4 << 20;

/// Whether a round found anything for the log; `None`: it left out the key as too large.
type Outcome = Result<Option<bool>, EventualError>;

/// Which fences share rounds.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct LaneName {
    range: RangeId,
    /// The only key of the lane; `None` for the lane that all keys of the range try first.
    large_key: Option<Bytes>,
}

struct Fence {
    key: Bytes,
    deadline: Instant,
    told: oneshot::Sender<Outcome>,
}

/// The fences of one lane that wait for a round.
#[derive(Default)]
struct Lane {
    waiting: Vec<Fence>,
    is_running: bool,
}

/// Waiting fences, by lane. A lane exists while a round is in flight.
#[derive(Default)]
pub(crate) struct Fences(Mutex<BTreeMap<LaneName, Lane>>);

impl Fences {
    /// Queues a fence. Returns true if the lane was idle, in which case the caller must run its rounds.
    fn join(&self, name: &LaneName, fence: Fence) -> bool {
        let mut lanes = self.0.lock();
        let lane = lanes.entry(name.clone()).or_default();
        lane.waiting.push(fence);
        !std::mem::replace(&mut lane.is_running, true)
    }

    /// Closes the lane if no fence waits, and returns whether it is closed.
    fn close(&self, name: &LaneName) -> bool {
        let mut lanes = self.0.lock();
        if lanes.get(name).is_some_and(|lane| lane.waiting.is_empty()) {
            lanes.remove(name);
        }
        !lanes.contains_key(name)
    }

    /// Takes the fences of the next round. If none waits, closes the lane and returns `None`.
    fn next(&self, name: &LaneName) -> Option<Vec<Fence>> {
        let mut lanes = self.0.lock();
        let lane = lanes.get_mut(name)?;
        if lane.waiting.is_empty() {
            lanes.remove(name);
            return None;
        }
        let taken = lane.waiting.len().min(FENCES_PER_ROUND_MAX);
        Some(lane.waiting.drain(..taken).collect())
    }
}

/// A guard that spawns a task for the remaining rounds when the first round finishes or is cancelled.
struct Rest {
    inner: Arc<Inner>,
    lane: LaneName,
}

impl Drop for Rest {
    fn drop(&mut self) {
        if self.inner.fences.close(&self.lane) {
            return;
        }
        let (inner, lane) = (self.inner.clone(), self.lane.clone());
        // Without a runtime, no fence is waiting any more.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { while !inner.run_fences_once(&lane).await {} });
        }
    }
}

/// The joined states that primaries returned for a round's keys.
#[derive(Default)]
struct Shown {
    states: BTreeMap<Bytes, KeyState>,
    /// Keys whose state some primary has left out as too large.
    omitted: BTreeSet<Bytes>,
}

impl Shown {
    fn join(&mut self, other: Shown) {
        for (key, state) in other.states {
            self.states.entry(key).or_default().join(&state);
        }
        self.omitted.extend(other.omitted);
    }
}

impl EventualNode {
    /// Commits a key's state from a majority of primaries to the range's log. Returns whether the round found
    /// anything new for the log, for this key or another.
    ///
    /// # Errors
    /// [`EventualError`] if no majority responds, or the log does not commit in time. A late commit is
    /// harmless.
    #[boxed_future]
    pub async fn fence(
        &self,
        range: RangeId,
        key: &Bytes,
        deadline: Instant,
    ) -> Result<bool, EventualError> {
        let mut lane = LaneName {
            range,
            large_key: None,
        };
        loop {
            match self.inner.join_fences(&lane, key, deadline).await {
                // The round timed out to unblock later fences: retry.
                Err(EventualError::NotCommitted { .. }) if Instant::now() < deadline => {}
                Err(error) => return Err(error),
                Ok(Some(found)) => return Ok(found),
                Ok(None) => lane.large_key = Some(key.clone()),
            }
        }
    }
}

impl Inner {
    /// Waits for the next round.
    async fn join_fences(
        self: &Arc<Self>,
        lane: &LaneName,
        key: &Bytes,
        deadline: Instant,
    ) -> Outcome {
        let (told, outcome) = oneshot::channel();
        let fence = Fence {
            key: key.clone(),
            deadline,
            told,
        };
        if self.fences.join(lane, fence) {
            // Run the first round inline to save a task wakeup. The guard takes over if this future is
            // dropped, and serves the fences that have arrived since.
            let rest = Rest {
                inner: self.clone(),
                lane: lane.clone(),
            };
            let _ = tokio::time::timeout_at(deadline, self.run_fences_once(lane)).await;
            drop(rest);
        }
        match tokio::time::timeout_at(deadline, outcome).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) | Err(_) => Err(EventualError::NotCommitted {
                range: lane.range,
                why: "the fence timed out".to_owned(),
            }),
        }
    }

    /// Runs the next round, if any fence waits. Returns whether the lane is closed.
    async fn run_fences_once(&self, lane: &LaneName) -> bool {
        let Some(mut fences) = self.fences.next(lane) else {
            return true;
        };
        // Skip fences that have timed out.
        fences.retain(|fence| !fence.told.is_closed());
        let Some(deadline) = fences.iter().map(|fence| fence.deadline).max() else {
            return false;
        };
        let (deadline, max_bytes) = match lane.large_key {
            None => (
                deadline.min(Instant::now() + ROUND_TIMEOUT),
                SHARED_MAX_BYTES,
            ),
            Some(_) => (deadline, 0),
        };
        let keys: BTreeSet<Bytes> = fences.iter().map(|fence| fence.key.clone()).collect();
        let collect = Collect {
            keys: keys.into_iter().collect(),
            states_max_bytes: max_bytes,
        };
        let outcome = match self.collect(lane.range, &collect, deadline).await {
            Ok(Shown {
                mut states,
                omitted,
            }) => {
                states.retain(|key, _| !omitted.contains(key));
                for fence in fences.extract_if(.., |fence| omitted.contains(&fence.key)) {
                    let _ = fence.told.send(Ok(None));
                }
                self.commit_fence(lane.range, states, deadline)
                    .await
                    .map(Some)
            }
            Err(error) => Err(error),
        };
        for fence in fences {
            let _ = fence.told.send(outcome.clone());
        }
        false
    }

    /// Commits the collected states that are new to the log. Returns whether there were any.
    async fn commit_fence(
        &self,
        range: RangeId,
        shown: BTreeMap<Bytes, KeyState>,
        deadline: Instant,
    ) -> Result<bool, EventualError> {
        let mut items = Vec::new();
        for (key, state) in shown {
            let committed = self.committed_state.committed(range, &key)?;
            if committed.is_none_or(|(committed, _)| is_news(&state, &committed)) {
                items.push((key, state.encode()));
            }
        }
        let found = !items.is_empty();
        metrics::counter!("quorate_fences_absorbed_total").increment(items.len() as u64);
        for items in self.entries_of(range, items)? {
            let proposal = Proposal::Absorb { items, base: None };
            match self.decide(range, &proposal, deadline).await {
                Ok(_) => {}
                Err(Unmet::NoMajority | Unmet::NotInTime) => {
                    return Err(EventualError::NotCommitted {
                        range,
                        why: "no majority committed the fence in time".to_owned(),
                    });
                }
            }
        }
        Ok(found)
    }

    /// Collects the states of these keys from a majority of primaries. A primary skips keys without an
    /// overlay row, because the log has committed everything that it knows about them.
    async fn collect(
        &self,
        range: RangeId,
        collect: &Collect,
        deadline: Instant,
    ) -> Result<Shown, EventualError> {
        let place = self.place(range)?;
        let primaries = &place.holders.primaries;
        let wanted = if is_planted(Bug::FenceOfOne) {
            1
        } else {
            primaries.len() / 2 + 1
        };
        let (mut shown, mut told) = (Shown::default(), 0);
        let mut asked = FuturesUnordered::new();
        for node in primaries.iter().filter(|node| **node != self.node) {
            let request = Request::Collect(collect.clone());
            let answer = self.ask(*node, range, request, COLLECT_TIMEOUT);
            asked.push(async move { (*node, answer.await) });
        }
        if primaries.contains(&self.node) {
            let replica = self.replica(range)?;
            match shown_of(&replica, collect) {
                Ok(states) => {
                    shown.join(states);
                    told += 1;
                }
                Err(error) => tracing::debug!(%range, %error, "fence skips this replica"),
            }
        }
        while told < wanted {
            let next = tokio::time::timeout_at(deadline, asked.next()).await;
            let Ok(Some((node, answer))) = next else {
                break;
            };
            match answer.map_err(EventualError::from).and_then(states_of) {
                Ok(states) => {
                    shown.join(states);
                    told += 1;
                }
                Err(error) => tracing::debug!(%range, %node, %error, "fence skips a replica"),
            }
        }
        if told < wanted {
            return Err(EventualError::TooFewAnswers {
                range,
                wanted,
                answered: told,
            });
        }
        Ok(shown)
    }

    /// Serves the collect request of another node's fence.
    pub(crate) fn collect_here(
        &self,
        range: RangeId,
        collect: &Collect,
    ) -> Result<Response, EventualError> {
        let primary = self.place(range)?.holders.is_primary(self.node);
        let shown = if primary {
            shown_of(&*self.replica(range)?, collect)?
        } else {
            Shown::default()
        };
        let states = shown.states.into_iter().map(|(key, state)| WireState {
            key,
            state: state.encode(),
        });
        Ok(Response::Collected(Collected {
            primary,
            states: states.collect(),
            omitted: shown.omitted.into_iter().collect(),
        }))
    }
}

/// The states of the requested keys that have overlay rows on this primary.
fn shown_of(replica: &Replica, collect: &Collect) -> Result<Shown, EventualError> {
    replica.check_filled()?;
    let (mut shown, mut total_bytes) = (Shown::default(), 0);
    if !replica.may_have_rows() {
        return Ok(shown);
    }
    for key in &collect.keys {
        if !replica.has_row(key)? {
            continue;
        }
        let state = replica.fetch(key)?;
        let bytes: u64 = state.live().map(|(_, it)| it.payload.len() as u64).sum();
        if collect.states_max_bytes > 0 && total_bytes + bytes > collect.states_max_bytes {
            shown.omitted.insert(key.clone());
        } else {
            total_bytes += bytes;
            shown.states.insert(key.clone(), state);
        }
    }
    Ok(shown)
}

fn states_of(answer: Response) -> Result<Shown, EventualError> {
    let Response::Collected(collected) = answer else {
        return Err(EventualError::Peer("unexpected response type".to_owned()));
    };
    if !collected.primary {
        return Err(EventualError::Peer(
            "the node is no longer a primary".to_owned(),
        ));
    }
    let states = collected.states.into_iter();
    let states = states.map(|known| Ok((known.key, KeyState::decode(&known.state)?)));
    Ok(Shown {
        states: states.collect::<Result<_, EventualError>>()?,
        omitted: collected.omitted.into_iter().collect(),
    })
}

/// Whether a view has tentative writes of the key that the log does not know.
fn is_news(view: &KeyState, committed: &KeyState) -> bool {
    let tentative = view.context().actors();
    let tentative: Dots = tentative.filter(|(actor, _)| *actor != Actor::LOG).fold(
        Dots::new(),
        |mut all, (actor, counters)| {
            all.insert_all(actor, counters);
            all
        },
    );
    differs(view, committed) || !tentative.is_within(committed.context())
}
