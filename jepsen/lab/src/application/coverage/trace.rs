//! How one run has used each key, and which faults each use is sensitive to. Pure code.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use quorate_types::Level;

use crate::application::call::{Api, Call, Reply, Role, Source, WriteId};
use crate::application::fault::{Trial, Trials};
use crate::application::history::{EVENTS_MAX, KEYS_MAX_BYTES, Key};
use crate::application::locks::Locks;

/// Maximum number of distinct uses of a key.
const USES_MAX: usize = 32;
/// The number of latest reads, and of latest writes, that are compared with a request.
const RECENT_MAX: usize = 64;
/// A read that follows a write by more than this is not expected to miss it.
const LAG_MAX: Duration = Duration::from_millis(1500);

/// A kind of request at one level.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(in crate::application) struct Operation {
    pub(in crate::application) name: &'static str,
    /// `None`: the keyspace's default.
    pub(in crate::application) level: Option<String>,
    pub(in crate::application) api: Api,
}

/// The requests of one operation that concern a key.
#[derive(Clone)]
pub(super) struct Usage {
    pub(super) operation: Operation,
    /// The key or the prefix in the requests.
    pub(super) named: Key,
    pub(super) requests: usize,
    /// The writes that a client knows to have succeeded, apart from those that take locks.
    pub(super) writes: usize,
    pub(super) sensitivity: Trials,
    /// The requests that the run's fault has affected.
    pub(super) hits: usize,
    /// A lock that the sender of one of the writes held.
    lock: Option<Key>,
    last_write: Option<WriteId>,
}

/// The uses of one key. A request for a prefix counts for the key under it that was written last.
#[derive(Clone)]
pub(super) struct KeyTrace {
    pub(super) key: Key,
    pub(super) usages: Vec<Usage>,
    pub(super) is_shared: bool,
    first_source: Source,
    writes: usize,
    written_at: Option<Duration>,
}

impl KeyTrace {
    /// What the command did to the key, regardless of polling and retries.
    pub(super) fn outline(&self) -> BTreeSet<(&Operation, usize)> {
        let usages = self.usages.iter().filter(|it| !it.sensitivity.is_empty());
        usages.map(|it| (&it.operation, it.writes)).collect()
    }

    pub(super) fn usage(&self, operation: &Operation) -> Option<&Usage> {
        self.usages.iter().find(|it| it.operation == *operation)
    }
}

/// A request, as one use of one key.
#[derive(Clone, Copy)]
pub(super) struct Visit {
    pub(super) key: usize,
    pub(super) usage: usize,
    /// What is known about the request's sensitivity before it is sent.
    pub(super) sensitivity: Trials,
    pub(super) follows_read: bool,
}

/// The keys of one run, in the order of their first use.
#[derive(Clone, Default)]
pub(in crate::application) struct Trace {
    pub(super) keys: Vec<KeyTrace>,
    indexes: HashMap<Key, usize>,
    key_bytes: usize,
    recent_writes: VecDeque<usize>,
    /// The keys and prefixes that were read, and not written since.
    recent_reads: VecDeque<Key>,
    /// When a request last needed all replicas, which ends any lag.
    pub(super) converged_at: Option<Duration>,
    default_levels: HashMap<String, Level>,
    has_fallen_back: bool,
}

fn push_recent<T>(recent: &mut VecDeque<T>, item: T) {
    recent.truncate(RECENT_MAX - 1);
    recent.push_front(item);
}

impl Trace {
    /// Notes a call that arrives at `now`. Returns no visit for a call that libraries send on timers.
    pub(super) fn begin(&mut self, call: &Call, locks: &Locks, now: Duration) -> Vec<Visit> {
        let is_probe = self.has_fallen_back && call.may_be_probe();
        if is_probe || call.is_housekeeping() || locks.is_checked_by(call) {
            return Vec::new();
        }
        if call.needs_all_replicas() {
            self.converged_at = Some(now);
        }
        let lock = locks.held_by(call).map(|hold| hold.lock);
        call.keys()
            .into_iter()
            .filter_map(|named| self.visit(call, named, lock.as_ref(), now))
            .collect()
    }

    fn visit(
        &mut self,
        call: &Call,
        named: Key,
        lock: Option<&Key>,
        now: Duration,
    ) -> Option<Visit> {
        let mut written = self.recent_writes.iter().filter(|_| call.is_about_prefix());
        let covered = written.find(|index| named.is_prefix_of(&self.keys[**index].key)).copied();
        let key = covered.or_else(|| self.index_of(&named, call.source))?;
        let follows_read = self.recent_reads.iter().any(|read| read.is_prefix_of(&named));
        let mut sensitivity = self.sensitivity(call, &self.keys[key], follows_read, now);
        let trace = &mut self.keys[key];
        if call.writes_keys() {
            (trace.writes, trace.written_at) = (trace.writes + 1, Some(now));
            push_recent(&mut self.recent_writes, key);
            self.recent_reads.retain(|read| *read != named);
        } else if call.role == Role::Plain && !named.name.is_empty() {
            push_recent(&mut self.recent_reads, named.clone());
        }
        trace.is_shared |= trace.first_source != call.source;
        let operation = Operation { name: call.name, level: call.level_name(), api: call.api };
        let known =
            trace.usages.iter().position(|it| it.operation == operation && it.named == named);
        let index = known.or((trace.usages.len() < USES_MAX).then_some(trace.usages.len()))?;
        if known.is_none() {
            self.key_bytes += named.name.len();
            trace.usages.push(Usage {
                operation,
                named,
                requests: 0,
                writes: 0,
                sensitivity: Trials::default(),
                hits: 0,
                lock: None,
                last_write: None,
            });
        }
        let usage = &mut trace.usages[index];
        usage.requests += 1;
        usage.sensitivity.extend(sensitivity);
        usage.lock = lock.cloned().or(usage.lock.take());
        sensitivity.add_if(Trial::StalledHolder, lock.is_some());
        Some(Visit { key, usage: index, sensitivity, follows_read })
    }

    fn index_of(&mut self, key: &Key, source: Source) -> Option<usize> {
        let has_space = self.keys.len() < EVENTS_MAX && self.key_bytes < KEYS_MAX_BYTES;
        if has_space && !self.indexes.contains_key(key) {
            self.indexes.insert(key.clone(), self.keys.len());
            self.key_bytes += key.keyspace.len() + key.name.len();
            self.keys.push(KeyTrace {
                key: key.clone(),
                usages: Vec::new(),
                is_shared: false,
                first_source: source,
                writes: 0,
                written_at: None,
            });
        }
        self.indexes.get(key).copied()
    }

    fn sensitivity(
        &self,
        call: &Call,
        key: &KeyTrace,
        follows_read: bool,
        now: Duration,
    ) -> Trials {
        let mut trials = Trials::default();
        if let Role::Watch { is_from_now } = call.role {
            trials.add_if(Trial::SlowWrites, is_from_now && follows_read);
            return trials;
        }
        let can_lag = call.accepts_stale_data()
            && key.written_at > self.converged_at
            && key.written_at.is_some_and(|at| now.saturating_sub(at) < LAG_MAX);
        trials.add_if(Trial::MissedCreation, can_lag);
        trials.add_if(Trial::MissedUpdate, can_lag && key.writes > 1);
        let (writes, level) = (call.writes_keys(), self.default_levels.get(call.keyspace()));
        trials.add_if(Trial::SplitBrain, writes && call.accepts_minority(level.copied()));
        trials.add_if(Trial::SlowWrites, writes);
        trials.add_if(Trial::SingleLoss, writes);
        trials.add_if(Trial::LastingLoss, writes && call.write_id.is_some());
        for outage in Trial::ALL.into_iter().filter(|it| it.is_outage()) {
            trials.add_if(outage, true);
        }
        trials
    }

    /// Notes the result of a call.
    pub(super) fn end(&mut self, call: &Call, visits: &[Visit], reply: &Reply, is_delivered: bool) {
        self.has_fallen_back |= reply.has_fallen_back();
        if let (None, Some(level)) = (&call.ladder, reply.level()) {
            self.default_levels.insert(call.keyspace().to_owned(), level);
        }
        for visit in visits.iter().filter(|_| call.writes_keys()) {
            let usage = &mut self.keys[visit.key].usages[visit.usage];
            usage.sensitivity.add_if(Trial::SplitBrain, call.accepts_minority(reply.level()));
            let is_retry = call.write_id.is_some() && call.write_id == usage.last_write;
            if is_delivered && reply.has_succeeded() && !is_retry && call.lock_attempt().is_none() {
                (usage.writes, usage.last_write) = (usage.writes + 1, call.write_id);
            }
        }
    }

    /// Marks the writes under keys that have turned out to be locks.
    pub(super) fn finish(&mut self, locks: &Locks) {
        for usage in self.keys.iter_mut().flat_map(|key| &mut key.usages) {
            let is_locked = usage.lock.as_ref().is_some_and(|lock| locks.can_be_lost(lock));
            usage.sensitivity.add_if(Trial::StalledHolder, is_locked);
        }
    }
}
