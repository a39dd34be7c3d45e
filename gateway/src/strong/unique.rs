//! Checks a write against its keyspace's unique indexes, on the leader that proposes it.
//!
//! The leader publishes the write's claims (`quorate_raft::Claim`), and asks the leaders of all ranges
//! whether other keys have or claim these terms. If a key has one, the log rejects the write. If another
//! write claims one, this write backs off briefly. Nothing is stored except the index itself.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_cluster::catalog::KeyspaceView;
use quorate_cluster::indexes::IndexView;
use quorate_proto::internal::command::Operation;
use quorate_proto::internal::transaction_answer::Answer;
use quorate_proto::internal::transaction_step::Step;
use quorate_proto::internal::{
    self as wire, Command, FindHolders, Holder, TransactionOperation, UniqueCheck,
    transaction_operation,
};
use quorate_proto::query::{term_from_wire, term_to_wire};
use quorate_raft::machine::transactions::Attempt;
use quorate_raft::machine::{ApplyOutcome, ApplyRefusal};
use quorate_raft::{Claim, Group, ProposeError, Proposed};
use quorate_storage::engine::{EngineError, IndexRequest};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::query::{IndexPlace, Term, TermSpan};
use quorate_types::{KeyInterval, boxed_future};
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::request::errors::GatewayError;
use crate::request::errors::range::stored;
use crate::routing::leader::Unserved;
use crate::strong::scan::RANGES_ASKED_MAX;

/// Maximum initial backoff after a conflict with another write's claim. It doubles with each retry.
const STEP_BACK: Duration = Duration::from_millis(2);
const STEP_BACK_DOUBLINGS_MAX: u32 = 7;
/// Maximum number of keys that a range reports for one term. Duplicates exist only while an index is checked.
const HOLDERS_MAX: usize = 4;
/// The number of terms that are looked up without yielding.
const STEP_CLAIMS: usize = 64;
/// Maximum number of characters of a term in an error message.
const SHOWN_MAX_CHARACTERS: usize = 80;

/// For each of a command's two lists, the final value of each key that it writes; `None`: deleted.
#[derive(Default)]
pub(crate) struct Lists([BTreeMap<Bytes, Option<Bytes>>; 2]);

impl Lists {
    pub(crate) fn of(operation: Option<&Operation>) -> Lists {
        let mut lists = Lists::default();
        match operation {
            Some(Operation::Put(write)) => lists.put(0, write),
            Some(Operation::Conditional(conditional)) if !conditional.delete => {
                conditional.write.iter().for_each(|it| lists.put(0, it));
            }
            Some(Operation::Batch(batch)) => lists.run(0, &batch.operations),
            Some(Operation::Transaction(transaction)) => {
                lists.run(0, &transaction.then);
                lists.run(1, &transaction.otherwise);
            }
            _ => {}
        }
        lists
    }

    fn put(&mut self, list: usize, write: &wire::Write) {
        self.0[list].insert(write.key.clone(), Some(write.value.clone()));
    }

    fn run(&mut self, list: usize, operations: &[TransactionOperation]) {
        for operation in operations.iter().filter_map(|it| it.operation.as_ref()) {
            match operation {
                transaction_operation::Operation::Put(write) => self.put(list, write),
                transaction_operation::Operation::Delete(key) => {
                    self.0[list].insert(key.clone(), None);
                }
                transaction_operation::Operation::Get(_) => {}
            }
        }
    }

    /// The terms that the lists add to unique indexes.
    fn wanted<'a>(&self, keyspace: &'a KeyspaceView) -> Vec<Wanted<'a>> {
        let mut wanted = Vec::new();
        for (list, written) in self.0.iter().enumerate() {
            for (index, (key, value)) in pairs(keyspace, written) {
                let term = value.as_ref().and_then(|value| term_of(index, key, value));
                wanted.extend(term.map(|term| Wanted {
                    list,
                    index,
                    claim: claim(index, &term, key),
                    term,
                }));
            }
        }
        wanted
    }
}

fn pairs<T: IntoIterator + Copy>(
    keyspace: &KeyspaceView,
    things: T,
) -> impl Iterator<Item = (&IndexView, T::Item)> {
    let indexes = keyspace.unique_indexes();
    indexes.flat_map(move |index| things.into_iter().map(move |thing| (index, thing)))
}

fn term_of(index: &IndexView, encoded_key: &[u8], value: &[u8]) -> Option<Term> {
    index.kept.term(index.kept.user_key(encoded_key)?, value)
}

fn claim(index: &IndexView, term: &Term, key: &Bytes) -> Claim {
    Claim {
        index: index.kept.id,
        term: term.encode(),
        key: key.clone(),
    }
}

/// A term that one of the lists adds.
struct Wanted<'a> {
    list: usize,
    index: &'a IndexView,
    term: Term,
    claim: Claim,
}

/// Formats a term for a message, truncating it if it is long.
pub(crate) fn shown(term: &Term) -> String {
    let whole = term.to_string();
    let mut shown: String = whole.chars().take(SHOWN_MAX_CHARACTERS).collect();
    if shown.len() < whole.len() {
        shown.push('…');
    }
    shown
}

/// For each list, the reason to reject it, or an empty string. `None`: another write has a conflicting claim.
/// The reason omits the other key, which the writer may not be permitted to see.
fn verdict(lists: &Lists, wanted: &[Wanted<'_>], holders: &[Holder]) -> Option<[String; 2]> {
    let (mut refusals, mut is_contended) = ([String::new(), String::new()], [false; 2]);
    let mut refuse = |one: &Wanted<'_>, who: &str| {
        let (name, term) = (&one.index.told.name, shown(&one.term));
        refusals[one.list] = format!("index `{name}` is unique, and {who} {term}");
    };
    let mut brought = BTreeSet::new();
    for one in wanted {
        if !brought.insert((one.list, one.claim.index, &one.claim.term)) {
            refuse(one, "two keys of this write have");
        }
    }
    for holder in holders {
        let Some(one) = wanted.get(holder.claim as usize) else {
            continue;
        };
        if holder.key.is_empty() {
            is_contended[one.list] = !is_planted(Bug::IgnoreClaims);
        } else if !lists.0[one.list].contains_key(&holder.key) {
            refuse(one, "another key has");
        }
    }
    let is_open = |list: usize| is_contended[list] && refusals[list].is_empty();
    (!is_open(0) && !is_open(1)).then_some(refusals)
}

/// Whether the log rejected a write because it lacked a valid uniqueness check.
pub(crate) fn is_unchecked(proposed: &Proposed) -> bool {
    proposed.applied.outcome == ApplyOutcome::Refused(ApplyRefusal::Unchecked)
}

impl Gateway {
    /// Checks and proposes a single-range write, and retries until the log accepts the check as valid.
    #[boxed_future]
    pub(crate) async fn propose_checked(
        &self,
        group: &Group,
        command: Command,
        deadline: Instant,
    ) -> Result<Proposed, Unserved> {
        let lists = Lists::of(command.operation.as_ref());
        for tries in 0.. {
            let tried = self.try_checked(group, command.clone(), (&lists, None), deadline);
            if let Some(proposed) = tried.await? {
                return Ok(proposed);
            }
            self.step_back(tries, deadline).await;
            if Instant::now() >= deadline {
                break;
            }
        }
        Err(Unserved::NotNow(GatewayError::TimedOut))
    }

    /// Sleeps for a randomized exponential backoff.
    pub(crate) async fn step_back(&self, tries: u32, deadline: Instant) {
        let longest = self.node().time_for(STEP_BACK) * (1 << tries.min(STEP_BACK_DOUBLINGS_MAX));
        let pause = longest.mul_f64(self.node().random() as f64 / u64::MAX as f64);
        tokio::time::sleep_until(deadline.min(Instant::now() + pause)).await;
    }

    /// Checks and proposes once. `None`: no effect; retry. A cross-range transaction has already reserved its
    /// keys, and passes the lists of all its ranges.
    #[boxed_future]
    pub(crate) async fn try_checked(
        &self,
        group: &Group,
        mut command: Command,
        (lists, attempt): (&Lists, Option<Attempt>),
        deadline: Instant,
    ) -> Result<Option<Proposed>, Unserved> {
        let guard = group.applied().guard;
        let mut catalog = self.node().catalog();
        if catalog.epoch() < epoch_of(guard) {
            catalog = self.newest_or_own_catalog(deadline).await;
        }
        let found = catalog.range(group.range_id());
        let Some((keyspace, _)) = found.filter(|_| catalog.epoch() >= epoch_of(guard)) else {
            return Err(Unserved::NotNow(GatewayError::CatalogUnknown));
        };
        let wanted = lists.wanted(keyspace);
        let mut check = UniqueCheck::default();
        let mut claimed = None;
        if !wanted.is_empty() {
            let claims = wanted.iter().map(|one| one.claim.clone()).collect();
            let shown = group.claim(claims, attempt);
            let shown = shown.ok_or(Unserved::Elsewhere { hint: None })?;
            let question = question(&wanted, attempt, catalog.epoch());
            let holders = self.holders(keyspace, question, deadline).await?;
            let Some([then, otherwise]) = holders.and_then(|it| verdict(lists, &wanted, &it))
            else {
                return Ok(None);
            };
            check = UniqueCheck {
                then,
                otherwise,
                ..shown.check()
            };
            claimed = Some(shown);
        }
        command.checked = Some(Box::new(UniqueCheck { guard, ..check }));
        claimed.iter_mut().for_each(|it| it.set_in_flight(true));
        let proposed = group.propose(command, deadline).await;
        let is_unknown = proposed == Err(ProposeError::Unknown);
        claimed
            .iter_mut()
            .for_each(|it| it.set_in_flight(is_unknown));
        Ok(Some(proposed?).filter(|proposed| !is_unchecked(proposed)))
    }

    /// Collects the holders from all ranges of a keyspace. `None`: a range has ended, so its successors must
    /// be asked.
    async fn holders(
        &self,
        keyspace: &KeyspaceView,
        question: Step,
        deadline: Instant,
    ) -> Result<Option<Vec<Holder>>, Unserved> {
        let mut asked = Vec::with_capacity(keyspace.ranges.len());
        for range in &keyspace.ranges {
            asked.push(self.take_step(range, &question, deadline));
        }
        let answers = stream::iter(asked).buffer_unordered(RANGES_ASKED_MAX);
        let answers: Vec<Answer> = match answers.try_collect().await {
            Ok(answers) => answers,
            Err(GatewayError::RangeEnded { .. }) => return Ok(None),
            Err(error) => return Err(Unserved::NotNow(error)),
        };
        let mut holders = Vec::new();
        for answer in answers {
            let Answer::Holders(found) = answer else {
                let what = "unexpected response to a uniqueness check";
                return Err(Unserved::Refused(GatewayError::internal(what)));
            };
            holders.extend(found.holders);
        }
        Ok(Some(holders))
    }

    /// On a range's leader, finds the other keys that have the given terms, or pending writes that claim
    /// them.
    #[boxed_future]
    pub(crate) async fn holders_here(
        &self,
        group: &Group,
        question: FindHolders,
        deadline: Instant,
    ) -> Result<wire::Holders, Unserved> {
        let mut catalog = self.node().catalog();
        let knows = |it: &wire::Claim| {
            catalog
                .indexes()
                .any(|(_, known)| known.kept.id == it.index)
        };
        if catalog.epoch() < question.epoch && !question.claims.iter().all(knows) {
            catalog = self.newest_or_own_catalog(deadline).await;
        }
        let mut asked = Vec::with_capacity(question.claims.len());
        for (number, one) in (0..).zip(question.claims) {
            let index = catalog.indexes().find(|(_, it)| it.kept.id == one.index);
            match (index, term_from_wire(one.term)) {
                (Some((_, index)), Ok(Some(term))) => {
                    asked.push((number, index, claim(index, &term, &one.key), term));
                }
                // The index was dropped.
                (None, _) if catalog.epoch() >= question.epoch => {}
                _ => return Err(Unserved::NotNow(GatewayError::CatalogUnknown)),
            }
        }
        let claims: Vec<Claim> = asked.iter().map(|(_, _, claim, _)| claim.clone()).collect();
        let attempt = question.attempt.as_ref().map(Attempt::from);
        let pending = group.pending(&claims, attempt, deadline).await?;
        let indexes: BTreeMap<u64, &IndexView> =
            asked.iter().map(|it| (it.2.index, it.1)).collect();
        let mut reserved: BTreeMap<(u64, Bytes), Vec<&Bytes>> = BTreeMap::new();
        for (write, (id, index)) in pending
            .reserved
            .iter()
            .flat_map(|it| indexes.iter().map(move |index| (it, index)))
        {
            if let Some(term) = term_of(index, &write.key, &write.value) {
                reserved
                    .entry((*id, term.encode()))
                    .or_default()
                    .push(&write.key);
            }
        }
        let mut holders = Vec::new();
        for ((claim, index, own, term), is_claimed) in asked.into_iter().zip(pending.is_claimed) {
            let mut reserving = reserved
                .get(&(own.index, own.term.clone()))
                .into_iter()
                .flatten();
            let is_pending = is_claimed || reserving.any(|key| **key != own.key);
            let keys = keys_with(group, index, (term, &own)).map_err(|error| match error {
                EngineError::Unindexed { .. } => {
                    Unserved::NotNow(GatewayError::IndexBuilding(index.told.name.clone()))
                }
                EngineError::Ended { .. } | EngineError::Dropped { .. } => {
                    Unserved::Elsewhere { hint: None }
                }
                error => Unserved::Refused(stored(error)),
            })?;
            let keys = keys.into_iter().chain(is_pending.then(Bytes::new));
            holders.extend(keys.map(|key| Holder { claim, key }));
            if claim as usize % STEP_CLAIMS == STEP_CLAIMS - 1 {
                tokio::task::yield_now().await;
            }
        }
        Ok(wire::Holders { holders })
    }
}

fn question(wanted: &[Wanted<'_>], attempt: Option<Attempt>, epoch: u64) -> Step {
    let claims = wanted.iter().map(|one| wire::Claim {
        index: one.claim.index,
        term: Some(term_to_wire(Some(one.term.clone()))),
        key: one.claim.key.clone(),
    });
    Step::Find(FindHolders {
        claims: claims.collect(),
        attempt: attempt.map(Into::into),
        epoch,
    })
}

/// The other keys of a range that currently have the term of a claim.
fn keys_with(
    group: &Group,
    index: &IndexView,
    (term, own): (Term, &Claim),
) -> Result<Vec<Bytes>, EngineError> {
    let (term, end_term) = TermSpan::equal(term).stored();
    let (mut keys, key) = (Vec::new(), Bytes::new());
    let mut next = Some(IndexPlace { term, key });
    while let Some(from) = next.filter(|_| keys.len() < HOLDERS_MAX) {
        let page = group.table().index_page(&IndexRequest {
            index: own.index,
            from,
            end_term: end_term.clone(),
            keys: KeyInterval::all(),
            at: None,
            entries_max: HOLDERS_MAX,
        })?;
        for IndexPlace { key, .. } in page.entries.into_iter().filter(|it| it.key != own.key) {
            let version = group.table().get(&key)?;
            let has = version.and_then(|version| term_of(index, &key, &version.value));
            if has.is_some_and(|has| has.encode() == own.term) {
                keys.push(key);
            }
        }
        next = page.resume;
    }
    Ok(keys)
}

/// The two guards that all ranges receive, in order, for an index that is enforced from `epoch` on. A write
/// that was checked under the first may have missed a put that needed no check yet. The second guard rejects
/// such a write.
pub(crate) fn guards(epoch: u64) -> [u64; 2] {
    [epoch * 2, epoch * 2 + 1]
}

/// The epoch of the catalog that has all indexes that a guard covers.
fn epoch_of(guard: u64) -> u64 {
    guard / 2
}
