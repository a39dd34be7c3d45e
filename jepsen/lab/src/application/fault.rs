//! The kinds of faults, and which of them each run gets.
//!
//! Not here: how they are injected (`injectors`).

use std::str::FromStr;

use quorate_workloads::Random;

use super::TestOptions;
use super::call::{Call, Reply};

/// What happens to an application's requests during one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// Weak reads go to a replica that has missed the latest writes.
    Lag,
    /// Eventual writes of a key alternate between the two sides of a partition.
    SplitBrain,
    /// Writes are delayed, so that they overlap those of other clients.
    SlowWrites,
    /// A lock's holder is delayed until its lease has expired.
    StalledHolder,
    /// Writes are applied, but their responses are lost.
    LostResponses,
    /// Requests reach only a node that is cut off.
    Minority,
    /// The leader is cut off, and requests reach all nodes.
    Partition,
    /// The leader is killed, and restarted.
    Kill,
    /// The leader is frozen, and resumed.
    Pause,
}

/// The default runs. Faults that return wrong data come before those that return errors, which are easier to notice.
const ORDER: [FaultKind; 11] = [
    FaultKind::Lag,
    FaultKind::SplitBrain,
    FaultKind::SlowWrites,
    FaultKind::StalledHolder,
    FaultKind::LostResponses,
    FaultKind::Lag,
    FaultKind::Minority,
    FaultKind::Partition,
    FaultKind::LostResponses,
    FaultKind::Kill,
    FaultKind::Pause,
];

impl FaultKind {
    /// All kinds.
    pub const ALL: [Self; 9] = [
        Self::Lag,
        Self::SplitBrain,
        Self::SlowWrites,
        Self::StalledHolder,
        Self::LostResponses,
        Self::Minority,
        Self::Partition,
        Self::Kill,
        Self::Pause,
    ];

    /// Its name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Lag => "lag",
            Self::SplitBrain => "split-brain",
            Self::SlowWrites => "slow-writes",
            Self::StalledHolder => "stalled-holder",
            Self::LostResponses => "lost-responses",
            Self::Minority => "minority",
            Self::Partition => "partition",
            Self::Kill => "kill",
            Self::Pause => "pause",
        }
    }

    /// What it does, for a report.
    pub(super) const fn description(self) -> &'static str {
        match self {
            Self::Lag => "weak reads go to a replica that has missed the latest writes",
            Self::SplitBrain => "eventual requests alternate between the sides of a partition",
            Self::SlowWrites => "writes that follow a read are delayed",
            Self::StalledHolder => "a lock's holder is delayed until the lock has expired",
            Self::LostResponses => "writes are applied, but their responses are lost",
            Self::Minority => "requests reach only a node that is cut off",
            Self::Partition => "the leader is cut off",
            Self::Kill => "the leader is killed",
            Self::Pause => "the leader is frozen",
        }
    }

    /// Whether it makes nodes unreachable, so that levels differ in their availability.
    pub(super) const fn disrupts_cluster(self) -> bool {
        !matches!(self, Self::SlowWrites | Self::StalledHolder | Self::LostResponses)
    }

    /// The size of its cluster. A sloppy quorum on both sides of a partition needs stand-ins.
    pub(super) const fn nodes(self) -> usize {
        if matches!(self, Self::SplitBrain) { 5 } else { 3 }
    }

    /// Why it cannot affect a command, if that is so.
    fn obstacle(self, profile: Profile) -> Option<&'static str> {
        match self {
            _ if profile.calls == 0 => Some("the command sent no request"),
            Self::Lag if profile.weak_reads == 0 => Some("no read accepts stale data"),
            Self::SplitBrain if profile.weak_writes == 0 => Some("no write accepts a minority"),
            Self::StalledHolder if profile.locks == 0 => Some("the command takes no lock"),
            Self::Lag | Self::SlowWrites | Self::LostResponses if profile.writes == 0 => {
                Some("the command writes nothing")
            }
            _ => None,
        }
    }
}

impl FromStr for FaultKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|kind| kind.name() == text);
        found.ok_or_else(|| format!("valid values are {}", Self::ALL.map(Self::name).join(", ")))
    }
}

/// The number of requests of each sort in one run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Profile {
    pub(super) calls: usize,
    pub(super) writes: usize,
    weak_reads: usize,
    weak_writes: usize,
    locks: usize,
}

impl Profile {
    pub(super) fn add(&mut self, call: &Call, reply: &Reply) {
        self.calls += 1;
        self.writes += usize::from(call.writes_keys());
        self.weak_reads += usize::from(call.accepts_stale_data());
        self.weak_writes += usize::from(call.writes_keys() && call.accepts_minority(reply.level()));
        self.locks += usize::from(call.lock_attempt().is_some());
    }
}

/// What one run does.
pub(super) struct RunPlan {
    /// `None` in the first run.
    pub(super) fault: Option<FaultKind>,
    /// The number of earlier runs with this fault. It selects the fault's variant.
    pub(super) repetition: u32,
    /// The requests of the first run.
    pub(super) profile: Profile,
    /// Depends only on the seed, the fault and the repetition, so that `--fault` repeats a run.
    pub(super) random: Random,
}

/// Yields the runs of a test.
pub(super) struct Schedule {
    seed: u64,
    cycle: Vec<FaultKind>,
    runs: Option<u32>,
    profile: Profile,
    /// The faults of the runs so far.
    started: Vec<Option<FaultKind>>,
}

impl Schedule {
    pub(super) fn new(options: &TestOptions) -> Self {
        let mut cycle = ORDER.to_vec();
        cycle.retain(|fault| options.faults.is_empty() || options.faults.contains(fault));
        Self {
            seed: options.seed,
            cycle,
            runs: options.runs,
            profile: Profile::default(),
            started: Vec::new(),
        }
    }

    /// Drops the faults that cannot affect the requests of the first run. Returns them, with the reasons.
    pub(super) fn select(&mut self, profile: Profile) -> Vec<(FaultKind, &'static str)> {
        let selected = FaultKind::ALL.into_iter().filter(|fault| self.cycle.contains(fault));
        let skipped =
            selected.filter_map(|fault| Some((fault, fault.obstacle(profile)?))).collect();
        self.cycle.retain(|fault| fault.obstacle(profile).is_none());
        self.profile = profile;
        skipped
    }

    pub(super) fn next_run(&mut self) -> Option<RunPlan> {
        let fault = match self.started.len().checked_sub(1) {
            None => None,
            Some(index) => {
                let runs = self.runs.map_or(self.cycle.len(), |runs| runs as usize);
                Some(*self.cycle.iter().cycle().take(runs).nth(index)?)
            }
        };
        let repetition = self.started.iter().filter(|it| **it == fault).count() as u32;
        self.started.push(fault);
        let purpose = u64::from(repetition) << 8 | fault.map_or(0, |fault| fault as u64 + 1);
        Some(RunPlan {
            fault,
            repetition,
            profile: self.profile,
            random: Random::new(self.seed, purpose),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runs(
        cycle: &[FaultKind],
        runs: Option<u32>,
        profile: Profile,
    ) -> Vec<(Option<FaultKind>, u64)> {
        let mut schedule =
            Schedule { seed: 7, cycle: cycle.to_vec(), runs, profile, started: Vec::new() };
        schedule.select(profile);
        std::iter::from_fn(|| schedule.next_run())
            .map(|mut it| (it.fault, it.random.next()))
            .collect()
    }

    #[test]
    fn selecting_a_fault_repeats_its_random_choices() {
        let profile = Profile { calls: 9, writes: 3, weak_reads: 1, ..Profile::default() };
        let mut all = runs(&ORDER, None, profile);
        assert_eq!(all.len(), 1 + ORDER.len() - 2);
        all.retain(|(fault, _)| fault.is_none_or(|fault| fault == FaultKind::Lag));
        assert_eq!(runs(&[FaultKind::Lag], Some(2), profile), all);
    }

    #[test]
    fn command_without_requests_runs_once() {
        assert_eq!(runs(&ORDER, Some(5), Profile::default()).len(), 1);
    }
}
