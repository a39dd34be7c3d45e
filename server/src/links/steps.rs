//! Serves the steps that a link runs in a cluster: hashing keys, reading keys and applying changes.
//!
//! Reads and writes of the eventual store use a majority of the primaries, so a link always reads its own
//! writes.

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use quorate_cluster::catalog::KeyspaceView;
use quorate_cluster::links::with_link;
use quorate_cluster::version::OLDEST_VERSION;
use quorate_eventual::{
    EventualError, ReadRequest, ScanRequest, SessionDots, SessionRequirement, WriteRequest,
    WriteRung,
};
use quorate_gateway::Gateway;
use quorate_gateway::request::context::Context;
use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::request::key::keyspace;
use quorate_gateway::request::validate;
use quorate_proto::options::to_wire;
use quorate_proto::v1::link::Kind;
use quorate_proto::v1::link_step_request::{Step, Sum};
use quorate_proto::v1::link_step_response::{Key, Row, Written};
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::causal::{Delta, Dot, Dots, KeyState, Part, Update};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{
    Ack, Author, Copies, ExpiryClock, KeyInterval, Mode, Timestamp, decode_key, key_at,
    position_of, prefix_end,
};
use tokio::time::Instant;

use super::amendments::{Fate, amend, fate_of};
use super::leased_copies::{check_still_linked, supports_leases, with_link_dropped};
use super::leases::{lease_ids, leases_of};
use super::pairs::{ADDS_MAX, dot_from_wire, hash_of, hash_of_values};
use super::recoveries::INCARNATION_CHANGED;
use super::retention::retain;
use super::secrets::is_exposed;
use crate::links::execute_for_link;

/// Maximum keys per page, and the size in bytes at which a page or a read response ends.
const PAGE_KEYS: usize = 1_024;
const PAGE_BYTES: usize = 4 << 20;
/// Maximum number of pages that one step checksums.
const CHECKSUM_PAGES_MAX: usize = 4;
/// Maximum number of keys read or written concurrently.
const CONCURRENCY: usize = 32;
/// The bytes by which a part of a typed key may exceed the value size limit, for its field names and origin.
const PART_BYTES_MAX: usize = 64 << 10;

/// The incarnation in a step that applies to whichever keyspace has the name.
pub(super) const ANY_INCARNATION: u64 = 0;

/// Keys with their hashes, and the start of the next page (empty after the last page).
type Page = (Vec<Row>, Bytes);

/// Serves one step of a link.
///
/// # Errors
///
/// `FIELD_INVALID` if the keyspace does not belong to the link. See also [`GatewayError`].
pub(crate) async fn link_step(
    gateway: &Gateway,
    request: v1::LinkStepRequest,
    deadline: Instant,
) -> Result<v1::LinkStepResponse, GatewayError> {
    let catalog = gateway.router().catalog_with(&request.keyspace, deadline).await?;
    let keyspace = keyspace(&catalog, &request.keyspace)?;
    if request.incarnation != ANY_INCARNATION && request.incarnation != keyspace.incarnation {
        let problem = INCARNATION_CHANGED;
        return Err(GatewayError::field("keyspace", problem));
    }
    let link =
        keyspace.link.as_ref().filter(|link| link.id == request.link && link.kind() != Kind::Copy);
    let mut response = v1::LinkStepResponse::default();
    match request.step.ok_or_else(|| GatewayError::field("step", "no step specified"))? {
        Step::Describe(_) => {
            response.options = to_wire(&keyspace.options).encode_to_vec().into();
            response.incarnation = keyspace.incarnation;
            response.cluster_version = catalog.cluster_version().0;
            response.cluster_id = catalog.cluster_id();
            response.catalog_epoch = catalog.epoch();
            response.was_linked = catalog.was_linked(keyspace);
            response.has_access_control = Some(catalog.access().is_enabled());
            response.is_recovered = !keyspace.recovered_at().is_none();
            response.is_restored = keyspace.restore.is_some() || response.is_recovered;
        }
        Step::Join(link) => {
            let joined = v1::Link {
                keyspace: keyspace.name.clone(),
                kind: Kind::Joined.into(),
                endpoints: Vec::new(),
                winner: v1::LinkWinner::Unspecified.into(),
                wins_before: 0,
                ..link
            };
            gateway
                .boxed()
                .change_catalog(deadline, &keyspace.name, &|base| with_link(base, &joined))
                .await?;
        }
        Step::Leave(_) => {
            if let Some(link) = link {
                gateway
                    .boxed()
                    .change_catalog(deadline, &keyspace.name, &|base| {
                        Ok(with_link_dropped(base, link))
                    })
                    .await?;
            }
        }
        Step::List(list) => {
            (response.rows, response.resume) =
                hashes(gateway, keyspace, list.start, &list.end, deadline).await?;
        }
        Step::Sum(sum) => response.sums = checksums(gateway, keyspace, sum, deadline).await?,
        // Every write of a bidirectional link follows a read, so this pauses the link.
        Step::Read(read) if link.is_some() && !read.accepts_amendments => {
            let problem = format!(
                "links require cluster version {OLDEST_VERSION}; upgrade the nodes of the cluster that runs \
                 this link, then run `quorate upgrade finish` there"
            );
            return Err(GatewayError::field("accepts_amendments", problem));
        }
        Step::Read(read) => {
            let reads =
                stream::iter(read.positions).map(|at| read_key(gateway, keyspace, at, deadline));
            let (mut reads, mut bytes) = (reads.buffered(CONCURRENCY), 0);
            while bytes < PAGE_BYTES
                && let Some(key) = reads.try_next().await?
            {
                bytes += key.encoded_len();
                response.keys.push(key);
            }
            if supports_leases(&keyspace.options) {
                check_still_linked(gateway, request.link, &response.keys, deadline).await?;
            }
        }
        Step::Leases(asked) => {
            if asked.versions.len() > PAGE_KEYS || keyspace.options.mode == Mode::Eventual {
                let problem = format!("requires at most {PAGE_KEYS} keys of a keyspace with a log");
                return Err(GatewayError::field("leases", problem));
            }
            response.leases = leases_of(gateway, &keyspace.name, &asked.versions, deadline).await?;
        }
        Step::Expired(asked) => {
            if asked.values.len() > PAGE_KEYS || keyspace.options.mode != Mode::Mixed {
                let problem = format!("requires at most {PAGE_KEYS} values of a `mixed` keyspace");
                return Err(GatewayError::field("expired", problem));
            }
            let lookups =
                stream::iter(asked.values).map(|it| fate_of(gateway, keyspace, it, deadline));
            let fates: Vec<Fate> = lookups.buffered(CONCURRENCY).try_collect().await?;
            (response.expired, response.is_unknown) =
                fates.iter().map(|it| (*it == Fate::Expired, *it == Fate::Unknown)).unzip();
        }
        Step::Write(_) if link.is_none() || keyspace.options.mode == Mode::Strong => {
            return Err(link_dropped());
        }
        Step::Write(write) => {
            if let Some(retention) = write.retention {
                retain(gateway, keyspace, retention, deadline).await?;
            }
            response.written = apply_changes(gateway, keyspace, write.changes, deadline).await?;
        }
    }
    response.now = gateway.node().now().0;
    Ok(response)
}

/// The error for a step of a link that this cluster no longer has.
pub(super) fn link_dropped() -> GatewayError {
    let problem = "this cluster has dropped its end of the link; drop the other end too, or create a new link";
    GatewayError::field("link", problem)
}

/// Applies changes to different keys, and returns their results in order.
pub(super) async fn apply_changes(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    changes: Vec<v1::LinkChange>,
    deadline: Instant,
) -> Result<Vec<Written>, GatewayError> {
    let writes =
        stream::iter(changes).map(|change| apply_change(gateway, keyspace, change, deadline));
    writes.buffered(CONCURRENCY).try_collect().await
}

/// Returns one page of key hashes from `start` up to, but excluding, `end`.
async fn hashes(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    start: Bytes,
    end: &Bytes,
    deadline: Instant,
) -> Result<Page, GatewayError> {
    if keyspace.options.mode == Mode::Strong {
        return strong_hashes(gateway, keyspace, start, end, deadline).await;
    }
    let (states, resume) = scan_states(gateway, keyspace, &start, end, deadline).await?;
    let now = gateway.node().expiry_clock();
    let rows = states.iter().filter_map(|(key, state)| {
        let (position, state) = (position_of(key), visible(keyspace, state, now));
        let values = state.live().map(|(_, value)| value);
        let hash = hash_of_values(&position, keyspace.options.conflict.is_typed(), values)?;
        Some(Row { position, hash })
    });
    Ok((rows.collect(), resume))
}

/// Returns one page of the eventual store by encoded key, and the start of the next page (empty after the last).
pub(super) async fn scan_states(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    start: &Bytes,
    end: &Bytes,
    deadline: Instant,
) -> Result<(Vec<(Bytes, KeyState)>, Bytes), GatewayError> {
    let wanted = KeyInterval {
        start: key_at(keyspace.id, start),
        end: if end.is_empty() { Bytes::new() } else { key_at(keyspace.id, end) },
    };
    let range = keyspace.route_encoded(&wanted.start);
    let keys = wanted.intersect(&range.interval);
    let page = gateway.eventual().scan(ScanRequest {
        range: range.id,
        start: keys.start,
        end: keys.end.clone(),
        reverse: false,
        rows_max: PAGE_KEYS,
        bytes_max: PAGE_BYTES,
        copies: Copies::Quorum,
        wanted: SessionRequirement::default(),
        deadline,
    });
    let page = page.await?;
    let is_last =
        keys.end == wanted.end || keyspace.ranges.last().is_some_and(|last| last.id == range.id);
    let resume = page.resume.clone().or(Some(keys.end).filter(|_| !is_last));
    Ok((page.rows, position_of(&resume.unwrap_or_default())))
}

/// The hash of a strong key covers its expiry and its lease. A copy computes expiries with its own
/// clock, so a key with a TTL always differs and is copied again.
async fn strong_hashes(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    start: Bytes,
    end: &Bytes,
    deadline: Instant,
) -> Result<Page, GatewayError> {
    let (entries, resume) = scan_page(gateway, keyspace, &start, end, deadline).await?;
    let versions = Vec::from_iter(
        entries
            .iter()
            .map(|entry| v1::LinkVersion { key: entry.key.clone(), revision: entry.revision }),
    );
    let leases = lease_ids(gateway, &keyspace.name, &versions, deadline).await?;
    let rows = entries.into_iter().zip(leases).map(|(entry, lease)| Row {
        hash: hash_of(
            &entry.key,
            if is_planted(Bug::CopyIgnoresExpiries) { lease } else { entry.expires_at ^ lease },
            &entry.value,
        ),
        position: entry.key,
    });
    Ok((rows.collect(), resume))
}

/// Returns one page of a strong keyspace, and the start of the next page (empty after the last page).
///
/// A keyspace can hold keys above its key size limit, but a scan rejects such bounds. They are shortened to
/// a wider interval.
async fn scan_page(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    start: &Bytes,
    end: &Bytes,
    deadline: Instant,
) -> Result<(Vec<v1::KeyValue>, Bytes), GatewayError> {
    let max_bytes = keyspace.options.key_max_bytes as usize + 1;
    let mut scan = v1::ScanRequest {
        keyspace: keyspace.name.clone(),
        start: start.slice(..start.len().min(max_bytes)),
        end: if end.len() > max_bytes { prefix_end(&end[..max_bytes]) } else { end.clone() },
        limit: PAGE_KEYS as u32,
        ..v1::ScanRequest::default()
    };
    let is_before_end = |key: &Bytes| end.is_empty() || key < end;
    loop {
        let mut page: v1::ScanResponse =
            execute_for_link(gateway, Request::Scan(scan.clone()), deadline).await?;
        let resume: Bytes = match page.entries.last() {
            _ if page.next_page_token.is_empty() => Bytes::new(),
            Some(last) if last.key >= *start => [&last.key[..], &[0]].concat().into(),
            Some(_) | None => {
                scan.page_token = page.next_page_token;
                continue;
            }
        };
        page.entries.retain(|entry| entry.key >= *start && is_before_end(&entry.key));
        return Ok((page.entries, Some(resume).filter(is_before_end).unwrap_or_default()));
    }
}

/// Reads a key of a strong keyspace, even one above the keyspace's key size limit.
async fn read_strong(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    key: Bytes,
    deadline: Instant,
) -> Result<Option<v1::KeyValue>, GatewayError> {
    if key.len() > keyspace.options.key_max_bytes as usize {
        let end: Bytes = [&key[..], &[0]].concat().into();
        return Ok(scan_page(gateway, keyspace, &key, &end, deadline).await?.0.pop());
    }
    let get = v1::GetRequest { keyspace: keyspace.name.clone(), key, ..v1::GetRequest::default() };
    let response: v1::GetResponse = execute_for_link(gateway, Request::Get(get), deadline).await?;
    Ok(response.entry.filter(|_| response.found))
}

/// Returns the checksums of the leading spans that [`CHECKSUM_PAGES_MAX`] pages cover completely.
async fn checksums(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    aggregate: Sum,
    deadline: Instant,
) -> Result<Vec<u64>, GatewayError> {
    let (mut start, ends) = (aggregate.start, aggregate.ends);
    let Some(last) = ends.last() else {
        return Ok(Vec::new());
    };
    let span_of = |position: &Bytes| ends.partition_point(|end| !end.is_empty() && end <= position);
    let mut checksums = vec![0_u64; ends.len()];
    for _ in 0..CHECKSUM_PAGES_MAX {
        let (rows, resume) = hashes(gateway, keyspace, start, last, deadline).await?;
        for row in rows {
            if let Some(sum) = checksums.get_mut(span_of(&row.position)) {
                *sum = sum.wrapping_add(row.hash);
            }
        }
        if resume.is_empty() {
            return Ok(checksums);
        }
        start = resume;
    }
    checksums.truncate(span_of(&start));
    Ok(checksums)
}

async fn read_key(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    position: Bytes,
    deadline: Instant,
) -> Result<Key, GatewayError> {
    if keyspace.options.mode == Mode::Strong {
        let entry = read_strong(gateway, keyspace, position, deadline).await?;
        let value = entry.map(|entry| v1::LinkValue {
            expiry: gateway.wall_expiry(&entry),
            payload: entry.value,
            timestamp: entry.revision,
            dot: None,
        });
        return Ok(Key { value, ..Key::default() });
    }
    let key = key_at(keyspace.id, &position);
    let range = keyspace.route_encoded(&key).id;
    let read = gateway.eventual().read(ReadRequest {
        range,
        key,
        copies: Copies::Quorum,
        strict: false,
        wanted: SessionRequirement::default(),
        deadline,
    });
    let state = visible(keyspace, &read.await?.state, gateway.node().expiry_clock());
    Ok(Key { state: state.encode(), value: None, range: range.0 })
}

/// Applies a change to one key. The first added value replaces the removed ones in a single write, so
/// that a counter's folded amount is never counted together with the amount that it supersedes.
async fn apply_change(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    change: v1::LinkChange,
    deadline: Instant,
) -> Result<Written, GatewayError> {
    let refused =
        |why: &dyn std::fmt::Display| Written { dots: Vec::new(), refused: why.to_string() };
    let key = key_at(keyspace.id, &change.position);
    let replaces = match validate_change(keyspace, &key, &change) {
        Ok(replaces) => replaces,
        Err(error) => return Ok(refused(&error)),
    };
    if !change.amendments.is_empty() {
        amend(gateway, keyspace, &change, deadline).await?;
        if change.adds.is_empty() && change.cancels.is_empty() && replaces.is_empty() {
            return Ok(Written::default());
        }
    }
    if !change.adds.is_empty() {
        let range = keyspace.route_encoded(&key).id;
        gateway.node().admit_data(range, change.encoded_len(), deadline).await?;
    }
    let reservation = gateway.node().throttle_write(change.encoded_len(), deadline).await;
    reservation.map_err(|full| GatewayError::memory_full(full.limit_bytes))?;
    let context = Context::new(Instant::now(), deadline);
    let write = |update: Update, seen: Dots| {
        let request = WriteRequest {
            range: keyspace.route_encoded(&key).id,
            key: key.clone(),
            update,
            seen: Some(seen),
            session: SessionDots::default(),
            sent_at: None,
            prompt_until: None,
            read_at: quorate_types::Revision::ZERO,
            attempt: quorate_eventual::AttemptKind::First,
            expiry: None,
            timestamp: gateway.node().clock(),
            author: Author::NONE,
            request_id: None,
            digest: 0,
            strong: Vec::new(),
            rungs: vec![WriteRung {
                copies: Copies::Quorum,
                strict: true,
                ack: Ack::Disk,
                deadline,
            }],
        };
        gateway.boxed().write_through_splits(request, &context)
    };
    let deltas = assigned_deltas(&change, &replaces, gateway.node().clock());
    if !deltas.is_empty() {
        write(Update::Assigned(deltas), Dots::new()).await?;
        return Ok(Written {
            dots: change.adds.iter().filter_map(|value| value.dot).collect(),
            refused: String::new(),
        });
    }
    match write(Update::Delete, replaces).await {
        Ok(_) => Ok(Written::default()),
        Err(error @ EventualError::Write(_)) => Ok(refused(&error)),
        Err(error) => Err(error.into()),
    }
}

/// Returns the deltas of the values that a change adds or cancels.
fn assigned_deltas(change: &v1::LinkChange, replaces: &Dots, now: Timestamp) -> Vec<Delta> {
    let adds = change.adds.iter().filter_map(|value| {
        Some(Delta {
            dot: dot_from_wire(value.dot?),
            context: Dots::new(),
            value: Some(value.payload.clone()),
            timestamp: Timestamp(value.timestamp),
            expiry: (value.expiry > 0).then_some(Timestamp(value.expiry)),
            author: Author::NONE,
            basis: None,
            attempt: None,
        })
    });
    let cancels = change.cancels.iter().copied().map(dot_from_wire).map(|dot| Delta {
        dot,
        context: Dots::from_iter([dot]),
        value: None,
        timestamp: now,
        expiry: None,
        author: Author::NONE,
        basis: None,
        attempt: None,
    });
    let mut deltas = Vec::from_iter(adds.chain(cancels));
    if let Some(first) = deltas.first_mut() {
        first.context.union(replaces);
    }
    deltas
}

/// Returns a key's state without its expired values, which then count as replaced.
fn visible(keyspace: &KeyspaceView, state: &KeyState, now: ExpiryClock) -> KeyState {
    let live = state.visible(keyspace.options.conflict, now).into_iter();
    let live = live.cloned().map(|(dot, mut value)| {
        // Only this cluster's log needs that revision, and the other cluster's release may not decode it.
        value.take_read_at();
        (dot, value)
    });
    KeyState::new(live, state.context().clone())
}

/// Validates a change, and returns the dots that it replaces. The other cluster has already accepted the values,
/// so only the limits of all keyspaces apply.
fn validate_change(
    keyspace: &KeyspaceView,
    key: &Bytes,
    change: &v1::LinkChange,
) -> Result<Dots, GatewayError> {
    let options = &keyspace.options.without_write_rules();
    let decoded = decode_key(&options.partitioning, key);
    let (_, user_key) =
        decoded.ok_or_else(|| GatewayError::field("position", "is not a valid key position"))?;
    validate::key("key", &user_key, options)?;
    let is_typed = options.conflict.is_typed();
    let max_bytes = options.value_max_bytes as usize + if is_typed { PART_BYTES_MAX } else { 0 };
    let count = change.adds.len() + change.cancels.len();
    if count > ADDS_MAX {
        let problem = format!("a change may add or cancel at most {ADDS_MAX} values");
        return Err(GatewayError::field("adds", problem));
    }
    let assigned = change.adds.iter().filter_map(|value| value.dot);
    let assigned: Vec<Dot> =
        assigned.chain(change.cancels.iter().copied()).map(dot_from_wire).collect();
    let valid: Dots = assigned.iter().copied().filter(|dot| dot.actor.is_link()).collect();
    if valid.len() != count as u64 {
        let problem = "each value must have a distinct dot of a link";
        return Err(GatewayError::field("adds", problem));
    }
    if !change.amendments.is_empty() && (is_typed || options.mode != Mode::Mixed) {
        return Err(GatewayError::field(
            "amendments",
            "require plain values in a `mixed` keyspace",
        ));
    }
    let rewritten = change.amendments.iter().filter_map(|it| it.payload.as_ref());
    for payload in change.adds.iter().map(|it| &it.payload).chain(rewritten) {
        if payload.len() > max_bytes {
            let problem = format!(
                "{} bytes exceed the keyspace's limit of {}",
                payload.len(),
                options.value_max_bytes
            );
            return Err(GatewayError::field("value", problem));
        }
        if is_exposed(&keyspace.options, &user_key, payload) {
            let problem =
                "is not encrypted, but the key is secret in the receiving cluster; mark it in both";
            return Err(GatewayError::field("value", problem));
        }
        if is_typed && let Err(error) = Part::decode(payload) {
            return Err(GatewayError::field("value", error.to_string()));
        }
    }
    Dots::from_bytes(&change.replaces)
        .map_err(|error| GatewayError::field("replaces", error.to_string()))
}
