//! The one description of each log command: what it reads, writes and adds.
//!
//! Quotas, reservations, unique indexes, deduplication, backpressure, write pauses and load statistics all derive
//! from [`Footprint::of`], whose match has no default case. Not here: a command's effect (`operations`).

use bytes::Bytes;
use quorate_proto::changes;
use quorate_proto::etcd::etcdserverpb::{TxnRequest, request_op};
use quorate_proto::internal::command::Operation;
use quorate_proto::internal::{
    Attempt, DeleteInterval, EtcdCommand, Expire, LeaseCut, Transaction, TransactionOperation,
    Update, Write, absorb, etcd_command, transaction_operation,
};
use quorate_proto::v1::{Compare, Expect};
use quorate_types::causal::{Delta, Update as Change};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{KeyInterval, Revision};

use super::dedup::bounding_interval;

/// What a command is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// A client's request to read or write keys.
    Request,
    /// It stores writes that were admitted elsewhere: by the eventual store, or before a backup.
    Import,
    /// It reserves the keys of a cross-range transaction.
    Prepare,
    /// It decides a cross-range transaction, whose puts may be in other ranges.
    Decide,
    /// It applies or releases a reservation.
    Finish,
    /// It removes values whose TTL or lease has ended.
    Removal,
    /// It changes no key.
    #[default]
    Metadata,
}

/// What a command does with a key that it lists.
#[derive(Clone, Copy, Debug)]
pub enum Access<'a> {
    /// It reads or compares the key.
    Read,
    /// It stores a value.
    Put(&'a Write),
    /// It plans a change against the key's values.
    Update(&'a Update),
    /// It removes values.
    Delete,
    /// It changes values in a way that quotas count, but never refuse.
    Modify,
}

/// How a command finds the keys that it writes without listing them as claims.
#[derive(Clone, Debug)]
pub enum Lookup<'a> {
    /// The first keys of an interval.
    Interval(&'a DeleteInterval),
    /// Expired keys. Those that are reserved are skipped.
    Expired(&'a Expire),
    /// The keys of these leases of its range.
    Leases(Vec<u64>),
    /// The keys of leases that other ranges own.
    ForeignLeases(&'a LeaseCut),
    /// The keys that a transaction has reserved.
    Reservation(Option<&'a Attempt>),
    /// Those of a request to an etcd keyspace.
    Etcd(&'a EtcdCommand),
}

/// The description of one command. It borrows the command, and allocates only for leases.
#[derive(Clone, Debug, Default)]
pub struct Footprint<'a> {
    /// What the command is for.
    pub role: Role,
    /// How it finds further keys.
    pub lookup: Option<Lookup<'a>>,
    /// The cross-range transaction for which it uses keys.
    pub attempt: Option<&'a Attempt>,
    /// The lowest revision that its entry may have.
    pub min_revision: Revision,
    /// Whether it needs all keys of its range to be free of reservations.
    pub ends_range: bool,
    /// Whether it carries the leader's clock even if it has [no time of its own](Footprint::evaluates_keys).
    pub needs_clock: bool,
    /// The key of a single-key command, and the condition on it.
    single: Option<(&'a Bytes, Access<'a>)>,
    expect: Option<&'a Expect>,
    compares: &'a [Compare],
    /// The operations that run if all conditions hold, and those that run otherwise.
    lists: [&'a [TransactionOperation]; 2],
    absorbed: &'a [absorb::Item],
    /// Whether a condition has failed in another range.
    has_failed: bool,
    /// Whether it is never divided into one part per range.
    is_transaction: bool,
    /// Whether it stores new data that no [`Access`] describes.
    adds_unlisted: bool,
}

impl<'a> Footprint<'a> {
    /// Describes a command.
    pub fn of(operation: &'a Operation) -> Footprint<'a> {
        let plain = |role| Footprint { role, ..Footprint::default() };
        let single = |role, key, access: Access<'a>| Footprint {
            single: Some((key, access)),
            needs_clock: matches!(access, Access::Put(write) if write.expires_at != 0 || write.keeps_ttl)
                || matches!(access, Access::Delete | Access::Modify),
            ..plain(role)
        };
        let request = |key, access| single(Role::Request, key, access);
        let lookup = |role, lookup| Footprint { lookup: Some(lookup), ..plain(role) };
        match operation {
            Operation::Put(write) => request(&write.key, Access::Put(write)),
            Operation::Delete(write) => request(&write.key, Access::Delete),
            Operation::Update(update) => request(&update.key, Access::Update(update)),
            Operation::Touch(touch) => request(&touch.key, Access::Modify),
            Operation::Conditional(conditional) => {
                let Some(write) = &conditional.write else { return plain(Role::Request) };
                let access = if conditional.delete {
                    Access::Delete
                } else if conditional.amendments.is_empty() {
                    Access::Put(write)
                } else {
                    Access::Modify
                };
                Footprint {
                    expect: conditional.expect.as_ref(),
                    needs_clock: true,
                    ..request(&write.key, access)
                }
            }
            Operation::Batch(batch) => {
                Footprint { lists: [&batch.operations, &[]], ..plain(Role::Request) }
            }
            Operation::Transaction(part) => Self::of_transaction(Role::Request, Some(part)),
            Operation::DeleteInterval(interval) => {
                Footprint { needs_clock: true, ..lookup(Role::Request, Lookup::Interval(interval)) }
            }
            Operation::Etcd(command) => Footprint {
                adds_unlisted: has_etcd_put(command),
                ..lookup(Role::Request, Lookup::Etcd(command))
            },
            Operation::Absorb(absorb) => {
                Footprint { absorbed: &absorb.items, needs_clock: true, ..plain(Role::Import) }
            }
            Operation::Tentative(write) => single(Role::Import, &write.key, Access::Modify),
            // Usage is counted after the last step.
            Operation::Load(load) => Footprint {
                adds_unlisted: !load.rows.is_empty(),
                min_revision: Revision(load.seal.map_or(0, |seal| seal.revision)),
                ..plain(Role::Import)
            },
            Operation::Prepare(prepare) => Footprint {
                attempt: prepare.attempt.as_ref(),
                ..Self::of_transaction(Role::Prepare, prepare.part.as_ref())
            },
            // A transaction commits above everything that it has read.
            Operation::Decide(decide) => Footprint {
                attempt: decide.attempt.as_ref(),
                has_failed: !decide.holds,
                min_revision: above(decide.above, Bug::DecideBelow),
                ..Self::of_transaction(Role::Decide, decide.part.as_ref())
            },
            Operation::Finish(finish) => Footprint {
                min_revision: above(finish.revision, Bug::FinishBelow),
                ..lookup(Role::Finish, Lookup::Reservation(finish.attempt.as_ref()))
            },
            Operation::Expire(expire) => {
                Footprint { needs_clock: true, ..lookup(Role::Removal, Lookup::Expired(expire)) }
            }
            Operation::LeaseRevoke(revoke) => {
                lookup(Role::Removal, Lookup::Leases(vec![revoke.id]))
            }
            Operation::LeaseExpire(expire) => {
                lookup(Role::Removal, Lookup::Leases(expire.items.iter().map(|it| it.id).collect()))
            }
            Operation::LeaseCut(cut) => lookup(Role::Removal, Lookup::ForeignLeases(cut)),
            Operation::LeaseGrant(_) => Footprint { adds_unlisted: true, ..plain(Role::Metadata) },
            Operation::End(_) => Footprint { ends_range: true, ..plain(Role::Metadata) },
            Operation::Ceiling(_)
            | Operation::CloseRequest(_)
            | Operation::CollectBelow(_)
            | Operation::Forget(_)
            | Operation::Guard(_)
            | Operation::Hold(_)
            | Operation::LeaseCheckpoint(_)
            | Operation::LeaseRenew(_)
            | Operation::Options(_)
            | Operation::ReadLease(_)
            | Operation::SkipEtcdRevisions(_) => plain(Role::Metadata),
        }
    }

    /// Describes a range's part of a transaction.
    pub(super) fn of_transaction(role: Role, part: Option<&'a Transaction>) -> Footprint<'a> {
        let Some(part) = part else { return Footprint { role, ..Footprint::default() } };
        let lists = Self::of_lists([&part.then, &part.otherwise]);
        Footprint {
            role,
            compares: &part.compare,
            is_transaction: true,
            needs_clock: true,
            ..lists
        }
    }

    /// Describes only two lists of operations.
    pub(super) fn of_lists(lists: [&'a [TransactionOperation]; 2]) -> Footprint<'a> {
        Footprint { lists, ..Footprint::default() }
    }

    /// Its conditions, each with its key.
    pub fn conditions(&self) -> impl Iterator<Item = (&'a Bytes, Option<&'a Expect>)> + use<'a> {
        let single = self.single.zip(self.expect).map(|((key, _), expect)| (key, Some(expect)));
        single.into_iter().chain(self.compares.iter().map(|it| (&it.key, it.expect.as_ref())))
    }

    /// Whether a condition has already failed in another range.
    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// What it does in order, if all conditions hold (branch 0) or otherwise (branch 1).
    pub fn branch(&self, branch: usize) -> impl Iterator<Item = (&'a Bytes, Access<'a>)> + use<'a> {
        let listed = self.lists[branch].iter().filter_map(|it| {
            Some(match it.operation.as_ref()? {
                transaction_operation::Operation::Put(write) => (&write.key, Access::Put(write)),
                transaction_operation::Operation::Delete(key) => (key, Access::Delete),
                transaction_operation::Operation::Get(key) => (key, Access::Read),
            })
        });
        let (single, absorbed) =
            if branch == 0 { (self.single, self.absorbed) } else { (None, &[][..]) };
        single.into_iter().chain(absorbed.iter().map(|it| (&it.key, Access::Modify))).chain(listed)
    }

    /// What it does in either branch.
    pub fn accesses(&self) -> impl Iterator<Item = (&'a Bytes, Access<'a>)> + use<'a> {
        self.branch(0).chain(self.branch(1))
    }

    /// The keys that it lists, each with whether it may be written.
    pub fn claims(&self) -> impl Iterator<Item = (&'a Bytes, bool)> + use<'a> {
        let used = self.accesses().map(|(key, access)| (key, !matches!(access, Access::Read)));
        self.compares.iter().map(|it| (&it.key, false)).chain(used)
    }

    /// Whether it reads or changes values for a client, and so evaluates its keys at its own time. A put that replaces
    /// all values does not look at them, but its coordinator's expiry may have passed.
    pub(crate) fn evaluates_keys(&self) -> bool {
        let expires = |delta: &Bytes| Delta::decode(delta).is_ok_and(|it| it.expiry.is_some());
        let is_blind = |access: Access<'_>| match access {
            Access::Put(write) => write.seen.is_empty(),
            Access::Update(update) => update.change.is_none() && !update.deltas.iter().any(expires),
            Access::Read | Access::Delete | Access::Modify => false,
        };
        self.role != Role::Removal
            && (self.needs_clock || self.accesses().any(|(_, access)| !is_blind(access)))
    }

    /// Whether it may store new data. Commands that complete an admitted write do not count.
    pub fn adds_data(&self) -> bool {
        self.adds_unlisted || self.accesses().any(|(_, access)| access.adds_data())
    }

    /// The key span of a write that may be one of several per-range parts, or `None` if it is applied as a whole.
    pub(super) fn partial_span(&self) -> Option<KeyInterval> {
        if let Some(Lookup::Interval(interval)) = self.lookup {
            return Some(KeyInterval::new(interval.start.clone(), interval.end.clone()));
        }
        let is_divisible = self.role == Role::Request && !self.is_transaction;
        bounding_interval(self.claims().filter(|_| is_divisible).map(|(key, _)| key))
    }

    /// Whether it is subject to backpressure. The others are small, or free memory and keys, and must not be delayed.
    pub(crate) fn is_throttled(&self) -> bool {
        match self.role {
            Role::Request | Role::Import | Role::Prepare | Role::Decide => true,
            Role::Finish | Role::Removal | Role::Metadata => false,
        }
    }

    /// Whether it waits for the write pauses of scans. The steps of a cross-range transaction do not: their callers
    /// hold a permit, and what is reserved must be able to finish.
    pub(crate) fn is_gated(&self) -> bool {
        match self.role {
            Role::Request | Role::Import | Role::Removal => true,
            Role::Prepare | Role::Decide | Role::Finish | Role::Metadata => false,
        }
    }
}

impl Access<'_> {
    /// Whether it may store new data.
    pub fn adds_data(self) -> bool {
        match self {
            Access::Put(_) => true,
            // The put of a ladder has its value in a delta.
            Access::Update(update) => {
                let change = || changes::from_wire(update.change.as_ref());
                update.change.is_none()
                    || change().is_ok_and(|it| update_adds_data(&it))
                    || update.deltas.iter().any(has_value)
            }
            Access::Read | Access::Delete | Access::Modify => false,
        }
    }
}

fn has_value(delta: &Bytes) -> bool {
    Delta::decode(delta).is_ok_and(|it| it.adds_value())
}

/// The revision after `revision`, unless `bug` is planted.
fn above(revision: u64, bug: Bug) -> Revision {
    if is_planted(bug) { Revision::ZERO } else { Revision(revision.saturating_add(1)) }
}

/// Whether an update may store new data.
pub fn update_adds_data(update: &Change) -> bool {
    match update {
        Change::Delete | Change::Remove(_) => false,
        Change::Fields(fields) => fields.iter().any(|(_, update)| update_adds_data(update)),
        Change::Put(_)
        | Change::PutLatest(_)
        | Change::Increment(_)
        | Change::Add(_)
        | Change::Assigned(_) => true,
    }
}

fn has_etcd_put(command: &EtcdCommand) -> bool {
    fn has_put(txn: &TxnRequest) -> bool {
        txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
            Some(request_op::Request::RequestPut(_)) => true,
            Some(request_op::Request::RequestTxn(inner)) => has_put(inner),
            Some(
                request_op::Request::RequestRange(_) | request_op::Request::RequestDeleteRange(_),
            )
            | None => false,
        })
    }
    match &command.request {
        Some(etcd_command::Request::Put(_)) => true,
        Some(etcd_command::Request::Txn(txn)) => has_put(txn),
        Some(etcd_command::Request::DeleteRange(_) | etcd_command::Request::Compact(_)) | None => {
            false
        }
    }
}
