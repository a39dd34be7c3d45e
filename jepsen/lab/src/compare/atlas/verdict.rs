//! The checks of the atlas: service, `explain` and readiness against each node's obligations, and
//! Quorate against the other stores.

use quorate_jepsen::liveness::Obligation;

use super::results::{Atlas, Measurement, Stream, Tally};
use crate::compare::probe::StalenessGuarantee;
use crate::compare::table::time;
use crate::compare::target::Claim;
use crate::results::Outcome;

/// A smaller difference between two gaps can be due to the interval between calls.
const GAP_DIFFERENCE_MIN_MS: u64 = 500;

pub(super) fn check_staleness(guarantee: StalenessGuarantee, stream: &Stream) -> Option<String> {
    let bound_ms = match guarantee {
        StalenessGuarantee::None => return None,
        StalenessGuarantee::Fresh => 0,
        StalenessGuarantee::Bounded { age_ms } => age_ms,
    };
    let age_ms = stream.staleness_ms.filter(|age_ms| *age_ms > bound_ms)?;
    Some(format!("missed a write that was acknowledged {age_ms} ms earlier"))
}

pub(super) fn check_service(obligation: Obligation, stream: &Stream) -> Option<String> {
    let calls = stream.after_grace;
    match obligation {
        Obligation::Serve if !calls.is_served() => {
            Some(format!("must be served, but {calls} calls were ({})", stream.error_list()))
        }
        Obligation::Refuse if calls.ok > 0 => {
            Some(format!("must be refused, but {calls} calls were served"))
        }
        _ => None,
    }
}

/// What `explain` must predict: what the node actually did or, if that varied, what it had to do.
pub(super) fn explain_obligation(obligation: Obligation, calls: Tally) -> Obligation {
    match calls.ok {
        0 => Obligation::Refuse,
        ok if ok == calls.total => Obligation::Serve,
        _ => obligation,
    }
}

/// What the two readiness probes must report, given the node's obligation to write to each range.
pub(super) fn readiness_obligations(
    writes: &[Obligation],
    is_disk_stalled: bool,
) -> [Obligation; 2] {
    if is_disk_stalled {
        [Obligation::Refuse; 2]
    } else if writes.contains(&Obligation::Refuse) {
        [Obligation::Optional, Obligation::Refuse]
    } else if writes.contains(&Obligation::Optional) {
        [Obligation::Optional; 2]
    } else {
        [Obligation::Serve; 2]
    }
}

/// Compares a node's claims about its availability with what it must claim.
pub(super) fn check_claims<'a>(
    obligation: Obligation,
    claims: impl Iterator<Item = &'a Claim>,
) -> Option<String> {
    let claims: Vec<&Claim> = claims.collect();
    let tally: Tally = claims.iter().map(|claim| claim.is_ok()).collect();
    match obligation {
        Obligation::Serve if !tally.is_served() => {
            let reason = claims.iter().find_map(|claim| claim.as_ref().err())?;
            Some(format!("reported available in only {tally} checks ({reason})"))
        }
        Obligation::Refuse if tally.ok > 0 && !tally.is_refused() => {
            Some(format!("wrongly reported available in {tally} checks"))
        }
        _ => None,
    }
}

/// The streams of `other` that can replace `stream`: at the same node, and linearizable if that is.
fn rivals<'a>(stream: &Stream, other: &'a Measurement) -> Vec<&'a Stream> {
    let is_rival = |it: &&Stream| {
        it.operation == stream.operation
            && it.role == stream.role
            && (it.is_linearizable || !stream.is_linearizable)
    };
    other.streams.iter().filter(is_rival).collect()
}

/// Describes the linearizable streams, or the other ones, that `one` served and `other` could not replace.
pub(super) fn advantage(
    one: &Measurement,
    other: &Measurement,
    is_linearizable: bool,
) -> Option<String> {
    let served = one
        .streams
        .iter()
        .filter(|it| it.is_linearizable == is_linearizable && it.after_grace.is_served());
    let ahead = served.filter(|stream| {
        let rivals = rivals(stream, other);
        !rivals.is_empty() && !rivals.iter().any(|it| it.after_grace.is_served())
    });
    let streams = Vec::from_iter(ahead.map(Stream::name)).join(", ");
    (!streams.is_empty()).then(|| {
        format!("{}: {} serves, and {} does not: {streams}", one.cell, one.store, other.store)
    })
}

/// Describes the stream in which `one` resumed service soonest compared with `other`, if it did in any.
pub(super) fn shorter_gap(one: &Measurement, other: &Measurement) -> Option<String> {
    let served = one.streams.iter().filter(|it| it.after_grace.is_served());
    let gaps = served.filter_map(|stream| {
        let rivals = rivals(stream, other).into_iter().filter(|it| it.after_grace.is_served());
        let gap_ms = rivals.map(|it| it.gap_ms).min()?;
        (gap_ms > stream.gap_ms + GAP_DIFFERENCE_MIN_MS).then_some((stream, gap_ms))
    });
    let (stream, gap_ms) = gaps.max_by_key(|(stream, gap_ms)| gap_ms - stream.gap_ms)?;
    let [shorter, longer] = [stream.gap_ms, gap_ms].map(|ms| time(ms as f64));
    Some(format!(
        "{}: {} has a gap of {shorter}, and {} of {longer}: {}",
        one.cell,
        one.store,
        other.store,
        stream.name()
    ))
}

impl Atlas {
    /// Each measurement of Quorate, with each of another store in the same cell.
    pub(super) fn pairs(&self) -> impl Iterator<Item = (&Measurement, &Measurement)> {
        let all = &self.measurements;
        let pairs = all.iter().flat_map(move |own| all.iter().map(move |other| (own, other)));
        pairs.filter(|(own, other)| {
            own.cell == other.cell
                && own.has_obligations
                && !other.has_obligations
                && !other.streams.is_empty()
        })
    }

    /// The cells in which another store serves linearizable requests at a node where Quorate does not.
    pub(super) fn losses(&self) -> Vec<String> {
        self.pairs().filter_map(|(own, other)| advantage(other, own, true)).collect()
    }

    /// The opposite of [`Atlas::losses`].
    pub(super) fn wins(&self) -> Vec<String> {
        self.pairs().filter_map(|(own, other)| advantage(own, other, true)).collect()
    }

    /// Where another store does better without failing the run: at a weaker level, or with a shorter gap.
    pub(super) fn shortfalls(&self) -> Vec<String> {
        self.pairs()
            .flat_map(|(own, other)| [advantage(other, own, false), shorter_gap(other, own)])
            .flatten()
            .collect()
    }

    fn problems(&self, list: fn(&Measurement) -> &[String]) -> Vec<String> {
        let lines = self.measurements.iter().flat_map(|it| {
            list(it).iter().map(move |problem| format!("{} on {}: {problem}", it.cell, it.store))
        });
        lines.collect()
    }

    pub(super) fn violations(&self) -> Vec<String> {
        self.problems(|it| &it.violations)
    }

    pub(super) fn inconclusive_reasons(&self) -> Vec<String> {
        [self.inconclusive.clone(), self.problems(|it| &it.inconclusive)].concat()
    }

    /// Broken if a check failed or Quorate lost a cell; otherwise open if a cell was not measured.
    pub fn outcome(&self) -> Outcome {
        if !self.violations().is_empty() || !self.losses().is_empty() {
            Outcome::Broken
        } else if self.inconclusive_reasons().is_empty() {
            Outcome::Held
        } else {
            Outcome::Open
        }
    }
}
