//! Planted bugs: well-known distributed systems bugs that test builds can enable. Simulations and the lab
//! must detect each of them.
//!
//! Each bug is a one-line [`is_planted`] check. In an optimized build without the feature `planted-faults`
//! the check is a constant `false`, so the bugs are compiled out.

/// Defines [`Bug`] and [`NAMED`] from one list of `Variant` or `Variant = "name"`.
macro_rules! bugs {
    ($($(#[doc = $line:literal])+ $variant:ident $(= $name:literal)?,)*) => {
        /// A bug that a test build can enable.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Bug {
            $($(#[doc = $line])+ $variant,)*
        }

        /// The bugs that `--plant` accepts, with their names.
        pub const NAMED: &[(Bug, &str)] = &[$($((Bug::$variant, $name),)?)*];

        impl Bug {
            /// What the node does wrong with this bug.
            pub fn description(self) -> &'static str {
                match self {
                    $(Bug::$variant => concat!($($line),+).trim_start(),)*
                }
            }
        }
    };
}

/// Whether this build contains the planted bugs.
const COMPILED_IN: bool = cfg!(any(debug_assertions, feature = "planted-faults"));
const NOT_COMPILED_IN: &str = "an optimized build needs `--features planted-faults` for this";

bugs! {
    // Consensus and the state machine.
    /// A write is acknowledged as soon as it is submitted to the leader's log.
    AcknowledgeBeforeMajority = "ack-before-majority",
    /// A write is acknowledged before its entry is in any log, including the leader's.
    AcknowledgeBeforeLog = "ack-before-log",
    /// Linearizable reads trust the leader's lease, which voters forget when they restart.
    LeaseReads,
    /// A read joins a confirmation round that started before the read arrived.
    JoinRunningRound = "read-joins-running-round",
    /// A snapshot contains the values but not the committed causal metadata.
    SnapshotWithoutClock = "clock-lost-in-snapshot",
    /// A node that believes it is the leader serves linearizable reads without confirming that.
    UnconfirmedReads = "read-from-deposed-leader",
    /// A leader trusts a confirmation for longer than its followers wait for it.
    StaleLease = "lease-outlives-election",
    /// A read does not wait until its read index is applied locally.
    ReadBeforeApplied = "read-before-applied",
    /// A vote is kept only in memory and lost on restart.
    ForgetVotes = "vote-not-persisted",
    /// An entry that replaces a truncated one gets the truncated entry's payload.
    ReuseTruncated = "truncated-entry-reused",
    /// A snapshot lacks the latest writes, because it does not wait for the engine to have them.
    SnapshotWithoutLast = "snapshot-without-last-entry",
    /// The first entries after a restart are applied twice.
    ApplyTwice = "apply-twice-after-restart",
    /// A write whose request ID was already committed is applied again.
    ForgetRequestIds = "retry-applied-twice",
    /// A replica reports a closed timestamp that is higher than it can guarantee.
    ClosedTooFar = "closed-past-ceiling",
    /// A value that replaced an expiring value is deleted at the old value's expiry.
    ExpireNewer = "expiry-kills-newer",
    /// Each replica decides by its own clock whether a value has expired.
    ExpireByOwnClock = "expiry-by-local-clock",
    /// A lease that was found expired is revoked even though it has been renewed since.
    ExpireRenewed,
    /// Each replica decides by its own clock whether a lease has expired when it is renewed.
    RenewByOwnClock,
    /// A new leader halves the remaining time of a lease.
    ShortenLeases,
    /// The end of a lease also deletes the siblings of its keys' values.
    EndSiblings,
    /// A ladder's strong attempt replaces values that its writer has not seen.
    TentativeAsPut = "ladder-as-put",
    /// A linearizable write replaces the values that its context does not cover.
    LogIgnoresContexts = "context-ignored-by-log",
    /// A replica without a leader does not show the quorum writes in its unapplied log entries.
    LogTailIgnored = "log-tail-ignored",
    /// Quorum requests that the log serves ignore the writes that a majority has stored outside the log.
    OverlayMarksIgnored = "overlay-marks-ignored",
    /// The leader does not add the committed values to the context of a quorum write.
    NoLeaderContext = "quorum-write-without-context",
    /// A strict quorum write that falls back from the log has not read its key.
    BlindStrictWrite = "strict-write-without-read",
    /// An overlay mark shows only whether a majority write is unabsorbed now, not when the last one was absorbed.
    OverlayMarkAsBit = "overlay-mark-as-bit",
    /// A new leader takes the context of a quorum write before it has applied the entries of earlier leaders.
    ContextBeforeOwnEntry = "context-before-own-entry",
    /// The leader proposes the attempt of a write after its coordinator has fallen back.
    AttemptAfterFallback = "attempt-after-fallback",
    /// A copy of a retried write stays after the other copy was replaced.
    DuplicatesKept = "duplicate-kept",
    /// Every eighth batch is only half applied, but fully acknowledged.
    HalfBatches = "batch-half-applied",
    /// A range's subscribers are not notified when a snapshot replaces its state.
    FeedOverSnapshot = "watch-misses-snapshot",
    /// The revision counter of an etcd keyspace is not stored.
    ForgetRevisions = "etcd-revision-not-stored",
    /// A leader trusts a confirmation for the correct duration, but measures it with the wall clock.
    LeaseByWallClock = "lease-by-wall-clock",
    /// The log is purged up to the applied index, even if the engine has not flushed that far.
    PurgeBeforeFlush = "purge-before-flush",
    /// A node whose disk lost synced data keeps participating.
    TrustAnyDisk,
    /// Every process that uses a node's ID counts as that node.
    TrustAnyProcess = "trust-any-process",
    /// A node that is not a member still serves clients.
    ServeWithoutMembership = "serve-without-membership",
    /// An old copy of a data directory is set aside although a range has no majority without it.
    DiscardLastCopy = "discard-last-copy",
    /// An old copy of a data directory hands off its writes with dots that may have been issued before.
    OldCopyKeepsDots = "old-copy-keeps-dots",
    /// A recovery does not end the watches, backups and links that were built on the lost writes.
    RecoveryKeepsHistory,
    /// A cross-range transaction does not reserve the keys that it only compares.
    ReserveOnlyWrites,
    /// Historical reads and watches do not wait for the pending writes of a transaction.
    IgnoreReserved,
    /// A range assigns revisions below that of a transaction in which it participated.
    FinishBelow,
    /// A linearizable read of a key does not wait for the transaction that has reserved it.
    ReadReserved,
    /// A gateway that does not know its transaction's outcome aborts it in the other ranges.
    AbortUndecided,
    /// In a `mixed` range, a transaction's writes get their dot from its revision, not from its entry.
    DotFromDecision,
    /// A home range commits at a revision that is not above those of all reservations.
    DecideBelow,
    /// A home range commits after the attempt's deadline.
    DecideLate,
    /// A home range forgets a decision that a delayed step may still ask for.
    ForgetEarly,
    /// A delayed duplicate of a prepare reserves the keys of a finished transaction again.
    PrepareAgain,
    /// A range ends while keys are reserved, and its successors start without the reservations.
    EndWhileReserved,
    /// Transaction decisions go to the first successor range, wherever their home is.
    DecisionsWithFirstSuccessor,
    /// Values expire while their key is reserved.
    ExpireReserved,
    /// Eventual writes are absorbed while their key is reserved.
    AbsorbReserved,
    /// A quota does not count the pending writes of reservations.
    QuotaIgnoresReserved,
    /// A merged range continues from the left range's revision.
    RevisionsOfLeft,
    /// Both successors of a split get all leases.
    LeasesWithBoth,
    /// After a merge, one range's knowledge of a write is applied to all of the write's keys.
    DedupAcrossMergedRanges,
    /// A watch resumes in a merged range at the later of its two positions.
    WatchFurthest,
    /// Successor ranges start without their parent's exactly-once window.
    SuccessorsWithoutDedup,
    /// A merged range keeps only the left range's exactly-once window.
    DedupOfLeftOnly,
    /// Successor ranges start without their parent's leases.
    SuccessorsWithoutLeases,
    /// Successor ranges start without their parent's last and closed revisions.
    SuccessorsWithoutRevisions,
    /// A range that has ended keeps applying committed entries.
    ApplyAfterEnd,
    /// Successor ranges start without their parent's history.
    SuccessorsWithoutHistory,
    /// A write's outcome is looked up only in the first successor range.
    OutcomeOfFirstSuccessor,
    /// A change based on an older catalog overwrites the current one.
    BlindCatalog,
    /// A participant releases an old reservation without a decision from the home range.
    ReleaseWithoutDecision,
    // The eventual store.
    /// A hint is deleted once any primary has it, even one that was already counted.
    AnyPrimary = "hint-deleted-on-duplicate-ack",
    /// A peer's clock is merged before its records.
    ClockFirst = "repair-clock-first",
    /// Repair sends a clock that is newer than its records.
    ClockNewer = "repair-clock-newer",
    /// A write is acknowledged as durable before it is synced.
    AcknowledgeBeforeSync = "eventual-ack-from-memory",
    /// Values expire by a clock that is far from all others.
    TrustAnyClock,
    /// Incarnations are closed before the primaries are compared.
    CloseBeforeRepair,
    /// Incarnations are closed while a node still holds hints from them.
    CloseDespiteHints,
    /// In a `mixed` range, incarnations are closed before the log has absorbed the repaired writes.
    CloseUnabsorbed,
    /// A retry gets a new dot.
    NewDotOnRetry = "retry-with-new-dot",
    /// In a `mixed` range, overlay rows are removed as soon as their absorption is proposed.
    TrimWhenProposed = "overlay-trimmed-before-commit",
    /// In a `mixed` range, a new row is not seeded with the committed state.
    RowWithoutSeed = "row-without-decided-value",
    /// In a `mixed` range, a peer's clock is merged regardless of the local committed state.
    ClockWithoutLog = "clock-without-log",
    /// In a `mixed` range, the log merges a base while keys that it covers are still waiting for absorption.
    BaseWhileFresh = "base-before-its-keys",
    /// In a `mixed` range, a peer's clock is merged while rows have not yet joined the committed state.
    MergeClockWithStaleRows,
    /// The overlay of a `mixed` range is lost when the range ends.
    SuccessorsWithoutRows,
    /// The hints for a range are lost when the range ends.
    SuccessorsWithoutHints,
    /// Two `mixed` ranges are merged while in-flight writes of both may have the same dots.
    MergeWithDotsInFlight,
    /// Two `mixed` ranges that are about to merge keep separate dot counters.
    SeparateDotCounters,
    /// A late copy of a replaced write resurrects it.
    AcceptReplaced = "hint-replayed-after-delete",
    /// The dots that a write replaces are removed from the range's clock.
    ReplacedLeavesClock = "replaced-dot-leaves-clock",
    /// Repair overwrites the local state with the peer's instead of joining them.
    RepairOverwrites = "read-repair-with-older-value",
    /// Absorbed rows stay in the Merkle tree.
    TreeKeepsTrimmed = "tree-not-updated-on-absorption",
    /// Stand-ins count towards a strict quorum.
    SloppyAsStrict = "sloppy-counted-as-strict",
    /// A fence asks only one primary.
    FenceOfOne = "fence-asks-minority",
    /// A restarted node reissues the dots of its previous incarnation.
    ReuseIncarnation = "dots-reused-after-restart",
    /// A stand-in acknowledges a hint without storing it.
    HintsNotStored = "hint-not-kept",
    // Replica moves.
    /// A replica that returns to a node reuses the number of the one that left.
    ReuseReplicaNumber = "replica-number-again",
    /// A late copy of a write is treated as new after its key's record was removed (all its dots being dead
    /// and covered by the base).
    ReviveCollected = "hint-revives-collected",
    // Responses to clients.
    /// A compare-and-set is evaluated against the leader's state before it is proposed.
    CasBeforeLog = "cas-against-stale-state",
    /// A transaction's conditions are evaluated against the leader's state before it is proposed.
    TxnBeforeLog = "txn-compare-outside-log",
    /// Session tokens are ignored.
    IgnoreTokens = "token-ignored",
    /// A context contains the dots that a reader was shown, but not the dots that they replaced.
    ContextOfLive = "context-of-live-dots-only",
    /// A context is reduced to the highest counter of each node.
    ContextOfMaxima = "context-as-maximum",
    /// The lookahead row that detects another page is returned in neither page.
    LoseBorderRow = "scan-misses-page-border",
    /// `bounded` reads are served regardless of staleness.
    ServePastBound = "bounded-past-bound",
    /// A counter returns its largest amount instead of the sum.
    CounterByMaximum = "counter-by-maximum",
    /// Only the latest sibling is returned.
    LatestSibling = "sibling-dropped-by-lww",
    /// A write that may still commit is reported as having had no effect.
    UnknownAsFailed = "unknown-told-as-failed",
    /// A watch that has fallen behind skips ahead to recent events.
    WatchSkipsHistory = "watch-skips-history",
    /// A watch message that ends in the middle of a revision is treated as completing it.
    WatchWholeRevisions,
    /// A resumed watch ignores its position and starts from the present.
    WatchForgetsPositions = "watch-forgets-place",
    /// A watch reports a committed write as tentative.
    WatchCommittedAsTentative = "tentative-after-commit",
    // Indexes.
    /// A value is indexed when it is flushed, not when it is written.
    IndexAfterValue = "index-after-value",
    /// A row found in an index is returned without checking its value.
    TrustEntries = "index-entry-believed",
    /// A unique index is checked against existing values, but not against pending writes.
    IgnoreClaims = "unique-without-claims",

    // Bugs of 0.2.0, which a default sweep of the simulator must find.
    /// A node that has missed a split applies the dots of a session token to all ranges that it knows.
    TokenInAnyRange = "token-in-any-range",
    /// A heartbeat's delay is taken for a clock offset.
    DelayAsClockOffset = "delay-as-clock-offset",
    /// Nodes use their clocks although revisions are ahead of them.
    IgnoreFutureRevisions = "ignore-future-revisions",
    /// A leader keeps serving lease reads although a replica's clock is beyond the bound.
    LeaseDespiteWrongClock = "lease-despite-wrong-clock",
    /// A linearizable scan of several ranges trusts the clocks that assign their revisions.
    UnverifiedSnapshot = "unverified-snapshot",
    /// A restarted node executes requests that were forwarded to its previous process.
    ForwardToAnyProcess = "forward-to-any-process",
    /// Each increment of a counter expires on its own.
    CounterExpiresInParts = "counter-expires-in-parts",
    /// A keyspace's default TTL also applies to keys with a lease.
    DefaultTtlForLeasedKeys = "default-ttl-for-leased-keys",
    /// An eventual delete always reports one deleted key.
    DeleteAlwaysCounts = "delete-always-counts",
    /// The visibility estimate counts only the copies that were acknowledged.
    EstimateIgnoresLosses = "estimate-ignores-losses",
    /// A leader that hears no quorum keeps sending heartbeats.
    NoCheckQuorum = "no-check-quorum",
    /// A node that was paused takes its peers' reports of its silence for a partition.
    PauseAsPartition = "pause-as-partition",
    /// A leader waits indefinitely for a leadership transfer, and quiesces meanwhile.
    TransferWithoutTimeout = "transfer-without-timeout",
    /// Idle ranges do not wake for a restarted replica.
    QuiescedAfterRestart = "quiesced-after-restart",
    /// A stalled disk is not detected, and eventual writes wait for it.
    IgnoreStalledDisk = "ignore-stalled-disk",
    /// A node executes all requests at once, however little CPU time it has.
    AdmitEverything = "admit-everything",
    /// An overloaded node serves resent eventual writes, which keep it overloaded.
    ServeLateWrites = "serve-late-writes",
    /// Siblings are not limited by bytes, and a key is always absorbed in one log entry.
    AbsorbWholeKeys = "absorb-whole-keys",

    // Backups, feeds and links.
    /// A keyspace can get the incarnation of a link's state, and backups do not notice.
    SharedIncarnations,
    /// A quota can be added to a keyspace that splits automatically, which a restore then rejects.
    AlterBreaksRestore,
    /// A restore drops the placement policy.
    RestoreWithoutGeography,
    /// A restored keyspace opens before its unique indexes are enforced.
    RestoreOpensEarly,
    /// A restore takes the newest backup, of whichever cluster.
    RestoreNewestBackup,
    /// A watch starts from now if the catalog no longer records the range of its position.
    WatchForgetsOldRanges,
    /// A link writes a value before it stores the pair.
    LinkWritesBeforePairing,
    /// Restored counters can be linked to their originals.
    LinkRestoredCounters,
    /// A bidirectional link does not mark the copies of leased values.
    LinkIgnoresLeases,
    /// A link keeps no history through an outage, and takes an expiry that it can no longer see for a delete.
    LinkTakesExpiryForDelete,
    /// A link keeps no history through an outage, so a touch undoes a delete in the other cluster.
    LinkKeepsNoHistory,
    /// A backup keeps no history while it runs.
    BackupKeepsNoHistory,
    /// An idle range holds back the complete revision of a watch.
    CopyWaitsForIdleRanges,
    /// The comparison of a copy with its source ignores expiries.
    CopyIgnoresExpiries,
    /// A copy gets keys without their leases.
    CopyWithoutLeases,
    /// A copy applies its own limits, quotas, schemas and default TTL.
    CopyAppliesOwnRules,

    // Disks.
    /// The log and followers acknowledge entries 100 ms before writing them.
    AcknowledgeBeforeWrite = "ack-before-fsync",
    /// Simulated disks report a successful sync without syncing.
    LyingSyncs,
    /// On simulated disks, one sync per incarnation succeeds without making anything durable.
    LyingSync = "fsync-lies-once",
}

impl Bug {
    /// Looks up a bug by the name that `--plant` takes.
    ///
    /// # Errors
    ///
    /// Returns a message if the name is unknown, or if this build contains no planted bugs.
    pub fn named(name: &str) -> Result<Bug, String> {
        if !COMPILED_IN {
            return Err(NOT_COMPILED_IN.to_owned());
        }
        NAMED.iter().find(|named| named.1 == name).map(|named| named.0).ok_or_else(|| {
            let names: Vec<&str> = NAMED.iter().map(|named| named.1).collect();
            format!("expected one of {}", names.join(", "))
        })
    }
}

/// A set of bugs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bugs([u128; 2]);

impl Bugs {
    /// Returns this set with `bug` added.
    #[must_use]
    pub const fn and(mut self, bug: Bug) -> Bugs {
        self.0[bug as usize / 128] |= 1 << (bug as usize % 128);
        self
    }

    /// Whether the set contains `bug`.
    pub const fn has(self, bug: Bug) -> bool {
        self.0[bug as usize / 128] >> (bug as usize % 128) & 1 == 1
    }
}

impl From<Bug> for Bugs {
    fn from(bug: Bug) -> Bugs {
        Bugs::default().and(bug)
    }
}

#[cfg(any(debug_assertions, feature = "planted-faults"))]
mod switches {
    use std::cell::Cell;
    use std::sync::OnceLock;

    use super::{Bug, Bugs};

    thread_local! {
        static THREAD_BUGS: Cell<Bugs> = const { Cell::new(Bugs([0; 2])) };
    }
    static PROCESS_BUGS: OnceLock<Bugs> = OnceLock::new();

    /// Whether `bug` is enabled in this thread or process.
    pub fn is_planted(bug: Bug) -> bool {
        THREAD_BUGS.get().has(bug) || PROCESS_BUGS.get().is_some_and(|bugs| bugs.has(bug))
    }

    /// Enables `bugs` for this thread, replacing the previous set. Simulated nodes all run in one thread.
    pub fn plant_in_thread(bugs: Bugs) {
        THREAD_BUGS.set(bugs);
    }

    /// Enables `bugs` for the lifetime of the process.
    ///
    /// # Panics
    ///
    /// If called twice.
    pub fn plant_in_process(bugs: Bugs) {
        let planted = PROCESS_BUGS.set(bugs);
        planted.expect("bugs are planted once, when the process starts");
    }
}
#[cfg(any(debug_assertions, feature = "planted-faults"))]
pub use switches::{is_planted, plant_in_process, plant_in_thread};

#[cfg(not(any(debug_assertions, feature = "planted-faults")))]
mod compiled_out {
    use super::{Bug, Bugs, NOT_COMPILED_IN};

    /// Whether `bug` is enabled: always false in this build.
    #[inline(always)]
    pub const fn is_planted(_: Bug) -> bool {
        false
    }

    /// Does nothing: this build contains no planted bugs.
    ///
    /// # Panics
    ///
    /// If `bugs` is not empty.
    pub fn plant(bugs: Bugs) {
        assert_eq!(bugs, Bugs::default(), "{NOT_COMPILED_IN}");
    }
}
#[cfg(not(any(debug_assertions, feature = "planted-faults")))]
pub use compiled_out::{is_planted, plant as plant_in_process, plant as plant_in_thread};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_selects_its_own_bug() {
        for (bug, name) in NAMED {
            assert_eq!(Bug::named(name).ok(), COMPILED_IN.then_some(*bug), "{name}");
        }
        assert!(Bug::named("no-such-bug").is_err());
    }
}
