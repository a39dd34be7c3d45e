//! Lease expiry. The range's leader times leases on a monotonic clock and proposes their expiry, which takes
//! effect through the log. This is pure code: time is a parameter, measured from any fixed instant.
//!
//! A new leader starts each lease from the remaining time at its last checkpoint, or from the full TTL, so a
//! leader change can extend a lease but never shorten it. A renewed lease is timed from when this replica
//! applied the renewal, which is after the client sent it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_proto::internal::{LeaseCheckpoint, LeaseExpire, lease_checkpoint, lease_expire};
use quorate_types::batches::Batch;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{LeaseId, Revision, invariant, probe};

use crate::machine::leases::{LeaseKey, Leases};

/// Maximum leases expired per entry.
const EXPIRE_LEASES_MAX: usize = 1_000;
/// Maximum keys deleted per expiry entry, unless a single lease has more.
const EXPIRE_KEYS_MAX: usize = 10_000;
/// Maximum leases checkpointed per entry.
const CHECKPOINT_LEASES_MAX: usize = 2_000;
/// Delay before an uncommitted expiry is proposed again.
const EXPIRE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum and minimum intervals between checkpoints.
const CHECKPOINT_STEP_MAX: Duration = Duration::from_secs(300);
const CHECKPOINT_STEP_MIN: Duration = Duration::from_secs(1);
/// Timers of deleted leases are dropped once timers outnumber leases by more than this.
const STALE_TIMERS_MAX: usize = 1_024;

/// The timer of one lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Timer {
    renewed: Revision,
    expires_at: Duration,
    /// When to check the lease next.
    check_at: Duration,
}

/// The commands to propose now.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct DueCommands {
    pub(crate) expire: Vec<LeaseExpire>,
    pub(crate) checkpoint: Vec<LeaseCheckpoint>,
}

/// The lease timers of one range's leader, for one term.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaseTimer {
    term: Option<u64>,
    last_renewal: Revision,
    timers: BTreeMap<LeaseId, Timer>,
    order: BTreeSet<(Duration, LeaseId)>,
}

impl LeaseTimer {
    /// Clears the timers when this replica is not the leader.
    pub(crate) fn reset(&mut self) {
        if self.term.is_some() {
            *self = LeaseTimer::default();
        }
    }

    /// A lease's remaining time, or `None` if it has no timer here.
    pub(crate) fn remaining(
        &self,
        id: LeaseId,
        renewed: Revision,
        now: Duration,
    ) -> Option<Duration> {
        let running = self.timers.get(&id).filter(|r| r.renewed == renewed)?;
        Some(running.expires_at.saturating_sub(now))
    }

    /// Records renewals and returns the commands that are due. Called on the leader of `term`.
    pub(crate) fn poll(&mut self, now: Duration, term: u64, leases: &Leases) -> DueCommands {
        let is_new = self.term != Some(term);
        if is_new {
            self.reset();
            self.term = Some(term);
        }
        self.record_renewals(now, is_new, leases);
        if self.timers.len() > leases.len() + STALE_TIMERS_MAX {
            self.drop_stale_timers(leases);
        }
        self.due(now, leases)
    }

    fn record_renewals(&mut self, now: Duration, is_new: bool, leases: &Leases) {
        let mut last = self.last_renewal;
        for (id, lease) in leases.renewed_after(self.last_renewal) {
            last = lease.renewed;
            let mut remaining = Duration::from_micros(lease.remaining);
            if is_planted(Bug::ShortenLeases) && is_new {
                remaining /= 2;
            }
            if is_new {
                probe!("lease: timer restarted by a new leader");
            }
            let step = first_checkpoint(Duration::from_micros(lease.ttl));
            let expires_at = now + remaining;
            let running =
                Timer { renewed: lease.renewed, expires_at, check_at: expires_at.min(now + step) };
            if let Some(before) = self.timers.insert(id, running) {
                self.order.remove(&(before.check_at, id));
            }
            self.order.insert((running.check_at, id));
        }
        self.last_renewal = last;
    }

    fn drop_stale_timers(&mut self, leases: &Leases) {
        self.timers.retain(|id, _| leases.get(*id).is_some());
        let running = &self.timers;
        self.order.retain(|(_, id)| running.contains_key(id));
    }

    fn due(&mut self, now: Duration, leases: &Leases) -> DueCommands {
        let mut batches = Batches::default();
        while let Some((at, id)) = self.order.first().copied().filter(|(at, _)| *at <= now) {
            self.order.remove(&(at, id));
            let lease = leases.get(id);
            let (Some(lease), Some(running)) = (lease, self.timers.get_mut(&id)) else {
                self.timers.remove(&id);
                continue;
            };
            running.check_at = if running.expires_at <= now {
                let granted = lease.granted;
                let keys = leases.count_keys(LeaseKey { id, granted });
                batches.expire(id, running.renewed, keys);
                now + EXPIRE_RETRY_DELAY
            } else {
                batches.checkpoint(id, running.renewed, running.expires_at - now);
                let step = checkpoint_step(Duration::from_micros(lease.ttl));
                running.expires_at.min(now + step)
            };
            self.order.insert((running.check_at, id));
        }
        invariant!(
            self.order.len() == self.timers.len(),
            "a lease expires through the log: each timer has exactly one next check"
        );
        batches.due
    }
}

/// A lease that is renewed every third of its TTL is never checkpointed.
fn first_checkpoint(ttl: Duration) -> Duration {
    (ttl / 2).min(CHECKPOINT_STEP_MAX)
}

fn checkpoint_step(ttl: Duration) -> Duration {
    (ttl / 10).clamp(CHECKPOINT_STEP_MIN, CHECKPOINT_STEP_MAX)
}

/// Groups due expiries and checkpoints into entries.
#[derive(Default)]
struct Batches {
    due: DueCommands,
    keys: usize,
}

impl Batches {
    fn expire(&mut self, id: LeaseId, renewed: Revision, keys: usize) {
        let item = lease_expire::Item { id: id.0, renewed: renewed.0 };
        match self.due.expire.last_mut() {
            Some(last)
                if last.items.len() < Batch::Expiry.size(EXPIRE_LEASES_MAX)
                    && self.keys + keys <= EXPIRE_KEYS_MAX =>
            {
                last.items.push(item);
                self.keys += keys;
            }
            Some(_) | None => {
                self.due.expire.push(LeaseExpire { items: vec![item] });
                self.keys = keys;
            }
        }
    }

    fn checkpoint(&mut self, id: LeaseId, renewed: Revision, remaining: Duration) {
        let item = lease_checkpoint::Item {
            id: id.0,
            renewed: renewed.0,
            remaining: u64::try_from(remaining.as_micros()).unwrap_or(u64::MAX),
        };
        match self.due.checkpoint.last_mut() {
            Some(last) if last.items.len() < CHECKPOINT_LEASES_MAX => last.items.push(item),
            Some(_) | None => {
                let items = vec![item];
                self.due.checkpoint.push(LeaseCheckpoint { items });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_proto::internal::{Command, LeaseGrant, LeaseRenew, Write, command::Operation};

    use super::*;
    use crate::machine::plain_store::{PlainStore, assert_detected};
    use crate::machine::{ApplyOutcome, ApplyRefusal, Machine};

    const SECOND: Duration = Duration::from_secs(1);

    /// One range, its leader's timer, and a clock.
    struct Range {
        machine: Machine,
        store: PlainStore,
        timer: LeaseTimer,
        now: Duration,
        term: u64,
    }

    impl Range {
        fn new() -> Range {
            Range {
                machine: Machine::default(),
                store: PlainStore::default(),
                timer: LeaseTimer::default(),
                now: Duration::from_secs(77),
                term: 1,
            }
        }

        fn apply(&mut self, operation: Operation) -> ApplyOutcome {
            let command = Command { operation: Some(operation), ..Command::default() };
            let applied = self.machine.apply(command, &mut self.store);
            applied.unwrap().outcome
        }

        fn grant(&mut self, id: u64, ttl: Duration) -> ApplyOutcome {
            let ttl = ttl.as_micros() as u64;
            self.apply(Operation::LeaseGrant(LeaseGrant { id, ttl, owner: 0 }))
        }

        fn put(&mut self, key: &'static str, lease: u64) -> ApplyOutcome {
            self.apply(Operation::Put(Write { key: key.into(), lease, ..Write::default() }))
        }

        fn renew(&mut self, ids: &[u64]) -> ApplyOutcome {
            self.apply(Operation::LeaseRenew(LeaseRenew { ids: ids.to_vec() }))
        }

        fn poll(&mut self) -> DueCommands {
            self.timer.poll(self.now, self.term, self.machine.leases())
        }

        /// Advances time, runs the timer and commits everything that it proposes.
        fn advance(&mut self, time: Duration) {
            self.machine.validate().unwrap();
            self.now += time;
            let due = self.poll();
            for expire in due.expire {
                self.apply(Operation::LeaseExpire(expire));
            }
            for checkpoint in due.checkpoint {
                self.apply(Operation::LeaseCheckpoint(checkpoint));
            }
        }

        fn keys(&self) -> Vec<&[u8]> {
            self.store.0.keys().map(|key| &key[..]).collect()
        }
    }

    const DONE: ApplyOutcome = ApplyOutcome::Written { deleted: 0, unseen: 0 };
    const GRANTED: ApplyOutcome = ApplyOutcome::Compared { succeeded: true, current: None };
    const IN_USE: ApplyOutcome = ApplyOutcome::Compared { succeeded: false, current: None };
    const NOT_FOUND: ApplyOutcome = ApplyOutcome::Refused(ApplyRefusal::LeaseNotFound);

    #[test]
    fn a_new_leader_gives_a_lease_its_remaining_time() {
        let test = || {
            let mut range = Range::new();
            range.grant(5, 10 * SECOND);
            range.put("a", 5);
            range.advance(Duration::ZERO);
            range.term += 1;
            range.advance(SECOND);
            range.advance(8 * SECOND);
            assert_eq!(range.keys(), [b"a"], "ended early");
        };
        test();
        assert_detected(Bug::ShortenLeases, "ended early", test);
    }

    #[test]
    fn an_expiry_that_commits_after_a_renewal_does_nothing() {
        let test = || {
            let mut range = Range::new();
            range.grant(5, SECOND);
            range.put("a", 5);
            range.advance(Duration::ZERO);
            range.now += SECOND;
            let expire = range.poll().expire.pop().unwrap();
            range.renew(&[5]);
            range.apply(Operation::LeaseExpire(expire));
            assert_eq!(range.keys(), [b"a"], "ended early");
        };
        test();
        assert_detected(Bug::ExpireRenewed, "ended early", test);
    }

    #[test]
    fn expiry_deletes_only_attached_keys() {
        let mut range = Range::new();
        assert_eq!(range.put("early", 5), NOT_FOUND);
        assert_eq!(range.grant(5, 10 * SECOND), GRANTED);
        assert_eq!(range.grant(5, 10 * SECOND), IN_USE);
        assert_eq!(range.grant(6, 60 * SECOND), GRANTED);
        for key in ["a", "b", "c", "d"] {
            assert_eq!(range.put(key, 5), DONE);
        }
        range.put("b", 0);
        range.put("c", 6);
        range.apply(Operation::Delete(Write { key: "d".into(), ..Write::default() }));
        range.put("d", 0);
        range.advance(Duration::ZERO);
        range.advance(10 * SECOND - Duration::from_micros(1));
        assert_eq!(range.keys(), [b"a", b"b", b"c", b"d"]);
        range.advance(Duration::from_micros(1));
        assert_eq!(range.keys(), [b"b", b"c", b"d"]);
        assert_eq!(range.put("late", 5), NOT_FOUND);
        assert_eq!(range.renew(&[5, 6]), ApplyOutcome::Renewed(vec![0, 60_000_000]));
    }

    #[test]
    fn an_expiry_loses_to_a_keep_alive_before_it_in_the_log() {
        let mut range = Range::new();
        range.grant(5, 10 * SECOND);
        range.put("a", 5);
        range.advance(Duration::ZERO);
        range.now += 10 * SECOND;
        let due = range.poll();
        assert_eq!(due.expire.len(), 1);
        range.renew(&[5]);
        for expire in due.expire.clone() {
            range.apply(Operation::LeaseExpire(expire));
        }
        assert_eq!(range.keys(), [b"a"]);
        // The full TTL runs from when this leader sees the renewal.
        range.advance(Duration::ZERO);
        range.advance(9 * SECOND);
        assert_eq!(range.keys(), [b"a"]);
        range.advance(SECOND);
        assert!(range.keys().is_empty());
    }

    #[test]
    fn new_leader_resumes_from_the_checkpoint() {
        let mut range = Range::new();
        range.grant(5, 100 * SECOND);
        range.put("a", 5);
        for _ in 0..80 {
            range.advance(SECOND);
        }
        let remaining = range.machine.leases().get(LeaseId(5)).unwrap().remaining;
        assert!((20_000_000..=31_000_000).contains(&remaining), "{remaining}");
        range.term += 1;
        range.advance(Duration::ZERO);
        for _ in 0..20 {
            range.advance(SECOND);
            assert_eq!(range.keys(), [b"a"], "the lease expired early");
        }
        for _ in 0..12 {
            range.advance(SECOND);
        }
        assert!(range.keys().is_empty(), "the checkpoint was ignored");
    }

    #[test]
    fn a_checkpoint_loses_to_a_keep_alive() {
        let mut range = Range::new();
        range.grant(5, 10 * SECOND);
        range.advance(Duration::ZERO);
        range.now += 5 * SECOND;
        let due = range.poll();
        range.renew(&[5]);
        for checkpoint in due.checkpoint {
            range.apply(Operation::LeaseCheckpoint(checkpoint));
        }
        let lease = *range.machine.leases().get(LeaseId(5)).unwrap();
        assert_eq!(lease.remaining, lease.ttl);
    }

    #[test]
    fn leases_survive_restore() {
        let mut range = Range::new();
        range.grant(5, 10 * SECOND);
        range.grant(6, 10 * SECOND);
        range.put("a", 5);
        range.put("b", 6);
        let mut stored = BTreeMap::new();
        let mut persist_and_restore = |machine: &mut Machine| {
            for (name, value) in machine.take_meta() {
                match value {
                    Some(value) => stored.insert(name, value),
                    None => stored.remove(&name),
                };
            }
            Machine::restore(stored.clone()).unwrap()
        };
        assert_eq!(persist_and_restore(&mut range.machine).leases(), range.machine.leases());
        range.put("a", 6);
        range.renew(&[6]);
        range.put("c", 5);
        range.put("c", 0);
        range.apply(Operation::LeaseRevoke(quorate_proto::internal::LeaseRevoke { id: 5 }));
        let restored = persist_and_restore(&mut range.machine);
        assert_eq!(restored.leases(), range.machine.leases());
        assert!(restored.leases().get(LeaseId(5)).is_none());
        let name = restored.leases().lease_of(b"a").unwrap();
        assert_eq!(restored.leases().count_keys(name), 2);
    }

    #[test]
    fn many_leases_are_checked_only_when_due() {
        let mut range = Range::new();
        for id in 1..=100_000 {
            range.grant(id, 60 * SECOND);
        }
        range.poll();
        range.now += 20 * SECOND;
        let ids: Vec<u64> = (1..=90_000).collect();
        range.renew(&ids);
        assert_eq!(range.poll(), DueCommands::default(), "nothing is due");
        range.now += 40 * SECOND;
        let expired: usize = range.poll().expire.iter().map(|e| e.items.len()).sum();
        assert_eq!(expired, 10_000);
    }

    #[test]
    fn keys_per_lease_are_limited() {
        let mut range = Range::new();
        range.grant(5, 60 * SECOND);
        for key in 0..quorate_types::limits::LEASE_KEYS_MAX as u64 {
            let key = Bytes::copy_from_slice(&key.to_be_bytes());
            let write = Write { key, lease: 5, ..Write::default() };
            assert_eq!(range.apply(Operation::Put(write)), DONE);
        }
        let full = ApplyOutcome::Refused(ApplyRefusal::LeaseFull);
        assert_eq!(range.put("more", 5), full);
    }
}
