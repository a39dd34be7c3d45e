//! Checks a write against its keyspace's unique indexes, on the leader that proposes it. The same attempt
//! checks it against the quotas of a split keyspace (`shared_quota`).
//!
//! The leader publishes the write's claims (`quorate_raft::Claim`), and asks the leaders of all ranges
//! whether other keys have or claim these terms. If a key has one, the log rejects the write. If another
//! write claims one, this write backs off briefly. Nothing is stored except the index itself.
//!
//! The write gets a later revision than the states that it checked. Otherwise a leader with a slow clock
//! could take a term at an earlier revision than its release, and snapshots in between would have it twice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_cluster::catalog::KeyspaceView;
use quorate_cluster::indexes::IndexView;
use quorate_proto::internal::command::Operation;
use quorate_proto::internal::transaction_answer::Answer;
use quorate_proto::internal::transaction_step::Step;
use quorate_proto::internal::{self as wire, Command, FindHolders, Holder, UniqueCheck};
use quorate_proto::query::{term_from_wire, term_to_wire};
use quorate_raft::machine::footprint::Access;
use quorate_raft::machine::transactions::Attempt;
use quorate_raft::machine::{ApplyOutcome, ApplyRefusal};
use quorate_raft::{Claim, CommittedProposal, CommittedReader, Footprint, Group, ProposeError};
use quorate_storage::engine::{EngineError, IndexRequest};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::query::{IndexPlace, Term, TermSpan};
use quorate_types::{ConflictPolicy, KeyInterval, boxed_future};
use tokio::time::Instant;

use crate::request::errors::GatewayError;
use crate::request::errors::range::from_engine_error;
use crate::routing::RANGE_CONCURRENCY_MAX;
use crate::routing::leader::AttemptError;
use crate::strong::StrongPath;
use crate::strong::shared_quota::{QuotaRequest, has_shared_quotas};

/// Maximum initial backoff after a conflict with another write's claim. It doubles with each retry.
const BACKOFF_INITIAL: Duration = Duration::from_millis(2);
const BACKOFF_DOUBLINGS_MAX: u32 = 7;
/// Maximum number of keys that a range reports for one term. Duplicates exist only while an index is checked.
const HOLDERS_MAX: usize = 4;
/// The number of terms that are looked up without yielding.
const STEP_CLAIMS: usize = 64;
/// Maximum number of characters of a term in an error message.
const TERM_DISPLAY_MAX_CHARACTERS: usize = 80;

/// For each of a command's two lists, the final value of each key that it writes; `None`: deleted.
/// An update counts as an empty value: it is subject to quotas, and only `strong` keyspaces have unique indexes.
#[derive(Default)]
pub(crate) struct BranchWrites([BTreeMap<Bytes, Option<Bytes>>; 2]);

impl BranchWrites {
    pub(crate) fn from_operation(operation: Option<&Operation>) -> BranchWrites {
        let mut writes = BranchWrites::default();
        let footprint = operation.map(Footprint::of).unwrap_or_default();
        for (branch, written) in writes.0.iter_mut().enumerate() {
            for (key, access) in footprint.branch(branch) {
                let value = match access {
                    Access::Put(write) => Some(write.value.clone()),
                    Access::Update(_) if access.adds_data() => Some(Bytes::new()),
                    Access::Delete => None,
                    Access::Read | Access::Update(_) | Access::Modify => continue,
                };
                written.insert(key.clone(), value);
            }
        }
        writes
    }

    /// Whether either list puts a key with this encoded prefix.
    fn puts_under(&self, prefix: &Bytes) -> bool {
        self.0.iter().any(|list| {
            list.range(prefix.clone()..)
                .take_while(|(key, _)| key.starts_with(prefix))
                .any(|(_, value)| value.is_some())
        })
    }

    /// The terms that the lists add to unique indexes.
    fn new_terms<'a>(&self, keyspace: &'a KeyspaceView) -> Vec<NewTerm<'a>> {
        let mut new_terms = Vec::new();
        for (list, written) in self.0.iter().enumerate() {
            for (index, (key, value)) in with_unique_indexes(keyspace, written) {
                let term = value.as_ref().and_then(|value| term_of(index, key, value));
                new_terms.extend(term.map(|term| NewTerm {
                    list,
                    index,
                    claim: claim(index, &term, key),
                    term,
                }));
            }
        }
        new_terms
    }
}

fn with_unique_indexes<T: IntoIterator + Copy>(
    keyspace: &KeyspaceView,
    items: T,
) -> impl Iterator<Item = (&IndexView, T::Item)> {
    let indexes = keyspace.unique_indexes();
    indexes.flat_map(move |index| items.into_iter().map(move |item| (index, item)))
}

fn term_of(index: &IndexView, encoded_key: &[u8], value: &[u8]) -> Option<Term> {
    index.engine_index.term(index.engine_index.user_key(encoded_key)?, value)
}

fn claim(index: &IndexView, term: &Term, key: &Bytes) -> Claim {
    Claim { index: index.engine_index.id, term: term.encode(), key: key.clone() }
}

/// A term that one of the lists adds.
struct NewTerm<'a> {
    list: usize,
    index: &'a IndexView,
    term: Term,
    claim: Claim,
}

/// Formats a term for a message, truncating it if it is long.
pub(crate) fn format_term(term: &Term) -> String {
    let whole = term.to_string();
    let mut text: String = whole.chars().take(TERM_DISPLAY_MAX_CHARACTERS).collect();
    if text.len() < whole.len() {
        text.push('…');
    }
    text
}

/// For each list, the reason to reject it, or an empty string. `None`: another write has a conflicting claim.
/// The reason omits the other key, which the writer may not be permitted to see.
fn rejection_reasons(
    writes: &BranchWrites,
    new_terms: &[NewTerm<'_>],
    holders: &[Holder],
) -> Option<[String; 2]> {
    let (mut refusals, mut is_contended) = ([String::new(), String::new()], [false; 2]);
    let mut refuse = |new_term: &NewTerm<'_>, subject: &str| {
        let (name, term) = (&new_term.index.descriptor.name, format_term(&new_term.term));
        refusals[new_term.list] = format!("index `{name}` is unique, and {subject} {term}");
    };
    let mut added = BTreeSet::new();
    for new_term in new_terms {
        if !added.insert((new_term.list, new_term.claim.index, &new_term.claim.term)) {
            refuse(new_term, "two keys of this write have");
        }
    }
    for holder in holders {
        let Some(new_term) = new_terms.get(holder.claim as usize) else {
            continue;
        };
        if holder.key.is_empty() {
            is_contended[new_term.list] = !is_planted(Bug::IgnoreClaims);
        } else if !writes.0[new_term.list].contains_key(&holder.key) {
            refuse(new_term, "another key has");
        }
    }
    let is_undecided = |list: usize| is_contended[list] && refusals[list].is_empty();
    (!is_undecided(0) && !is_undecided(1)).then_some(refusals)
}

/// Whether the log rejected a write because it lacked a valid uniqueness check.
pub(crate) fn is_unchecked(proposed: &CommittedProposal) -> bool {
    proposed.applied.outcome == ApplyOutcome::Refused(ApplyRefusal::Unchecked)
}

impl StrongPath {
    /// Whether a range's puts must be checked against other ranges before they are proposed.
    pub(crate) fn needs_check(&self, group: &Group) -> bool {
        group.applied().guard != 0
            || group.has_quotas() && has_shared_quotas(&self.node.catalog(), group)
    }

    /// Checks and proposes a single-range write, and retries until the log accepts the check as valid.
    #[boxed_future]
    pub(crate) async fn propose_checked(
        &self,
        group: &Group,
        command: Command,
        deadline: Instant,
    ) -> Result<CommittedProposal, AttemptError> {
        let writes = BranchWrites::from_operation(command.operation.as_ref());
        for tries in 0.. {
            let result = self.try_checked(group, command.clone(), (&writes, None), deadline);
            if let Some(proposed) = result.await? {
                return Ok(proposed);
            }
            self.back_off(tries, deadline).await;
            if Instant::now() >= deadline {
                break;
            }
        }
        Err(AttemptError::Retryable(GatewayError::TimedOut))
    }

    /// Sleeps for a randomized exponential backoff.
    pub(crate) async fn back_off(&self, tries: u32, deadline: Instant) {
        let longest =
            self.node.scaled_timeout(BACKOFF_INITIAL) * (1 << tries.min(BACKOFF_DOUBLINGS_MAX));
        let pause = longest.mul_f64(self.node.random() as f64 / u64::MAX as f64);
        tokio::time::sleep_until(deadline.min(Instant::now() + pause)).await;
    }

    /// Checks and proposes once. `None`: no effect; retry. A cross-range transaction has already reserved its
    /// keys, and passes the lists of all its ranges.
    #[boxed_future]
    pub(crate) async fn try_checked(
        &self,
        group: &Group,
        mut command: Command,
        (writes, attempt): (&BranchWrites, Option<Attempt>),
        deadline: Instant,
    ) -> Result<Option<CommittedProposal>, AttemptError> {
        let guard = group.applied().guard;
        if self.node.catalog().epoch() < epoch_of(guard) {
            self.node.await_catalog(epoch_of(guard), None, deadline).await;
        }
        let catalog = self.node.catalog();
        let found = catalog.range(group.range_id());
        let Some((keyspace, _)) = found.filter(|_| catalog.epoch() >= epoch_of(guard)) else {
            return Err(AttemptError::Retryable(GatewayError::CatalogUnknown));
        };
        let new_terms = writes.new_terms(keyspace);
        let mut check = UniqueCheck::default();
        let mut claimed = None;
        if !new_terms.is_empty() {
            let claims = new_terms.iter().map(|new_term| new_term.claim.clone()).collect();
            let published = group.claim(claims, attempt);
            let published = published.ok_or(AttemptError::Redirect { hint: None })?;
            let request = find_holders_step(&new_terms, attempt, catalog.epoch());
            let Some(found) = self.find_holders(keyspace, request, deadline).await? else {
                return Ok(None);
            };
            let Some([then, otherwise]) = rejection_reasons(writes, &new_terms, &found.holders)
            else {
                return Ok(None);
            };
            command.proposed = found.revision.saturating_add(1);
            check = UniqueCheck { then, otherwise, ..published.check() };
            claimed = Some(published);
        }
        let limits = group.quota_limits(|prefix| writes.puts_under(prefix));
        let mut quota_claim = None;
        if let Some(operation) = &command.operation
            && !limits.is_empty()
            && has_shared_quotas(&catalog, group)
        {
            let mut claim = group.claim_quota().ok_or(AttemptError::Redirect { hint: None })?;
            let request = QuotaRequest { keyspace, group, operation, limits, deadline };
            check.quota = self.check_quotas(&request, &mut claim).await?;
            if check.quota.is_none() {
                return Ok(None);
            }
            claim.set_in_flight(true);
            quota_claim = Some(claim);
        }
        // After its deadline, a ladder has gone on to its next rung.
        if Instant::now() >= deadline {
            quota_claim.iter_mut().for_each(|claim| claim.set_in_flight(false));
            return Ok(None);
        }
        command.checked = Some(Box::new(UniqueCheck { guard, ..check }));
        claimed.iter_mut().for_each(|found| found.set_in_flight(true));
        let proposed = group.propose(command, deadline).await;
        let is_unknown = proposed == Err(ProposeError::Unknown);
        claimed.iter_mut().for_each(|found| found.set_in_flight(is_unknown));
        if let Some(claim) = &mut quota_claim {
            claim.set_in_flight(is_unknown);
        }
        Ok(Some(proposed?).filter(|proposed| !is_unchecked(proposed)))
    }

    /// Collects the holders from all ranges of a keyspace. `None`: a range has ended, so its successors must
    /// be asked.
    async fn find_holders(
        &self,
        keyspace: &KeyspaceView,
        request: Step,
        deadline: Instant,
    ) -> Result<Option<wire::Holders>, AttemptError> {
        let mut requests = Vec::with_capacity(keyspace.ranges.len());
        for range in &keyspace.ranges {
            requests.push(self.run_step(range, &request, deadline));
        }
        let responses = stream::iter(requests).buffer_unordered(RANGE_CONCURRENCY_MAX);
        let responses: Vec<Answer> = match responses.try_collect().await {
            Ok(responses) => responses,
            Err(GatewayError::RangeEnded { .. }) => return Ok(None),
            Err(error) => return Err(AttemptError::Retryable(error)),
        };
        let mut all = wire::Holders::default();
        for response in responses {
            let Answer::Holders(found) = response else {
                let message = "unexpected response to a uniqueness check";
                return Err(AttemptError::Rejected(GatewayError::internal(message)));
            };
            all.holders.extend(found.holders);
            all.revision = all.revision.max(found.revision);
        }
        Ok(Some(all))
    }

    /// On a range's leader, finds the other keys that have the given terms, or pending writes that claim
    /// them.
    #[boxed_future]
    pub(crate) async fn find_local_holders(
        &self,
        group: &Group,
        request: FindHolders,
        deadline: Instant,
    ) -> Result<wire::Holders, AttemptError> {
        let mut catalog = self.node.catalog();
        let is_known_index = |item: &wire::Claim| {
            catalog.indexes().any(|(_, known)| known.engine_index.id == item.index)
        };
        if catalog.epoch() < request.epoch && !request.claims.iter().all(is_known_index) {
            self.node.await_catalog(request.epoch, None, deadline).await;
            catalog = self.node.catalog();
        }
        let mut lookups = Vec::with_capacity(request.claims.len());
        for (number, wire_claim) in (0..).zip(request.claims) {
            let index =
                catalog.indexes().find(|(_, item)| item.engine_index.id == wire_claim.index);
            match (index, term_from_wire(wire_claim.term)) {
                (Some((_, index)), Ok(Some(term))) => {
                    lookups.push((number, index, claim(index, &term, &wire_claim.key), term));
                }
                // The index was dropped.
                (None, _) if catalog.epoch() >= request.epoch => {}
                _ => return Err(AttemptError::Retryable(GatewayError::CatalogUnknown)),
            }
        }
        let claims: Vec<Claim> = lookups.iter().map(|(_, _, claim, _)| claim.clone()).collect();
        let attempt = request.attempt.as_ref().map(Attempt::from);
        let pending = group.pending(&claims, attempt, deadline).await?;
        let indexes: BTreeMap<u64, &IndexView> =
            lookups.iter().map(|item| (item.2.index, item.1)).collect();
        let mut reserved: BTreeMap<(u64, Bytes), Vec<&Bytes>> = BTreeMap::new();
        for (write, (id, index)) in
            pending.reserved.iter().flat_map(|item| indexes.iter().map(move |index| (item, index)))
        {
            if let Some(term) = term_of(index, &write.key, &write.value) {
                reserved.entry((*id, term.encode())).or_default().push(&write.key);
            }
        }
        let mut holders = Vec::new();
        for ((claim, index, own_claim, term), is_claimed) in
            lookups.into_iter().zip(pending.is_claimed)
        {
            let mut reserving =
                reserved.get(&(own_claim.index, own_claim.term.clone())).into_iter().flatten();
            let is_pending = is_claimed || reserving.any(|key| **key != own_claim.key);
            // The keys of a `strong` keyspace have one value, so the policy has no effect.
            let reader = group.reader(ConflictPolicy::Siblings, group.applied_revision());
            let keys = other_keys_with_term(group, &reader, index, (term, &own_claim)).map_err(
                |error| match error {
                    EngineError::IndexNotBuilt { .. } => AttemptError::Retryable(
                        GatewayError::IndexBuilding(index.descriptor.name.clone()),
                    ),
                    EngineError::Ended { .. } | EngineError::Dropped { .. } => {
                        AttemptError::Redirect { hint: None }
                    }
                    error => AttemptError::Rejected(from_engine_error(error)),
                },
            )?;
            let keys = keys.into_iter().chain(is_pending.then(Bytes::new));
            holders.extend(keys.map(|key| Holder { claim, key }));
            if claim as usize % STEP_CLAIMS == STEP_CLAIMS - 1 {
                tokio::task::yield_now().await;
            }
        }
        let revision = group.last_committed().0;
        Ok(wire::Holders { holders, revision })
    }
}

fn find_holders_step(new_terms: &[NewTerm<'_>], attempt: Option<Attempt>, epoch: u64) -> Step {
    let claims = new_terms.iter().map(|new_term| wire::Claim {
        index: new_term.claim.index,
        term: Some(term_to_wire(Some(new_term.term.clone()))),
        key: new_term.claim.key.clone(),
    });
    Step::Find(FindHolders { claims: claims.collect(), attempt: attempt.map(Into::into), epoch })
}

/// The other keys of a range that currently have the term of a claim.
fn other_keys_with_term(
    group: &Group,
    reader: &CommittedReader<'_>,
    index: &IndexView,
    (term, own_claim): (Term, &Claim),
) -> Result<Vec<Bytes>, EngineError> {
    let (term, end_term) = TermSpan::equal(term).stored();
    let (mut keys, key) = (Vec::new(), Bytes::new());
    let mut next = Some(IndexPlace { term, key });
    while let Some(from) = next.filter(|_| keys.len() < HOLDERS_MAX) {
        let page = group.table().index_page(&IndexRequest {
            index: own_claim.index,
            from,
            end_term: end_term.clone(),
            keys: KeyInterval::all(),
            at: None,
            entries_max: HOLDERS_MAX,
        })?;
        for IndexPlace { key, .. } in
            page.entries.into_iter().filter(|entry| entry.key != own_claim.key)
        {
            let version = reader.first_value(&key, group.table().get(&key)?)?;
            let current_term = version.and_then(|version| term_of(index, &key, &version.value));
            if current_term.is_some_and(|current_term| current_term.encode() == own_claim.term) {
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
