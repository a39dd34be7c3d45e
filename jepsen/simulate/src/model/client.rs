//! One client of the model workload: sends requests with retries and sessions, and records what their receipts promise.
//! It follows `docs/guide/grpc.md`, because the client library hides the attempts.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::SESSION_BEGIN;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::{ClientId, Mode, Reason, RequestId};
use quorate_workloads::Random;
use tokio::time::sleep;

use super::Model;
use super::call::{Call, Id, NEVER, ReadPoint, Served, Write};
use super::committed::bytes_of;
use crate::load_balancer::LoadBalancer;
use crate::request::{Failure, Level, describe_request};
use crate::run::FINAL_CLIENTS;
use crate::situations::Situation;
use crate::workload::{FINAL_READ_TIMEOUT, FIRST_CLIENT, TIMEOUTS};

const ATTEMPTS_MAX: usize = 3;
/// The percentage of calls after which a session ends. Only the token of a short one lists its writes exactly.
const SESSION_END_PERCENT: usize = 8;

/// A client's last get, for a later write that depends on it.
pub(super) struct LastGet {
    pub(super) key: String,
    pub(super) ids: Vec<Id>,
    pub(super) revision: u64,
    pub(super) context: Bytes,
    /// When the last of its values expires. 0: never.
    pub(super) expires_at: u64,
    pub(super) end: u64,
}

/// One client.
pub(crate) struct Generator {
    pub(super) model: Arc<Model>,
    pub(super) random: Random,
    balancer: LoadBalancer,
    number: u64,
    sequence: u64,
    /// The number of the client's session, and its token.
    pub(super) session: (u64, Bytes),
    pub(super) last_get: Option<LastGet>,
    /// A recent revision of the keyspace, or 0.
    pub(super) revision: u64,
    pub(super) lease: Option<u64>,
    /// Overrides the timeout of the next request, which is then not retried.
    pub(super) next_timeout: Option<Duration>,
    /// The index of the node that gets all requests of the current step.
    pub(super) pinned_to: Option<usize>,
    /// Whether all requests of the current step belong to one session, or none does.
    pub(super) in_session: Option<bool>,
    /// Whether the first attempt of the next write goes to `withheld_attempt` instead of a node.
    pub(super) withholds_attempt: bool,
    pub(super) withheld_attempt: Option<Request>,
    /// Whether the replicas have converged for the last time.
    pub(super) is_final: bool,
}

/// The result of a request, and its record without the reads and writes.
pub(super) struct Reply {
    pub(super) call: Call,
    pub(super) result: Result<Response, Failure>,
}

impl Generator {
    /// Creates the client with this number. A final client meets no faults of its own.
    pub(crate) fn new(model: Arc<Model>, number: usize) -> Generator {
        let (world, number) = (model.world.clone(), number as u64);
        let mut random = Random::new(world.plan.execution_seed, 0x30de << 40 | number);
        let (settings, has_faults) = (&world.plan.settings, number < FINAL_CLIENTS);
        let (min, max) =
            if has_faults { TIMEOUTS } else { (FINAL_READ_TIMEOUT, FINAL_READ_TIMEOUT) };
        let balancer = LoadBalancer {
            nodes: world.all().filter(|at| has_faults || !world.is_corrupt(*at)).collect(),
            timeouts: (world.scaled(min), world.scaled(max)),
            random: Arc::new(Random::new(random.next(), 0).into()),
            holds_attempts: settings.holds_attempts && has_faults,
            loses_responses: settings.loses_responses && has_faults,
            world: world.clone(),
        };
        Generator {
            session: (random.next(), SESSION_BEGIN),
            model,
            random,
            balancer,
            number,
            sequence: 0,
            last_get: None,
            revision: 0,
            lease: None,
            next_timeout: None,
            pinned_to: None,
            in_session: None,
            withholds_attempt: false,
            withheld_attempt: None,
            is_final: false,
        }
    }

    pub(super) fn keyspace(&self) -> String {
        self.model.workload.keyspace().to_owned()
    }

    pub(super) fn node(&mut self) -> usize {
        self.pinned_to.unwrap_or_else(|| *self.random.pick(&self.balancer.nodes))
    }

    fn eventual_level(&mut self) -> Level {
        use v1::Copies::{All, One, Quorum};
        // A single copy could be on the disk that gets corrupted.
        let first = if self.model.world.plan.corrupts_data() { 2 } else { 0 };
        let copies = *self.random.pick(&[One, One, Quorum, Quorum, Quorum, All][first..]);
        Level::Eventual { copies, strict: self.random.percent(40) }
    }

    /// Any level at which the keyspace serves writes. A ladder suits only those of one key.
    pub(super) fn write_level(&mut self, allows_ladder: bool) -> Level {
        let allows_ladder = allows_ladder && !self.model.world.plan.corrupts_data();
        match (self.model.profile.mode, self.random.below(10)) {
            (Mode::Strong, _) | (Mode::Mixed, 0..4) => Level::Linearizable,
            (Mode::Mixed, 4) if allows_ladder => Level::Ladder,
            _ => self.eventual_level(),
        }
    }

    /// Any level that reads committed state.
    pub(super) fn committed_level(&mut self) -> Level {
        let bounded = Level::Bounded { staleness_ms: 400 + self.random.below(1_600) as u32 };
        *self.random.pick(&[Level::Linearizable, Level::Linearizable, Level::Stale, bounded])
    }

    pub(super) fn read_level(&mut self) -> Level {
        match (self.model.profile.mode, self.random.below(10)) {
            (_, 0) => Level::Session,
            (Mode::Strong, _) | (Mode::Mixed, 1..6) => self.committed_level(),
            (Mode::Mixed, 6) => Level::Ladder,
            _ => self.eventual_level(),
        }
    }

    /// The consistency of a request, which may belong to the client's session.
    pub(super) fn consistency(&mut self, level: Level) -> Option<v1::Consistency> {
        if self.in_session.is_none() && self.random.percent(SESSION_END_PERCENT) {
            self.session = (self.random.next(), SESSION_BEGIN);
        }
        let percent = self.model.profile.session_percent;
        let has_session = level == Level::Session
            || self.in_session.unwrap_or_else(|| self.random.percent(percent));
        let session_token = if has_session { self.session.1.clone() } else { Bytes::new() };
        Some(v1::Consistency { session_token, no_session: !has_session, ..level.to_proto()? })
    }

    /// Sends a request to random nodes, until its outcome is known or it must not be sent again.
    pub(super) async fn send(&mut self, mut request: Request) -> Reply {
        let (model, keyspace) = (self.model.clone(), self.keyspace());
        request.keyspace_mut().into_iter().for_each(|it| it.clone_from(&keyspace));
        let requested = request.consistency().cloned().unwrap_or_default();
        let is_logged = requested.rungs.iter().all(|it| it.level() == v1::Level::Linearizable);
        let may_retry = match request {
            _ if self.next_timeout.is_some() || !request.is_write() => false,
            Request::Update(_) => is_logged,
            Request::Delete(ref it) if it.prefix => false,
            _ => true,
        };
        self.sequence += 1;
        let client = FIRST_CLIENT + self.number;
        let mut call = Call {
            request: RequestId { client: ClientId(client), sequence: self.sequence },
            start: model.now(),
            session: (!requested.session_token.is_empty()).then_some(self.session.0),
            is_fenced: requested.fence,
            is_logged,
            is_final: self.is_final,
            ..Call::default()
        };
        let healthy_since = model.healthy_since();
        let mut attempts = 0;
        let mut at;
        let result = loop {
            if let Some(id) = request.request_id_mut() {
                *id = Some(v1::RequestId {
                    client,
                    sequence: self.sequence,
                    first_tried: call.start,
                    retry_age_us: Some(model.now() - call.start),
                    clock: v1::ClientClock::Estimated.into(),
                });
            }
            if std::mem::take(&mut self.withholds_attempt) {
                (attempts, self.withheld_attempt) = (1, Some(request.clone()));
                sleep(self.random.between(Duration::from_millis(1), TIMEOUTS.0)).await;
                continue;
            }
            let (min, max) = self.balancer.timeouts;
            let timeout = self.next_timeout.take().unwrap_or_else(|| self.random.between(min, max));
            (attempts, at) = (attempts + 1, self.node());
            let lost = || Err(Failure { may_have_effect: true, ..Failure::default() });
            match self.balancer.serve(at, timeout, request.clone()).await.unwrap_or_else(lost) {
                Err(it) if it.may_have_effect && may_retry && attempts < ATTEMPTS_MAX => {}
                // An earlier attempt may still take effect.
                Err(it) if attempts > 1 => break Err(Failure { may_have_effect: true, ..it }),
                result => break result,
            }
            sleep(Duration::from_millis(1)).await;
        };
        (call.end, call.is_retried) = (model.now(), attempts > 1);
        call.healthy_since = healthy_since.filter(|_| healthy_since == model.healthy_since());
        call.leaders_since = model.leaders_since();
        let name = format!("{request:?}");
        let name = name.split('(').next().unwrap_or_default();
        call.text = format!("{name} {}, attempt {attempts}", describe_request(at, &request));
        match result.as_ref().map(Response::receipt) {
            Ok(Some(receipt)) => self.read_receipt(&mut call, receipt, at),
            Ok(None) => {}
            Err(_) => call.end = NEVER,
        }
        // Calls that follow each other have different times.
        sleep(Duration::from_millis(1)).await;
        Reply { call, result }
    }

    fn read_receipt(&mut self, call: &mut Call, receipt: &v1::Receipt, at: usize) {
        let (world, rung) = (&self.model.world, receipt.level.unwrap_or_default());
        let lease_bound = Duration::from_millis(world.plan.lease_bound_ms());
        let is_lease_safe = !receipt.by_lease || world.truth.lock().clock_spread() <= lease_bound;
        let has_primaries =
            rung.strict || receipt.fallback != "primaries" && receipt.stand_ins.is_empty();
        call.served = match (rung.level(), rung.copies()) {
            (v1::Level::Linearizable, _) if is_lease_safe => Served::Linearizable,
            (v1::Level::Eventual, v1::Copies::Quorum | v1::Copies::All) if has_primaries => {
                Served::Majority
            }
            // A node that has missed a move may still act as a primary.
            (v1::Level::Eventual, _) if has_primaries && !world.has_old_catalog(at) => {
                Served::Primary
            }
            _ => Served::Other,
        };
        if !matches!(rung.level(), v1::Level::Eventual | v1::Level::Session) {
            (call.read_point, self.revision) =
                (ReadPoint::AtLeast(receipt.revision), receipt.revision);
        }
        if call.session.is_some() {
            self.session.1 = receipt.session_token.clone();
        }
        call.fallback.clone_from(&receipt.fallback);
        let v1::Receipt { rung, revision, fallback, replicas, stand_ins, .. } = receipt;
        let session = call.session.map_or(0, |it| it % 1_000);
        call.text += &format!(
            ", session {session}, rung {rung}, revision {revision}, {replicas:?} {stand_ins:?} {fallback}"
        );
    }

    /// Sends a request with writes. Unless it failed without effect, the caller must record its call.
    pub(super) async fn send_writes(
        &mut self,
        request: Request,
        writes: &[Write],
    ) -> Option<Reply> {
        let model = self.model.clone();
        model.record.lock().begin(writes, model.now());
        let mut reply = self.send(request).await;
        match (&reply.result, reply.call.read_point) {
            (Err(failure), _) if !failure.may_have_effect => {
                if failure.reason == Some(Reason::QuotaExceeded) {
                    model.world.reach(Situation::QuotaExceeded);
                    model.record.lock().refusals.push((
                        reply.call.start,
                        model.now(),
                        bytes_of(writes),
                    ));
                }
                if failure.reason == Some(Reason::KeyNotFound) {
                    let miss = (writes[0].key.clone(), reply.call.start, model.now());
                    model.record.lock().misses.push(miss);
                }
                return None;
            }
            (Ok(_), ReadPoint::AtLeast(revision)) => reply.call.revision = revision,
            _ => {}
        }
        model.world.reach_if(reply.result.is_ok(), Situation::WriteAcknowledged);
        reply.call.writes = writes.to_vec();
        Some(reply)
    }

    pub(super) fn record(&self, call: Call) {
        self.model.record.lock().calls.push(call);
    }

    /// Reports a violation. Its first word names the anomaly.
    pub(super) fn report(&self, problem: String) {
        self.model.world.report_violation(format!("{}: {problem}", self.model.workload.name()));
    }
}
