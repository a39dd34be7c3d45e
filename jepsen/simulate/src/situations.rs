//! Counts the situations that a run reached. A sweep proves nothing about a situation that it never reached.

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
    RetryDeduplicated => "retry deduplicated",
    LadderFellBack => "ladder fell back",
    StandInCounted => "stand-in counted",
    RequestRelayed => "request relayed",
    SnapshotSent => "snapshot sent",
    SiblingsRead => "siblings read",
    OldValueRead => "replaced value read within its staleness bound",
    LeaseRead => "read served by lease",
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
    IdleClusterInterrupted => "operation interrupted in an idle cluster",
    ReplicationChanged => "replication factor changed",
    NodeDeclaredDead => "node returned after it was declared dead",
    LostNodeRemoved => "lost node rebuilt and removed",
    CopyRejected => "copy of a node rejected",
    OldCopyReset => "restored snapshot set aside",
    OldCopyCutOff => "restored snapshot served while cut off",
    RemovedNodeReturned => "removed node returned",
    OtherClusterCalled => "another cluster at a reused address",
    RangeRecovered => "range recovered from one replica",
    AutomaticSplit => "range split automatically",
    OutcomeApplied => "outcome resolved as applied",
    OutcomeNotApplied => "outcome resolved as not applied",
    WriteAwaited => "awaited write read on every node",
    TentativeEventResolved => "tentative event followed by its commit",
    QuotaExceeded => "write refused by a quota",
    DiskFull => "alarm for a full disk",
    FullDiskBypassed => "node with a full disk bypassed",
    SyncedWriteLost => "synced write lost",
    KeyEvicted => "key evicted",
    CounterExpired => "counter expired",
    RevisionsAhead => "revisions stayed ahead of corrected clocks",
    LeasedKeyOutlivedTtl => "leased key outlived the default TTL",
    LeaseRenewed => "lease renewed",
    LargestValueWritten => "value of the maximum size written",
    AttemptHeld => "first attempt delivered late",
    ResponseLost => "response of a write lost",
    WrongClientClock => "client with a wrong clock",
    LeaderFlapped => "leader interrupted briefly",
    UpgradeFinished => "upgrade finished",
}

/// How often each situation occurred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Situations([u64; NAMES.len()]);

impl Default for Situations {
    fn default() -> Situations {
        Situations([0; NAMES.len()])
    }
}

impl Situations {
    pub(crate) fn record(&mut self, situation: Situation) {
        self.0[situation as usize] += 1;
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
}
