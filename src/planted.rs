//! The bugs that a server makes on demand, by the names that the lab and the simulator are given. Each is
//! a real one of this field, which both must find. Only a build with the feature `planted-faults` takes
//! these names.
//!
//! Not here: what a bug changes. The place that does the right thing asks for it.

use quorate_types::planted::Bug;

/// A bug by its name.
pub struct Plant {
    /// As it is asked for.
    pub name: &'static str,
    /// What it does, in a line.
    pub what: &'static str,
    /// Which one it is.
    pub bug: Bug,
}

/// The bug of a name.
///
/// # Errors
///
/// What is known instead.
pub fn named(name: &str) -> Result<Bug, String> {
    let all = || TABLE.iter().chain(SIMULATED);
    let found = all().find(|plant| plant.name == name);
    found.map(|plant| plant.bug).ok_or_else(|| {
        let names: Vec<&str> = all().map(|plant| plant.name).collect();
        format!("known are {}", names.join(", "))
    })
}

const fn plant(name: &'static str, what: &'static str, bug: Bug) -> Plant {
    Plant { name, what, bug }
}

/// Those that the lab hunts with real processes.
pub const TABLE: &[Plant] = &[
    plant(
        "read-from-deposed-leader",
        "who thinks that it leads serves linearizable reads without asking a majority",
        Bug::UnconfirmedReads,
    ),
    plant(
        "lease-outlives-election",
        "a leader trusts a confirmation for 5 s, its followers wait less",
        Bug::StaleLease,
    ),
    plant(
        "read-joins-running-round",
        "a read joins a confirmation round that had begun before it",
        Bug::JoinRunningRound,
    ),
    plant(
        "read-before-applied",
        "a follower reads before it has applied what its round told",
        Bug::ReadBeforeApplied,
    ),
    plant(
        "ack-before-fsync",
        "log and followers acknowledge what is written 100 ms later",
        Bug::AcknowledgeBeforeWrite,
    ),
    plant(
        "ack-before-log",
        "a write is answered before its entry is in any log",
        Bug::AcknowledgeBeforeLog,
    ),
    plant(
        "ack-before-majority",
        "a write is answered once its leader has it",
        Bug::AcknowledgeBeforeMajority,
    ),
    plant(
        "vote-not-persisted",
        "votes and terms are forgotten by a restart",
        Bug::ForgetVotes,
    ),
    plant(
        "truncated-entry-reused",
        "an entry in the place of a truncated one gets that one's payload",
        Bug::ReuseTruncated,
    ),
    plant(
        "snapshot-without-last-entry",
        "a snapshot lacks its last entries: it does not wait until the engine has them",
        Bug::SnapshotWithoutLast,
    ),
    plant(
        "clock-lost-in-snapshot",
        "a snapshot brings values, and not what the log knows of writes beside them",
        Bug::SnapshotWithoutClock,
    ),
    plant(
        "apply-twice-after-restart",
        "the first entries after a restart are applied twice",
        Bug::ApplyTwice,
    ),
    plant(
        "retry-applied-twice",
        "a named write that was committed is done again when it comes again",
        Bug::ForgetNames,
    ),
    plant(
        "closed-past-ceiling",
        "a replica says to be complete 500 ms beyond what it knows",
        Bug::ClosedTooFar,
    ),
    plant(
        "expiry-kills-newer",
        "a value that replaced an expiring one goes with that one's time",
        Bug::ExpireNewer,
    ),
    plant(
        "expiry-by-local-clock",
        "each replica judges by its own clock whether a value's time has come",
        Bug::ExpireByOwnClock,
    ),
    plant(
        "ladder-as-put",
        "a ladder's strong attempt replaces what its writer has not seen",
        Bug::TentativeAsPut,
    ),
    plant(
        "batch-half-applied",
        "of every eighth batch the first half is applied, all of it answered",
        Bug::HalfBatches,
    ),
    plant(
        "cas-against-stale-state",
        "compare-and-set is compared before it is proposed",
        Bug::CasBeforeLog,
    ),
    plant(
        "txn-compare-outside-log",
        "a transaction's conditions are looked at before it is proposed",
        Bug::TxnBeforeLog,
    ),
    plant(
        "token-ignored",
        "session tokens are taken and not looked at",
        Bug::IgnoreTokens,
    ),
    plant(
        "context-of-live-dots-only",
        "a context names the values shown, not what they had replaced",
        Bug::ContextOfLive,
    ),
    plant(
        "context-as-maximum",
        "a context is the highest count of each node",
        Bug::ContextOfMaxima,
    ),
    plant(
        "scan-misses-page-border",
        "the last row of a page that has a next one is in neither",
        Bug::LoseBorderRow,
    ),
    plant(
        "bounded-past-bound",
        "`bounded` is served whatever the age",
        Bug::ServePastBound,
    ),
    plant(
        "counter-by-maximum",
        "a counter shows the largest of its parts, not their sum",
        Bug::CounterByMaximum,
    ),
    plant(
        "sibling-dropped-by-lww",
        "of siblings the latest alone is shown",
        Bug::LatestSibling,
    ),
    plant(
        "unknown-told-as-failed",
        "a write that may yet be committed is said to have had no effect",
        Bug::UnknownAsFailed,
    ),
    plant(
        "replaced-dot-leaves-clock",
        "what a write replaces leaves the range's clock",
        Bug::ReplacedLeavesClock,
    ),
    plant(
        "hint-replayed-after-delete",
        "a late copy of a replaced write brings it back",
        Bug::AcceptTheDead,
    ),
    plant(
        "hint-deleted-on-duplicate-ack",
        "a hint goes once any primary has it, one that was counted already too",
        Bug::AnyPrimary,
    ),
    plant(
        "hint-not-kept",
        "a stand-in counts as a holder and keeps no hint",
        Bug::HintsUnkept,
    ),
    plant(
        "read-repair-with-older-value",
        "a repair puts what a peer has in place of what is here",
        Bug::RepairOverwrites,
    ),
    plant(
        "tree-not-updated-on-absorption",
        "rows that went to the log stay in the hash tree",
        Bug::TreeKeepsTrimmed,
    ),
    plant(
        "sloppy-counted-as-strict",
        "stand-ins count where only primaries may",
        Bug::SloppyAsStrict,
    ),
    plant(
        "overlay-trimmed-before-commit",
        "rows go when the log is asked to absorb them",
        Bug::TrimWhenProposed,
    ),
    plant(
        "fence-asks-minority",
        "a fence asks one primary",
        Bug::FenceOfOne,
    ),
    plant(
        "retry-with-new-dot",
        "a retry at the same coordinator gets a new name",
        Bug::RenameRetries,
    ),
    plant(
        "repair-clock-newer",
        "repair sends the records of one moment with the clock of a later one",
        Bug::ClockNewer,
    ),
    plant(
        "repair-clock-first",
        "a peer's clock is taken over before its records",
        Bug::ClockFirst,
    ),
    plant(
        "dots-reused-after-restart",
        "each start of a node gives out the names of the one before",
        Bug::StartAgain,
    ),
    plant(
        "eventual-ack-from-memory",
        "the eventual path says that what is in memory is on disk",
        Bug::AcknowledgeBeforeSync,
    ),
    plant(
        "row-without-decided-value",
        "a new row beside a log does not begin with what was committed",
        Bug::RowWithoutSeed,
    ),
    plant(
        "clock-without-log",
        "beside a log a peer's clock is taken over whatever the log is known to have",
        Bug::ClockWithoutLog,
    ),
    plant(
        "watch-forgets-place",
        "a watch that shows where it had come to begins with what comes from now on",
        Bug::WatchForgetsPlaces,
    ),
];

/// Those that take what only a simulation has at hand: disks that lie once, messages that come
/// again after a restart, clocks that jump, and two things at one moment.
pub const SIMULATED: &[Plant] = &[
    plant(
        "fsync-lies-once",
        "one sync of each start succeeds and makes nothing durable, nor does a later one",
        Bug::LyingSync,
    ),
    plant(
        "calls-numbered-again",
        "each start numbers its calls as the one before: an answer to that one's is taken for its own",
        Bug::CallsNumberedAgain,
    ),
    plant(
        "lease-by-wall-clock",
        "a leader trusts a confirmation for 40 ms by the wall clock: as long as that does not jump",
        Bug::LeaseByWallClock,
    ),
    plant(
        "purge-before-flush",
        "the log is purged up to what is applied, before the engine has it on disk",
        Bug::PurgeBeforeFlush,
    ),
    plant(
        "hint-revives-collected",
        "a late copy of a write whose key's record has gone is taken for a new write",
        Bug::ReviveCollected,
    ),
    plant(
        "replica-number-again",
        "a replica that comes back to a node has the number of the one that had left it",
        Bug::NumberAgain,
    ),
    plant(
        "index-after-value",
        "a value gets its entry in an index when it is flushed, not when it is written",
        Bug::IndexAfterValue,
    ),
    plant(
        "index-entry-believed",
        "a key is found by an entry of an index, whatever its value is now",
        Bug::TrustEntries,
    ),
    plant(
        "unique-without-claims",
        "a unique index is checked against what is stored, not against writes on their way",
        Bug::IgnoreClaims,
    ),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_is_a_bug_of_its_own() {
        let all: Vec<&Plant> = TABLE.iter().chain(SIMULATED).collect();
        for (at, plant) in all.iter().enumerate() {
            let mut earlier = all[..at].iter();
            let twin = earlier.find(|one| one.name == plant.name || one.bug == plant.bug);
            assert!(twin.is_none(), "{} and {}", plant.name, twin.unwrap().name);
        }
    }
}
