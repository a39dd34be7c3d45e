//! A link's durable state, stored in its own strong keyspace: its progress and the pairs of each key.
//!
//! Every write requires that the progress row is unchanged, and a new worker changes it first. A node that has
//! lost the link without noticing therefore finds out on its next write, and changes nothing that its
//! successor relies on.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_cluster::links::state_keyspace_name;
use quorate_gateway::Gateway;
use quorate_gateway::request::errors::GatewayError;
use quorate_proto::v1::link_step_response::Row;
use quorate_proto::v1::{self, expect::State, operation, pipeline_request::Request};
use quorate_types::limits::{CLOCK_OFFSET_MAX, KEY_MAX_BYTES};
use quorate_types::{Revision, Timestamp, prefix_end, stable_hash};
use tokio::time::Instant;

use super::recoveries::last_recovery;
use super::{LinkError, STEP_TIMEOUT};
use crate::links::execute_for_link;

const PROGRESS_KEY: Bytes = Bytes::from_static(b"progress");
/// The rows of the link's actors in this cluster and in the other.
const ACTORS_KEYS: [&[u8]; 2] = [b"actors/here", b"actors/there"];
const PAIRS_PREFIX: &[u8] = b"key/";
/// A row key keeps this many bytes of a longer position, followed by a hash of the rest.
const POSITION_KEPT_BYTES: usize = KEY_MAX_BYTES - 32;
/// The interval between routine saves of the progress.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a transaction that writes to a copy.
const APPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// A handle to one link's durable state.
pub(super) struct LinkState {
    gateway: Gateway,
    name: String,
    keyspace: String,
    /// The keyspace that the link replicates.
    linked_keyspace: String,
    pub(super) progress: v1::LinkProgress,
    /// The revision of the progress row, or 0 if it does not exist.
    revision: u64,
    saved: Instant,
}

/// A guard that resets a link's lag metric to zero when this node stops running the link.
pub(super) struct LagMetricGuard(pub(super) String);

impl Drop for LagMetricGuard {
    fn drop(&mut self) {
        set_lag_metric(&self.0, Duration::ZERO);
    }
}

fn set_lag_metric(link: &str, lag: Duration) {
    metrics::gauge!("quorate_link_lag_seconds", "link" => link.to_owned()).set(lag.as_secs_f64());
}

fn taken_over() -> LinkError {
    LinkError::Other("another node has taken over the link".to_owned())
}

fn row_key(position: &[u8]) -> Bytes {
    match position.split_at_checked(POSITION_KEPT_BYTES) {
        None => [PAIRS_PREFIX, position].concat(),
        Some((kept, rest)) => [PAIRS_PREFIX, kept, &stable_hash(rest).to_be_bytes()].concat(),
    }
    .into()
}

fn decode_row<T: Message + Default>(entry: Option<v1::KeyValue>) -> Result<(T, u64), GatewayError> {
    let entry = entry.unwrap_or_default();
    let corrupt = |error| GatewayError::internal(format!("failed to decode link state: {error}"));
    Ok((T::decode(entry.value).map_err(corrupt)?, entry.revision))
}

impl LinkState {
    /// Reads a link's progress.
    pub(super) async fn open(
        gateway: &Gateway,
        link: &v1::Link,
        deadline: Instant,
    ) -> Result<LinkState, GatewayError> {
        let keyspace = state_keyspace_name(link);
        let get = v1::GetRequest {
            keyspace: keyspace.clone(),
            key: PROGRESS_KEY,
            ..v1::GetRequest::default()
        };
        let got: v1::GetResponse = execute_for_link(gateway, Request::Get(get), deadline).await?;
        let (mut progress, revision): (v1::LinkProgress, _) = decode_row(got.entry)?;
        let catalog = gateway.node().catalog();
        if revision == 0
            && catalog.keyspace(&keyspace).is_some_and(|it| it.recovered_at().is_none())
        {
            // The link has not run yet, so earlier recoveries do not concern it.
            progress.recovered_at = last_recovery(&catalog, [&keyspace, &link.keyspace]).0;
        }
        Ok(LinkState {
            gateway: gateway.clone(),
            name: link.name.clone(),
            keyspace,
            linked_keyspace: link.keyspace.clone(),
            progress,
            revision,
            saved: Instant::now(),
        })
    }

    /// Opens a link's state for a new worker and fences the previous one, which can do nothing once this
    /// returns.
    pub(super) async fn take_over(
        gateway: &Gateway,
        link: &v1::Link,
    ) -> Result<LinkState, LinkError> {
        let mut state = LinkState::open(gateway, link, Instant::now() + STEP_TIMEOUT).await?;
        if state.progress.is_ended {
            return Err(LinkError::Other("the link is being dropped".to_owned()));
        }
        state.save().await?;
        state.await_last_transaction().await;
        Ok(state)
    }

    /// The revision of the last local recovery of the link's keyspace or state, or zero.
    pub(super) fn last_recovery(&self) -> Revision {
        last_recovery(&self.gateway.node().catalog(), [&self.keyspace, &self.linked_keyspace])
    }

    /// Whether the progress may count writes that a recovery has discarded.
    pub(super) fn has_missed_recovery(&self) -> bool {
        self.last_recovery().0 > self.progress.recovered_at
    }

    /// Fails if [`LinkState::has_missed_recovery`].
    pub(super) fn check_not_recovered(&self) -> Result<(), LinkError> {
        if self.has_missed_recovery() {
            return Err(LinkError::HistoryEnded("the keyspace or its state"));
        }
        Ok(())
    }

    /// Waits until any transaction that the previous worker may have started has finished or timed out.
    pub(super) async fn await_last_transaction(&self) {
        let until = Timestamp(self.progress.applying_until).saturating_add(CLOCK_OFFSET_MAX);
        let left = until.saturating_duration_since(self.gateway.node().now());
        tokio::time::sleep(left.min(APPLY_TIMEOUT + CLOCK_OFFSET_MAX)).await;
    }

    /// Returns the time since the link was last fully caught up, or `None` if it never was.
    pub(super) fn lag(&self) -> Option<Duration> {
        let complete = Some(Timestamp(self.progress.complete)).filter(|at| at.0 > 0)?;
        // A lead of this cluster's revisions does not apply to those of the source.
        let clock = self.gateway.node().expiry_clock();
        let is_ahead = complete > clock.wall().saturating_add(CLOCK_OFFSET_MAX);
        let now = if is_ahead { clock.now } else { clock.wall() };
        Some(now.saturating_duration_since(complete))
    }

    /// Saves the progress.
    ///
    /// # Errors
    ///
    /// The write fails, or another node has saved the progress since it was read.
    pub(super) async fn save(&mut self) -> Result<(), LinkError> {
        set_lag_metric(&self.name, self.lag().unwrap_or_default());
        let request = Request::CompareAndSet(v1::CompareAndSetRequest {
            keyspace: self.keyspace.clone(),
            key: PROGRESS_KEY,
            expect: Some(self.unchanged()),
            value: self.progress.encode_to_vec().into(),
            ..v1::CompareAndSetRequest::default()
        });
        let response: v1::CompareAndSetResponse =
            execute_for_link(&self.gateway, request, Instant::now() + STEP_TIMEOUT).await?;
        if !response.succeeded {
            return Err(taken_over());
        }
        self.revision = response.revision;
        self.saved = Instant::now();
        Ok(())
    }

    /// Saves the progress, unless it was saved within the last [`SAVE_INTERVAL`].
    /// Fails after a local recovery, so that the link restarts.
    pub(super) async fn save_if_due(&mut self) -> Result<(), LinkError> {
        self.check_not_recovered()?;
        if self.saved.elapsed() < SAVE_INTERVAL {
            return Ok(());
        }
        self.save().await
    }

    /// Saves and returns the deadline of a write to a copy, so that a node that takes over or ends the link
    /// can wait for the write.
    pub(super) async fn begin_write(&mut self) -> Result<Instant, LinkError> {
        let (deadline, now) = (Instant::now() + APPLY_TIMEOUT, self.gateway.node().now());
        self.progress.applying_until = now.saturating_add(APPLY_TIMEOUT).0;
        self.save().await?;
        Ok(deadline)
    }

    /// Records that the write has finished.
    pub(super) const fn end_write(&mut self) {
        self.progress.applying_until = 0;
    }

    /// The condition that no other worker has saved the progress.
    fn unchanged(&self) -> v1::Expect {
        let state = match self.revision {
            0 => State::Absent(true),
            revision => State::Revision(revision),
        };
        v1::Expect { state: Some(state) }
    }

    /// Reads the leading rows, as many as fit in a response and at least one. An absent row is the default.
    async fn rows<T: Message + Default>(&self, keys: Vec<Bytes>) -> Result<Vec<T>, GatewayError> {
        let get = |key| v1::Operation {
            operation: Some(operation::Operation::Get(operation::Get { key })),
        };
        let request = Request::Batch(v1::BatchRequest {
            keyspace: self.keyspace.clone(),
            operations: keys.into_iter().map(get).collect(),
            ..v1::BatchRequest::default()
        });
        let response: v1::BatchResponse =
            execute_for_link(&self.gateway, request, Instant::now() + STEP_TIMEOUT).await?;
        let mut rows = Vec::new();
        for result in response.results {
            match result.error {
                None => rows.push(decode_row(result.entry)?.0),
                Some(error) if rows.is_empty() => {
                    return Err(GatewayError::Remote(Box::new(error)));
                }
                Some(_) => break,
            }
        }
        Ok(rows)
    }

    /// Reads the stored state of the given keys. The result may cover only the leading positions.
    pub(super) async fn keys(
        &self,
        positions: &[Bytes],
    ) -> Result<Vec<v1::LinkedKey>, GatewayError> {
        let keys = positions.iter().map(|position| row_key(position)).collect();
        self.rows(keys).await
    }

    /// Reads the link's actors in one cluster.
    pub(super) async fn actors(&self, side: usize) -> Result<v1::LinkActors, GatewayError> {
        let key = Bytes::from_static(ACTORS_KEYS[side]);
        Ok(self.rows(vec![key]).await?.pop().unwrap_or_default())
    }

    /// Atomically stores the states of keys and, if given, the actors. A key without pairs has no row.
    ///
    /// # Errors
    ///
    /// The write fails, or another node has taken over the link.
    pub(super) async fn store(
        &self,
        keys: &[v1::LinkedKey],
        actors: Option<&[v1::LinkActors; 2]>,
    ) -> Result<(), LinkError> {
        let put = |key, value: Vec<u8>| {
            operation::Operation::Put(operation::Put {
                key,
                value: value.into(),
                ..operation::Put::default()
            })
        };
        let mut operations = Vec::new();
        for row in keys {
            let key = row_key(&row.position);
            operations.push(if row.pairs.is_empty() {
                operation::Operation::Delete(operation::Delete { key })
            } else {
                put(key, row.encode_to_vec())
            });
        }
        for (key, actors) in ACTORS_KEYS.into_iter().zip(actors.into_iter().flatten()) {
            operations.push(put(Bytes::from_static(key), actors.encode_to_vec()));
        }
        if operations.is_empty() {
            return Ok(());
        }
        let to_wire = |operation| v1::Operation { operation: Some(operation) };
        let request = Request::Txn(v1::TxnRequest {
            keyspace: self.keyspace.clone(),
            compare: vec![v1::Compare { key: PROGRESS_KEY, expect: Some(self.unchanged()) }],
            then: operations.into_iter().map(to_wire).collect(),
            ..v1::TxnRequest::default()
        });
        let response: v1::TxnResponse =
            execute_for_link(&self.gateway, request, Instant::now() + STEP_TIMEOUT).await?;
        response.succeeded.then_some(()).ok_or_else(taken_over)
    }

    /// Returns the stored hashes from `start` up to, but excluding, `end`, and whether a pair there has an expiry.
    /// An empty `end` means no upper bound.
    pub(super) async fn hashes(
        &self,
        start: &Bytes,
        end: &Bytes,
    ) -> Result<(Vec<Row>, bool), GatewayError> {
        let mut scan = v1::ScanRequest {
            keyspace: self.keyspace.clone(),
            start: row_key(start),
            end: if end.is_empty() { prefix_end(PAIRS_PREFIX) } else { row_key(end) },
            ..v1::ScanRequest::default()
        };
        let (mut rows, mut has_expiry) = (Vec::new(), false);
        while scan.start < scan.end {
            let request = Request::Scan(scan.clone());
            let page: v1::ScanResponse =
                execute_for_link(&self.gateway, request, Instant::now() + STEP_TIMEOUT).await?;
            for entry in page.entries {
                let (v1::LinkedKey { position, hash, pairs }, _) = decode_row(Some(entry))?;
                has_expiry |= pairs.iter().any(|pair| pair.expiry > 0);
                rows.push(Row { position, hash });
            }
            if page.next_page_token.is_empty() {
                break;
            }
            scan.page_token = page.next_page_token;
        }
        Ok((rows, has_expiry))
    }
}
