//! Known bugs of this field that a build for tests makes on demand: simulations and the lab must find
//! each of them.
//!
//! The place that makes one asks [`is_planted`], in one line. In an optimized build without the feature
//! `planted-faults` that is `false` when compiled, and nothing of any bug is in the program.
//!
//! Not here: the names by which users of the lab ask for them (the command line).

/// One of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    // In consensus, and in what the log does.
    /// A write is answered when it has been handed to the leader's log.
    AcknowledgeBeforeMajority,
    /// A write is answered before its entry is in any log, the leader's own included.
    AcknowledgeBeforeLog,
    /// Linearizable reads trust the leader's lease.
    LeaseReads,
    /// A read joins a confirmation round that began before it came.
    JoinRunningRound,
    /// A snapshot brings the values, and not what the log knows of writes beside them.
    SnapshotWithoutClock,
    /// Who thinks that it leads serves linearizable reads without asking anybody.
    UnconfirmedReads,
    /// A leader trusts a confirmation for longer than its followers wait for it.
    StaleLease,
    /// A read does not wait until what its round told is applied here.
    ReadBeforeApplied,
    /// A vote is kept in memory alone, and gone with the next start.
    ForgetVotes,
    /// An entry that replaces a truncated one gets the payload of that one.
    ReuseTruncated,
    /// A snapshot comes without what was written last: it does not wait until the engine has it.
    SnapshotWithoutLast,
    /// The first entries after a start are applied twice.
    ApplyTwice,
    /// A write under a name that was committed is done again.
    ForgetNames,
    /// A replica says to be complete beyond what it knows nobody will write below.
    ClosedTooFar,
    /// A value that replaced one that expires goes with that one's time.
    ExpireNewer,
    /// Whether a value's time has come is judged by each replica's own clock.
    ExpireByOwnClock,
    /// A lease whose time had come when it was looked at goes, though it was renewed since.
    ExpireRenewed,
    /// Whether a lease is over when it is renewed is judged by each replica's own clock.
    RenewByOwnClock,
    /// A leader begins with half of what the one before has left of a lease.
    ShortenLeases,
    /// The end of a lease takes along what lies beside its keys' values.
    EndSiblings,
    /// A ladder's strong attempt replaces what its writer has not seen.
    TentativeAsPut,
    /// Of every eighth batch the first half is applied, and all of it is answered.
    HalfBatches,
    /// Those who follow a range are not told that a snapshot has taken the place of its state.
    FeedOverSnapshot,
    /// Do not store the counter of an etcd keyspace.
    ForgetRevisions,
    /// Each start of a node numbers its calls as the one before did.
    CallsNumberedAgain,
    /// A leader trusts a confirmation for as long as is right, by the wall clock.
    LeaseByWallClock,
    /// The log is purged up to what is applied, whether the engine has it on disk or not.
    PurgeBeforeFlush,
    /// A disk that has lost what it had synced takes part as if nothing were.
    TrustAnyDisk,
    /// Of a transaction over several ranges, keys that are only compared are not reserved.
    ReserveOnlyWrites,
    /// Reads of the past, and watches, do not wait for what a transaction may still write.
    IgnoreReserved,
    /// A range goes on below the revision of a transaction that it was a part of.
    FinishBelow,
    /// A linearizable read of a key does not wait for the transaction that has reserved it.
    ReadReserved,
    /// A gateway that has not heard what became of its transaction gives it up elsewhere.
    LiftUndecided,
    /// In a `mixed` range, what a transaction has written is named by its revision, not by its entry.
    NameByDecision,
    /// A home decides at a revision that is not above those of all reservations.
    DecideBelow,
    /// A home decides after the attempt's time.
    DecideLate,
    /// A home forgets a decision though a late step may still ask for it.
    ForgetEarly,
    /// A late copy of a transaction's first step reserves again what was done.
    PrepareAgain,
    /// A range ends while keys are reserved, and its heirs begin without them.
    EndWhileReserved,
    /// Decisions go to the first heir, wherever their home is.
    DecisionsWithFirstHeir,
    /// Values expire under a reservation.
    ExpireReserved,
    /// Eventual writes are absorbed under a reservation.
    AbsorbReserved,
    /// A quota does not count what reservations may write.
    ReserveNoRoom,
    /// A range that joins two goes on from the left one's revisions.
    RevisionsOfLeft,
    /// Both heirs get all leases.
    LeasesWithBoth,
    /// Where two ranges were joined, what one of them knew of a write is taken for all of its keys.
    NamesOfBoth,
    /// A watch goes on in a range that joins two at the place of the one that was further.
    WatchFurthest,
    /// Heirs begin without the names of the writes that their parent has done.
    HeirsWithoutNames,
    /// A range that joins two knows the names of the left one's writes alone.
    NamesOfLeft,
    /// Heirs begin without the leases that their parent kept.
    HeirsWithoutLeases,
    /// Heirs begin without the revisions that their parent has given out and closed.
    HeirsWithoutRevisions,
    /// A range that has ended still applies what its log decides.
    ApplyAfterEnd,
    /// Heirs begin without their parent's history.
    HeirsWithoutHistory,
    /// What became of a write is asked of the first heir alone.
    OutcomeOfFirstHeir,
    /// The catalog is replaced by a change of an older one.
    BlindCatalog,
    /// A range lifts an old reservation by itself.
    LiftImpatiently,
    // In the eventual store.
    /// A hint is deleted once any primary has it, though that one was counted already.
    AnyPrimary,
    /// A peer's clock is taken over before its records.
    ClockFirst,
    /// Repair sends the records of one moment with the clock of a later one.
    ClockNewer,
    /// What is in memory is said to be on disk.
    AcknowledgeBeforeSync,
    /// Values expire by a clock that is far from all others.
    TrustAnyClock,
    /// Starts are closed before primaries are compared.
    CloseBeforeRepair,
    /// Starts are closed of which some node keeps hints.
    CloseDespiteHints,
    /// In a `mixed` range, starts are closed before the log has what the repair has found.
    CloseUnabsorbed,
    /// Hash trees are not built, and so not kept up: what their upkeep costs is measured so.
    LeaveTreesCold,
    /// A retry takes a new name.
    RenameRetries,
    /// In a `mixed` range, rows go when the log is asked to absorb them.
    TrimWhenProposed,
    /// In a `mixed` range, a new row does not begin with what the log has committed.
    RowWithoutSeed,
    /// In a `mixed` range, a peer's clock is taken over whatever the log is known to have.
    ClockWithoutLog,
    /// In a `mixed` range, the log takes in a base while keys of it are still to be absorbed.
    BaseWhileFresh,
    /// In a `mixed` range, a peer's clock is taken over beside rows that have not taken in what
    /// the log has committed.
    MergeBesideOldRows,
    /// What waits beside the log of a `mixed` range is lost when the range ends.
    HeirsWithoutRows,
    /// So are the hints that were kept for it.
    HeirsWithoutHints,
    /// Two `mixed` ranges are joined while writes are on their way that both may have named alike.
    MergeOpenNames,
    /// Two `mixed` ranges that are to be joined go on counting their writes apart.
    CountApart,
    /// A late copy of a write that was replaced brings it back.
    AcceptTheDead,
    /// What a write replaces leaves the range's clock.
    ReplacedLeavesClock,
    /// A repair puts what a peer has in place of what is here.
    RepairOverwrites,
    /// Rows that go to the log stay in the hash tree.
    TreeKeepsTrimmed,
    /// Stand-ins count where only primaries may.
    SloppyAsStrict,
    /// A fence asks one primary.
    FenceOfOne,
    /// Each start of a node gives out the names of the one before.
    StartAgain,
    /// A stand-in says that it keeps a hint, and does not.
    HintsUnkept,
    // In ranges that move.
    /// A replica that comes back has the number of the one that had left.
    NumberAgain,
    /// A late copy of a write whose key's record has gone, since all that was written is dead and
    /// known, is taken for a new write.
    ReviveCollected,
    // In what clients are told.
    /// A compare-and-set is compared with what the leader shows before it proposes.
    CasBeforeLog,
    /// So are the conditions of a transaction.
    TxnBeforeLog,
    /// What a session has seen is not asked of anybody.
    IgnoreTokens,
    /// A context names what a reader was shown, and not what that had replaced.
    ContextOfLive,
    /// A context is the highest count of each node.
    ContextOfMaxima,
    /// The row that shows that there is another page is in neither.
    LoseBorderRow,
    /// `bounded` is served whatever the age.
    ServePastBound,
    /// Of the parts of a counter the largest is shown.
    CounterByMaximum,
    /// Of siblings the latest alone is shown.
    LatestSibling,
    /// A write that may yet be committed is said to have had no effect.
    UnknownAsFailed,
    /// A watch that has fallen behind goes on with what is recent.
    WatchSkipsHistory,
    /// A message of a watch that ends within a revision is taken for all of it.
    WatchWholeRevisions,
    /// A watch that shows where it had come to begins with what comes from now on.
    WatchForgetsPlaces,
    /// A watch tells of a write as tentative that the log has committed.
    WatchTellsCommitted,
    // In indexes.
    /// A value gets its entries when it is flushed, not when it is written.
    IndexAfterValue,
    /// A row that an index names is shown without a look at its value.
    TrustEntries,
    /// A unique index is held against what is written, not against what is about to be.
    IgnoreClaims,

    // Of disks.
    /// Log and followers acknowledge what is written 100 ms later.
    AcknowledgeBeforeWrite,
    /// Disks say that they have synced, and have not. Simulated disks do it, as with the next one; a
    /// real one cannot be asked to.
    LyingSyncs,
    /// One sync of each start succeeds and makes nothing durable.
    LyingSync,
}

/// Some of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bugs(u128);

impl Bugs {
    /// As these, and one more.
    #[must_use]
    pub const fn and(self, bug: Bug) -> Bugs {
        Bugs(self.0 | 1 << bug as u32)
    }

    /// Whether one of them is this.
    pub const fn has(self, bug: Bug) -> bool {
        self.0 >> bug as u32 & 1 == 1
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
        static OF_THREAD: Cell<Bugs> = const { Cell::new(Bugs(0)) };
    }
    static OF_PROCESS: OnceLock<Bugs> = OnceLock::new();

    /// Whether the code that asks is to make this mistake.
    pub fn is_planted(bug: Bug) -> bool {
        OF_THREAD.get().has(bug) || OF_PROCESS.get().is_some_and(|bugs| bugs.has(bug))
    }

    /// Plants bugs in what this thread does from now on, in place of those before: simulated nodes live
    /// in one thread.
    pub fn plant_in_thread(bugs: Bugs) {
        OF_THREAD.set(bugs);
    }

    /// Plants bugs in the whole process, for as long as it runs.
    ///
    /// # Panics
    ///
    /// The second time.
    pub fn plant_in_process(bugs: Bugs) {
        let planted = OF_PROCESS.set(bugs);
        planted.expect("bugs are planted once, when the process starts");
    }
}
#[cfg(any(debug_assertions, feature = "planted-faults"))]
pub use switches::{is_planted, plant_in_process, plant_in_thread};

/// Whether the code that asks is to make this mistake: never, in this build.
#[cfg(not(any(debug_assertions, feature = "planted-faults")))]
#[inline(always)]
pub const fn is_planted(_: Bug) -> bool {
    false
}

/// Plants nothing: in this build there is nothing to plant.
///
/// # Panics
///
/// If bugs are asked for.
#[cfg(not(any(debug_assertions, feature = "planted-faults")))]
pub fn plant_in_thread(bugs: Bugs) {
    assert_eq!(
        bugs,
        Bugs::default(),
        "build with `--features planted-faults`"
    );
}
