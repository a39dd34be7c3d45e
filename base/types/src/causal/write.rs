//! Plans a client write: the contexts and payloads of its deltas, and the limits that apply. Only the
//! coordinator enforces limits; joins have none.
//!
//! The log plans writes too (`log_write`), so a change to which values a plan replaces or adds, or to the
//! default limits, needs a new cluster version.
//!
//! Not here: assigning dots, storing and replicating (the coordinator does that).

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use thiserror::Error;

use super::context::CONTEXT_MAX_BYTES;
use super::encoding::Writer;
use super::expiry::{Lifetime, inherited_lifetime, windows};
use super::part::{MAP_DEPTH_MAX, Origin, Part};
use super::part_index::{LivePart, PartIndex};
use super::record::{KeyState, LIVE_OVERHEAD_BYTES, Value};
use super::{Actor, Delta, Dot, Dots};
use crate::expiry_clock::ExpiryClock;
use crate::ids::Author;
use crate::limits::KEY_VALUES_MAX_BYTES;
use crate::options::ConflictPolicy;
use crate::planted::{Bug, is_planted};
use crate::time::Timestamp;

/// Maximum number of live dots that are excluded from a context so that it can list everything else that was
/// seen. Above this, a write of a part lists only the dots that it replaces.
const CONTEXT_HOLES_MAX: usize = 64;
/// Maximum number of deltas per write that carry the full context. The others list only the dots that they
/// replace.
pub(super) const FULL_CONTEXTS_MAX: usize = 64;
/// Most deltas of one write, deletes of fields included.
const DELTAS_MAX: usize = 65_536;

/// Limits on new writes to one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Most concurrent values of a key, or of a register in a map.
    pub siblings_max: usize,
    /// Most elements of a set, and live parts of a map.
    pub parts_max: usize,
    /// Most bytes of all live values of a key, and of the deltas of one write.
    pub values_max_bytes: usize,
    /// Longest element of a set, and longest name of a field.
    pub element_max_bytes: usize,
    /// Longest context that a delta carries.
    pub context_max_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            siblings_max: 64,
            parts_max: 10_000,
            values_max_bytes: KEY_VALUES_MAX_BYTES,
            element_max_bytes: 4096,
            context_max_bytes: CONTEXT_MAX_BYTES,
        }
    }
}

/// A change that a client requests for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Update {
    /// Replaces the seen values. In a field: a register with siblings.
    Put(Bytes),
    /// In a field only: sets a last-write-wins register.
    PutLatest(Bytes),
    /// Removes the seen values of the key or field.
    Delete,
    /// Adds this amount to a counter.
    Increment(i64),
    /// Adds elements to a set.
    Add(Vec<Bytes>),
    /// Removes the seen additions of these elements from a set.
    Remove(Vec<Bytes>),
    /// Updates fields of a map independently.
    Fields(Vec<(Bytes, Update)>),
    /// Deltas whose dots a link has assigned. They are stored as they are, and cannot be planned.
    Assigned(Vec<Delta>),
}

impl Update {
    /// The total size of its values, elements and field names, in bytes.
    pub fn value_bytes(&self) -> usize {
        match self {
            Self::Put(value) | Self::PutLatest(value) => value.len(),
            Self::Delete | Self::Increment(_) => 0,
            Self::Assigned(deltas) => deltas.iter().flat_map(|it| &it.value).map(Bytes::len).sum(),
            Self::Add(elements) | Self::Remove(elements) => elements.iter().map(Bytes::len).sum(),
            Self::Fields(fields) => {
                fields.iter().map(|(name, update)| name.len() + update.value_bytes()).sum()
            }
        }
    }

    /// Whether the update is idempotent, apart from an extra sibling, provided that no other write changes
    /// the key in between. False for increments.
    pub fn is_repeatable(&self) -> bool {
        match self {
            Self::Increment(_) => false,
            Self::Assigned(_) => true,
            Self::Fields(fields) => fields.iter().all(|(_, update)| update.is_repeatable()),
            Self::Put(_) | Self::PutLatest(_) | Self::Delete | Self::Add(_) | Self::Remove(_) => {
                true
            }
        }
    }

    /// Whether it removes a key, a field or an element.
    pub fn removes(&self) -> bool {
        match self {
            Self::Delete | Self::Remove(_) => true,
            Self::Fields(fields) => fields.iter().any(|(_, update)| update.removes()),
            Self::Put(_)
            | Self::PutLatest(_)
            | Self::Increment(_)
            | Self::Add(_)
            | Self::Assigned(_) => false,
        }
    }

    /// The operation's name in error messages.
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Put(_) => "put",
            Self::PutLatest(_) => "put latest",
            Self::Delete => "delete",
            Self::Increment(_) => "increment",
            Self::Add(_) => "set add",
            Self::Remove(_) => "set remove",
            Self::Fields(_) => "map update",
            Self::Assigned(_) => "a linked value",
        }
    }
}

/// The causal context of a write.
#[derive(Clone, Copy, Debug)]
pub enum WriteContext<'a> {
    /// The client sent no context: the write replaces the values that its coordinator sees.
    Coordinator,
    /// The client's context, which may be empty.
    Client(&'a Dots),
}

/// The context, actor and time of a write.
#[derive(Clone, Copy, Debug)]
pub struct WriteSource<'a> {
    /// The dots that the write replaces.
    pub seen: WriteContext<'a>,
    /// The actor whose dots the deltas get.
    pub actor: Actor,
    /// An increment folds only the amounts of `actor` whose counters are above this one.
    pub fold_floor: u64,
    /// The coordinator's time, which decides whether a counter has expired.
    pub now: Timestamp,
    /// How far `now` is ahead of the wall clock; see [`ExpiryClock`].
    pub lead: Duration,
}

/// A planned delta, which has no dot or timestamp yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedDelta {
    /// The dots that it replaces.
    pub context: Dots,
    /// Its payload; none for a delete.
    pub value: Option<Bytes>,
    /// Whether it folds acknowledged amounts into one. If so, it must be synced before it is replicated,
    /// whatever `ack` the client requested.
    pub folds: bool,
    /// For an increment of an existing counter: overrides the timestamp and expiry of the write.
    pub inherited: Option<Lifetime>,
    /// See [`Delta::basis`].
    pub basis: Option<Box<KeyState>>,
}

impl PlannedDelta {
    /// Builds the delta, with an unknown author. A delete has no expiry.
    pub fn delta(self, dot: Dot, timestamp: Timestamp, expiry: Option<Timestamp>) -> Delta {
        let Lifetime { timestamp, expiry } =
            self.inherited.unwrap_or(Lifetime { timestamp, expiry });
        Delta {
            dot,
            context: self.context,
            expiry: expiry.filter(|_| self.value.is_some()),
            value: self.value,
            timestamp,
            author: Author::NONE,
            attempt: None,
            basis: self.basis,
        }
    }
}

/// Why a write is refused. Nothing was stored.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages describe the fields")]
pub enum WriteError {
    /// The update does not match the keyspace's conflict policy.
    #[error("{update} is not supported on {holder} with conflict policy {policy}")]
    PolicyMismatch {
        /// The requested operation.
        update: &'static str,
        /// Its target: a key or a field.
        holder: &'static str,
        /// The keyspace's policy.
        policy: ConflictPolicy,
    },
    /// The update has no elements or fields.
    #[error("{0} is empty")]
    Empty(&'static str),
    /// A field appears twice; its updates would not see each other.
    #[error("duplicate field in map update")]
    DuplicateField,
    /// Too many siblings: read them, and write with the context of that read.
    #[error(
        "the key would have {found} concurrent values, and the limit is {max}: \
         read the key, merge them, and write with the context of that read"
    )]
    Siblings {
        /// The number of siblings after the write.
        found: usize,
        max: usize,
    },
    /// A key's lease covers its only linearizable value, so two such values cannot be siblings.
    #[error(
        "the key has a value that the context does not cover, and one of the two has a lease: \
         read the key, and write with the context of that read"
    )]
    LeasedSibling,
    /// A set or map would have too many parts.
    #[error("the key would have {found} parts, and the limit is {max}")]
    Parts {
        /// The number of parts after the write.
        found: usize,
        max: usize,
    },
    /// The values of the key would be too large together.
    #[error(
        "the values of the key would take at least {found} bytes, and the limit is {max}: \
         replace its siblings, or remove elements or fields"
    )]
    KeyBytes { found: usize, max: usize },
    /// One write changes too many elements and fields.
    #[error("one update can change at most {DELTAS_MAX} elements and fields")]
    TooManyChanges,
    /// An element, or the name of a field, is too long.
    #[error("an element or field name is {found} bytes long, and the limit is {max}")]
    ElementBytes {
        /// The length in bytes.
        found: usize,
        max: usize,
    },
    /// Maps are nested too deeply.
    #[error("maps are nested deeper than {MAP_DEPTH_MAX}")]
    Depth,
    /// A counter would overflow 64 bits.
    #[error("the counter would be {0}, which overflows 64 bits")]
    Overflow(i128),
    /// The context is too large, because the range's clock has too many gaps.
    #[error(
        "the context would be {found} bytes long, and the limit is {max}: write without a context, \
         or wait until repair has closed the gaps"
    )]
    ContextBytes { found: usize, max: usize },
}

/// State shared by the deltas of one write.
struct Plan<'a> {
    policy: ConflictPolicy,
    limits: &'a Limits,
    view: &'a KeyState,
    /// Empty unless the key is typed.
    parts: PartIndex<'a>,
    source: WriteSource<'a>,
    /// The dots that a write of parts can replace. A client's context is limited to the dots that the
    /// coordinator knows, because it cannot tell which parts the others belong to.
    replaceable: Cow<'a, Dots>,
    /// How many of the planned deltas have a value.
    added: usize,
    /// The size of the planned deltas, with their contexts.
    planned_bytes: usize,
    planned: Vec<PlannedDelta>,
}

/// Plans the deltas of a write, in the order in which they get their dots. They must be stored atomically.
///
/// `view` is the key's state at the coordinator. Between reading `view` and storing the deltas, the same
/// actor must not plan another write of the key: two writes that fold the same amount would count it twice.
///
/// # Errors
///
/// [`WriteError`] with the exceeded limit, or the update that does not match the keyspace.
pub fn plan(
    policy: ConflictPolicy,
    limits: &Limits,
    view: &KeyState,
    source: WriteSource<'_>,
    update: &Update,
) -> Result<Vec<PlannedDelta>, WriteError> {
    let parts = policy.is_typed().then(|| PartIndex::from_state(view));
    let replaceable = match source.seen {
        WriteContext::Client(seen) if policy.is_typed() => {
            Cow::Owned(view.context().intersection(seen))
        }
        WriteContext::Client(_) | WriteContext::Coordinator => Cow::Borrowed(view.context()),
    };
    let mut plan = Plan {
        policy,
        limits,
        view,
        parts: parts.unwrap_or_default(),
        source,
        replaceable,
        added: 0,
        planned_bytes: 0,
        planned: Vec::new(),
    };
    plan.key(update)?;
    plan.check_sizes()?;
    Ok(plan.planned)
}

/// The live values of a typed key that `deltas` leave in place and that a log with the dots `known` lacks.
/// They are returned as deltas that must be applied before `deltas`.
///
/// The contexts of `deltas` include the dots that those values replaced. A log that applied only `deltas`
/// would drop the replaced values, and show nothing in their place until it received the newer ones. A client's
/// context may lack those dots, so the first delta lists them too: a folded amount would otherwise count twice.
pub fn missing_concurrent_deltas(
    policy: ConflictPolicy,
    view: &KeyState,
    known: &Dots,
    deltas: &[Delta],
) -> Vec<Delta> {
    let actors: BTreeSet<Actor> = deltas.iter().map(|delta| delta.dot.actor).collect();
    let may_be_in_context = |actor: Actor| match policy {
        ConflictPolicy::Siblings | ConflictPolicy::LastWriteWins => false,
        // An increment's context holds dots of its own actor.
        ConflictPolicy::Counter => actors.contains(&actor),
        ConflictPolicy::Set | ConflictPolicy::Map => true,
    };
    if deltas.iter().all(|delta| delta.context.is_empty()) {
        return Vec::new();
    }
    let replaced = union_all(deltas.iter().map(|delta| &delta.context));
    let missing = view.live().filter(|(dot, _)| {
        dot.actor != Actor::LOG
            && may_be_in_context(dot.actor)
            && !known.contains(*dot)
            && !replaced.contains(*dot)
    });
    let mut dead = Dots::new();
    for (actor, counters) in view.context().actors().filter(|(actor, _)| may_be_in_context(*actor))
    {
        dead.insert_all(actor, counters);
    }
    let mut dead = dead.without(&view.live().map(|(dot, _)| *dot).collect());
    let deltas = missing.map(|(dot, value)| Delta {
        dot: *dot,
        context: std::mem::take(&mut dead),
        value: Some(value.payload.clone()),
        timestamp: value.timestamp,
        expiry: value.expiry,
        author: value.author,
        attempt: value.attempt,
        basis: None,
    });
    deltas.collect()
}

impl Plan<'_> {
    /// Plans an update of the whole key.
    fn key(&mut self, update: &Update) -> Result<(), WriteError> {
        match (self.policy, update) {
            (_, Update::Delete) => self.push(self.whole_key_context(), None),
            (ConflictPolicy::Siblings | ConflictPolicy::LastWriteWins, Update::Put(value)) => {
                let context = self.whole_key_context();
                let left = self.view.live().filter(|(dot, _)| !context.contains(*dot));
                self.check_siblings(left.count() + 1)?;
                self.push(context, Some(value.clone()))
            }
            (ConflictPolicy::Counter, Update::Increment(_))
            | (ConflictPolicy::Set, Update::Add(_) | Update::Remove(_))
            | (ConflictPolicy::Map, Update::Fields(_)) => self.typed(&[], update),
            (
                ConflictPolicy::Siblings
                | ConflictPolicy::LastWriteWins
                | ConflictPolicy::Counter
                | ConflictPolicy::Set
                | ConflictPolicy::Map,
                Update::Put(_)
                | Update::PutLatest(_)
                | Update::Increment(_)
                | Update::Add(_)
                | Update::Remove(_)
                | Update::Fields(_)
                | Update::Assigned(_),
            ) => Err(WriteError::PolicyMismatch {
                update: update.as_str(),
                holder: "a key",
                policy: self.policy,
            }),
        }
    }

    /// Plans an update of the field at `path`, or of the whole typed key if `path` is empty.
    fn typed(&mut self, path: &[Bytes], update: &Update) -> Result<(), WriteError> {
        match update {
            Update::Put(value) => self.register(path, Part::Register(value.clone())),
            Update::PutLatest(value) => self.register(path, Part::Latest(value.clone())),
            Update::Delete => self.push(self.context_for_parts(self.parts.under(path)), None),
            Update::Increment(amount) => self.increment(path, *amount),
            Update::Add(elements) => self.add(path, elements),
            Update::Remove(elements) => self.remove(path, elements),
            Update::Fields(fields) => self.fields(path, fields),
            Update::Assigned(_) => Err(WriteError::PolicyMismatch {
                update: update.as_str(),
                holder: "a field",
                policy: self.policy,
            }),
        }
    }

    fn fields(&mut self, path: &[Bytes], fields: &[(Bytes, Update)]) -> Result<(), WriteError> {
        if fields.is_empty() {
            return Err(WriteError::Empty("map update"));
        }
        if path.len() == MAP_DEPTH_MAX {
            return Err(WriteError::Depth);
        }
        let names: BTreeSet<&Bytes> = fields.iter().map(|(name, _)| name).collect();
        if names.len() < fields.len() {
            return Err(WriteError::DuplicateField);
        }
        for (name, update) in fields {
            self.check_element(name)?;
            let mut inner = path.to_vec();
            inner.push(name.clone());
            self.typed(&inner, update)?;
        }
        Ok(())
    }

    /// A register replaces the values that were seen there, of either kind of register.
    fn register(&mut self, path: &[Bytes], part: Part) -> Result<(), WriteError> {
        let is_value =
            |part: &&LivePart<'_>| matches!(part.leaf, Part::Register(_) | Part::Latest(_));
        let values = self.parts.at(path).iter().filter(is_value);
        let context = self.context_for_parts(values.clone());
        let left = values.filter(|part| !context.contains(part.dot));
        self.check_siblings(left.count() + 1)?;
        self.push_part(context, path, part)
    }

    fn add(&mut self, path: &[Bytes], elements: &[Bytes]) -> Result<(), WriteError> {
        let elements: BTreeSet<&Bytes> = elements.iter().collect();
        if elements.is_empty() {
            return Err(WriteError::Empty("set add"));
        }
        for element in elements {
            self.check_element(element)?;
            let added = Part::Element(element.clone());
            let context = self.context_for_parts(self.parts.equal_to(path, &added));
            self.push_part(context, path, added)?;
        }
        Ok(())
    }

    fn remove(&mut self, path: &[Bytes], elements: &[Bytes]) -> Result<(), WriteError> {
        let elements: BTreeSet<&Bytes> = elements.iter().collect();
        if elements.is_empty() {
            return Err(WriteError::Empty("set remove"));
        }
        let removed = self.parts.at(path).iter().filter(
            |part| matches!(&part.leaf, Part::Element(element) if elements.contains(element)),
        );
        self.push(self.context_for_parts(removed), None)
    }

    /// An increment folds the actor's own amounts, so a counter has one dot per actor. It does not replace
    /// other actors' amounts, which would be counted again when those actors fold them. Its context also
    /// omits their earlier sums, although these are known to be replaced: a replica may receive this
    /// increment before the sums that replaced them, and would lose those amounts until then.
    ///
    /// The new amount inherits the counter's expiry, and replaces all amounts that have expired.
    fn increment(&mut self, path: &[Bytes], amount: i64) -> Result<(), WriteError> {
        let WriteSource { actor, fold_floor, now, lead, .. } = self.source;
        let now = ExpiryClock { now, lead };
        let amounts = self.parts.at(path).iter().filter_map(|part| {
            let Part::Amount(amount) = part.leaf else {
                return None;
            };
            Some((part.value, (part.dot, i128::from(amount))))
        });
        let (values, amounts): (Vec<&Value>, Vec<(Dot, i128)>) = amounts.unzip();
        let (open, ended): (Vec<_>, Vec<_>) =
            windows(&values).into_iter().partition(|item| item.is_open(now));
        let visible = open.iter().flat_map(|window| &window.members);
        let total = i128::from(amount) + visible.map(|at| amounts[*at].1).sum::<i128>();
        if i64::try_from(total).is_err() {
            return Err(WriteError::Overflow(total));
        }
        let current = open.last().into_iter().flat_map(|window| &window.members);
        let own = current.filter(|at| {
            let (dot, _) = amounts[**at];
            dot.actor == actor
                && dot.counter > fold_floor
                && Origin::split_payload(&values[**at].payload).0.is_none()
        });
        let sum = i128::from(amount) + own.clone().map(|at| amounts[*at].1).sum::<i128>();
        let folded = to_dots(own.map(|at| amounts[*at].0));
        let (mut context, amount) = match i64::try_from(sum) {
            // Include the dots folded earlier, so that a late copy of an old sum is recognized.
            Ok(sum) if !folded.is_empty() => {
                let mine = self.view.context().for_actor(actor);
                (self.exclude_other_live(&mine, folded), sum)
            }
            Ok(_) | Err(_) => (Dots::new(), amount),
        };
        let folds = !context.is_empty();
        let expired = ended.iter().flat_map(|window| &window.members);
        context.union(&to_dots(expired.map(|at| amounts[*at].0)));
        let inherited = inherited_lifetime(&values, &open, now);
        self.push_part(context, path, Part::Amount(amount))?;
        if let Some(planned) = self.planned.last_mut() {
            (planned.folds, planned.inherited) = (folds, inherited);
        }
        Ok(())
    }

    /// The dots that a write of the whole key replaces.
    fn whole_key_context(&self) -> Dots {
        match self.source.seen {
            WriteContext::Coordinator => self.view.context().clone(),
            WriteContext::Client(seen) => seen.clone(),
        }
    }

    /// The dots that a write of some parts replaces: all seen dots except the live dots of other parts.
    fn context_for_parts<'p>(&self, mine: impl IntoIterator<Item = &'p LivePart<'p>>) -> Dots {
        let mine = mine.into_iter().map(|part| part.dot);
        let mine = to_dots(mine.filter(|dot| self.replaceable.contains(*dot)));
        self.exclude_other_live(&self.replaceable, mine)
    }

    /// Removes from `seen` all live dots except `mine`, which must be live.
    fn exclude_other_live(&self, seen: &Dots, mine: Dots) -> Dots {
        let others = (self.view.live().len() as u64).saturating_sub(mine.len());
        if others > CONTEXT_HOLES_MAX as u64 || self.planned.len() >= FULL_CONTEXTS_MAX {
            return mine;
        }
        let live = self.view.live().map(|(dot, _)| *dot);
        let others: Dots = live.filter(|dot| !mine.contains(*dot)).collect();
        // This drops closed incarnations: only their live dots still matter.
        let mut context = seen.without(&others);
        context.union(&mine);
        context
    }

    /// Adds a delta. Checks the size of the write as it grows, because each delta repeats the names
    /// of its fields: a small request can expand to gigabytes.
    fn push(&mut self, context: Dots, value: Option<Bytes>) -> Result<(), WriteError> {
        if self.planned.len() == DELTAS_MAX {
            return Err(WriteError::TooManyChanges);
        }
        let mut encoded = Writer::default();
        context.encode(&mut encoded);
        let (found, max) = (encoded.finish_vec().len(), self.limits.context_max_bytes);
        if found > max {
            return Err(WriteError::ContextBytes { found, max });
        }
        self.added += usize::from(value.is_some());
        self.planned_bytes += found + value.as_ref().map_or(0, stored_bytes);
        let (found, max) = (self.planned_bytes, self.limits.values_max_bytes);
        if found > max {
            return Err(WriteError::KeyBytes { found, max });
        }
        self.planned.push(PlannedDelta {
            context,
            value,
            folds: false,
            inherited: None,
            basis: None,
        });
        Ok(())
    }

    fn push_part(&mut self, context: Dots, path: &[Bytes], part: Part) -> Result<(), WriteError> {
        let part =
            path.iter().rev().fold(part, |part, name| Part::Field(name.clone(), Box::new(part)));
        self.push(context, Some(part.encode()))
    }

    fn check_siblings(&self, found: usize) -> Result<(), WriteError> {
        match self.limits.siblings_max {
            max if found > max => Err(WriteError::Siblings { found, max }),
            _ => Ok(()),
        }
    }

    fn check_element(&self, element: &Bytes) -> Result<(), WriteError> {
        match (element.len(), self.limits.element_max_bytes) {
            (found, max) if found > max => Err(WriteError::ElementBytes { found, max }),
            (_, _) => Ok(()),
        }
    }

    /// Checks the key's size after the write. A key that already exceeds a limit accepts any write that does
    /// not make it larger.
    fn check_sizes(&self) -> Result<(), WriteError> {
        let replaced = union_all(self.planned.iter().map(|planned| &planned.context));
        let parts = self.parts.under(&[]);
        let left = parts.iter().filter(|part| !replaced.contains(part.dot));
        let (found, max) = (self.added + left.count(), self.limits.parts_max);
        if found > parts.len() && found > max {
            return Err(WriteError::Parts { found, max });
        }
        let added = self.planned.iter().filter_map(|item| item.value.as_ref());
        let (mut before, mut found) = (0, added.map(stored_bytes).sum::<usize>());
        for (dot, value) in self.view.live() {
            before += stored_bytes(&value.payload);
            if !replaced.contains(*dot) {
                found += stored_bytes(&value.payload);
            }
        }
        let max = self.limits.values_max_bytes;
        if found > before && found > max && !is_planted(Bug::AbsorbWholeKeys) {
            return Err(WriteError::KeyBytes { found, max });
        }
        Ok(())
    }
}

/// The size that a value counts towards [`Limits::values_max_bytes`].
pub(super) fn stored_bytes(payload: &Bytes) -> usize {
    payload.len() + LIVE_OVERHEAD_BYTES
}

/// Sorts the dots first, so that each insertion appends.
fn to_dots(dots: impl Iterator<Item = Dot>) -> Dots {
    let mut dots: Vec<Dot> = dots.collect();
    dots.sort_unstable();
    dots.into_iter().collect()
}

pub(super) fn union_all<'a>(contexts: impl Iterator<Item = &'a Dots>) -> Dots {
    let mut all = Dots::new();
    for context in contexts {
        all.union(context);
    }
    all
}
