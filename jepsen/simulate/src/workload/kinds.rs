//! The list of workloads, with the keyspace that each needs, and the parameters of those that the lab has too.

use std::sync::Arc;

use quorate_proto::v1;
use quorate_workloads::index::{Index, Indexed};
use quorate_workloads::watch::{Watch, WatchSettings};
use quorate_workloads::{
    EventualLevels, Keys, append, batch, expiring, fence, lease_lock, lock, mixed, register,
    sessions, set, siblings,
};

use crate::model::Profile;
use crate::plan::Plan;
use crate::request::{Level, PAGE_ROWS};
use crate::settings::Settings;

/// The workloads. Each uses its own keyspace. Several are selections of the model workload's options and requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Linearizable reads, writes and compare-and-sets on registers in a strong keyspace.
    Registers,
    /// Strong and eventual calls on the same keys. The strong calls must be linearizable on a single copy
    /// that absorbs the eventual writes.
    Mixed,
    /// Writes and deletes in the eventual store, each with its client's causal context.
    Siblings,
    /// List-append transactions in a strong keyspace, which must be strictly serializable.
    Transactions,
    /// Sessions with tokens across both stores, checked for read-your-writes and monotonic reads.
    Sessions,
    /// Writes and watches. Each watcher must receive every change once and in order.
    Watches,
    /// A lease-based lock that guards a list. No added element may be lost.
    Locks,
    /// Eventual quorum writes, each to a new key, and fenced reads. Each key must be linearizable.
    Fences,
    /// Adds elements to a set. Scans must find all of them.
    Sets,
    /// Atomic batches of gets and puts.
    Batches,
    /// Expiring values and their permanent replacements, which must not expire.
    Expiring,
    /// Like `Mixed`, with an index that must agree with gets and scans.
    Index,
    /// Like `Siblings`, with an index that must not return replaced values.
    EventualIndex,
    /// Registers whose values compete for the terms of a unique index.
    Unique,
    /// Sessions that overwrite each other's keys without reading them.
    Tokens,
    /// Eventual writes, which every node must return after `await`, and which tentative watches report once.
    Await,
    /// Puts with unknown outcomes that `outcome` resolves.
    Outcomes,
    /// Prefix deletes, which must count and remove exactly their keys.
    Prefixes,
    /// Maps with a register, a set and a counter.
    Maps,
    /// Concurrent puts, of which the latest must win.
    LastWriteWins,
    /// Counters with a TTL, which must expire as a whole.
    Counters,
    /// Leased keys in a keyspace with a default TTL and lease reads.
    Leases,
    /// Puts and deletes in a keyspace whose quota is nearly used up.
    Quota,
    /// Puts in a keyspace with eviction.
    Cache,
    /// Siblings of about the maximum value size.
    LargeValues,
    /// Registers, transactions, watches, leases and compaction, through etcd's API.
    Etcd,
    /// Sequential puts to several ranges, which concurrent scans must see in order.
    Sequential,
    /// Requests just after an expiry, and merges of touched values.
    Lifetimes,
    /// Removals, deletes and retries on both sides of a partition, in an `eventual` keyspace.
    Removals,
    /// Every kind of request at every level, in a `mixed` keyspace with random options.
    Model,
    /// Like `Model`, in a `strong` keyspace.
    StrongModel,
    /// Like `Model`, in an `eventual` keyspace.
    EventualModel,
}

impl Workload {
    /// Every workload.
    pub const ALL: [Workload; 32] = [
        Workload::Registers,
        Workload::Mixed,
        Workload::Siblings,
        Workload::Transactions,
        Workload::Sessions,
        Workload::Watches,
        Workload::Locks,
        Workload::Fences,
        Workload::Sets,
        Workload::Batches,
        Workload::Expiring,
        Workload::Index,
        Workload::EventualIndex,
        Workload::Unique,
        Workload::Tokens,
        Workload::Await,
        Workload::Outcomes,
        Workload::Prefixes,
        Workload::Maps,
        Workload::LastWriteWins,
        Workload::Counters,
        Workload::Leases,
        Workload::Quota,
        Workload::Cache,
        Workload::LargeValues,
        Workload::Etcd,
        Workload::Sequential,
        Workload::Lifetimes,
        Workload::Removals,
        Workload::Model,
        Workload::StrongModel,
        Workload::EventualModel,
    ];

    /// Looks up a workload by name.
    ///
    /// # Errors
    ///
    /// The name is unknown. The message lists the valid names.
    pub fn from_name(name: &str) -> Result<Workload, String> {
        let names = Workload::ALL.map(Workload::name).join(", ");
        let found = Workload::ALL.into_iter().find(|work| work.name() == name);
        found.ok_or_else(|| format!("expected one of: {names}"))
    }

    /// The workload's name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Workload::Registers => "registers",
            Workload::Mixed => "mixed",
            Workload::Siblings => "siblings",
            Workload::Transactions => "transactions",
            Workload::Sessions => "sessions",
            Workload::Watches => "watches",
            Workload::Locks => "locks",
            Workload::Fences => "fences",
            Workload::Sets => "sets",
            Workload::Batches => "batches",
            Workload::Expiring => "expiring",
            Workload::Index => "index",
            Workload::EventualIndex => "eventual-index",
            Workload::Unique => "unique",
            Workload::Tokens => "tokens",
            Workload::Await => "await",
            Workload::Outcomes => "outcomes",
            Workload::Prefixes => "prefixes",
            Workload::Maps => "maps",
            Workload::LastWriteWins => "last-write-wins",
            Workload::Counters => "counters",
            Workload::Leases => "leases",
            Workload::Quota => "quota",
            Workload::Cache => "cache",
            Workload::LargeValues => "large-values",
            Workload::Etcd => "etcd",
            Workload::Sequential => "sequential",
            Workload::Lifetimes => "lifetimes",
            Workload::Removals => "removals",
            Workload::Model => "model",
            Workload::StrongModel => "strong-model",
            Workload::EventualModel => "eventual-model",
        }
    }

    pub(crate) const fn keyspace(self) -> &'static str {
        self.name()
    }

    pub(crate) const fn mode(self) -> &'static str {
        match self {
            Workload::Registers | Workload::Transactions | Workload::Watches | Workload::Locks => {
                "strong"
            }
            Workload::Sets | Workload::Batches | Workload::Expiring | Workload::Unique => "strong",
            Workload::Mixed | Workload::Sessions | Workload::Fences | Workload::Index => "mixed",
            Workload::Outcomes | Workload::Prefixes | Workload::Quota | Workload::Etcd => "strong",
            Workload::Sequential | Workload::StrongModel => "strong",
            Workload::Model | Workload::Lifetimes => "mixed",
            Workload::EventualModel | Workload::Removals => "eventual",
            Workload::Tokens | Workload::Await | Workload::Maps | Workload::LastWriteWins => {
                "mixed"
            }
            Workload::Counters | Workload::Leases | Workload::LargeValues => "mixed",
            Workload::Siblings | Workload::EventualIndex | Workload::Cache => "eventual",
        }
    }

    /// The strongest level that the keyspace serves while one node is down.
    pub(crate) fn strongest_level(self) -> Level {
        match self.mode() {
            "eventual" => Level::Eventual { copies: v1::Copies::Quorum, strict: true },
            _ => Level::Linearizable,
        }
    }

    /// Whether the keyspace accepts any put, and keeps its value until a write of that key replaces it.
    pub(crate) const fn keeps_values(self) -> bool {
        !matches!(
            self,
            Workload::Prefixes
                | Workload::Maps
                | Workload::LastWriteWins
                | Workload::Counters
                | Workload::Leases
                | Workload::Quota
                | Workload::Cache
                | Workload::Etcd
                | Workload::Lifetimes
                | Workload::Removals
                | Workload::Model
                | Workload::StrongModel
                | Workload::EventualModel
        )
    }

    /// Whether clients retry its eventual writes.
    pub(crate) fn checks_eventual_retries(self, settings: &Settings) -> bool {
        self == Workload::Siblings
            && (settings.holds_attempts
                || settings.loses_responses
                || settings.has_wrong_client_clocks)
    }

    /// Whether its clients split ranges.
    pub(crate) fn splits_ranges(self, seed: u64) -> bool {
        Profile::of(self, seed).is_some_and(|profile| profile.splits_ranges())
    }

    /// Whether the keyspace's ranges may split. A batch is atomic only within one range.
    pub(crate) fn may_split(self) -> bool {
        !matches!(self, Workload::Batches | Workload::Etcd)
    }

    /// The request that creates the keyspace, without its geography.
    pub(crate) fn create_request(self, plan: &Plan) -> v1::CreateKeyspaceRequest {
        let (settings, profile) = (&plan.settings, Profile::of(self, plan.seed));
        let partitioning = match &profile {
            Some(profile) if profile.is_hashed => format!("hash({})", settings.ranges.max(3)),
            _ => self.partitioning(settings.ranges),
        };
        let splits = settings.split_bytes > 0 && self.may_split() && partitioning == "ordered";
        let mut request = v1::CreateKeyspaceRequest {
            name: self.keyspace().to_owned(),
            split: if splits { "auto" } else { "by-hand" }.to_owned(),
            options: Some(v1::KeyspaceOptions {
                mode: self.mode().to_owned(),
                replication: settings.replication,
                partitioning,
                api: if self == Workload::Etcd { "etcd" } else { "" }.to_owned(),
                value_max_bytes: (self == Workload::LargeValues)
                    .then_some(settings.value_max_bytes as u32),
                ..v1::KeyspaceOptions::default()
            }),
            ..v1::CreateKeyspaceRequest::default()
        };
        profile.inspect(|profile| profile.configure(&mut request));
        request
    }

    /// The keyspace's partitioning for `ranges` ranges. Other workloads start with one ordered range, which
    /// may split.
    fn partitioning(self, ranges: u64) -> String {
        match self {
            Workload::Transactions
            | Workload::Locks
            | Workload::Mixed
            | Workload::Sessions
            | Workload::Index
            | Workload::EventualIndex
            | Workload::Unique
                if ranges > 1 =>
            {
                format!("hash({ranges})")
            }
            _ => "ordered".to_owned(),
        }
    }

    /// The workload's implementation in `quorate-workloads`, if it has one.
    pub(super) fn shared(
        self,
        plan: &Plan,
        keys: Keys,
    ) -> Option<Arc<dyn quorate_workloads::Workload>> {
        let levels =
            if plan.corrupts_data() { EventualLevels::Replicated } else { EventualLevels::Any };
        // Uniqueness must be enforced from a known point on. Other indexes are built during the workload.
        let index = |indexed| Arc::new(Index::new(indexed, self != Workload::Unique));
        let (level, page_rows) = (quorate_types::Level::Linearizable, PAGE_ROWS);
        Some(match self {
            Workload::Registers => Arc::new(register::Register::new(keys)),
            Workload::Mixed => Arc::new(mixed::Mixed { keys, levels }),
            Workload::Siblings => Arc::new(siblings::Siblings { keys, levels }),
            Workload::Transactions => Arc::new(append::Append(keys)),
            Workload::Sessions => Arc::new(sessions::Sessions::new(Some(levels), true)),
            Workload::Watches => {
                let settings = WatchSettings {
                    resumes_from_positions: true,
                    by_key: true,
                    checks_range_order: !plan.splits_ranges(),
                    checks_total_order: true,
                };
                Arc::new(Watch::new(keys, settings))
            }
            Workload::Locks => Arc::new(lease_lock::LeaseLock {
                list: lock::GuardedList { keys, fenced: true },
                uses_library: false,
            }),
            Workload::Fences => Arc::new(fence::Fence { keys, fenced: true }),
            Workload::Sets => Arc::new(set::Set { keys, level, page_rows }),
            Workload::Batches => Arc::new(batch::Batch(keys)),
            Workload::Expiring => Arc::new(expiring::Expiring::default()),
            Workload::Index => index(Indexed::Mixed(mixed::Mixed { keys, levels })),
            Workload::EventualIndex => {
                index(Indexed::Siblings(siblings::Siblings { keys, levels }))
            }
            Workload::Unique => index(Indexed::Unique(register::Register::new(keys))),
            _ => return None,
        })
    }
}
