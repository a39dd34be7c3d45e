//! Chooses the steps of the model workload, and makes its writes.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::change::{Change, Elements, Field, Fields};
use quorate_proto::v1::operation::{self, Operation};
use quorate_proto::v1::outcome_response::State;
use quorate_proto::v1::{self, expect, pipeline_request::Request, pipeline_response::Response};
use quorate_types::{ConflictPolicy, Mode};

use super::call::{
    Call, Expect, INCREMENTS_MAX, Id, NEVER, Part, ReadPoint, Replaces, View, Write, amount_of,
    value_of,
};
use super::client::{LastGet, Reply};
use super::profile::{Step, TTLS_MS};
use super::reads::first_of;
use super::{Generator, Lease};
use crate::node::node_id;
use crate::request::Level;
use crate::situations::Situation;
use crate::workload::first_page_request;

/// The number of keys below a key that a burst writes. Other requests use the first two.
const BURST_KEYS: usize = 8;
/// About twice the latency of a write without faults.
const SHORT_TIMEOUT_MAX: Duration = Duration::from_millis(16);
/// Clients split the keyspace until it has this many ranges.
const RANGES_MAX: usize = 3;
const WRITES_PER_SCAN: usize = 4;

fn operation_of(write: &Write, ttl_ms: u64) -> v1::Operation {
    let (key, lease) = (write.key.clone().into(), write.lease);
    let operation = match write.adds {
        Some(id) => Operation::Put(operation::Put { key, value: value_of(id), ttl_ms, lease }),
        None => Operation::Delete(operation::Delete { key }),
    };
    v1::Operation { operation: Some(operation) }
}

fn elements(id: Id) -> Elements {
    Elements { elements: vec![value_of(id)] }
}

fn expect_of(expect: Expect) -> Option<v1::Expect> {
    let state = match expect {
        Expect::Value(id) => expect::State::Value(value_of(id)),
        Expect::Revision(revision) => expect::State::Revision(revision),
        Expect::Absent => expect::State::Absent(true),
        Expect::Present => expect::State::Present(true),
    };
    Some(v1::Expect { state: Some(state) })
}

pub(super) fn delete_of(key: String) -> Write {
    Write { key, replaces: Replaces::All, ..Write::default() }
}

impl Generator {
    /// Takes one random step.
    pub(crate) async fn step(&mut self) {
        let (model, key) = (self.model.clone(), self.key());
        match *self.random.pick(&model.profile.steps) {
            Step::Get => _ = self.get_any(key).await,
            Step::Scan => _ = self.scan_any(key).await,
            Step::List => _ = self.list().await,
            Step::Query => _ = self.query(key).await,
            Step::Aggregate => _ = self.aggregate(key).await,
            Step::History => _ = self.history(key).await,
            Step::Watch => self.watch().await,
            Step::WatchTentative => self.watch_tentative().await,
            Step::Put | Step::Update => _ = self.add(key, None).await,
            Step::Delete => _ = self.write(delete_of(key), 0, None).await,
            Step::Merge => _ = self.merge(key).await,
            Step::Batch => {
                let keys = std::collections::BTreeSet::from([key, self.key(), self.key()]);
                self.batch(keys.into_iter().collect(), false).await;
            }
            Step::Burst => _ = self.batch(keys_below(&key), true).await,
            Step::DeletePrefix => _ = self.delete_prefix(&key).await,
            Step::Compare => _ = self.compare(key).await,
            Step::Touch => _ = self.change_lifetime(key).await,
            Step::Lease => _ = self.use_lease(key).await,
            Step::Outcome => _ = self.resolve_outcome(key).await,
            Step::Await => _ = self.await_write(key).await,
            Step::Split => _ = self.split(key).await,
            Step::RaceExpiry => _ = self.race_expiry().await,
            Step::RaceTouch => _ = self.race_touch().await,
            Step::RacePartition => _ = self.race_partition().await,
            Step::WriteDuringScan => {
                let (at, request) = (self.node(), first_page_request(model.workload.keyspace()));
                let writes = async {
                    for _ in 0..WRITES_PER_SCAN {
                        let (key, ttl_ms) = (self.key(), self.ttl_ms());
                        let write = self.put_of(key, ttl_ms, 0);
                        self.write(write, ttl_ms, Some(Level::Linearizable)).await;
                    }
                };
                _ = futures::join!(model.world.serve(at, Duration::from_secs(1), request), writes);
            }
        }
        // The key of a race is left alone, so that its result lasts.
        if self.in_session.take().is_some() {
            (self.pinned_to, self.last_get) = (None, None);
        }
    }

    /// One of the keys in use, or one below it.
    fn key(&mut self) -> String {
        let number = self.model.keys.key(&mut self.random);
        match self.random.below(10) {
            _ if self.model.profile.spreads_keys => {
                format!("key-{}{number:07}", 10 + number * 37 % 89)
            }
            below @ 0..2 => format!("key-{number}/{below}"),
            _ => format!("key-{number}"),
        }
    }

    /// The TTL field of a request.
    fn ttl_ms(&mut self) -> u64 {
        *self.random.pick(&TTLS_MS) * u64::from(self.random.percent(self.model.profile.ttl_percent))
    }

    /// A put of a new value. The keyspace's TTL does not apply to a key with a lease.
    pub(super) fn put_of(&self, key: String, ttl_ms: u64, lease: u64) -> Write {
        let ttl_ms = if ttl_ms == 0 && lease == 0 { self.model.profile.ttl_ms } else { ttl_ms };
        Write {
            adds: Some(self.model.keys.value()),
            ttl_us: ttl_ms * 1_000,
            lease,
            ..delete_of(key)
        }
    }

    /// The absolute expiry of a put that starts now. Every other value has one.
    fn absolute_expiry(&self, write: &Write) -> Option<u64> {
        let at = if write.ttl_us == 0 { 0 } else { self.model.now() + write.ttl_us };
        (write.adds? % 2 == 0 && !write.keeps_ttl).then_some(at)
    }

    pub(super) fn put_or_delete(&mut self, key: String, ttl_ms: u64) -> Write {
        if self.random.percent(75) { self.put_of(key, ttl_ms, 0) } else { delete_of(key) }
    }

    /// Sends a put or a delete, by default at a random level, and records it.
    pub(super) async fn write(
        &mut self,
        write: Write,
        ttl_ms: u64,
        level: Option<Level>,
    ) -> Option<Reply> {
        let level = level.unwrap_or_else(|| self.write_level(true));
        let context = match &write.replaces {
            Replaces::Context(_, 0) => Some(Bytes::new()),
            Replaces::Context(..) => self.last_get.take().map(|it| it.context),
            _ => None,
        };
        let consistency =
            if context.is_some() { level.to_proto() } else { self.consistency(level) };
        let Write { lease, keeps_ttl: keep_ttl, expires_at, .. } = write;
        let key = write.key.clone().into();
        let request = match write.adds.map(value_of) {
            Some(value) => {
                let put = v1::PutRequest { key, value, consistency, context, ..Default::default() };
                Request::Put(v1::PutRequest { ttl_ms, lease, keep_ttl, expires_at, ..put })
            }
            None => Request::Delete(v1::DeleteRequest {
                key,
                consistency,
                context,
                ..Default::default()
            }),
        };
        let mut reply = self.send_writes(request, &[write]).await?;
        if let Ok(Response::Delete(done)) = &reply.result {
            let (world, call) = (&self.model.world, &mut reply.call);
            call.found = Some(done.deleted);
            call.denies_key = done.deleted == 0
                && call.session.is_none()
                && !call.is_retried
                && !world.all().any(|at| world.has_old_catalog(at));
        }
        self.record(reply.call.clone());
        Some(reply)
    }

    /// Puts a value, or updates a counter, set or map.
    pub(super) async fn add(&mut self, key: String, level: Option<Level>) -> Option<()> {
        let (ttl_ms, policy) = (self.ttl_ms(), self.model.profile.policy);
        let mut write = self.put_of(key.clone(), ttl_ms, 0);
        if !policy.is_typed() {
            return self.write(write, ttl_ms, level).await?.result.ok().map(drop);
        }
        let seen = self.last_get.as_ref().filter(|it| it.key == key).map_or(&[][..], |it| &it.ids);
        // Odd IDs are elements, and even ones the values of a map's register.
        let (id, element) = (write.adds?, seen.iter().copied().find(|id| *id > 0 && id % 2 == 1));
        write.replaces = Replaces::Nothing;
        let (field, change) = match (policy, element, self.random.below(4)) {
            (ConflictPolicy::Counter, ..) | (ConflictPolicy::Map, _, 0) => {
                let mut record = self.model.record.lock();
                let increments = record.keys.entry(key.clone()).or_default();
                *increments += 1;
                write.adds = Some(-*increments).filter(|_| *increments <= INCREMENTS_MAX);
                ("count", Change::Increment(amount_of(write.adds?)))
            }
            (_, Some(element), 1) => {
                write = Write { replaces: Replaces::Element(element), ..delete_of(key.clone()) };
                ("items", Change::Remove(elements(element)))
            }
            (ConflictPolicy::Map, ..) if id % 2 == 0 => {
                write.replaces = Replaces::Register;
                ("name", Change::Put(value_of(id)))
            }
            _ => ("items", Change::Add(elements(id))),
        };
        let request = v1::UpdateRequest { ttl_ms, ..self.update_of(field, change) };
        self.update(request, write, level).await
    }

    /// Removes an element or a map's register that the client's last get returned, with that get's context.
    pub(super) async fn remove_seen(&mut self, level: Option<Level>) -> Option<()> {
        let LastGet { key, mut ids, context, end, .. } = self.last_get.take()?;
        ids.retain(|id| *id > 0);
        let id = *ids.get(self.random.below(ids.len().max(1)))?;
        let request = if self.model.profile.policy == ConflictPolicy::Map && id % 2 == 0 {
            ids.retain(|it| it % 2 == 0);
            self.update_of("name", Change::Delete(true))
        } else {
            ids = vec![id];
            self.update_of("items", Change::Remove(elements(id)))
        };
        let write = Write { replaces: Replaces::Context(ids, end), ..delete_of(key) };
        self.update(v1::UpdateRequest { context: Some(context), ..request }, write, level).await
    }

    /// A request with a change of a counter or set, or of this field of a map.
    fn update_of(&self, field: &'static str, change: Change) -> v1::UpdateRequest {
        let mut change = Some(v1::Change { change: Some(change) });
        if self.model.profile.policy == ConflictPolicy::Map {
            let fields = vec![Field { name: field.into(), change }];
            change = Some(v1::Change { change: Some(Change::Fields(Fields { fields })) });
        }
        v1::UpdateRequest { change, ..Default::default() }
    }

    /// Sends an update of the write's key, by default at a random level, and records it.
    async fn update(
        &mut self,
        mut request: v1::UpdateRequest,
        write: Write,
        level: Option<Level>,
    ) -> Option<()> {
        let level = level.unwrap_or_else(|| self.write_level(true));
        request.key = write.key.clone().into();
        request.consistency =
            if request.context.is_some() { level.to_proto() } else { self.consistency(level) };
        let mut reply =
            self.send_writes(Request::Update(request), std::slice::from_ref(&write)).await?;
        if let (Ok(Response::Update(done)), true) = (&reply.result, reply.call.is_logged) {
            reply.call.reads =
                vec![(write.key, View::All(Part::all(None, &[], done.typed.as_ref())))];
        }
        self.record(reply.call);
        reply.result.ok().map(drop)
    }

    /// Writes with the context of the client's last get, or with an empty one.
    async fn merge(&mut self, key: String) -> Option<()> {
        let has_removals =
            matches!(self.model.profile.policy, ConflictPolicy::Set | ConflictPolicy::Map);
        let reply = match self.random.below(10) {
            draw if draw < 2 || self.last_get.is_none() => {
                self.replace(key, Replaces::Context(Vec::new(), 0), None).await
            }
            2..7 if has_removals => return self.remove_seen(None).await,
            _ => self.merge_seen(None).await,
        };
        reply.map(drop)
    }

    /// Replaces what the client's last get returned. Mostly it keeps their lifetime, as the clients' merge functions do.
    pub(super) async fn merge_seen(&mut self, level: Option<Level>) -> Option<Reply> {
        let seen = self.last_get.as_ref()?;
        let (key, expires_at) = (seen.key.clone(), Some(seen.expires_at));
        let replaces = Replaces::Context(seen.ids.clone(), seen.end);
        // A wrong clock can report an expiry that no request may have.
        let has_expiry = !seen.ids.is_empty()
            && !self.model.profile.policy.is_typed()
            && self.model.world.truth.lock().are_clocks_in_bounds();
        if !has_expiry || self.random.percent(50) {
            return self.replace(key, replaces, level).await;
        }
        let put = self.put_of(key, 0, 0);
        self.write(Write { replaces, expires_at, ttl_us: 0, is_merge: true, ..put }, 0, level).await
    }

    /// Deletes the values of a context, or replaces them with one that has a lifetime of its own.
    async fn replace(
        &mut self,
        key: String,
        replaces: Replaces,
        level: Option<Level>,
    ) -> Option<Reply> {
        let (ttl_ms, is_typed) = (self.ttl_ms(), self.model.profile.policy.is_typed());
        let write = if is_typed { delete_of(key) } else { self.put_or_delete(key, ttl_ms) };
        let expires_at =
            self.absolute_expiry(&write).filter(|_| replaces == Replaces::Context(Vec::new(), 0));
        self.write(Write { replaces, expires_at, ..write }, ttl_ms, level).await
    }

    async fn batch(&mut self, keys: Vec<String>, is_burst: bool) -> Option<()> {
        let expires = is_burst && self.model.profile.ttl_percent > 0;
        let ttl_ms = if expires { TTLS_MS[0] } else { self.ttl_ms() };
        let writes = Vec::from_iter(keys.into_iter().map(|key| self.put_or_delete(key, ttl_ms)));
        let operations = writes.iter().map(|it| operation_of(it, ttl_ms)).collect();
        let level = self.write_level(false);
        let request = v1::BatchRequest {
            operations,
            consistency: self.consistency(level),
            ..Default::default()
        };
        let Reply { call, result } = self.send_writes(Request::Batch(request), &writes).await?;
        let results =
            if let Ok(Response::Batch(done)) = result { done.results } else { Vec::new() };
        for (at, write) in writes.into_iter().enumerate() {
            let mut part = Call { revision: 0, writes: vec![write], ..call.clone() };
            match results.get(at).map(|it| (it, &it.error)) {
                Some((_, Some(error))) if error.effect == "none" && !call.is_retried => continue,
                Some((done, None)) if call.is_logged => {
                    part.revision = done.revision;
                    part.found = part.writes[0].adds.is_none().then_some(u64::from(done.found));
                }
                Some((_, None)) => {}
                _ => part.end = NEVER,
            }
            self.record(part);
        }
        Some(())
    }

    async fn delete_prefix(&mut self, key: &str) -> Option<()> {
        let delete = |key| Write { is_by_prefix: true, ..delete_of(key) };
        let writes = Vec::from_iter(keys_below(key).into_iter().map(delete));
        let level = self.write_level(false);
        let key = format!("{}/", top_of(key)).into();
        let mut request = v1::DeleteRequest {
            key,
            prefix: true,
            consistency: level.to_proto(),
            ..Default::default()
        };
        let (mut start, is_atomic) = (None, self.model.record.lock().has_one_range);
        loop {
            let Reply { mut call, result } =
                self.send_writes(Request::Delete(request.clone()), &writes).await?;
            let done = if let Ok(Response::Delete(done)) = result { Some(done) } else { None };
            request.page_token =
                done.as_ref().map(|it| it.next_page_token.clone()).unwrap_or_default();
            call.start = *start.get_or_insert(call.start);
            call.found = done.map(|it| it.deleted);
            if !is_atomic || !request.page_token.is_empty() {
                call.revision = 0;
            }
            // Only the last step of a linearizable delete promises that all keys are gone.
            if !request.page_token.is_empty() || !call.is_logged {
                call.end = NEVER;
            }
            self.record(call);
            request.page_token.first()?;
        }
    }

    /// A condition on a key, mostly from the client's last get.
    fn condition(&mut self, key: String) -> (String, Expect) {
        let last = self.last_get.as_ref().filter(|it| !it.ids.is_empty());
        match (last, self.random.below(6)) {
            (Some(it), 0..3) => (it.key.clone(), Expect::Value(it.ids[0])),
            (Some(it), 3) if it.revision > 0 => (it.key.clone(), Expect::Revision(it.revision)),
            (_, choice) => (key, if choice % 2 == 0 { Expect::Absent } else { Expect::Present }),
        }
    }

    /// A conditional delete, a compare-and-set, or a transaction that reads one key and writes up to two.
    pub(super) async fn compare(&mut self, key: String) -> Option<()> {
        let ((key, expect), ttl_ms) = (self.condition(key), self.ttl_ms());
        let (other, consistency) = (self.key(), self.consistency(Level::Linearizable));
        let lease = self.lease.filter(|_| self.random.percent(20)).unwrap_or(0);
        let (mut then, mut otherwise) = (vec![self.put_of(key.clone(), ttl_ms, lease)], Vec::new());
        let request = if let (Expect::Revision(if_revision), true) =
            (expect, self.random.percent(30))
        {
            then = vec![delete_of(key.clone())];
            let key = key.clone().into();
            Request::Delete(v1::DeleteRequest {
                key,
                if_revision,
                consistency,
                ..Default::default()
            })
        } else if other == key || self.random.percent(40) {
            then[0].keeps_ttl = self.random.percent(20);
            then[0].expires_at = self.absolute_expiry(&then[0]);
            let (value, expect) = (value_of(then[0].adds?), expect_of(expect));
            let request = v1::CompareAndSetRequest {
                value,
                expect,
                ttl_ms,
                lease,
                keep_ttl: then[0].keeps_ttl,
                expires_at: then[0].expires_at,
                consistency,
                ..Default::default()
            };
            Request::CompareAndSet(v1::CompareAndSetRequest { key: key.clone().into(), ..request })
        } else {
            then.push(self.put_or_delete(other.clone(), ttl_ms));
            otherwise.push(self.put_of(other.clone(), ttl_ms, 0));
            let get = Operation::Get(operation::Get { key: other.clone().into() });
            let operations = |writes: &[Write]| {
                let get = v1::Operation { operation: Some(get.clone()) };
                [get].into_iter().chain(writes.iter().map(|it| operation_of(it, ttl_ms))).collect()
            };
            let compare = vec![v1::Compare { key: key.clone().into(), expect: expect_of(expect) }];
            let (then, otherwise) = (operations(&then), operations(&otherwise));
            Request::Txn(v1::TxnRequest {
                compare,
                then,
                otherwise,
                consistency,
                ..Default::default()
            })
        };
        let Reply { mut call, result } =
            self.send_writes(request, &[&then[..], &otherwise].concat()).await?;
        call.compares = vec![(key.clone(), expect)];
        call.read_point = ReadPoint::Exactly(call.revision.saturating_sub(1));
        let mut read = |key, entry: &Option<v1::KeyValue>| {
            call.reads
                .push((key, entry.as_ref().map_or(View::All(Vec::new()), |it| first_of(it, None))));
        };
        let succeeded = match &result {
            Ok(Response::CompareAndSet(done)) => {
                if !done.succeeded {
                    read(key, &done.current);
                }
                Some(done.succeeded)
            }
            Ok(Response::Txn(done)) => {
                if let Some(got) = done.results.first().filter(|it| it.error.is_none()) {
                    read(other, &got.entry);
                }
                Some(done.succeeded)
            }
            other => other.is_ok().then_some(true),
        };
        for (is_otherwise, writes) in [(false, then), (true, otherwise)] {
            if succeeded != Some(is_otherwise) {
                self.record(Call { is_otherwise, writes, ..call.clone() });
            }
        }
        Some(())
    }

    /// Changes a key's TTL without its value, or its value without its TTL.
    pub(super) async fn change_lifetime(&mut self, key: String) -> Option<()> {
        let ttl_ms = *self.random.pick(&TTLS_MS);
        if self.random.percent(50) {
            return self.touch(key, ttl_ms).await;
        }
        let ttl_ms = ttl_ms * u64::from(self.random.percent(60));
        let write = Write { keeps_ttl: true, ..self.put_of(key, ttl_ms, 0) };
        self.write(write, ttl_ms, Some(Level::Linearizable)).await.map(drop)
    }

    pub(super) async fn touch(&mut self, key: String, ttl_ms: u64) -> Option<()> {
        let consistency = self.consistency(Level::Linearizable);
        let request =
            v1::TouchRequest { key: key.clone().into(), ttl_ms, consistency, ..Default::default() };
        let write = Write { key, ttl_us: ttl_ms * 1_000, is_touch: true, ..Write::default() };
        let Reply { mut call, result } =
            self.send_writes(Request::Touch(request), &[write]).await?;
        if let Ok(Response::Touch(done)) = result {
            call.found = Some(u64::from(done.found));
        }
        self.record(call);
        Some(())
    }

    /// Grants, renews, shows or revokes the client's lease, or attaches a key to it.
    async fn use_lease(&mut self, key: String) -> Option<()> {
        let model = self.model.clone();
        let Some(id) = self.lease else {
            let ttl_ms = *self.random.pick(&[1_000, 3_000]);
            let grant = Request::LeaseGrant(v1::LeaseGrantRequest { ttl_ms, ..Default::default() });
            let Reply { call, result } = self.send(grant).await;
            let Ok(Response::LeaseGrant(granted)) = result else { return None };
            let (ttl_us, renewed) = (ttl_ms * 1_000, call.end);
            let lease = Lease { ttl_us, alive_until: call.start + ttl_us, renewed, revoked: NEVER };
            model.record.lock().leases.insert(granted.id, lease);
            self.lease = Some(granted.id);
            return self
                .write(self.put_of(key, 0, granted.id), 0, Some(Level::Linearizable))
                .await
                .map(drop);
        };
        let update =
            |change: &dyn Fn(&mut Lease)| model.record.lock().leases.get_mut(&id).map(change);
        let request = match self.random.below(6) {
            0 | 1 => {
                return self
                    .write(self.put_of(key, 0, id), 0, Some(Level::Linearizable))
                    .await
                    .map(drop);
            }
            2 | 3 => Request::LeaseKeepAlive(v1::LeaseKeepAliveRequest {
                ids: vec![id],
                ..Default::default()
            }),
            4 => Request::LeaseShow(v1::LeaseShowRequest { id, keys: true, ..Default::default() }),
            _ => {
                update(&|it| it.alive_until = it.alive_until.min(model.now()));
                self.lease = None;
                Request::LeaseRevoke(v1::LeaseRevokeRequest { id, ..Default::default() })
            }
        };
        let is_renewal = matches!(request, Request::LeaseKeepAlive(_));
        let Reply { call, result } = self.send(request).await;
        if is_renewal {
            update(&|it| it.renewed = call.end);
        }
        match result {
            Ok(Response::LeaseKeepAlive(done)) if done.kept.first()?.ttl_ms > 0 => {
                update(&|it| it.alive_until = it.alive_until.max(call.start + it.ttl_us))
            }
            Ok(Response::LeaseRevoke(_)) => update(&|it| it.revoked = call.end),
            Ok(Response::LeaseShow(_)) => None,
            Err(it) if it.reason != Some(quorate_types::Reason::LeaseNotFound) => None,
            _ => {
                let alive_until = model.record.lock().leases[&self.lease.take()?].alive_until;
                (model.now() < alive_until)
                    .then(|| self.report(format!("expired lease {id}: too early")))
            }
        }
    }

    async fn resolve_outcome(&mut self, key: String) -> Option<()> {
        let ttl_ms = self.ttl_ms();
        self.next_timeout = Some(self.random.between(Duration::from_millis(1), SHORT_TIMEOUT_MAX));
        let write = self.put_of(key, ttl_ms, 0);
        let id = write.adds;
        let reply = self.write(write, ttl_ms, Some(Level::Linearizable)).await?;
        let handle = reply.result.err()?.wire.metadata.remove("handle")?;
        let reply = self.send(Request::Outcome(v1::OutcomeRequest { handle })).await;
        let Ok(Response::Outcome(outcome)) = reply.result else { return None };
        let calls = &mut self.model.record.lock().calls;
        let at = calls.iter().rposition(|it| it.writes.iter().any(|it| it.adds == id))?;
        match outcome.state() {
            State::Applied => {
                let call = &mut calls[at];
                // The session has not received the write's token.
                (call.end, call.revision, call.session) = (reply.call.end, outcome.revision, None);
                call.served = reply.call.served;
                self.model.world.reach(Situation::OutcomeApplied);
            }
            State::NotApplied => {
                calls.remove(at);
                self.model.world.reach(Situation::OutcomeNotApplied);
            }
            State::TooOld | State::Unspecified => {}
        }
        Some(())
    }

    /// Waits until all primaries have the session's writes.
    pub(super) async fn await_session(&mut self) -> Option<()> {
        let (session, session_token) = self.session.clone();
        let request = v1::AwaitConvergedRequest { session_token, ..Default::default() };
        let reply = self.send(Request::AwaitConverged(request)).await;
        reply.result.ok()?;
        self.model.world.reach(Situation::WriteAwaited);
        for call in &mut self.model.record.lock().calls {
            call.awaited =
                call.awaited.or((call.session == Some(session)).then_some(reply.call.end));
        }
        Some(())
    }

    /// Reads a write once all primaries have it.
    async fn await_write(&mut self, key: String) -> Option<()> {
        self.add(key.clone(), None).await?;
        self.await_session().await?;
        let has_log = self.model.profile.mode == Mode::Mixed && self.random.percent(30);
        self.get(key, if has_log { Level::Linearizable } else { Level::ONE }.to_proto(), 0).await
    }

    /// Splits a range while some node is unreachable, so that it later gets tokens of ranges that it does not know.
    async fn split(&mut self, key: String) -> Option<()> {
        let (world, keyspace) = (self.model.world.clone(), self.keyspace());
        let process = world.process(self.node())?;
        let unreachable = world.all().filter(|it| !process.raft.is_routable(node_id(*it))).count();
        let has_majority = (1..world.len().div_ceil(2)).contains(&unreachable);
        (has_majority && world.range_count(&keyspace) < RANGES_MAX).then_some(())?;
        world.request_split(process, &keyspace, key.into()).await;
        Some(())
    }
}

/// The key that a key is below, or the key itself.
pub(super) fn top_of(key: &str) -> &str {
    key.split_once('/').map_or(key, |(top, _)| top)
}

fn keys_below(key: &str) -> Vec<String> {
    (0..BURST_KEYS).map(|below| format!("{}/{below}", top_of(key))).collect()
}
