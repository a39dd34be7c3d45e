//! Bidirectional links, for keyspaces with an eventual store. Each key that changed in either cluster or
//! differs between them is read from both, and `pairs` computes the changes that each side applies.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{try_join, try_join_all};
use futures::{StreamExt, stream};
use quorate_gateway::request::key::keyspace;
use quorate_proto::v1::link_step_request::{Read, Step, Write};
use quorate_proto::v1::link_step_response::Written;
use quorate_proto::v1::{self, linked_key};
use quorate_types::causal::KeyState;
use quorate_types::{encode_key, position_of};
use tokio::time::Instant;

use super::pairs::{Change, Key, Pair, Plan, dot_from_wire, dot_to_wire};
use super::side::{Side, Sides, next_update};
use super::state::{LinkState, StoredKey};
use super::{LinkError, compare};

/// Maximum number of keys in one step, and the number of pending keys at which a round stops collecting more.
const STEP_KEYS: usize = 256;
const ROUND_KEYS: usize = 4_096;
/// How long an idle link waits for a change before it runs its periodic checks.
const IDLE_WAIT: Duration = Duration::from_millis(250);
/// Watches deliver eventual writes on a best-effort basis, so the sides are compared periodically. The pause
/// is `COMPARE_PAUSE_MIN`, or `COMPARE_PAUSE_FACTOR` times the duration of the last comparison if that is
/// longer.
const COMPARE_PAUSE_MIN: Duration = Duration::from_secs(30);
const COMPARE_PAUSE_FACTOR: u32 = 20;

/// A full comparison in progress.
struct ComparePass {
    position: Bytes,
    started: Instant,
}

impl ComparePass {
    fn begin() -> Option<ComparePass> {
        Some(ComparePass {
            position: Bytes::new(),
            started: Instant::now(),
        })
    }
}

/// The working state of a bidirectional link.
struct Replicator<'a> {
    sides: &'a Sides,
    state: &'a mut LinkState,
    is_typed: bool,
    /// The positions of the keys that need to be reconciled.
    pending: BTreeSet<Bytes>,
    /// The reason why a key was skipped since the last comparison started. Empty if none was.
    refused: String,
}

/// Replicates writes in both directions until an error occurs.
pub(super) async fn replicate(
    sides: &Sides,
    state: &mut LinkState,
) -> Result<Infallible, LinkError> {
    let [local, remote] = sides;
    let catalog = local.gateway.node().catalog();
    let keyspace = keyspace(&catalog, &local.keyspace)?;
    let (local_data, remote_data) =
        try_join(local.changes(None, true), remote.changes(None, true)).await?;
    let mut changes = stream::select(local_data, remote_data).boxed();
    state.progress.is_comparing = true;
    let mut replicator = Replicator {
        sides,
        state,
        is_typed: keyspace.options.conflict.is_typed(),
        pending: BTreeSet::new(),
        refused: String::new(),
    };
    // `has_gap`: a watch skipped events, so keys that the current pass has already compared may have changed.
    let (mut pass, mut next_pass, mut has_gap, mut last_progress_at) =
        (ComparePass::begin(), Instant::now(), false, 0);
    loop {
        let mut wait = if replicator.pending.is_empty() && pass.is_none() {
            IDLE_WAIT
        } else {
            Duration::ZERO
        };
        while replicator.pending.len() < ROUND_KEYS
            && let Some(message) = next_update(&mut changes, std::mem::take(&mut wait)).await?
        {
            let position = |key: &Bytes| {
                position_of(&encode_key(
                    keyspace.id,
                    &keyspace.options.partitioning,
                    key,
                ))
            };
            replicator
                .pending
                .extend(message.changed.iter().map(|item| position(&item.key)));
            has_gap |= message.has_gap;
            if message.complete.is_some() {
                last_progress_at = local.gateway.node().now().0;
            }
        }
        let is_drained = replicator.pending.len() < ROUND_KEYS;
        if pass.is_none() && (std::mem::take(&mut has_gap) || Instant::now() >= next_pass) {
            pass = ComparePass::begin();
            replicator.refused.clear();
        }
        if let Some(ComparePass { position, started }) = pass.take() {
            let end = replicator.compare(&position).await?;
            next_pass =
                Instant::now() + COMPARE_PAUSE_MIN.max(started.elapsed() * COMPARE_PAUSE_FACTOR);
            pass = (!end.is_empty()).then_some(ComparePass {
                position: end,
                started,
            });
        }
        replicator.reconcile_pending().await?;
        let progress = &mut replicator.state.progress;
        progress.is_comparing = has_gap || progress.is_comparing && pass.is_some();
        if is_drained && !progress.is_comparing {
            progress.complete = progress.complete.max(last_progress_at);
        }
        progress.problem.clone_from(&replicator.refused);
        replicator.state.save_if_due().await?;
    }
}

impl Replicator<'_> {
    /// Compares one page, and queues the keys that differ between the clusters or from the link's stored
    /// state. Returns the end of the page.
    async fn compare(&mut self, start: &Bytes) -> Result<Bytes, LinkError> {
        let page = compare::page(self.sides, start).await?;
        let stored = self.state.hashes(start, &page.end).await?;
        self.pending
            .extend(compare::differing(page.local_rows.iter(), &stored));
        self.pending.extend(page.differing);
        Ok(page.end)
    }

    /// Reconciles all pending keys.
    async fn reconcile_pending(&mut self) -> Result<(), LinkError> {
        let pending = Vec::from_iter(std::mem::take(&mut self.pending));
        let mut rest = &pending[..];
        while !rest.is_empty() {
            let done = self
                .reconcile_batch(&rest[..rest.len().min(STEP_KEYS)])
                .await?;
            rest = &rest[done..];
        }
        Ok(())
    }

    /// Reconciles a batch of keys. Returns how many of the leading positions it processed.
    async fn reconcile_batch(&mut self, positions: &[Bytes]) -> Result<usize, LinkError> {
        let [local, remote] = self.sides;
        // Read the pairs before the keys, so that no pair refers to a value newer than those read.
        let stored = self.state.keys(positions).await?;
        let (local_data, remote_data) =
            try_join(read(local, positions), read(remote, positions)).await?;
        let keys: Vec<Key<'_>> = local_data
            .iter()
            .zip(&remote_data)
            .map(|(local_data, remote_data)| Key {
                is_typed: self.is_typed,
                incarnations: [local.incarnation, remote.incarnation],
                states: [local_data, remote_data],
            })
            .collect();
        let mut plans: Vec<Plan> = keys
            .iter()
            .zip(&stored)
            .map(|(key, (row, _))| key.plan(&pairs_of(row)))
            .collect();
        let changes_for = |side: usize| {
            Vec::from_iter(
                positions
                    .iter()
                    .zip(plans.iter().map(|plan| &plan.changes[side])),
            )
        };
        let (received, sent) =
            try_join(write(local, changes_for(0)), write(remote, changes_for(1))).await?;
        let progress = &mut self.state.progress;
        progress.keys_received += received.iter().flatten().count() as u64;
        progress.keys_sent += sent.iter().flatten().count() as u64;
        let mut rows: Vec<StoredKey> = Vec::new();
        for (at, plan) in plans.iter_mut().enumerate() {
            let (position, written) = (&positions[at], [&received[at], &sent[at]]);
            if let Some(refused) = written
                .into_iter()
                .flatten()
                .find(|item| !item.refused.is_empty())
            {
                self.refused = format!(
                    "skipped key \"{}\": {}",
                    position.escape_ascii(),
                    refused.refused
                );
                continue;
            }
            pair_up(plan, written);
            self.pending
                .extend(plan.is_partial.then(|| position.clone()));
            let (before, revision) = &stored[at];
            let row = row_of(position, &keys[at], &plan.pairs);
            if row != *before && !(row.pairs.is_empty() && *revision == 0) {
                rows.push((row, *revision));
            }
        }
        let saves: Vec<_> = rows
            .into_iter()
            .map(|row| self.state.store_key(row))
            .collect();
        if keys.is_empty() || try_join_all(saves).await?.contains(&false) {
            return Err(LinkError::Other(
                "another node has taken over the link".to_owned(),
            ));
        }
        Ok(keys.len())
    }
}

fn pairs_of(row: &v1::LinkedKey) -> Vec<Pair> {
    let pair =
        |pair: &linked_key::Pair| Some([dot_from_wire(pair.here?), dot_from_wire(pair.there?)]);
    row.pairs.iter().filter_map(pair).collect()
}

fn row_of(position: &Bytes, key: &Key<'_>, pairs: &[Pair]) -> v1::LinkedKey {
    let pair = |[local, remote]: &Pair| linked_key::Pair {
        here: Some(dot_to_wire(*local)),
        there: Some(dot_to_wire(*remote)),
    };
    v1::LinkedKey {
        position: position.clone(),
        hash: key.hash(position, pairs),
        pairs: pairs.iter().map(pair).collect(),
    }
}

/// Pairs each copied value with the dot that it received in the other cluster.
fn pair_up(plan: &mut Plan, written: [&Option<Written>; 2]) {
    for (side, written) in written.into_iter().enumerate() {
        let dots = written.iter().flat_map(|item| &item.dots);
        for ((remote_data, _), dot) in plan.changes[side].adds.iter().zip(dots) {
            let mut pair = [*remote_data; 2];
            pair[side] = dot_from_wire(*dot);
            plan.pairs.push(pair);
        }
    }
}

/// Reads the state of keys from one side. The result may cover only the leading positions.
async fn read(side: &Side, positions: &[Bytes]) -> Result<Vec<KeyState>, LinkError> {
    let response = side
        .step(Step::Read(Read {
            positions: positions.to_vec(),
        }))
        .await?;
    let states = response
        .keys
        .iter()
        .take(positions.len())
        .map(|key| KeyState::decode(&key.state));
    states
        .collect::<Result<_, _>>()
        .map_err(|error| LinkError::Other(format!("failed to decode key state: {error}")))
}

/// Applies changes to one side. Returns the result of each, or `None` for an empty change.
async fn write(
    side: &Side,
    changes: Vec<(&Bytes, &Change)>,
) -> Result<Vec<Option<Written>>, LinkError> {
    let is_nonempty = |change: &Change| *change != Change::default();
    let wire = changes
        .iter()
        .filter(|(_, change)| is_nonempty(change))
        .map(|(position, change)| v1::LinkChange {
            position: (*position).clone(),
            replaces: change.replaces.to_bytes(),
            adds: change
                .adds
                .iter()
                .map(|(_, value)| v1::LinkValue {
                    payload: value.payload.clone(),
                    timestamp: value.timestamp.0,
                    expiry: value.expiry.map_or(0, |at| at.0),
                })
                .collect(),
        });
    let wire: Vec<_> = wire.collect();
    let count = wire.len();
    let written = match count {
        0 => Vec::new(),
        _ => {
            side.step(Step::Write(Write { changes: wire }))
                .await?
                .written
        }
    };
    if written.len() != count {
        return Err(LinkError::Other(
            "the response lacks results for some changes".to_owned(),
        ));
    }
    let mut written = written.into_iter();
    Ok(changes
        .iter()
        .map(|(_, change)| is_nonempty(change).then(|| written.next()).flatten())
        .collect())
}
