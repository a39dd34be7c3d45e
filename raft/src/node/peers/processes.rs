//! Decides which process speaks for a node ID. A copy of a data directory has the ID and the disk ID of its original.
//!
//! A node sends only on connections that it has dialled, so only the process at a peer's address can echo its heartbeats.
//! That process *responds*, and has the ID. Another one is ignored while it is heard, and rejected once it has responded
//! since the other appeared. A process that does not respond yet counts while the ID is silent, so that a node can restart
//! or move. But what it reports about disks is not recorded. No I/O; all times are this node's uptime.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_cluster::transport::Rejection;
use quorate_cluster::version::{ClusterVersion, OLDEST_VERSION};
use quorate_types::probe;

/// A process keeps its ID for this long after its last message.
const HOLD_TIME: Duration = Duration::from_secs(1);
/// A process must have had its ID for this long before it may announce another address. Any node that still hears the
/// original has rejected it by then.
const MOVE_DELAY: Duration = Duration::from_secs(2);
/// A peer counts as responding, as outdated, or as replaced by another cluster, for this long after the last evidence.
const EVIDENCE_AGE_MAX: Duration = Duration::from_secs(2);
/// Maximum number of other processes that are remembered for an ID.
const CONTENDERS_MAX: usize = 8;

/// What a heartbeat shows about its sender.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Evidence {
    /// The highest version that it supports. Only a heartbeat has one, and it also reports the sender's disk.
    pub(super) version: Option<ClusterVersion>,
    /// When this node sent the heartbeat that it echoes.
    pub(super) echoed: Option<Duration>,
    /// It belongs to another cluster.
    pub(super) is_foreign: bool,
}

/// What to do with the messages of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Accept,
    /// Drop those of its replicas: it has not reported its disk yet, which may be an old copy.
    AwaitHeartbeat,
    /// Drop them: its release is too old, or it is not known yet whether the previous process has ended.
    Ignore,
    Reject(Rejection),
}

#[derive(Clone, Copy, Debug, Default)]
struct Holder {
    incarnation: u64,
    since: Duration,
    heard_at: Duration,
    responds: bool,
    has_reported_disk: bool,
}

#[derive(Clone, Copy, Debug)]
struct Contender {
    since: Duration,
    is_foreign: bool,
    /// When its last heartbeat arrived, if its release is older than the previous one.
    outdated_at: Option<Duration>,
}

/// The processes that have used one node ID.
#[derive(Debug, Default)]
pub(super) struct Processes {
    holder: Option<Holder>,
    /// When this node sent the latest heartbeat that any of them has echoed.
    echoed: Option<Duration>,
    /// The others, by incarnation.
    contenders: BTreeMap<u64, Contender>,
    /// When the process at the node's address last rejected this one as part of another cluster.
    pub(super) rejected_at: Option<Duration>,
}

impl Processes {
    /// Records a message. Only heartbeats have `evidence`.
    pub(super) fn admit(
        &mut self,
        incarnation: u64,
        evidence: Evidence,
        now: Duration,
    ) -> Admission {
        let known = self.contenders.get(&incarnation).copied();
        match evidence.version {
            Some(version) if version < OLDEST_VERSION => {
                self.contender(incarnation, now).outdated_at = Some(now);
                return Admission::Ignore;
            }
            // The releases without an incarnation do not start a connection with a heartbeat.
            None if incarnation == 0 || known.is_some_and(|it| it.outdated_at.is_some()) => {
                return Admission::Ignore;
            }
            Some(_) | None => {}
        }
        if evidence.is_foreign || known.is_some_and(|it| it.is_foreign) {
            probe!("recovery: node of another cluster rejected");
            self.holder.take_if(|holder| holder.incarnation == incarnation);
            self.contender(incarnation, now).is_foreign = true;
            return Admission::Reject(Rejection::OtherCluster);
        }
        let responds = evidence.echoed > self.echoed;
        self.echoed = self.echoed.max(evidence.echoed);
        let holder = match &mut self.holder {
            Some(holder) if holder.incarnation == incarnation => holder,
            Some(holder) if holder.responds && !responds && now < holder.heard_at + HOLD_TIME => {
                let since = self.contender(incarnation, now).since;
                let are_both_running = self.echoed > Some(since);
                return if are_both_running {
                    Admission::Reject(Rejection::DuplicateId)
                } else {
                    Admission::Ignore
                };
            }
            _ => {
                self.contenders.retain(|_, contender| contender.is_foreign);
                self.holder.insert(Holder { incarnation, since: now, ..Holder::default() })
            }
        };
        holder.heard_at = now;
        holder.responds |= responds;
        holder.has_reported_disk |= evidence.version.is_some();
        if holder.has_reported_disk { Admission::Accept } else { Admission::AwaitHeartbeat }
    }

    fn contender(&mut self, incarnation: u64, now: Duration) -> &mut Contender {
        if self.contenders.len() >= CONTENDERS_MAX && !self.contenders.contains_key(&incarnation) {
            self.contenders.pop_first();
        }
        self.contenders.entry(incarnation).or_insert(Contender {
            since: now,
            is_foreign: false,
            outdated_at: None,
        })
    }

    /// Whether a process of a release older than the previous one has been heard since the ID last got a holder.
    pub(super) fn has_run_outdated_release(&self) -> bool {
        self.contenders.values().any(|it| it.outdated_at.is_some())
    }

    /// Whether such a process has been heard recently, and no holder since.
    pub(super) fn runs_outdated_release(&self, now: Duration) -> bool {
        let heard_at = self.contenders.values().filter_map(|it| it.outdated_at).max();
        heard_at > self.holder.map(|it| it.heard_at)
            && heard_at.is_some_and(|at| now < at + EVIDENCE_AGE_MAX)
    }

    /// Whether the process that has the ID has ever received this node's messages.
    pub(super) fn has_responded(&self) -> bool {
        self.holder.is_some_and(|holder| holder.responds)
    }

    /// Whether it has done so recently.
    pub(super) fn responds(&self, now: Duration) -> bool {
        self.has_responded() && self.echoed.is_some_and(|at| now < at + EVIDENCE_AGE_MAX)
    }

    /// Whether the process that has the ID may give this node another address for it.
    pub(super) fn may_move(&self, now: Duration) -> bool {
        self.holder.is_some_and(|holder| holder.responds || now >= holder.since + MOVE_DELAY)
    }

    /// Whether a node of another cluster is at this node's address.
    pub(super) fn is_replaced_by_other_cluster(&self, now: Duration) -> bool {
        self.rejected_at.is_some_and(|at| now < at + EVIDENCE_AGE_MAX) && !self.responds(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGINAL: u64 = 1;
    const OTHER: u64 = 2;

    /// Admits a heartbeat. Times are in milliseconds.
    fn hear(processes: &mut Processes, from: u64, echoed: Option<u64>, now: u64) -> Admission {
        let echoed = echoed.map(Duration::from_millis);
        let evidence = Evidence { version: Some(OLDEST_VERSION), echoed, is_foreign: false };
        processes.admit(from, evidence, Duration::from_millis(now))
    }

    fn with_original() -> Processes {
        let mut processes = Processes::default();
        assert_eq!(hear(&mut processes, ORIGINAL, Some(50), 100), Admission::Accept);
        processes
    }

    #[test]
    fn copy_is_rejected_once_the_original_has_responded_after_it_appeared() {
        let processes = &mut with_original();
        assert_eq!(hear(processes, OTHER, None, 200), Admission::Ignore);
        // This may be a late message of a process that has ended.
        assert_eq!(hear(processes, ORIGINAL, Some(150), 210), Admission::Accept);
        assert_eq!(hear(processes, OTHER, None, 220), Admission::Ignore);
        assert_eq!(hear(processes, ORIGINAL, Some(250), 300), Admission::Accept);
        assert_eq!(hear(processes, OTHER, None, 310), Admission::Reject(Rejection::DuplicateId));
    }

    #[test]
    fn restarted_process_takes_over_with_its_first_response() {
        let processes = &mut with_original();
        assert_eq!(hear(processes, OTHER, Some(150), 200), Admission::Accept);
        assert_eq!(hear(processes, ORIGINAL, Some(50), 210), Admission::Ignore);
        assert!(processes.may_move(Duration::from_millis(210)));
    }

    #[test]
    fn replicas_of_a_new_process_are_heard_only_after_its_first_heartbeat() {
        let processes = &mut with_original();
        let other_message = |processes: &mut Processes| {
            processes.admit(OTHER, Evidence::default(), Duration::from_secs(2))
        };
        assert_eq!(other_message(processes), Admission::AwaitHeartbeat);
        assert_eq!(hear(processes, OTHER, None, 2_000), Admission::Accept);
        assert_eq!(other_message(processes), Admission::Accept);
    }

    #[test]
    fn moved_process_takes_over_from_a_silent_one_after_a_delay() {
        let processes = &mut with_original();
        assert_eq!(hear(processes, OTHER, None, 1_200), Admission::Accept);
        assert!(!processes.has_responded() && !processes.may_move(Duration::from_secs(3)));
        assert!(processes.may_move(Duration::from_secs(4)));
        assert_eq!(hear(processes, ORIGINAL, Some(1_250), 1_300), Admission::Accept);
        assert_eq!(hear(processes, OTHER, None, 1_310), Admission::Ignore);
    }

    #[test]
    fn outdated_process_is_ignored_until_another_one_replaces_it() {
        let (processes, now) = (&mut Processes::default(), Duration::from_millis(100));
        let heartbeat = Evidence { version: Some(ClusterVersion(1)), ..Evidence::default() };
        for evidence in [heartbeat, Evidence::default()] {
            assert_eq!(processes.admit(OTHER, evidence, now), Admission::Ignore);
        }
        assert!(processes.runs_outdated_release(now));
        assert!(!processes.runs_outdated_release(now + EVIDENCE_AGE_MAX));
        assert_eq!(hear(processes, ORIGINAL, None, 200), Admission::Accept);
        assert!(!processes.has_run_outdated_release());
    }

    #[test]
    fn process_of_another_cluster_never_gets_the_id() {
        let processes = &mut Processes::default();
        let rejected = Admission::Reject(Rejection::OtherCluster);
        let evidence = Evidence { version: Some(OLDEST_VERSION), echoed: None, is_foreign: true };
        assert_eq!(processes.admit(OTHER, evidence, Duration::ZERO), rejected);
        assert_eq!(hear(processes, OTHER, None, 10), rejected);
        assert_eq!(hear(processes, ORIGINAL, None, 20), Admission::Accept);
    }
}
