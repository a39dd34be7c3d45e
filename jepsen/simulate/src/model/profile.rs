//! Draws the options of the model workload's keyspace, and the kinds of requests that a run sends to it.

use quorate_proto::v1;
use quorate_types::{ConflictPolicy, Mode};
use quorate_workloads::Random;

use crate::workload::Workload;

/// Longer than any run, so that the whole log can be read at its end.
const HISTORY_MS: u64 = 24 * 3_600_000;
/// TTLs that end during a few calls, after them, and not during a short run.
pub(super) const TTLS_MS: [u64; 4] = [300, 700, 2_000, 60_000];

/// A kind of request, or a few that belong together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Get,
    Scan,
    List,
    Query,
    Aggregate,
    History,
    Watch,
    WatchTentative,
    Put,
    Delete,
    Update,
    /// A get, and later a put or delete with its context.
    Merge,
    Batch,
    /// A batch of many keys that expire together.
    Burst,
    DeletePrefix,
    Compare,
    Touch,
    Lease,
    /// A write with a very short timeout, and a query for its outcome.
    Outcome,
    Await,
    /// A split that an unreachable node misses.
    Split,
    /// Sequential writes during a scan, which must not see one without the earlier ones.
    WriteDuringScan,
    /// A request just after a value has expired.
    RaceExpiry,
    /// A merge of a value that a touch has changed.
    RaceTouch,
    /// Writes of one key on both sides of a partition.
    RacePartition,
}

/// Every step, as often as its weight.
const STEPS: &[Step] = {
    use Step::*;
    &[
        Scan,
        List,
        Query,
        Aggregate,
        History,
        Watch,
        WatchTentative,
        Delete,
        Delete,
        Delete,
        Merge,
        Merge,
        Merge,
        Batch,
        Burst,
        DeletePrefix,
        Compare,
        Compare,
        Compare,
        Touch,
        Touch,
        Lease,
        Lease,
        Outcome,
        Await,
        Split,
        WriteDuringScan,
        RaceExpiry,
        RaceTouch,
        RacePartition,
        RacePartition,
    ]
};

/// The keyspace and the requests of one run.
#[derive(Clone, Debug)]
pub(crate) struct Profile {
    pub(super) mode: Mode,
    pub(crate) policy: ConflictPolicy,
    pub(crate) is_hashed: bool,
    pub(super) ttl_ms: u64,
    /// The quota or, in an `eventual` keyspace, the size above which keys are evicted. 0: none.
    pub(super) capacity_bytes: u64,
    pub(super) steps: Vec<Step>,
    /// The percentages of writes with a TTL of their own, and of sessions among the clients' calls.
    pub(super) ttl_percent: usize,
    pub(super) session_percent: usize,
    /// Whether each key gets only two writes, so that the ledger can tell whether one may replace the other.
    pub(super) spreads_keys: bool,
}

impl Profile {
    /// The profile of a workload, or `None` if it does not use the model.
    pub(crate) fn of(workload: Workload, seed: u64) -> Option<Profile> {
        use ConflictPolicy::{Counter, LastWriteWins, Map, Set, Siblings};
        use Step::*;
        let mut random = Random::new(seed, 0x5a9e);
        let plain = Profile {
            mode: workload.mode().parse().expect("workloads name valid modes"),
            policy: Siblings,
            is_hashed: false,
            ttl_ms: 0,
            capacity_bytes: 0,
            steps: Vec::new(),
            ttl_percent: 0,
            session_percent: 100,
            spreads_keys: false,
        };
        let only = |steps: &[Step]| Profile { steps: steps.to_vec(), ..plain.clone() };
        Some(match workload {
            Workload::Model | Workload::StrongModel | Workload::EventualModel => {
                let policies =
                    [Siblings, Siblings, LastWriteWins, LastWriteWins, Counter, Set, Map];
                let policy = *random.pick(&policies);
                let omitted = Vec::from_iter(STEPS.iter().filter(|_| random.percent(15)));
                let steps = STEPS.iter().filter(|it| !omitted.contains(it));
                let profile = Profile {
                    policy: if plain.mode == Mode::Strong { Siblings } else { policy },
                    is_hashed: random.percent(30),
                    ttl_ms: *random.pick(&TTLS_MS) * u64::from(random.percent(25)),
                    capacity_bytes: *random.pick(&[0, 0, 0, 200, 500, 1_500]),
                    steps: steps
                        .chain(&[Get; 7])
                        .chain(&[Put, Update].repeat(9))
                        .copied()
                        .collect(),
                    ttl_percent: *random.pick(&[0, 20, 60]),
                    session_percent: *random.pick(&[0, 50, 90]),
                    ..plain
                };
                profile.with_supported_steps()
            }
            Workload::Lifetimes => Profile {
                policy: *random.pick(&[Siblings, Siblings, Siblings, LastWriteWins]),
                ttl_percent: 60,
                session_percent: 50,
                ..only(&[RaceExpiry, RaceExpiry, RaceTouch, RaceTouch, Put, Get, Merge, Touch])
            },
            Workload::Removals => {
                let steps = [[RacePartition; 6].as_slice(), &[Put, Update, Get, Merge, Delete]];
                let policy = *random.pick(&[Siblings, Siblings, LastWriteWins, Set, Map]);
                Profile { policy, session_percent: 50, ..only(&steps.concat()) }
                    .with_supported_steps()
            }
            Workload::Tokens => {
                let steps = [[Put; 9].as_slice(), &[Delete, Split, Split, Split]].concat();
                Profile { spreads_keys: true, ..only(&steps) }
            }
            Workload::Await => only(&[Await, Await, Await, Await, WatchTentative]),
            Workload::Outcomes => only(&[Outcome, Outcome, Outcome, Scan]),
            Workload::Prefixes => {
                Profile { is_hashed: true, ..only(&[Put, Burst, DeletePrefix, List, Scan]) }
            }
            Workload::Maps => {
                Profile { policy: Map, ..only(&[Update, Update, Update, Get, RacePartition]) }
            }
            Workload::LastWriteWins => Profile {
                policy: LastWriteWins,
                is_hashed: true,
                ..only(&[Put, Merge, Get, RacePartition])
            },
            Workload::Counters => Profile { policy: Counter, ttl_ms: 700, ..only(&[Update, Get]) },
            Workload::Leases => Profile { ttl_ms: 700, ..only(&[Lease, Get, Get]) },
            Workload::Quota => Profile { capacity_bytes: 300, ..only(&[Put, Put, Batch, Delete]) },
            Workload::Cache => {
                Profile { capacity_bytes: 1_000, spreads_keys: true, ..only(&[Put]) }
            }
            Workload::Sequential => {
                Profile { is_hashed: true, spreads_keys: true, ..only(&[WriteDuringScan]) }
            }
            _ => return None,
        })
    }

    fn with_supported_steps(self) -> Profile {
        let steps = self.steps.iter().copied().filter(|it| self.supports(*it)).collect();
        Profile { steps, ..self }
    }

    /// Whether the manual offers a step's requests in this keyspace.
    fn supports(&self, step: Step) -> bool {
        use Step::*;
        let (has_log, is_typed) = (self.mode != Mode::Eventual, self.policy.is_typed());
        match step {
            Get | Scan | List | Delete | DeletePrefix => true,
            Split => !self.is_hashed && self.session_percent > 50,
            Update => is_typed,
            Put | Batch | Burst | Query => !is_typed,
            Aggregate | History | Watch => has_log,
            Compare | Touch | Lease | Outcome | WriteDuringScan => has_log && !is_typed,
            Merge | Await => self.mode != Mode::Strong,
            WatchTentative => self.mode == Mode::Mixed,
            // Their keys would use up the capacity.
            RaceExpiry | RaceTouch | RacePartition if self.capacity_bytes > 0 => false,
            RaceExpiry => !is_typed,
            RaceTouch => self.mode == Mode::Mixed && !is_typed,
            RacePartition => self.mode != Mode::Strong,
        }
    }

    /// Whether the clients split ranges.
    pub(crate) fn splits_ranges(&self) -> bool {
        self.steps.contains(&Step::Split)
    }

    /// Adds the keyspace's options to the request that creates it.
    pub(crate) fn configure(&self, request: &mut v1::CreateKeyspaceRequest) {
        let capacity = Some(self.capacity_bytes).filter(|bytes| *bytes > 0);
        let options = request.options.get_or_insert_default();
        options.ttl_ms = Some(self.ttl_ms);
        if self.mode != Mode::Strong {
            options.conflict = self.policy.to_string();
        }
        if self.mode == Mode::Eventual {
            request.evict_above_bytes = capacity;
        } else {
            (options.quota_bytes, options.history_ms) = (capacity, Some(HISTORY_MS));
        }
    }
}
