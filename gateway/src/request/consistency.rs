//! Converts a request's consistency field to the rungs that are tried, and levels back to protobuf for
//! receipts.
//!
//! Levels that the keyspace's mode forbids, or that this version does not implement, are rejected here,
//! before routing. A level is never changed silently. `read` and `scan` enforce the levels.

use std::time::Duration;

use quorate_proto::v1;
use quorate_types::limits::LADDER_RUNGS_MAX;
use quorate_types::{
    Ack, Copies, Ladder, Level, Mode, Operation, ReadLevel, Refusal, WriteLevel, default_level,
    served,
};
use tokio::time::Instant;

use crate::request::errors::GatewayError;

/// One rung of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadRung {
    /// The consistency level.
    pub level: ReadLevel,
    /// Maximum time to try this rung; for `None`, see `rung_deadline`.
    pub budget: Option<Duration>,
}

/// The rungs of a read. The usual case has one, and allocates nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReadPlan {
    first: ReadRung,
    rest: Vec<ReadRung>,
}

impl ReadPlan {
    /// The rungs, the preferred one first.
    pub fn rungs(&self) -> impl Iterator<Item = ReadRung> + '_ {
        std::iter::once(self.first).chain(self.rest.iter().copied())
    }

    /// Whether some rung needs a session token.
    fn needs_token(&self) -> bool {
        self.rungs().any(|rung| rung.level == ReadLevel::Session)
    }

    /// How many rungs there are.
    pub fn len(&self) -> usize {
        1 + self.rest.len()
    }
}

/// The deadline of a rung: the end of its budget or the request's deadline, whichever is earlier. A rung
/// without a budget leaves half of the remaining time to the rungs after it, if there are any.
pub(crate) fn rung_deadline(
    rung: ReadRung,
    is_last: bool,
    now: Instant,
    deadline: Instant,
) -> Instant {
    match rung.budget {
        Some(budget) => deadline.min(now + budget),
        None if is_last => deadline,
        None => now + deadline.saturating_duration_since(now) / 2,
    }
}

/// The rungs of a read (`operation` is `Read` or `Snapshot`) in a keyspace.
///
/// # Errors
///
/// A rung is not a valid level, is not served by the mode, or lacks the session token that it needs.
pub(crate) fn read_plan(
    keyspace: &str,
    mode: Mode,
    operation: Operation,
    consistency: Option<&v1::Consistency>,
) -> Result<ReadPlan, GatewayError> {
    let rungs = consistency.map_or(&[][..], |consistency| &consistency.rungs);
    let checker = LevelCheck { keyspace, mode, operation };
    let plan = match rungs {
        [] => ReadPlan { first: checker.read_rung(0, &v1::Rung::default())?, rest: Vec::new() },
        [first, rest @ ..] => {
            check_rung_count(rungs.len())?;
            let rest =
                rest.iter().enumerate().map(|(index, rung)| checker.read_rung(index + 1, rung));
            ReadPlan { first: checker.read_rung(0, first)?, rest: rest.collect::<Result<_, _>>()? }
        }
    };
    let token = consistency.is_some_and(|consistency| !consistency.session_token.is_empty());
    if plan.needs_token() && !token {
        let problem = "level session requires the token from an earlier response; \
                       to start a session, send a single zero byte as the token";
        return Err(GatewayError::field("consistency.session_token", problem));
    }
    Ok(plan)
}

/// One eventual rung of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventualRung {
    /// How many nodes must store the write.
    pub copies: Copies,
    /// Whether only primaries count.
    pub strict: bool,
    /// When a node's copy counts: in memory or on disk.
    pub ack: Ack,
    /// Maximum time to try this rung; `None`: the remaining time.
    pub budget: Option<Duration>,
}

impl EventualRung {
    /// The rung's protobuf form, for a receipt.
    pub fn to_wire(self) -> v1::Rung {
        to_wire(Level::Eventual { copies: self.copies, strict: self.strict, ack: self.ack })
    }
}

/// Which store takes a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WritePlan {
    /// The range's log, with the sum of the rungs' budgets; `None`: only the request's deadline applies. Such
    /// rungs are all `linearizable`, so they form one attempt.
    Strong(Option<Duration>),
    /// The eventual store, or a ladder over both stores.
    Eventual(EventualPlan),
}

/// The rungs of a write that the eventual store identifies by a dot, so that it is the same write on every
/// rung.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventualPlan {
    /// The budgets of the linearizable rungs, which are tried first; `None`: the remaining time.
    pub strong: Vec<Option<Duration>>,
    /// The eventual rungs, the preferred one first.
    pub rungs: Vec<EventualRung>,
}

impl EventualPlan {
    /// The protobuf form of the rung at index `index`, for a receipt.
    pub(crate) fn rung_to_wire(&self, index: usize) -> Option<v1::Rung> {
        match index.checked_sub(self.strong.len()) {
            None => Some(write_rung_to_wire()),
            Some(index) => self.rungs.get(index).map(|rung| rung.to_wire()),
        }
    }
}

/// Checks the levels of a write.
///
/// # Errors
///
/// As [`read_plan`].
pub(crate) fn write_plan(
    keyspace: &str,
    mode: Mode,
    operation: Operation,
    consistency: Option<&v1::Consistency>,
) -> Result<WritePlan, GatewayError> {
    let rungs = consistency.map_or(&[][..], |consistency| &consistency.rungs);
    let checker = LevelCheck { keyspace, mode, operation };
    check_rung_count(rungs.len())?;
    let default_rungs = [v1::Rung::default()];
    let rungs = if rungs.is_empty() { &default_rungs } else { rungs };
    let (mut strong, mut eventual) = (Vec::new(), Vec::new());
    for (index, rung) in rungs.iter().enumerate() {
        match checker.check(index, rung)? {
            Level::Eventual { copies, strict, ack } => {
                eventual.push(EventualRung { copies, strict, ack, budget: budget_of(rung) })
            }
            Level::Linearizable | Level::Bounded(_) | Level::Session | Level::Stale => {
                if !eventual.is_empty() {
                    let problem = "a linearizable rung must not follow an eventual rung, \
                                   which is weaker and would be tried first";
                    return Err(invalid_level(index, problem));
                }
                strong.push(budget_of(rung));
            }
        }
    }
    if eventual.is_empty() {
        let sum = strong.into_iter().sum::<Option<Duration>>();
        return Ok(WritePlan::Strong(sum));
    }
    if strong.contains(&None) {
        let problem = "a rung without a budget leaves no time for the rungs after it; \
                       set one, as in linearizable@200ms > eventual:one";
        return Err(GatewayError::field("consistency.rungs", problem));
    }
    Ok(WritePlan::Eventual(EventualPlan { strong, rungs: eventual }))
}

/// Whether a request with these rungs, or with none, belongs to the eventual store alone.
pub fn is_eventual(mode: Mode, consistency: Option<&v1::Consistency>) -> bool {
    let rungs = consistency.map_or(&[][..], |consistency| &consistency.rungs);
    let eventual = |rung: &v1::Rung| {
        let mode_dependent = [v1::Level::Unspecified as i32, v1::Level::Session as i32];
        rung.level == v1::Level::Eventual as i32
            || mode_dependent.contains(&rung.level) && mode == Mode::Eventual
    };
    if rungs.is_empty() {
        return mode == Mode::Eventual;
    }
    rungs.iter().all(eventual)
}

/// Checks the levels of a write that only the log can serve, and returns the sum of their budgets; `None`:
/// only the request's deadline applies.
///
/// # Errors
///
/// As [`read_plan`].
pub(crate) fn write_budget(
    keyspace: &str,
    mode: Mode,
    operation: Operation,
    consistency: Option<&v1::Consistency>,
) -> Result<Option<Duration>, GatewayError> {
    match write_plan(keyspace, mode, operation, consistency)? {
        WritePlan::Strong(budget) => Ok(budget),
        WritePlan::Eventual(plan) if !plan.strong.is_empty() => Err(GatewayError::NotImplemented {
            what: "a ladder of linearizable and eventual levels for several keys".to_owned(),
            alternative: "use one level, such as linearizable or eventual:quorum, or write each key separately",
        }),
        WritePlan::Eventual(_) => Err(GatewayError::unsupported_in_eventual_store(
            format!("this kind of {operation} at an eventual level"),
            mode,
        )),
    }
}

/// The context in which a request's levels are validated.
struct LevelCheck<'a> {
    keyspace: &'a str,
    mode: Mode,
    operation: Operation,
}

impl LevelCheck<'_> {
    fn read_rung(&self, index: usize, rung: &v1::Rung) -> Result<ReadRung, GatewayError> {
        let level = self.check(index, rung)?.read().map_err(|error| invalid_level(index, error))?;
        Ok(ReadRung { level, budget: budget_of(rung) })
    }

    /// The level of a rung, if the mode and this version serve it.
    fn check(&self, index: usize, rung: &v1::Rung) -> Result<Level, GatewayError> {
        let level = match level_of(index, rung)? {
            Some(level) => level,
            None => default_level(self.mode, self.operation),
        };
        served(self.mode, self.operation, &level).map_err(|refusal| match refusal {
            Refusal::Kind(error) => invalid_level(index, error),
            Refusal::Operation { .. } | Refusal::Level { .. } => {
                GatewayError::not_served(self.keyspace, refusal)
            }
        })?;
        Ok(level)
    }
}

fn invalid_level(index: usize, error: impl std::fmt::Display) -> GatewayError {
    GatewayError::field(format!("consistency.rungs[{index}].level"), error.to_string())
}

fn check_rung_count(rungs: usize) -> Result<(), GatewayError> {
    if rungs <= LADDER_RUNGS_MAX {
        return Ok(());
    }
    let problem = format!("{rungs} rungs exceed the limit of {LADDER_RUNGS_MAX}");
    Err(GatewayError::field("consistency.rungs", problem))
}

fn budget_of(rung: &v1::Rung) -> Option<Duration> {
    (rung.budget_ms > 0).then(|| Duration::from_millis(u64::from(rung.budget_ms)))
}

/// The level of a rung; `None` if it is unspecified or invalid.
pub fn explicit_level(rung: &v1::Rung) -> Option<Level> {
    level_of(0, rung).ok().flatten()
}

/// Converts a ladder to protobuf rungs.
pub fn ladder_to_wire(ladder: &Ladder) -> Vec<v1::Rung> {
    let rung = |rung: &quorate_types::Rung| v1::Rung {
        budget_ms: rung
            .budget
            .map_or(0, |budget| u32::try_from(budget.as_millis()).unwrap_or(u32::MAX).max(1)),
        ..to_wire(rung.level)
    };
    ladder.rungs().iter().map(rung).collect()
}

/// The level of a rung; `None`: the keyspace's default.
fn level_of(index: usize, rung: &v1::Rung) -> Result<Option<Level>, GatewayError> {
    let invalid = |field: &str, problem: String| {
        Err(GatewayError::field(format!("consistency.rungs[{index}].{field}"), problem))
    };
    let Ok(level) = v1::Level::try_from(rung.level) else {
        let problem =
            format!("{} is not a valid level; expected 0 to 5, as in quorate.v1.Level", rung.level);
        return invalid("level", problem);
    };
    Ok(Some(match level {
        v1::Level::Unspecified => return Ok(None),
        v1::Level::Linearizable => Level::Linearizable,
        v1::Level::Session => Level::Session,
        v1::Level::Stale => Level::Stale,
        v1::Level::Bounded if rung.staleness_max_ms == 0 => {
            return invalid(
                "staleness_max_ms",
                "level bounded requires a maximum staleness above 0".to_owned(),
            );
        }
        v1::Level::Bounded => {
            Level::Bounded(Duration::from_millis(u64::from(rung.staleness_max_ms)))
        }
        v1::Level::Eventual => match copies_of(rung) {
            Ok(copies) => Level::Eventual { copies, strict: rung.strict, ack: ack_of(rung) },
            Err(problem) => return invalid("copies", problem),
        },
    }))
}

fn copies_of(rung: &v1::Rung) -> Result<Copies, String> {
    Ok(match v1::Copies::try_from(rung.copies) {
        Ok(v1::Copies::One) => Copies::One,
        Ok(v1::Copies::Unspecified | v1::Copies::Quorum) => Copies::Quorum,
        Ok(v1::Copies::Local) => Copies::Local,
        Ok(v1::Copies::LocalQuorum) => Copies::LocalQuorum,
        Ok(v1::Copies::All) => Copies::All,
        Ok(v1::Copies::Count) => match u8::try_from(rung.copies_count) {
            Ok(count) if count > 0 => Copies::Count(count),
            Ok(_) | Err(_) => {
                return Err(format!("copies_count {} is not between 1 and 255", rung.copies_count));
            }
        },
        Err(_) => {
            return Err(format!("{} is not a valid value of quorate.v1.Copies", rung.copies));
        }
    })
}

fn ack_of(rung: &v1::Rung) -> Ack {
    if rung.ack == v1::Ack::Memory as i32 { Ack::Memory } else { Ack::Disk }
}

/// The protobuf form of a read level, for a receipt.
pub(crate) fn read_rung_to_wire(level: ReadLevel) -> v1::Rung {
    to_wire(Level::from(level))
}

/// The protobuf form of the level of writes to the log, for a receipt.
pub(crate) fn write_rung_to_wire() -> v1::Rung {
    to_wire(Level::from(WriteLevel::Linearizable))
}

/// Converts a level to protobuf.
pub fn to_wire(level: Level) -> v1::Rung {
    let mut rung = v1::Rung::default();
    let wire = match level {
        Level::Linearizable => v1::Level::Linearizable,
        Level::Session => v1::Level::Session,
        Level::Stale => v1::Level::Stale,
        Level::Bounded(age) => {
            rung.staleness_max_ms = u32::try_from(age.as_millis()).unwrap_or(u32::MAX);
            v1::Level::Bounded
        }
        Level::Eventual { copies, strict, ack } => {
            (rung.copies, rung.copies_count) = copies_to_wire(copies);
            rung.strict = strict;
            rung.ack = match ack {
                Ack::Disk => v1::Ack::Disk as i32,
                Ack::Memory => v1::Ack::Memory as i32,
            };
            v1::Level::Eventual
        }
    };
    rung.level = wire as i32;
    rung
}

fn copies_to_wire(copies: Copies) -> (i32, u32) {
    match copies {
        Copies::One => (v1::Copies::One as i32, 0),
        Copies::Quorum => (v1::Copies::Quorum as i32, 0),
        Copies::Local => (v1::Copies::Local as i32, 0),
        Copies::LocalQuorum => (v1::Copies::LocalQuorum as i32, 0),
        Copies::All => (v1::Copies::All as i32, 0),
        Copies::Count(count) => (v1::Copies::Count as i32, u32::from(count)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use quorate_types::{Effect, Reason};
    use tonic::Code;

    fn consistency(levels: &[&str]) -> v1::Consistency {
        let rung = |text: &&str| {
            let (level, budget) = text.split_once('@').unwrap_or((text, "0ms"));
            let budget = budget.trim_end_matches("ms").parse().unwrap();
            v1::Rung { budget_ms: budget, ..to_wire(level.parse().unwrap()) }
        };
        v1::Consistency {
            fence: false,
            rungs: levels.iter().map(rung).collect(),
            session_token: vec![0].into(),
            ..v1::Consistency::default()
        }
    }

    fn read(mode: Mode, operation: Operation, levels: &[&str]) -> Result<ReadPlan, GatewayError> {
        read_plan("shop", mode, operation, Some(&consistency(levels)))
    }

    #[test]
    fn unspecified_level_uses_the_default() {
        let plan = read_plan("shop", Mode::Mixed, Operation::Read, None).unwrap();
        assert_eq!(plan.len(), 1);
        assert_eq!(plan.first, ReadRung { level: ReadLevel::Linearizable, budget: None });
    }

    #[test]
    fn levels_round_trip_through_protobuf() {
        for text in ["linearizable", "bounded:5s", "session", "stale", "eventual:3,strict,memory"] {
            let level: Level = text.parse().unwrap();
            assert_eq!(level_of(0, &to_wire(level)).unwrap(), Some(level), "{text}");
        }
    }

    #[test]
    fn mode_rejects_unsupported_levels() {
        let refused = |mode, operation, levels: &[&str]| {
            let error = read(mode, operation, levels).unwrap_err();
            assert_eq!(error.effect(), Effect::None);
            (error.code(), error.reason().unwrap())
        };
        let not_served = (Code::FailedPrecondition, Reason::LevelNotServed);
        assert_eq!(refused(Mode::Strong, Operation::Read, &["eventual:one"]), not_served);
        assert_eq!(refused(Mode::Eventual, Operation::Read, &["linearizable"]), not_served);
        assert_eq!(refused(Mode::Eventual, Operation::Snapshot, &["stale"]), not_served);
        assert_eq!(refused(Mode::Mixed, Operation::Snapshot, &["eventual:one"]), not_served);
    }

    #[test]
    fn linearizable_rungs_must_precede_eventual_rungs() {
        let plan = |levels: &[&str]| {
            write_plan("shop", Mode::Mixed, Operation::Write, Some(&consistency(levels)))
        };
        for levels in [["eventual:one@5ms", "linearizable"], ["linearizable", "eventual:one"]] {
            let error = plan(&levels).unwrap_err();
            assert_eq!(error.code(), Code::InvalidArgument, "{error}");
        }
        let both = ["linearizable@200ms", "linearizable@5ms", "eventual:one"];
        let Ok(WritePlan::Eventual(ladder)) = plan(&both) else {
            panic!("the ladder was rejected")
        };
        assert_eq!((ladder.strong.len(), ladder.rungs.len()), (2, 1));
        let level_at = |index| ladder.rung_to_wire(index).map(|rung| rung.level);
        assert_eq!(level_at(1), Some(v1::Level::Linearizable as i32));
        assert_eq!(level_at(2), Some(v1::Level::Eventual as i32));
        assert_eq!(level_at(3), None);
        let strong = plan(&["linearizable@2ms", "linearizable@3ms"]);
        let sum = Duration::from_millis(5);
        assert_eq!(strong.unwrap(), WritePlan::Strong(Some(sum)));
    }

    #[test]
    fn eventual_levels_use_the_eventual_store() {
        assert!(read(Mode::Mixed, Operation::Read, &["linearizable", "eventual:one"]).is_ok());
        assert!(read(Mode::Eventual, Operation::Read, &["eventual:quorum"]).is_ok());
        let ladder = consistency(&["eventual:all,strict", "eventual:one,memory"]);
        let plan = write_plan("shop", Mode::Mixed, Operation::Write, Some(&ladder)).unwrap();
        let WritePlan::Eventual(EventualPlan { rungs, .. }) = plan else { panic!("{plan:?}") };
        assert_eq!((rungs[0].copies, rungs[0].strict), (Copies::All, true));
        assert_eq!((rungs[1].copies, rungs[1].ack), (Copies::One, Ack::Memory));
        let plan = write_plan("shop", Mode::Eventual, Operation::Write, None).unwrap();
        assert!(
            matches!(plan, WritePlan::Eventual(plan) if plan.rungs[0].copies == Copies::Quorum)
        );
    }

    #[test]
    fn rung_without_budget_leaves_time_for_later_rungs() {
        let rung = ReadRung { level: ReadLevel::Stale, budget: None };
        let (now, second) = (Instant::now(), Duration::from_secs(1));
        assert_eq!(rung_deadline(rung, false, now, now + second), now + second / 2);
        assert_eq!(rung_deadline(rung, true, now, now + second), now + second);
    }

    #[test]
    fn writes_take_no_read_levels_and_sum_their_budgets() {
        let write = |levels: &[&str]| {
            write_budget("shop", Mode::Mixed, Operation::Write, Some(&consistency(levels)))
        };
        let error = write(&["stale"]).unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument);
        assert!(error.to_string().contains("consistency.rungs[0].level"));
        let mut two = consistency(&["linearizable", "linearizable"]);
        two.rungs[0].budget_ms = 100;
        let budget = |c: &v1::Consistency| {
            write_budget("shop", Mode::Mixed, Operation::Write, Some(c)).unwrap()
        };
        assert_eq!(budget(&two), None);
        two.rungs[1].budget_ms = 50;
        assert_eq!(budget(&two), Some(Duration::from_millis(150)));
        two.rungs[1].set_level(v1::Level::Eventual);
        let error = write_budget("shop", Mode::Mixed, Operation::Write, Some(&two)).unwrap_err();
        let message = error.to_string();
        assert!(
            message.starts_with("a ladder") && message.contains("eventual:quorum"),
            "{message}"
        );
    }

    #[test]
    fn a_session_needs_its_token() {
        let without =
            v1::Consistency { session_token: bytes::Bytes::new(), ..consistency(&["session"]) };
        let error = read_plan("shop", Mode::Mixed, Operation::Read, Some(&without)).unwrap_err();
        assert!(error.to_string().starts_with("consistency.session_token"));
        assert!(read(Mode::Mixed, Operation::Read, &["session"]).is_ok());
    }

    #[test]
    fn invalid_level_and_rung_count_are_rejected() {
        let invalid_level_request = v1::Consistency {
            rungs: vec![v1::Rung { level: 77, ..v1::Rung::default() }],
            ..v1::Consistency::default()
        };
        let error = read_plan("shop", Mode::Mixed, Operation::Read, Some(&invalid_level_request))
            .unwrap_err();
        assert!(error.to_string().contains("77"));
        let many = consistency(&["stale"; LADDER_RUNGS_MAX + 1]);
        assert!(read_plan("shop", Mode::Mixed, Operation::Read, Some(&many)).is_err());
    }
}
