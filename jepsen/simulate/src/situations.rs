//! Counts the situations and probes that a run reached. A sweep proves nothing about those that it never reached.

macro_rules! situations {
    ($($variant:ident => $name:literal,)*) => {
        /// An event that shows that a run exercised a mechanism or a check.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Situation {
            $($variant,)*
        }

        const NAMES: &[&str] = &[$($name,)*];
    };
}

situations! {
    WriteAcknowledged => "write acknowledged",
    OutcomeUnknown => "write with an unknown outcome",
    SiblingsRead => "siblings read",
    OldValueRead => "replaced value read within its staleness bound",
    VisibilityEstimated => "visibility estimated",
    ScanOfSeveralRanges => "linearizable scan of several ranges",
    ValueSurvived => "unreplaced value found at the end",
    DeleteCounted => "delete count checked",
    ServedDuringFault => "required level served during a fault",
    RefusedDuringFault => "impossible level refused during a fault",
    OneWayPartitionProbed => "liveness checked in a one-way partition",
    PartialPartitionProbed => "liveness checked in a partial partition",
    StalledDiskProbed => "liveness checked with a stalled disk",
    StoppedNodeProbed => "liveness checked with a stopped or frozen node",
    BadLinksProbed => "liveness checked with loss or delay",
    IdleRangeProbed => "liveness checked on a quiesced range",
    ChangingRangeProbed => "liveness checked on a range whose change has stalled",
    SuddenRequestsSent => "requests sent to a resumed node and a new keyspace",
    IdleClusterInterrupted => "operation interrupted in an idle cluster",
    OldCopyCutOff => "restored snapshot served while cut off",
    RemovedNodeReturned => "removed node returned",
    OutcomeApplied => "outcome resolved as applied",
    OutcomeNotApplied => "outcome resolved as not applied",
    WriteAwaited => "awaited write read on every node",
    TentativeEventResolved => "tentative event followed by its commit",
    ExpiryRaced => "key used just after its expiry",
    TouchMissed => "key read at a node that missed its touch",
    PartitionRaced => "key written across a partition",
    QuotaExceeded => "write refused by a quota",
    SyncedWriteLost => "synced write lost",
    LargestValueWritten => "value of the maximum size written",
    AttemptHeld => "first attempt delivered late",
    ResponseLost => "response of a write lost",
    WrongClientClock => "client with a wrong clock",
    LeaderFlapped => "leader interrupted briefly",
    EtcdLeaseEnded => "keys of an etcd lease deleted",
    EtcdReadCompacted => "etcd read refused after a compaction",
    EtcdWatchCompacted => "etcd watch ended by a compaction",
    EtcdOutcomeFound => "etcd transaction without a response found in the log",
}

/// The name of every `probe!` in the product, sorted. `build.rs` collects them.
const PROBES: &[&str] = &include!(concat!(env!("OUT_DIR"), "/probes.rs"));

/// How often each situation occurred, followed by the number of runs that reached each probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Situations([u64; NAMES.len() + PROBES.len()]);

impl Default for Situations {
    fn default() -> Situations {
        Situations([0; _])
    }
}

impl Situations {
    pub(crate) fn record(&mut self, situation: Situation) {
        self.0[situation as usize] += 1;
    }

    /// Records which probes the run on this thread has reached. Panics if `build.rs` has missed one.
    pub(crate) fn record_probes(&mut self) {
        for name in quorate_types::instrumentation::take_probes().keys() {
            let index = PROBES.binary_search(name).expect("build.rs lists every probe");
            self.0[NAMES.len() + index] = 1;
        }
    }

    pub(crate) fn count(&self, situation: Situation) -> u64 {
        self.0[situation as usize]
    }

    /// Adds the counts of another run.
    pub fn merge(&mut self, other: &Situations) {
        for (count, other) in self.0.iter_mut().zip(other.0) {
            *count += other;
        }
    }

    /// Every situation's name and count, including those that never occurred.
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        NAMES.iter().copied().zip(self.0)
    }

    /// Every probe's name and the number of runs that reached it, including those that none reached.
    pub fn probes(&self) -> impl Iterator<Item = (&'static str, u64)> {
        PROBES.iter().copied().zip(self.0.into_iter().skip(NAMES.len()))
    }
}
