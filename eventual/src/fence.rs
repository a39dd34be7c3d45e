//! Fences: what a majority of a range's primaries shows of a key is brought into the range's log,
//! so that a read of the log that starts afterwards sees every write that a majority of primaries
//! had acknowledged before.
//!
//! Fences of one range share rounds, as linearizable reads do: one that comes while a round is
//! under way waits for the next, since the round may have asked before a write that the fence must
//! not miss. A round asks each primary once for all its keys, and hears of those alone of which
//! there is something; what is news to the log goes there in one entry. A key whose state
//! does not fit the shared round gets rounds of its own, so that it delays no other key.
//!
//! Not here: the log (`seam::Decisions`), and who leads it (`propose`).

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
use quorate_types::RangeId;
use quorate_types::causal::{Actor, Dots, KeyState};
use quorate_types::planted::{Bug, is_planted};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::error::EventualError;
use crate::node::{EventualNode, Inner};
use crate::propose::{Unmet, differs};
use crate::replica::Replica;
use crate::seam::Proposal;

/// A primary that has not told a round what it shows after this is left out.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A round that is not done by then is given up: others wait behind it.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// Fences in one round; the others wait for the next.
const FENCES_PER_ROUND_MAX: usize = 1_024;
/// Keys that a peer is told of at once, before anything else that it asks.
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

/// Fences of one range that wait for a round.
#[derive(Default)]
struct Lane {
    waiting: Vec<Fence>,
    is_running: bool,
}

/// Fences that wait, by range. A lane is there while a round is under way.
#[derive(Default)]
pub(crate) struct Fences(Mutex<BTreeMap<LaneName, Lane>>);

impl Fences {
    /// Returns whether nobody runs rounds of the range yet: the caller is to.
    fn join(&self, name: &LaneName, fence: Fence) -> bool {
        let mut lanes = self.0.lock();
        let lane = lanes.entry(name.clone()).or_default();
        lane.waiting.push(fence);
        !std::mem::replace(&mut lane.is_running, true)
    }

    /// Closes the lane if no fence waits, and says whether it is closed.
    fn close(&self, name: &LaneName) -> bool {
        let mut lanes = self.0.lock();
        if lanes.get(name).is_some_and(|lane| lane.waiting.is_empty()) {
            lanes.remove(name);
        }
        !lanes.contains_key(name)
    }

    /// The fences of the next round; `None`: none waits, and the lane is closed.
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

/// Rounds that are left to run when whoever ran the first one is done, or was dropped.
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
        // Without a runtime nobody waits any more.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { while !inner.run_fences_once(&lane).await {} });
        }
    }
}

/// What primaries have told a round of its keys, joined.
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
    /// Brings into a range's log what a majority of primaries shows of a key. Returns whether the
    /// round that did so found anything for the log, of this key or of another one.
    ///
    /// # Errors
    /// [`EventualError`] where no majority answers, or the log does not decide in time; what it
    /// absorbs late is no harm.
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
                // The round was given up for those behind it.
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
            // The first round here: a task would only have to be waked. If this is dropped
            // meanwhile, and for what came since, the guard sees to it.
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
                why: "a fence was not done in time".to_owned(),
            }),
        }
    }

    /// The next round, if any fence waits. Returns whether the lane is closed.
    async fn run_fences_once(&self, lane: &LaneName) -> bool {
        let Some(mut fences) = self.fences.next(lane) else {
            return true;
        };
        // Who ran out of time does not wait any more.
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

    /// Brings what a majority shows of some keys to the log. Returns whether there was anything.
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

    /// What a majority of primaries shows of these keys that the logs on their disks may not know.
    /// What those know that do not speak of a key, the log has committed.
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
                Err(error) => tracing::debug!(%range, %error, "a fence goes on without this node"),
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
                Err(error) => tracing::debug!(%range, %node, %error, "a fence goes on without"),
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

    /// Tells a fence of another node what is shown here.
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

/// What a primary shows of those keys that its log's state on the disk may not know.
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
        return Err(EventualError::Peer("an answer of another kind".to_owned()));
    };
    if !collected.primary {
        return Err(EventualError::Peer("no primary any more".to_owned()));
    }
    let states = collected.states.into_iter();
    let states = states.map(|known| Ok((known.key, KeyState::decode(&known.state)?)));
    Ok(Shown {
        states: states.collect::<Result<_, EventualError>>()?,
        omitted: collected.omitted.into_iter().collect(),
    })
}

/// Whether a view knows anything of the key's tentative writes that the log does not.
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
