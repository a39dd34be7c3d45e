//! How one run has used each key, and which faults each use is sensitive to. Pure code.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use quorate_types::Level;

use super::tokens::{Lineage, Token};
use crate::application::call::{Api, Call, Role, Source, WriteId};
use crate::application::fault::{Trial, Trials};
use crate::application::history::{EVENTS_MAX, Exchange, KEYS_MAX_BYTES, Key};
use crate::application::locks::Locks;
use crate::application::permits::{Demand, SEPARATIONS, SPLIT_MINORITY};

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
    latest_write: Option<Write>,
}

/// The latest write of a key.
#[derive(Clone)]
struct Write {
    at: Duration,
    demand: Demand,
    /// The session token of its receipt.
    token: Option<Token>,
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
    /// Whether it is a read whose session token makes it wait for the key's latest write.
    pub(super) awaits_write: bool,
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
    /// For each of the [`SEPARATIONS`], when a request last needed it to end.
    pub(super) healed_at: [Duration; SEPARATIONS.len()],
    /// By keyspace, and by whether they are for writes.
    pub(super) default_levels: HashMap<(String, bool), Level>,
    tokens: Lineage,
}

fn push_recent<T>(recent: &mut VecDeque<T>, item: T) {
    recent.truncate(RECENT_MAX - 1);
    recent.push_front(item);
}

fn default_level_key(call: &Call) -> (String, bool) {
    (call.keyspace().to_owned(), call.request.is_write())
}

impl Trace {
    /// Notes a call that arrives at `now`. Returns no visit for a call that libraries send on timers.
    pub(super) fn begin(&mut self, call: &Call, locks: &Locks, now: Duration) -> Vec<Visit> {
        if call.is_housekeeping() || locks.is_checked_by(call) {
            return Vec::new();
        }
        let lock = locks.held_by(call).map(|hold| hold.lock);
        let keys = call.keys().into_iter();
        let visits = keys.filter_map(|named| self.visit(call, named, lock.as_ref(), now)).collect();
        let demand = self.demand(call);
        for (separation, healed_at) in SEPARATIONS.iter().zip(&mut self.healed_at) {
            if separation.blocks(&demand) {
                *healed_at = now;
            }
        }
        visits
    }

    /// What a call needs from the cluster, as far as the default levels are known.
    pub(super) fn demand(&self, call: &Call) -> Demand {
        let default_level = self.default_levels.get(&default_level_key(call));
        call.demand(default_level.copied())
    }

    /// Whether a call may go to either side of [`Trial::SplitBrain`]. With a token, it would wait for the other side.
    pub(super) fn can_split(&self, call: &Call) -> bool {
        call.session_token().is_empty() && SPLIT_MINORITY.serves(&self.demand(call))
    }

    fn awaits_write(&self, call: &Call, key: &KeyTrace) -> bool {
        let written = key.latest_write.as_ref().and_then(|write| write.token);
        let tokens = Token::new(call.session_token()).zip(written);
        !call.writes_keys() && tokens.is_some_and(|(sent, it)| self.tokens.covers(sent, it))
    }

    /// The trial that makes a read miss the latest write of its key.
    fn separating_trial(&self, call: &Call, key: &KeyTrace, now: Duration) -> Option<Trial> {
        let write = key.latest_write.as_ref().filter(|it| now.saturating_sub(it.at) < LAG_MAX)?;
        if call.request.is_write() || self.awaits_write(call, key) {
            return None;
        }
        let read = self.demand(call);
        let mut separations = SEPARATIONS.iter().zip(self.healed_at);
        separations
            .find(|(it, healed_at)| write.at >= *healed_at && it.separates(&write.demand, &read))
            .map(|(it, _)| it.trial)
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
        let (awaits_write, demand) = (self.awaits_write(call, &self.keys[key]), self.demand(call));
        let trace = &mut self.keys[key];
        if call.writes_keys() {
            trace.writes += 1;
            trace.latest_write = Some(Write { at: now, demand, token: None });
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
        Some(Visit { key, usage: index, sensitivity, follows_read, awaits_write })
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
                latest_write: None,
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
        if let Some(trial) = self.separating_trial(call, key, now) {
            trials.add_if(trial, true);
            trials.add_if(Trial::MissedUpdate, trial == Trial::MissedCreation && key.writes > 1);
        }
        let writes = call.writes_keys();
        trials.add_if(Trial::SplitBrain, writes && self.can_split(call));
        trials.add_if(Trial::SlowWrites, writes);
        trials.add_if(Trial::SingleLoss, writes);
        trials.add_if(Trial::LastingLoss, writes && call.write_id.is_some());
        for outage in Trial::ALL.into_iter().filter(|it| it.is_outage()) {
            trials.add_if(outage, true);
        }
        trials
    }

    /// Notes the result of a call.
    pub(super) fn end(&mut self, visits: &[Visit], exchange: &Exchange<'_>) {
        let Exchange { call, reply, begin, is_delivered, .. } = *exchange;
        if let Some(level) = reply.level().filter(|_| call.has_default_level())
            && self.default_levels.insert(default_level_key(call), level) != Some(level)
        {
            for visit in visits {
                let trials =
                    self.sensitivity(call, &self.keys[visit.key], visit.follows_read, begin);
                self.keys[visit.key].usages[visit.usage].sensitivity.extend(trials);
            }
        }
        let token = Token::new(reply.session_token());
        if let Some((sent, received)) = Token::new(call.session_token()).zip(token) {
            self.tokens.add(sent, received);
        }
        let demand = self.demand(call);
        for visit in visits.iter().filter(|_| call.writes_keys()) {
            let key = &mut self.keys[visit.key];
            if let Some(write) = key.latest_write.as_mut().filter(|it| it.at == begin) {
                (write.demand, write.token) = (demand.clone(), token);
            }
            let usage = &mut key.usages[visit.usage];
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
