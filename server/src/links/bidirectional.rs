//! Bidirectional links, for keyspaces with an eventual store. Each key that changed in either cluster or
//! differs between them is read from both, and `pairs` computes the changes that each side applies.
//!
//! A batch stores its new pairs, applies the changes, and then stores the resulting pairs. It can stop at any
//! point.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join;
use futures::{StreamExt, stream};
use quorate_cluster::catalog::KeyspaceView;
use quorate_gateway::keyring::SealingKey;
use quorate_gateway::request::key::keyspace;
use quorate_proto::v1::link_step_request::{Expired, Read, Step, Write, expired};
use quorate_proto::v1::link_step_response::{self, Written};
use quorate_proto::v1::{self, linked_key};
use quorate_types::causal::{Actor, KeyState};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{ConflictPolicy, Timestamp, decode_key, encode_key, key_at, position_of};
use tokio::time::Instant;

use super::actors::next_dot;
use super::amendments::user_key;
use super::leased_copies::supports_leases;
use super::origins::Labels;
use super::pairs::{Change, Key, Pair, Plan, dot_from_wire, dot_to_wire};
use super::relink::Loser;
use super::retention::Evidence;
use super::secrets::{MARKS_INTERVAL, exchange_marks, seal_first};
use super::side::{Descriptions, Side, Sides, next_update};
use super::state::LinkState;
use super::{LOG_TARGET, LinkError, compare, leases};

/// A batch ends with the key that brings its pairs and values to this number. That bounds its transactions.
const BATCH_PAIRS: usize = 50_000;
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
        Some(ComparePass { position: Bytes::new(), started: Instant::now() })
    }
}

/// The working state of a bidirectional link.
struct Replicator<'a> {
    sides: &'a Sides,
    state: &'a mut LinkState,
    keyspace: &'a KeyspaceView,
    labels: Labels,
    /// The link's actors in each cluster.
    actors: [v1::LinkActors; 2],
    /// The positions of the keys that need to be reconciled.
    pending: BTreeSet<Bytes>,
    /// The reason why a key was skipped since the last comparison started. Empty if none was.
    refused: String,
    evidence: Evidence,
    /// `None` once the first comparison has ended.
    loser: Option<Loser>,
}

/// Replicates writes in both directions until an error occurs.
pub(super) async fn replicate(
    sides: &Sides,
    described: &Descriptions,
    loser: Option<Loser>,
    state: &mut LinkState,
) -> Result<Infallible, LinkError> {
    let [local, remote] = sides;
    let catalog = local.gateway.node().catalog();
    let keyspace = keyspace(&catalog, &local.keyspace)?;
    let (local_data, remote_data) =
        try_join(local.changes(None, true), remote.changes(None, true)).await?;
    let mut changes = stream::select(local_data, remote_data).boxed();
    state.progress.is_comparing = true;
    let actors = [state.actors(0).await?, state.actors(1).await?];
    let mut replicator = Replicator {
        loser: loser.filter(|_| state.progress.complete == 0),
        evidence: Evidence::new(&keyspace.options),
        sides,
        state,
        keyspace,
        labels: Labels::new(described),
        actors,
        pending: BTreeSet::new(),
        refused: String::new(),
    };
    // `has_gap`: a watch skipped events, so keys that the current pass has already compared may have changed.
    let (mut pass, mut next_pass, mut has_gap, mut last_progress_at) =
        (ComparePass::begin(), Instant::now(), false, 0);
    let mut marks_exchanged = Instant::now();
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
                position_of(&encode_key(keyspace.id, &keyspace.options.partitioning, key))
            };
            replicator.pending.extend(message.changed.iter().map(|item| position(&item.key)));
            has_gap |= message.has_gap;
            if message.complete.is_some() {
                last_progress_at = local.gateway.node().now().0;
            }
        }
        let is_drained = replicator.pending.len() < ROUND_KEYS;
        if marks_exchanged.elapsed() >= MARKS_INTERVAL {
            has_gap |= replicator.exchange_marks().await?;
            marks_exchanged = Instant::now();
        }
        if pass.is_none() && (std::mem::take(&mut has_gap) || Instant::now() >= next_pass) {
            pass = ComparePass::begin();
            replicator.refused.clear();
        }
        if let Some(ComparePass { position, started }) = pass.take() {
            let end = replicator.compare(&position).await?;
            next_pass =
                Instant::now() + COMPARE_PAUSE_MIN.max(started.elapsed() * COMPARE_PAUSE_FACTOR);
            pass = (!end.is_empty()).then_some(ComparePass { position: end, started });
        }
        replicator.reconcile_pending().await?;
        replicator.evidence.report(sides, replicator.state).await?;
        let progress = &mut replicator.state.progress;
        progress.is_comparing = has_gap || progress.is_comparing && pass.is_some();
        let is_deciding = replicator.loser.is_some() && !replicator.pending.is_empty();
        if is_drained && !progress.is_comparing && !is_deciding {
            progress.complete = progress.complete.max(last_progress_at);
            replicator.loser = None;
        }
        progress.problem.clone_from(&replicator.refused);
        replicator.state.save_if_due().await?;
    }
}

/// A key of a batch.
struct BatchKey<'a> {
    position: &'a Bytes,
    /// The key's row, as it is stored now.
    row: v1::LinkedKey,
    key: Key<'a>,
    /// The key's range on each side.
    ranges: [u64; 2],
    plan: Plan,
}

impl Replicator<'_> {
    /// Passes on secret marks. Returns whether keys that were skipped may now be accepted.
    async fn exchange_marks(&mut self) -> Result<bool, LinkError> {
        let has_changed = exchange_marks(self.sides, self.state).await?;
        Ok(has_changed && !self.refused.is_empty())
    }

    /// Compares one page, and queues the keys that differ between the clusters or from the link's stored
    /// state. Returns the end of the page.
    async fn compare(&mut self, start: &Bytes) -> Result<Bytes, LinkError> {
        let page = compare::page(self.sides, start).await?;
        let (stored, has_expiry) = self.state.hashes(start, &page.end).await?;
        if has_expiry {
            self.evidence.record_expiry();
        }
        if page.end.is_empty() {
            self.evidence.record_comparison();
        }
        self.pending.extend(compare::differing(page.local_rows.iter(), &stored));
        self.pending.extend(page.differing);
        Ok(page.end)
    }

    /// Reconciles all pending keys.
    async fn reconcile_pending(&mut self) -> Result<(), LinkError> {
        let pending = Vec::from_iter(std::mem::take(&mut self.pending));
        let mut rest = &pending[..];
        while !rest.is_empty() {
            let done = self.reconcile_batch(&rest[..rest.len().min(STEP_KEYS)]).await?;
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
        self.state.check_not_recovered()?;
        let (mut batch, mut size) = (Vec::new(), 0);
        let sides = local_data.iter().zip(&remote_data);
        for ((position, row), (here, there)) in positions.iter().zip(stored).zip(sides) {
            let key = Key {
                is_typed: self.keyspace.options.conflict.is_typed(),
                labels: self.labels,
                states: [&here.state, &there.state],
                expired: Default::default(),
                loser: self.loser.clone(),
            };
            size += row.pairs.len() + here.state.live().len() + there.state.live().len();
            batch.push(BatchKey {
                position,
                plan: Plan::default(),
                row,
                key,
                ranges: [here.range, there.range],
            });
            if size >= BATCH_PAIRS {
                break;
            }
        }
        if batch.is_empty() {
            return Err(LinkError::Other("the response lacks the requested keys".to_owned()));
        }
        self.find_expired(&mut batch).await?;
        self.find_leases_of_loser(&mut batch).await?;
        for item in &mut batch {
            item.plan = item.key.plan(&pairs_of(&item.row));
        }
        let has_tombstones = self.keyspace.options.conflict == ConflictPolicy::LastWriteWins;
        if let Some(loser) = self.loser.as_ref().filter(|_| has_tombstones) {
            for item in &mut batch {
                loser.replace_tombstones(item.key.states, &mut item.plan);
            }
        }
        let _sealing_keys = self.seal_plain_secrets(&mut batch).await;
        if local_data.iter().chain(&remote_data).any(ReadKey::has_expiry) {
            self.evidence.record_expiry();
            self.evidence.report(self.sides, self.state).await?;
        }
        if batch.iter().any(|item| item.plan.removes_orphans) {
            // Fails if the copies may be those of a worker that has taken over since the pairs were read.
            self.state.save().await?;
        }
        self.mark_leased_adds(&mut batch).await?;
        self.store_pending_pairs(&mut batch).await?;
        let (received, sent) = try_join(write(local, 0, &batch), write(remote, 1, &batch)).await?;
        let progress = &mut self.state.progress;
        progress.keys_received += received.iter().flatten().count() as u64;
        progress.keys_sent += sent.iter().flatten().count() as u64;
        let mut rows = Vec::new();
        for (at, item) in batch.iter().enumerate() {
            let written = [&received[at], &sent[at]];
            if let Some(refused) = written.into_iter().flatten().find(|it| !it.refused.is_empty()) {
                self.record_skipped(item.position, &refused.refused);
                continue;
            }
            // If a tombstone hides a copy, the next round removes the original.
            let may_be_hidden =
                has_tombstones && item.plan.changes.iter().any(|it| !it.adds.is_empty());
            self.pending
                .extend((item.plan.is_partial || may_be_hidden).then(|| item.position.clone()));
            let row = row_of(item.position, &item.key, &item.plan.pairs);
            if row != item.row && !(row.pairs.is_empty() && item.row.pairs.is_empty()) {
                rows.push(row);
            }
        }
        self.state.store(&rows, None).await?;
        Ok(batch.len())
    }

    fn record_skipped(&mut self, position: &[u8], why: &dyn std::fmt::Display) {
        self.refused = format!("skipped key \"{}\": {why}", position.escape_ascii());
    }

    /// Postpones the plans that would copy a plain secret, until that is encrypted. Returns the keys in use.
    async fn seal_plain_secrets(&mut self, batch: &mut [BatchKey<'_>]) -> Vec<SealingKey> {
        let gateway = &self.sides[0].gateway;
        let (catalog, mut in_use) = (gateway.node().catalog(), Vec::new());
        let keyspace = catalog.keyspace(&self.keyspace.name).unwrap_or(self.keyspace);
        for item in batch {
            let sealed = seal_first(gateway, keyspace, item.position, &item.plan).await;
            let Some(sealed) = sealed.transpose() else { continue };
            item.plan = Plan { pairs: pairs_of(&item.row), ..Plan::default() };
            match sealed {
                Ok((changes, key)) => {
                    (item.plan.changes, item.plan.is_partial) = (changes, true);
                    in_use.push(key);
                }
                Err(error) => self.record_skipped(item.position, &error),
            }
        }
        in_use
    }

    /// Finds the loser's values that have a lease. Only a key's newest write through the log can.
    async fn find_leases_of_loser(&self, batch: &mut [BatchKey<'_>]) -> Result<(), LinkError> {
        let Some(loser) = self.loser.as_ref().filter(|_| supports_leases(&self.keyspace.options))
        else {
            return Ok(());
        };
        let (mut values, mut versions) = (Vec::new(), Vec::new());
        for item in batch {
            let dots = item.key.states[loser.side].live().map(|(dot, _)| *dot);
            if let Some(dot) = dots.filter(|dot| dot.actor == Actor::LOG).max() {
                let key = user_key(self.keyspace, item.position)?;
                versions.push(v1::LinkVersion { key, revision: dot.counter });
                values.push((&mut item.key.loser, dot));
            }
        }
        let leases = leases::look_up(&self.sides[loser.side], versions).await?;
        for ((of_key, dot), lease) in values.into_iter().zip(leases) {
            if let Some(of_key) = of_key.as_mut().filter(|_| lease.id != 0) {
                of_key.leased.insert(dot);
            }
        }
        Ok(())
    }

    /// Finds the values of a batch that missed a touch on one side, and that no write there is known to have replaced.
    async fn find_expired(&self, batch: &mut [BatchKey<'_>]) -> Result<(), LinkError> {
        for (side, cluster) in self.sides.iter().enumerate() {
            let mut missed = Vec::new();
            for (at, item) in batch.iter().enumerate() {
                let found = item.key.missed_touches(side, &pairs_of(&item.row));
                missed.extend(found.into_iter().map(|touch| (at, touch)));
            }
            for chunk in missed.chunks(STEP_KEYS) {
                let values = chunk.iter().map(|(at, touch)| expired::Value {
                    position: batch[*at].position.clone(),
                    dot: Some(dot_to_wire(touch.dot)),
                    expiry: touch.expiry.0,
                });
                let step = Step::Expired(Expired { values: values.collect() });
                let found = cluster.step(step).await?;
                let mut undecided = 0;
                for (index, (at, touch)) in chunk.iter().enumerate() {
                    let is_undecided = touch.is_known
                        && found.is_unknown.get(index) == Some(&true)
                        && !is_planted(Bug::LinkTakesExpiryForDelete);
                    undecided += usize::from(is_undecided);
                    if is_undecided || found.expired.get(index) == Some(&true) {
                        batch[*at].key.expired[side].insert(touch.dot);
                    }
                }
                if undecided > 0 {
                    tracing::warn!(
                        target: LOG_TARGET, keyspace = self.keyspace.name, values = undecided,
                        "keeping touched values; the history no longer shows whether they were deleted"
                    );
                }
            }
        }
        Ok(())
    }

    /// Marks the new values of a batch that have a lease in their source. Only a write through the log can.
    async fn mark_leased_adds(&self, batch: &mut [BatchKey<'_>]) -> Result<(), LinkError> {
        for (source, target) in [(0, 1), (1, 0)] {
            let (mut adds, mut versions) = (Vec::new(), Vec::new());
            for item in batch.iter_mut() {
                for add in &mut item.plan.changes[target].adds {
                    if add.source.actor != Actor::LOG || add.dot.is_some() {
                        continue;
                    }
                    let encoded = key_at(self.keyspace.id, item.position);
                    if let Some((_, key)) =
                        decode_key(&self.keyspace.options.partitioning, &encoded)
                    {
                        let revision = add.source.counter;
                        versions.push(v1::LinkVersion { key, revision });
                        adds.push(add);
                    }
                }
            }
            if !adds.is_empty() {
                let found = leases::look_up(&self.sides[source], versions).await?;
                for (add, lease) in adds.into_iter().zip(found) {
                    add.is_leased = lease.id != 0 && !is_planted(Bug::LinkIgnoresLeases);
                }
            }
        }
        Ok(())
    }

    /// Assigns the dots of a batch's new values, and stores their pairs together with the actors. The earlier
    /// pairs stay until the changes are applied.
    async fn store_pending_pairs(&mut self, batch: &mut [BatchKey<'_>]) -> Result<(), LinkError> {
        let actors = &mut self.actors;
        let node = self.sides[0].gateway.node();
        let mut rows = Vec::new();
        for item in batch.iter_mut() {
            let (ranges, states) = (item.ranges, item.key.states);
            let new_pairs = item.plan.assign_dots(|side, add| {
                next_dot(
                    &mut actors[side],
                    ranges[side],
                    states[side].context(),
                    add.is_leased,
                    || node.random(),
                )
            });
            if !new_pairs.is_empty() {
                let pairs = [pairs_of(&item.row), new_pairs].concat();
                item.row = row_of(item.position, &item.key, &pairs);
                rows.push(item.row.clone());
            }
        }
        if rows.is_empty() {
            return Ok(());
        }
        if is_planted(Bug::LinkWritesBeforePairing) {
            rows.clear();
        }
        self.state.store(&rows, Some(&self.actors)).await
    }
}

fn pairs_of(row: &v1::LinkedKey) -> Vec<Pair> {
    let pair = |pair: &linked_key::Pair| {
        Some(Pair {
            dots: [dot_from_wire(pair.here?), dot_from_wire(pair.there?)],
            pending: pair.pending.map(|side| usize::from(side != 0)),
            expiry: (pair.expiry > 0).then_some(Timestamp(pair.expiry)),
        })
    };
    row.pairs.iter().filter_map(pair).collect()
}

fn row_of(position: &Bytes, key: &Key<'_>, pairs: &[Pair]) -> v1::LinkedKey {
    let pair = |pair: &Pair| linked_key::Pair {
        here: Some(dot_to_wire(pair.dots[0])),
        there: Some(dot_to_wire(pair.dots[1])),
        pending: pair.pending.map(|side| u32::from(side != 0)),
        expiry: pair.expiry.map_or(0, |at| at.0),
    };
    v1::LinkedKey {
        position: position.clone(),
        hash: key.hash(position, pairs),
        pairs: pairs.iter().map(pair).collect(),
    }
}

/// A key in one cluster.
struct ReadKey {
    state: KeyState,
    range: u64,
}

impl ReadKey {
    fn has_expiry(&self) -> bool {
        self.state.live().any(|(_, value)| value.expiry.is_some())
    }
}

pub(super) fn decode_state(key: &link_step_response::Key) -> Result<KeyState, LinkError> {
    KeyState::decode(&key.state)
        .map_err(|error| LinkError::Other(format!("failed to decode key state: {error}")))
}

/// Reads the state of keys from one side. The result may cover only the leading positions.
async fn read(side: &Side, positions: &[Bytes]) -> Result<Vec<ReadKey>, LinkError> {
    let positions = positions.to_vec();
    let response = side.step(Step::Read(Read { positions, accepts_amendments: true })).await?;
    let decode = |key: &link_step_response::Key| {
        let range = key.range;
        decode_state(key).map(|state| ReadKey { state, range })
    };
    response.keys.iter().map(decode).collect()
}

/// Returns `None` for an empty change.
fn change_to_wire(position: &Bytes, change: &Change) -> Option<v1::LinkChange> {
    let adds = change.adds.iter().map(|add| v1::LinkValue {
        payload: add.value.payload.clone(),
        timestamp: add.value.timestamp.0,
        expiry: add.value.expiry.map_or(0, |at| at.0),
        dot: add.dot.map(dot_to_wire),
    });
    (*change != Change::default()).then(|| v1::LinkChange {
        position: position.clone(),
        replaces: change.replaces.to_bytes(),
        adds: adds.collect(),
        cancels: change.cancels.iter().copied().map(dot_to_wire).collect(),
        amendments: change.amendments.clone(),
    })
}

/// Applies a batch's changes to the side with this index. Returns the result for each key, or `None` for an
/// empty change.
async fn write(
    side: &Side,
    index: usize,
    batch: &[BatchKey<'_>],
) -> Result<Vec<Option<Written>>, LinkError> {
    let (mut changes, mut is_sent) = (Vec::new(), Vec::new());
    for item in batch {
        let change = change_to_wire(item.position, &item.plan.changes[index]);
        is_sent.push(change.is_some());
        changes.extend(change);
    }
    let count = changes.len();
    let written = match count {
        0 => Vec::new(),
        _ => side.step(Step::Write(Write { changes, retention: None })).await?.written,
    };
    if written.len() != count {
        return Err(LinkError::Other("the response lacks results for some changes".to_owned()));
    }
    let mut written = written.into_iter();
    let result_of = |is_sent: bool| is_sent.then(|| written.next()).flatten();
    Ok(is_sent.into_iter().map(result_of).collect())
}
