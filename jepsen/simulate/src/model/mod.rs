//! The model workload: one generator sends every kind of request, at every level, to the same few keys of a keyspace
//! with random options. At the end of a run, all responses are compared with a reference model.
//!
//! `profile` draws the options, `generator` the requests, and `client` sends them and records each `call`. `watches`
//! reads the keyspace's log, against which `committed` and `lifetimes` check strong requests. `causality` checks all
//! reads. `races` has the steps that need a certain time or node.

mod call;
mod causality;
mod client;
mod committed;
mod generator;
mod lifetimes;
mod profile;
mod races;
mod reads;
mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_cluster::environment::Clock;
use quorate_proto::v1;
use quorate_server::admin::Administer;
use quorate_types::Mode;
use quorate_workloads::Keys;
use tokio::time::{Instant, sleep};

use self::call::{Call, NEVER, Part, View};
use self::causality::{Change, KeyWrites, Observation};
pub(crate) use self::client::Generator;
use self::committed::{Log, Store, Version};
pub(crate) use self::profile::Profile;
use self::profile::Step;
use crate::cluster::READY_TIMEOUT;
use crate::run::FINAL_CLIENTS;
use crate::violation::Violation;
use crate::workload::Workload;
use crate::world::SharedWorld;

/// The index on the second word of each value.
const INDEX: &str = "term";
/// Average number of calls on a key before clients move on to new keys.
const CALLS_PER_KEY: u64 = 50;
/// The steps of one client on the healed cluster.
const FINAL_STEPS: usize = 12;
/// The longest TTL, of a value or a lease, whose end the final reads wait for.
const FINAL_TTL: Duration = Duration::from_secs(1);
/// On a healthy cluster, a value is gone this long after its expiry or the end of its lease.
const EXPIRY_DELAY: Duration = Duration::from_secs(1);
/// The syncs that it takes to commit the removal of an expired value, behind a write in progress.
const EXPIRY_SYNCS: u32 = 8;
/// The entries of one instant have consecutive revisions, which are ahead of the clock by less than this.
const REVISION_LEAD_US: u64 = 1_000;

/// The name of an anomaly, with any circumstance that identifies a known failure, and its description.
type Problem = (String, String);

/// What the clients know of a lease.
#[derive(Clone, Copy, Debug)]
struct Lease {
    ttl_us: u64,
    /// It cannot end before this time.
    alive_until: u64,
    /// No grant or renewal took effect after this time.
    renewed: u64,
    /// When a revocation was acknowledged.
    revoked: u64,
}

/// Everything that the checks need to know of a run.
struct Record {
    profile: Profile,
    calls: Vec<Call>,
    /// The keys of all writes that have begun, with the number of their increments.
    keys: BTreeMap<String, i64>,
    leases: BTreeMap<u64, Lease>,
    /// The start, end and size of each write that the quota refused.
    refusals: Vec<(u64, u64, u64)>,
    /// The key, start and end of each write with `keep_ttl` that found no key.
    misses: Vec<(String, u64, u64)>,
    /// For each watch, its first revision and the versions that it delivered.
    watches: Vec<(u64, Vec<(String, Version)>)>,
    /// `None` for an `eventual` keyspace, and if wrong clocks have ended the history.
    log: Option<Log>,
    written_bytes: u64,
    /// When the writes first added up to the size at which keys are evicted.
    evicts_from: u64,
    /// When the cluster had recovered from its last fault.
    recovered: Option<u64>,
    /// The terms of the keyspace's leaders, and when a call first saw them.
    leaders: (Vec<u64>, u64),
    has_one_range: bool,
    /// The largest error of a clock. Beyond the documented bound, it is larger than any time.
    clock_error_us: u64,
    expiry_delay_us: u64,
}

/// The state that the clients of one keyspace share.
pub(crate) struct Model {
    world: SharedWorld,
    workload: Workload,
    profile: Profile,
    keys: Keys,
    /// An instant, and its true time.
    origin: (Instant, u64),
    record: Mutex<Record>,
}

impl Model {
    /// Creates the model of a workload, if it has one, and its index.
    pub(crate) async fn prepare(world: &SharedWorld, workload: Workload) -> Option<Arc<Model>> {
        let (plan, profile) = (&world.plan, Profile::of(workload, world.plan.seed)?);
        if profile.steps.contains(&Step::Query) {
            let on = "split_part(value, ' ', 2)".to_owned();
            let index = Some(v1::Index { name: INDEX.to_owned(), on, ..v1::Index::default() });
            let request =
                v1::CreateIndexRequest { keyspace: workload.keyspace().to_owned(), index };
            let (gateway, deadline) =
                (world.any_process()?.gateway, Instant::now() + READY_TIMEOUT);
            if let Err(error) = gateway.admin().boxed().create_index(request, deadline).await {
                world.report_stall(format!("failed to create an index: {error}"));
            }
        }
        let record = Record {
            profile: profile.clone(),
            calls: Vec::new(),
            keys: BTreeMap::new(),
            leases: BTreeMap::new(),
            refusals: Vec::new(),
            misses: Vec::new(),
            watches: Vec::new(),
            log: None,
            written_bytes: 0,
            evicts_from: NEVER,
            recovered: None,
            leaders: (Vec::new(), 0),
            has_one_range: world.range_count(workload.keyspace()) == 1 && !plan.splits_ranges(),
            clock_error_us: 0,
            expiry_delay_us: (EXPIRY_DELAY + plan.settings.sync_latency * EXPIRY_SYNCS).as_micros()
                as u64,
        };
        let keys = if profile.spreads_keys {
            Keys::new(6, 2)
        } else {
            Keys::new(plan.settings.keys as u64, CALLS_PER_KEY)
        };
        let origin = (Instant::now(), world.clock(0).now().0);
        Some(Arc::new(Model {
            world: world.clone(),
            workload,
            profile,
            keys,
            origin,
            record: record.into(),
        }))
    }

    /// The true time, in microseconds since the epoch.
    fn now(&self) -> u64 {
        self.origin.1 + self.origin.0.elapsed().as_micros() as u64
    }

    /// Since when the cluster has been without faults.
    fn healthy_since(&self) -> Option<u64> {
        let recovered = self.record.lock().recovered.filter(|_| !self.world.has_corrupt_node());
        recovered.or((self.world.faults() == 0).then_some(self.origin.1))
    }

    /// Since when the keyspace's ranges have had their leaders.
    fn leaders_since(&self) -> u64 {
        let catalog = self.world.newest_catalog();
        let ranges =
            catalog.keyspace(self.workload.keyspace()).into_iter().flat_map(|it| &it.ranges);
        let term = |range| {
            self.world.all().filter_map(|at| self.world.group(at, range)?.leader_term()).max()
        };
        let terms = Vec::from_iter(ranges.map(|it| term(it.id).unwrap_or(0)));
        let leaders = &mut self.record.lock().leaders;
        if leaders.0 != terms {
            *leaders = (terms, self.now());
        }
        leaders.1
    }

    /// Number of calls that were acknowledged.
    pub(crate) fn ok(&self) -> u64 {
        self.record.lock().calls.iter().filter(|it| it.is_acknowledged()).count() as u64
    }

    /// Uses the recovered cluster briefly, lets short TTLs end, and reads the final state and the log.
    pub(crate) async fn finish(self: &Arc<Self>) {
        self.record.lock().recovered = Some(self.now());
        let mut client = Generator::new(self.clone(), FINAL_CLIENTS as usize);
        for _ in 0..FINAL_STEPS {
            client.step().await;
        }
        let delay = Duration::from_micros(self.record.lock().expiry_delay_us);
        let spread = self.world.truth.lock().clock_spread();
        sleep(FINAL_TTL + delay + spread.min(FINAL_TTL) * 2).await;
        if let Err(problem) = client.final_reads().await {
            self.world.report_stall(format!("{}: {problem}", self.workload.name()));
        }
        let truth = self.world.truth.lock();
        let error =
            truth.are_clocks_in_bounds().then(|| 2 * truth.clock_spread().as_micros() as u64);
        self.record.lock().clock_error_us = error.unwrap_or(NEVER / 2);
    }

    /// Compares all calls with the model. Returns the first violation of each kind.
    pub(crate) fn check(&self) -> Vec<Violation> {
        let mut record = self.record.lock();
        record.resolve_outcomes();
        let (name, mut kinds) = (self.workload.name(), BTreeSet::new());
        let mut problems = record.problems();
        problems.retain(|(_, (anomaly, _), _)| kinds.insert(anomaly.clone()));
        let violations = problems.into_iter().map(|(key, (anomaly, text), source)| {
            let versions = record.log.iter().flat_map(|log| log.get(&key)).flatten().skip(1);
            let calls = record.calls.iter().filter_map(|call| call.describe(&key));
            let steps = Vec::from_iter(calls.chain(versions.map(|it| format!("{it:?}"))));
            steps.iter().for_each(|step| self.world.trace.line(|| format!("model: {step}")));
            Violation {
                text: format!("{name}: {anomaly} {key}: {text}; seen by {source}"),
                key: Some(format!("{}/{key}", self.workload.keyspace())),
                steps,
                ..Violation::default()
            }
        });
        violations.collect()
    }
}

impl Record {
    fn are_clocks_in_bounds(&self) -> bool {
        self.clock_error_us < NEVER / 2
    }

    /// Whether a part had expired by every clock at `time`.
    fn has_expired(&self, part: Part, time: u64) -> bool {
        part.expires_at > 0 && part.expires_at + self.clock_error_us + REVISION_LEAD_US < time
    }

    /// Records the writes of a request that is about to be sent.
    fn begin(&mut self, writes: &[call::Write], now: u64) {
        for write in writes {
            self.keys.entry(write.key.clone()).or_default();
        }
        // An increment, a dot and a field's name take less than this.
        self.written_bytes += committed::bytes_of(writes) + 64 * writes.len() as u64;
        let evicts = self.profile.mode == Mode::Eventual && self.profile.capacity_bytes > 0;
        if evicts && self.written_bytes > self.profile.capacity_bytes / 2 {
            self.evicts_from = self.evicts_from.min(now);
        }
    }

    /// A linearizable write with an unknown outcome was applied at the first version that has its value.
    fn resolve_outcomes(&mut self) {
        let Some(log) = &self.log else { return };
        for call in self.calls.iter_mut().filter(|it| it.is_logged && !it.is_acknowledged()) {
            let first = |write: &call::Write| {
                let has_part = |it: &&Version| it.parts.iter().any(|it| Some(it.id) == write.adds);
                let is_shown_at_once = !matches!(write.replaces, call::Replaces::Context(..));
                log.get(&write.key).filter(|_| is_shown_at_once)?.iter().find(has_part)
            };
            call.revision = call.writes.iter().find_map(first).map_or(0, |it| it.revision);
        }
    }

    /// Every problem, with its key and the call or version that shows it.
    fn problems(&self) -> Vec<(String, Problem, String)> {
        let unwritten = || KeyWrites { record: self, changes: Vec::new() };
        let mut writes = BTreeMap::from_iter(self.keys.keys().map(|it| (it.as_str(), unwritten())));
        for call in &self.calls {
            for write in &call.writes {
                writes
                    .get_mut(write.key.as_str())
                    .expect("begun")
                    .changes
                    .push(Change { call, write });
            }
        }
        let store = self.log.as_ref().map(|log| Store { record: self, log, writes: &writes });
        let mut problems = Vec::new();
        for call in &self.calls {
            let mut report = |key: &str, result: Result<(), Problem>| {
                let source = || call.describe(key).unwrap_or_default();
                problems.extend(result.err().map(|it| (key.to_owned(), it, source())));
            };
            for (key, view) in &call.reads {
                let (parts, is_complete) = match view {
                    View::All(parts) => (&parts[..], true),
                    View::First(part, others) => (std::slice::from_ref(part), *others == Some(0)),
                    View::Exists(None, false) => (&[][..], true),
                    View::Exists(..) | View::Count(_) | View::History(..) => (&[][..], false),
                };
                let sees = &|it: Change<'_>| it.call.is_seen_by(call);
                let seen =
                    Observation { parts, is_complete, end: call.end, read: Some(call), sees };
                report(key, writes.get(key.as_str()).map_or(Ok(()), |it| it.check(&seen)));
                let written = writes.get(key.as_str());
                report(key, written.map_or(Ok(()), |it| it.check_not_revived(key, call, parts)));
                report(key, store.as_ref().map_or(Ok(()), |it| it.check_read(call, key, view)));
            }
            if let (Some(store), [write]) = (&store, &call.writes[..]) {
                report(&write.key, store.check_kept_expiry(call, write));
            }
            if let Some(store) = store.as_ref().filter(|_| call.revision > 0)
                && let Err((key, problem)) = store.check_write(call)
            {
                report(&key, Err(problem));
            }
        }
        problems.extend(store.iter().flat_map(|store| self.log_problems(store)));
        problems
    }

    /// The problems of the log's versions, of watches, and of refusals.
    fn log_problems(&self, store: &Store<'_>) -> Vec<(String, Problem, String)> {
        let mut problems = Vec::new();
        for (key, versions) in store.log {
            let Some(writes) = store.writes.get(key.as_str()) else {
                problems.push((
                    key.clone(),
                    ("unwritten".into(), "a new key".to_owned()),
                    String::new(),
                ));
                continue;
            };
            for (at, version) in versions.iter().enumerate() {
                if version.exists && version.parts.is_empty() {
                    let problem = ("unwritten".into(), "a put event without a value".to_owned());
                    problems.push((key.clone(), problem, format!("{version:?}")));
                }
                let sees = &|Change { call, write }: Change<'_>| {
                    let mut earlier = versions[..at].iter().flat_map(|it| &it.parts);
                    (1..=version.revision).contains(&call.revision)
                        || earlier.any(|it| Some(it.id) == write.adds)
                };
                let (parts, end) = (&version.parts[..], store.time_of(version.revision));
                let result =
                    writes.check(&Observation { parts, is_complete: true, end, read: None, sees });
                let removals = store.check_removals(key, &versions[at.saturating_sub(1)], version);
                for problem in [result, removals].into_iter().filter_map(Result::err) {
                    problems.push((key.clone(), problem, format!("{version:?}")));
                }
            }
        }
        for (from, events) in &self.watches {
            problems.extend(watches::check(store.log, *from, events, self.are_clocks_in_bounds()));
        }
        for (key, start, end) in &self.misses {
            let problem = store.check_missing(key, *start, *end).err();
            problems.extend(problem.map(|it| (key.clone(), it, format!("a call at {start}"))));
        }
        for (start, end, bytes) in &self.refusals {
            let problem = store.check_refusal(*start, *end, *bytes).err();
            problems
                .extend(problem.map(|it| ("key-".to_owned(), it, format!("a call at {start}"))));
        }
        problems
    }
}
