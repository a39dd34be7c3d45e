//! Plans the deltas of a new write from its coordinator's view of the key. Pure code.
//!
//! Not here: the rules of each conflict policy (`quorate_types::causal`), and storing the deltas (`local`).

use std::time::Duration;

use bytes::Bytes;
use quorate_types::ExpiryClock;
use quorate_types::causal::{
    Context, Dots, KeyState, Limits, PlannedDelta, Update, WriteContext, WriteSource,
    narrow_contexts, plan,
};

use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::replica::Issuer;
use crate::request::{Removal, WriteRequest};
use crate::retries::{later_values, unordered_values};
use quorate_types::{ConflictPolicy, Timestamp, causal};

/// Largest key whose whole state is the basis of an update.
const SMALL_KEY_MAX_BYTES: usize = 4 << 10;

/// Largest basis of an update of several copies. Such a write has already read the key from other nodes.
const BASIS_MAX_BYTES: usize = 64 << 10;

/// What the deltas of a write depend on.
pub(super) struct PlanInput<'a> {
    pub(super) request: &'a WriteRequest,
    pub(super) placement: &'a RangePlacement,
    /// The coordinator's view of the key.
    pub(super) view: &'a KeyState,
    /// The key's committed state, if [`later_values`] needs it. Otherwise empty.
    pub(super) committed: &'a KeyState,
    /// Without a context, the write keeps the values that were written after this time.
    pub(super) cutoff: Option<Timestamp>,
    pub(super) issuer: Issuer,
    /// The lead of timestamps over the wall clock.
    pub(super) lead: Duration,
    pub(super) required_copies: u8,
}

/// The deltas of a write, before they get their dots.
pub(super) struct WritePlan {
    pub(super) deltas: Vec<PlannedDelta>,
    /// Whether they keep values that may follow an earlier attempt of the write.
    pub(super) keeps_later_values: bool,
    /// What a delete removes.
    pub(super) removal: Option<Removal>,
    /// Whether the log may need other values of the view before it can apply them.
    pub(super) needs_prerequisites: bool,
}

/// Plans a write. `read_committed` returns the key's committed state; only an update of a large key calls it.
pub(super) fn plan_write(
    input: &PlanInput<'_>,
    read_committed: impl FnOnce() -> Result<KeyState, EventualError>,
) -> Result<WritePlan, EventualError> {
    let PlanInput { request, placement, view, .. } = *input;
    let later = later_values(request, input.cutoff, view, input.committed);
    check_effect(input, &later)?;
    let mut deltas = plan_deltas(input, &later)?;
    let is_self_contained = make_self_contained(input, &mut deltas, read_committed)?;
    let clock = ExpiryClock { now: request.timestamp, lead: input.lead };
    let mut hidden = Dots::new();
    if request.stores_tombstone() {
        deltas.iter_mut().for_each(|delta| delta.value = Some(Bytes::new()));
        let older = view.live().filter(|(_, value)| value.timestamp < request.timestamp);
        hidden = older.map(|(dot, _)| *dot).filter(|dot| !later.contains(*dot)).collect();
    }
    let is_removed =
        |dot| hidden.contains(dot) || deltas.iter().any(|delta| delta.context.contains(dot));
    let removal = (request.update == Update::Delete)
        .then(|| Removal::classify(placement.policy, view, is_removed, clock));
    let may_reach_log = !request.strong.is_empty()
        || request.rungs.iter().any(|rung| placement.overlaps_log(rung.copies));
    Ok(WritePlan {
        deltas,
        keeps_later_values: !later.is_empty(),
        removal,
        needs_prerequisites: may_reach_log && placement.policy.is_typed() && !is_self_contained,
    })
}

/// The plan of a write that has already taken effect: one delta that only carries a state of the key which reflects it.
pub(super) fn repeat_state(state: &KeyState) -> WritePlan {
    let basis = Some(Box::new(state.clone()));
    let delta =
        PlannedDelta { context: Dots::new(), value: None, folds: false, inherited: None, basis };
    WritePlan {
        deltas: vec![delta],
        keeps_later_values: false,
        removal: None,
        needs_prerequisites: false,
    }
}

/// Fails if a retry would have no effect because it keeps a value that may precede it. A sibling is an effect.
fn check_effect(input: &PlanInput<'_>, later: &Dots) -> Result<(), EventualError> {
    let unordered = unordered_values(input.request, input.view, later);
    if unordered.is_empty() {
        return Ok(());
    }
    let has_one_winner =
        matches!(input.placement.policy, ConflictPolicy::LastWriteWins | ConflictPolicy::Map);
    let is_defeated = |delta: &PlannedDelta| {
        (delta.value.is_none() || has_one_winner)
            && !delta.context.intersection(&unordered).is_empty()
    };
    if plan_deltas(input, &Dots::new())?.iter().any(is_defeated) {
        return Err(EventualError::RetryUnknown);
    }
    Ok(())
}

/// Plans the deltas of a write. Without a causal context, it keeps the values in `later`.
fn plan_deltas(input: &PlanInput<'_>, later: &Dots) -> Result<Vec<PlannedDelta>, EventualError> {
    let PlanInput { request, placement, view, .. } = *input;
    let Issuer { actor, last, fold_floor } = input.issuer;
    let (mut session, with_copies);
    let replaced = &request.session.replaced;
    let seen = match &request.seen {
        None if replaced.is_empty() && later.is_empty() => WriteContext::Coordinator,
        None => {
            Context::refuse_unwritten(replaced, actor, last)?;
            session = view.context_without(later);
            session.union(replaced);
            WriteContext::Client(&session)
        }
        Some(seen) => {
            Context::refuse_unwritten(seen, actor, last)?;
            with_copies = causal::with_copies(seen, view.live());
            WriteContext::Client(&with_copies)
        }
    };
    let source = WriteSource { seen, actor, fold_floor, now: request.timestamp, lead: input.lead };
    // No read returns these values, so the client cannot merge them to get below the limit.
    let now = ExpiryClock { now: request.timestamp, lead: input.lead };
    let hidden = view.hidden_values(placement.policy, |_, value| !value.is_visible(now));
    let mut limits = Limits::default();
    limits.siblings_max += hidden.len() as usize;
    Ok(plan(placement.policy, &limits, view, source, &request.update)?)
}

/// Narrows the contexts of a set or map update, and adds its basis. Returns whether the log can then apply it
/// without prerequisites.
fn make_self_contained(
    input: &PlanInput<'_>,
    planned: &mut [PlannedDelta],
    read_committed: impl FnOnce() -> Result<KeyState, EventualError>,
) -> Result<bool, EventualError> {
    let (update, view) = (&input.request.update, input.view);
    let has_parts = matches!(update, Update::Add(_) | Update::Remove(_) | Update::Fields(_));
    if !(has_parts && narrow_contexts(planned, view)) {
        return Ok(false);
    }
    let basis = if matches!(update, Update::Add(_)) {
        // A reader cannot tell an older addition of an element from the new one.
        None
    } else if view.live_bytes() <= SMALL_KEY_MAX_BYTES {
        Some(view.clone())
    } else if input.required_copies > 1 {
        Some(view.beyond(&read_committed()?)).filter(|it| it.live_bytes() <= BASIS_MAX_BYTES)
    } else {
        None
    };
    let is_self_contained = basis.is_some() || planned.iter().all(|it| !it.folds);
    if let Some(first) = planned.first_mut() {
        first.basis = basis.map(Box::new);
    }
    Ok(is_self_contained)
}
