//! Planted bugs that a server can enable on demand, under the names that the lab and the simulator accept.
//! Each is a real kind of distributed systems bug, which both must detect. The names are only accepted by
//! builds with the `planted-faults` feature.
//!
//! Each bug is implemented next to the correct code, which checks whether it is enabled.

use quorate_types::planted::Bug;

/// A named planted bug.
pub struct PlantedBug {
    /// The name on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub description: &'static str,
    /// The bug that the name enables.
    pub bug: Bug,
}

/// Looks up a bug by name.
///
/// # Errors
///
/// Returns a message that lists the known names.
pub fn by_name(name: &str) -> Result<Bug, String> {
    let all = || TABLE.iter().chain(SIMULATED);
    let found = all().find(|plant| plant.name == name);
    found.map(|plant| plant.bug).ok_or_else(|| {
        let names: Vec<&str> = all().map(|plant| plant.name).collect();
        format!("expected one of {}", names.join(", "))
    })
}

const fn plant(name: &'static str, description: &'static str, bug: Bug) -> PlantedBug {
    PlantedBug { name, description, bug }
}

/// Bugs that the lab must detect with real processes.
pub const TABLE: &[PlantedBug] = &[
    plant(
        "read-from-deposed-leader",
        "a node that believes it is leader serves linearizable reads without asking a majority",
        Bug::UnconfirmedReads,
    ),
    plant(
        "lease-outlives-election",
        "a leader trusts a confirmation for 5 s, longer than its followers wait",
        Bug::StaleLease,
    ),
    plant(
        "read-joins-running-round",
        "a read joins a confirmation round that started before it",
        Bug::JoinRunningRound,
    ),
    plant(
        "read-before-applied",
        "a follower serves a read before it has applied up to the read index",
        Bug::ReadBeforeApplied,
    ),
    plant(
        "ack-before-fsync",
        "the log and followers acknowledge entries 100 ms before writing them",
        Bug::AcknowledgeBeforeWrite,
    ),
    plant(
        "ack-before-log",
        "a write is acknowledged before its entry is in any log",
        Bug::AcknowledgeBeforeLog,
    ),
    plant(
        "ack-before-majority",
        "a write is acknowledged as soon as the leader has it",
        Bug::AcknowledgeBeforeMajority,
    ),
    plant("vote-not-persisted", "votes and terms are lost on restart", Bug::ForgetVotes),
    plant(
        "truncated-entry-reused",
        "an entry that replaces a truncated one gets the old payload",
        Bug::ReuseTruncated,
    ),
    plant(
        "snapshot-without-last-entry",
        "a snapshot misses its last entries because it does not wait for the engine",
        Bug::SnapshotWithoutLast,
    ),
    plant(
        "clock-lost-in-snapshot",
        "a snapshot carries the values but not the log's clock of eventual writes",
        Bug::SnapshotWithoutClock,
    ),
    plant(
        "apply-twice-after-restart",
        "the first entries after a restart are applied twice",
        Bug::ApplyTwice,
    ),
    plant(
        "retry-applied-twice",
        "a retry of a committed write is applied again despite its request ID",
        Bug::ForgetRequestIds,
    ),
    plant(
        "closed-past-ceiling",
        "a replica reports a closed timestamp 500 ms beyond what it knows",
        Bug::ClosedTooFar,
    ),
    plant(
        "expiry-kills-newer",
        "a value that replaced an expiring one is deleted at the old expiry time",
        Bug::ExpireNewer,
    ),
    plant(
        "expiry-by-local-clock",
        "each replica decides expiry by its own clock",
        Bug::ExpireByOwnClock,
    ),
    plant(
        "ladder-as-put",
        "a ladder's strong attempt replaces values that its writer has not seen",
        Bug::TentativeAsPut,
    ),
    plant(
        "batch-half-applied",
        "every eighth batch is only half applied, but fully acknowledged",
        Bug::HalfBatches,
    ),
    plant(
        "cas-against-stale-state",
        "compare-and-set is evaluated before it is proposed",
        Bug::CasBeforeLog,
    ),
    plant(
        "txn-compare-outside-log",
        "a transaction's conditions are evaluated before it is proposed",
        Bug::TxnBeforeLog,
    ),
    plant("token-ignored", "session tokens are accepted but ignored", Bug::IgnoreTokens),
    plant(
        "context-of-live-dots-only",
        "a causal context covers the returned values but not those they replaced",
        Bug::ContextOfLive,
    ),
    plant(
        "context-as-maximum",
        "a causal context holds only the highest counter of each node",
        Bug::ContextOfMaxima,
    ),
    plant(
        "scan-misses-page-border",
        "the last row before a page boundary is missing from both pages",
        Bug::LoseBorderRow,
    ),
    plant(
        "bounded-past-bound",
        "`bounded` reads are served regardless of staleness",
        Bug::ServePastBound,
    ),
    plant(
        "counter-by-maximum",
        "a counter returns the maximum of its parts instead of their sum",
        Bug::CounterByMaximum,
    ),
    plant("sibling-dropped-by-lww", "only the latest sibling is returned", Bug::LatestSibling),
    plant(
        "unknown-told-as-failed",
        "a write that may still commit is reported as having had no effect",
        Bug::UnknownAsFailed,
    ),
    plant(
        "replaced-dot-leaves-clock",
        "replaced writes are removed from the range's clock",
        Bug::ReplacedLeavesClock,
    ),
    plant(
        "hint-replayed-after-delete",
        "a late copy of a replaced write resurrects it",
        Bug::AcceptReplaced,
    ),
    plant(
        "hint-deleted-on-duplicate-ack",
        "a hint is deleted once any primary has it, even one that was already counted",
        Bug::AnyPrimary,
    ),
    plant(
        "hint-not-kept",
        "a stand-in counts toward the quorum but stores no hint",
        Bug::HintsNotStored,
    ),
    plant(
        "read-repair-with-older-value",
        "repair overwrites local values with those of a peer",
        Bug::RepairOverwrites,
    ),
    plant(
        "tree-not-updated-on-absorption",
        "absorbed rows stay in the hash tree",
        Bug::TreeKeepsTrimmed,
    ),
    plant(
        "sloppy-counted-as-strict",
        "stand-ins count toward a strict quorum",
        Bug::SloppyAsStrict,
    ),
    plant(
        "overlay-trimmed-before-commit",
        "rows are trimmed as soon as their absorption is proposed",
        Bug::TrimWhenProposed,
    ),
    plant("fence-asks-minority", "a fence queries only one primary", Bug::FenceOfOne),
    plant(
        "retry-with-new-dot",
        "a retry at the same coordinator gets a new dot",
        Bug::NewDotOnRetry,
    ),
    plant(
        "repair-clock-newer",
        "repair sends records with a clock that is newer than they are",
        Bug::ClockNewer,
    ),
    plant("repair-clock-first", "a peer's clock is merged before its records", Bug::ClockFirst),
    plant(
        "dots-reused-after-restart",
        "each incarnation of a node reuses the dots of the previous one",
        Bug::ReuseIncarnation,
    ),
    plant(
        "eventual-ack-from-memory",
        "the eventual store reports in-memory writes as durable",
        Bug::AcknowledgeBeforeSync,
    ),
    plant(
        "row-without-decided-value",
        "a new overlay row is not seeded with the committed value",
        Bug::RowWithoutSeed,
    ),
    plant(
        "clock-without-log",
        "in a mixed range, a peer's clock is merged regardless of what the log is known to have",
        Bug::ClockWithoutLog,
    ),
    plant(
        "watch-forgets-place",
        "a resumed watch ignores its position and starts at the present",
        Bug::WatchForgetsPositions,
    ),
];

/// Bugs that only a simulation can trigger. They need a disk that lies once, messages redelivered after a
/// restart, clock jumps, or simultaneous events.
pub const SIMULATED: &[PlantedBug] = &[
    plant(
        "fsync-lies-once",
        "one sync per incarnation succeeds without persisting its data, and no later sync persists it",
        Bug::LyingSync,
    ),
    plant(
        "lease-by-wall-clock",
        "a leader trusts a confirmation for 40 ms of wall-clock time, which is unsafe if the clock jumps",
        Bug::LeaseByWallClock,
    ),
    plant(
        "purge-before-flush",
        "the log is purged up to the applied index before the engine has flushed it",
        Bug::PurgeBeforeFlush,
    ),
    plant(
        "hint-revives-collected",
        "a late copy of a write whose record was garbage collected is treated as a new write",
        Bug::ReviveCollected,
    ),
    plant(
        "replica-number-again",
        "a replica that returns to a node reuses the ID of the one that left it",
        Bug::ReuseReplicaNumber,
    ),
    plant(
        "index-after-value",
        "index entries are created when a value is flushed instead of when it is written",
        Bug::IndexAfterValue,
    ),
    plant(
        "index-entry-believed",
        "an index entry is trusted without checking the key's current value",
        Bug::TrustEntries,
    ),
    plant(
        "unique-without-claims",
        "a unique index is checked against stored values but not against in-flight writes",
        Bug::IgnoreClaims,
    ),
    plant(
        "token-in-any-range",
        "a node that has missed a split applies the dots of a session token to all ranges that it knows",
        Bug::TokenInAnyRange,
    ),
    plant(
        "delay-as-clock-offset",
        "a heartbeat's delay is taken for a clock offset",
        Bug::DelayAsClockOffset,
    ),
    plant(
        "ignore-future-revisions",
        "nodes use their clocks although revisions are ahead of them",
        Bug::IgnoreFutureRevisions,
    ),
    plant(
        "lease-despite-wrong-clock",
        "a leader keeps serving lease reads although a replica's clock is beyond the bound",
        Bug::LeaseDespiteWrongClock,
    ),
    plant(
        "unverified-snapshot",
        "a linearizable scan of several ranges trusts the clocks that assign their revisions",
        Bug::UnverifiedSnapshot,
    ),
    plant(
        "forward-to-any-process",
        "a restarted node executes requests that were forwarded to its previous process",
        Bug::ForwardToAnyProcess,
    ),
    plant(
        "counter-expires-in-parts",
        "each increment of a counter expires on its own",
        Bug::CounterExpiresInParts,
    ),
    plant(
        "default-ttl-for-leased-keys",
        "a keyspace's default TTL also applies to keys with a lease",
        Bug::DefaultTtlForLeasedKeys,
    ),
    plant(
        "delete-always-counts",
        "an eventual delete always reports one deleted key",
        Bug::DeleteAlwaysCounts,
    ),
    plant(
        "estimate-ignores-losses",
        "the visibility estimate counts only the copies that were acknowledged",
        Bug::EstimateIgnoresLosses,
    ),
    plant(
        "no-check-quorum",
        "a leader that hears no quorum keeps sending heartbeats",
        Bug::NoCheckQuorum,
    ),
    plant(
        "transfer-without-timeout",
        "a leader waits indefinitely for a leadership transfer, and quiesces meanwhile",
        Bug::TransferWithoutTimeout,
    ),
    plant(
        "quiesced-after-restart",
        "idle ranges do not wake for a restarted replica",
        Bug::QuiescedAfterRestart,
    ),
    plant(
        "ignore-stalled-disk",
        "a stalled disk is not detected, and eventual writes wait for it",
        Bug::IgnoreStalledDisk,
    ),
    plant(
        "absorb-whole-keys",
        "siblings are not limited by bytes, and a key is always absorbed in one log entry",
        Bug::AbsorbWholeKeys,
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_bugs_are_unique() {
        let all: Vec<&PlantedBug> = TABLE.iter().chain(SIMULATED).collect();
        for (index, plant) in all.iter().enumerate() {
            let mut earlier = all[..index].iter();
            let duplicate =
                earlier.find(|other| other.name == plant.name || other.bug == plant.bug);
            assert!(duplicate.is_none(), "{} and {}", plant.name, duplicate.unwrap().name);
        }
    }
}
