//! Stores a keyspace's values as its marks and the active encryption key require, one page per call.
//!
//! Pages are read as for a backup, which shows each value's stored form, siblings, lease and author. A value
//! that cannot be rewritten is reported, and does not stop the others.

use std::collections::BTreeSet;

use futures::future::join_all;
use prost::Message;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_gateway::keyring::settings::needed_keys;
use quorate_gateway::request::key::keyspace;
use quorate_gateway::request::secret_marks::is_secret;
use quorate_gateway::{Context, Gateway, GatewayError};
use quorate_proto::internal::Rewrite;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::sealed::key_id;
use quorate_types::{
    Author, KeyInterval, Mode, Partitioning, RESERVED_PREFIX, key_at, position_of, prefix_end,
    stable_hash, user_interval,
};
use tokio::time::Instant;
use tonic::Code;

use crate::backup::save::{read_rows, settle_replicas};

/// Maximum number of values that one call writes at a time.
const WRITES_IN_FLIGHT_MAX: usize = 32;

enum Outcome {
    Rewritten,
    Skipped(String),
    UnreadableHistory,
}

struct Rewriter<'a> {
    gateway: &'a Gateway,
    keyspace: &'a KeyspaceView,
    deadline: Instant,
}

/// Serves `RewriteSecrets`.
pub(crate) async fn rewrite_page(
    gateway: &Gateway,
    request: v1::RewriteSecretsRequest,
    deadline: Instant,
) -> Result<v1::RewriteSecretsResponse, GatewayError> {
    let catalog = gateway.node().confirmed_catalog(deadline).await;
    let catalog = catalog.ok_or(GatewayError::CatalogUnknown)?;
    gateway.check_clock()?;
    let keyspace = keyspace(&catalog, &request.keyspace)?;
    let (active, is_whole) = (gateway.keyring().active(), request.prefix.is_none());
    if is_whole && request.from.as_ref().is_some_and(|from| from.active != active) {
        let problem =
            "the active key has changed during the rewrite; keep all keys, and run it again";
        return Err(GatewayError::field("from", problem));
    }
    let cursor = v1::RewriteCursor { active, ..request.from.unwrap_or_default() };
    let rewriter = Rewriter { gateway, keyspace, deadline };
    let prefix = request.prefix.unwrap_or_default();
    let Some(keys) = next_interval(keyspace, &prefix, &cursor.position) else {
        return Ok(v1::RewriteSecretsResponse::default());
    };
    let mut response = rewriter.page(&keys, cursor).await?;
    // The end of the keyspace has the empty position.
    let done = response.next.take_if(|next| {
        next.position.is_empty() || next_interval(keyspace, &prefix, &next.position).is_none()
    });
    if let Some(done) = done.filter(|_| is_whole) {
        gateway.keyring().finish_rewrite(keyspace, &done, deadline).await?;
    }
    Ok(response)
}

/// Encrypts the newest version of each key of a page, if it is plain although the key is secret. Returns the
/// reason if a value remains plain.
pub(crate) async fn encrypt_plain_values(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    mut page: v1::SavedPage,
    deadline: Instant,
) -> Option<String> {
    // Recent changes are in the order of their revisions.
    page.rows.sort_by(|one, other| one.key.cmp(&other.key));
    let position = page.next.unwrap_or_default().position;
    let rewriter = Rewriter { gateway, keyspace, deadline };
    let mut rows =
        rewriter.outdated(&page.rows, &v1::RewriteCursor { position, ..Default::default() });
    rows.retain(|row| {
        is_secret(&keyspace.options, &row.key)
            && row.values.iter().any(|value| key_id(&value.payload).is_none())
    });
    let mut problem = None;
    for rows in rows.chunks(WRITES_IN_FLIGHT_MAX) {
        for outcome in join_all(rows.iter().map(|row| rewriter.rewrite(row))).await {
            match outcome {
                Ok(Outcome::Rewritten | Outcome::UnreadableHistory) => {}
                Ok(Outcome::Skipped(reason)) => problem = Some(reason),
                Err(error) => return Some(error.to_string()),
            }
        }
    }
    problem
}

/// The first encoded keys from `position` on that have the prefix and lie in one range.
fn next_interval(keyspace: &KeyspaceView, prefix: &[u8], position: &[u8]) -> Option<KeyInterval> {
    if keyspace.options.mode == Mode::Eventual {
        return None;
    }
    let from = key_at(keyspace.id, position);
    let intervals = keyspace.ranges.iter().map(|range| {
        let mut keys = prefix_in_range(keyspace, range, prefix);
        keys.start = keys.start.max(from.clone());
        keys
    });
    intervals.filter(|keys| keys.start < keys.end).min_by_key(|keys| keys.start.clone())
}

/// The encoded keys of a range that have a prefix.
pub(crate) fn prefix_in_range(
    keyspace: &KeyspaceView,
    range: &RangeView,
    prefix: &[u8],
) -> KeyInterval {
    let is_hashed = keyspace.options.partitioning != Partitioning::Ordered;
    let bucket = u16::try_from(range.bucket).ok().filter(|_| is_hashed);
    user_interval(keyspace.id, bucket, prefix, &prefix_end(prefix)).intersect(&range.interval)
}

impl Rewriter<'_> {
    /// Rewrites the first page of `keys`, for at most a quarter of the remaining time.
    async fn page(
        &self,
        keys: &KeyInterval,
        mut cursor: v1::RewriteCursor,
    ) -> Result<v1::RewriteSecretsResponse, GatewayError> {
        let Rewriter { gateway, keyspace, deadline } = *self;
        let pause_at = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 4;
        let name = Some(v1::KeyspaceRef {
            name: keyspace.name.clone(),
            incarnation: keyspace.incarnation,
        });
        let (position, end) = (position_of(&keys.start), position_of(&keys.end));
        let range = keyspace.route_encoded(&keys.start);
        let settled = settle_replicas(gateway, keyspace, range, deadline).await?;
        let mut needed = BTreeSet::from_iter(std::mem::take(&mut cursor.needed));
        if settled.is_unsure {
            // An eventual write that the log lacks may have any of them.
            needed.extend(needed_keys(gateway.node().catalog().wire(), keyspace));
        }
        let read = v1::ReadRowsRequest {
            keyspace: name,
            from: Some(v1::RowCursor { position, revision: cursor.revision, range: range.id.0 }),
            end: end.clone(),
            through: settled.revision.max(gateway.node().now().0),
            ..v1::ReadRowsRequest::default()
        };
        let page = read_rows(gateway, read, deadline).await?;
        (cursor.position, cursor.revision) =
            page.next.map_or((end, 0), |next| (next.position, next.revision));
        let outdated = self.outdated(&page.rows, &cursor);
        let mut response = v1::RewriteSecretsResponse::default();
        for rows in outdated.chunks(WRITES_IN_FLIGHT_MAX) {
            if response != v1::RewriteSecretsResponse::default() && Instant::now() >= pause_at {
                (cursor.position, cursor.revision) =
                    (position_of(&keyspace.route(&rows[0].key).1), 0);
                break;
            }
            let outcomes = join_all(rows.iter().map(|row| self.rewrite(row))).await;
            for (row, outcome) in rows.iter().zip(outcomes) {
                match outcome? {
                    Outcome::Rewritten => response.rewritten += 1,
                    Outcome::UnreadableHistory => response.unreadable_history += 1,
                    Outcome::Skipped(problem) => {
                        needed.extend(row.values.iter().filter_map(|value| key_id(&value.payload)));
                        response.skipped.push(v1::SkippedSecret { key: row.key.clone(), problem });
                    }
                }
            }
        }
        cursor.needed = needed.into_iter().collect();
        response.next = Some(cursor);
        Ok(response)
    }

    /// The newest version of each key, if it is not stored as it should be. `next` follows the rows.
    fn outdated(&self, rows: &[v1::SavedRow], next: &v1::RewriteCursor) -> Vec<v1::SavedRow> {
        let newest = rows.chunk_by(|one, other| one.key == other.key).filter_map(<[_]>::last);
        let mut rows: Vec<v1::SavedRow> = newest.cloned().collect();
        // The next page has a newer version of this key.
        rows.pop_if(|last| position_of(&self.keyspace.route(&last.key).1) == next.position);
        rows.retain_mut(|row| {
            let wanted = is_secret(&self.keyspace.options, &row.key).then_some(&next.active);
            row.values.retain(|value| self.remaining_ms(row.revision, value) != Some(0));
            row.values.iter().any(|value| key_id(&value.payload).as_ref() != wanted)
        });
        rows
    }

    /// The time until a value expires, if it does.
    fn remaining_ms(&self, revision: u64, value: &v1::SavedValue) -> Option<u64> {
        let entry =
            v1::KeyValue { revision, expires_at: value.expires_at, ..v1::KeyValue::default() };
        let at = self.gateway.wall_expiry(&entry);
        (at > 0).then(|| at.saturating_sub(self.gateway.node().wall_clock().0) / 1000)
    }

    async fn rewrite(&self, row: &v1::SavedRow) -> Result<Outcome, GatewayError> {
        let Rewriter { gateway, keyspace, deadline } = *self;
        let skipped = |problem: &str| Ok(Outcome::Skipped(problem.to_owned()));
        // The eventual store and contexts refer to the identity of a value, and so does a lease among siblings.
        let keeps_identity =
            keyspace.options.mode == Mode::Mixed || row.values.len() > 1 && row.lease != 0;
        let (keyring, mut values) = (gateway.keyring(), row.values.clone());
        for value in values.iter_mut().filter(|it| key_id(&it.payload).is_some()) {
            value.payload = match keyring.open(&row.key, &value.payload, Code::Unavailable) {
                Ok(plain) => plain,
                Err(_) if row.key.starts_with(RESERVED_PREFIX.as_bytes()) => {
                    return Ok(Outcome::UnreadableHistory);
                }
                Err(error) => return skipped(&error.to_string()),
            };
        }
        if keyspace.copied_by().is_some() {
            return skipped("the keyspace is a read-only copy; rotate the key in its source first");
        }
        let active;
        if is_secret(&keyspace.options, &row.key) {
            active = keyring.sealing_key(keyspace, deadline).await?;
            for value in &mut values {
                value.payload =
                    keyring.seal(&active, &row.key, &value.payload, gateway.random_bytes())?;
            }
        }
        let rewrite = if keeps_identity {
            let amendments = row.values.iter().zip(values).map(|(old, new)| v1::ValueAmendment {
                written_at: old.written_at,
                payload_hash: stable_hash(&old.payload),
                payload: Some(new.payload),
                ..v1::ValueAmendment::default()
            });
            Rewrite { amendments: amendments.collect(), ..Rewrite::default() }
        } else {
            Rewrite { values, ..Rewrite::default() }
        };
        let request = Request::CompareAndSet(v1::CompareAndSetRequest {
            keyspace: keyspace.name.clone(),
            key: row.key.clone(),
            expect: Some(v1::Expect { state: Some(v1::expect::State::Revision(row.revision)) }),
            value: rewrite.encode_to_vec().into(),
            ttl_ms: row
                .values
                .first()
                .and_then(|stored| self.remaining_ms(row.revision, stored))
                .map_or(0, |ms| ms.max(1)),
            lease: if keeps_identity { 0 } else { row.lease },
            ..v1::CompareAndSetRequest::default()
        });
        let context = Context {
            author: Author(row.author),
            is_rewrite: true,
            ..Context::new(Instant::now(), deadline)
        };
        match gateway.boxed().execute_through_splits(request, context).await {
            Ok(Response::CompareAndSet(done)) if done.succeeded => Ok(Outcome::Rewritten),
            Ok(_) => skipped("it was written concurrently"),
            Err(error) if matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded) => {
                Err(error)
            }
            Err(error) => skipped(&error.to_string()),
        }
    }
}
