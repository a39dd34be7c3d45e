//! The true state that justifies each alarm, and each line that a node logs as an error.

use std::fmt::{Debug, Write};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_cluster::placement::all_ranges;
use tracing::dispatcher::{self, DefaultGuard, Dispatch};
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, span};

use super::conditions::Condition;
use super::reasons::{Evidence, has};
use crate::violation::ViolationKind;
use crate::world::World;

/// An alarm about progress is raised after up to 15 s without any.
const ALARM_DELAY: Duration = Duration::from_secs(15);

/// These alarms, like the errors that are no alarm, show a fault of the node itself.
const DATA_ALARMS: [&str; 2] = ["replicas-differ", "stopped-replica"];

/// The errors that Quorate's crates have logged in one thread since the last check. Alarms are logged as errors.
#[derive(Clone, Default)]
pub(crate) struct ErrorLog(Arc<Mutex<Vec<String>>>);

/// Fills an [`ErrorLog`], and passes all events on to the subscriber that it replaces. Nodes use no spans.
struct Collector(ErrorLog, Dispatch);

impl ErrorLog {
    /// Collects this thread's errors until the guard is dropped.
    pub(crate) fn collect(&self) -> DefaultGuard {
        let outer = dispatcher::get_default(Dispatch::clone);
        dispatcher::set_default(&Dispatch::new(Collector(self.clone(), outer)))
    }
}

fn is_error(metadata: &Metadata<'_>) -> bool {
    *metadata.level() == Level::ERROR && metadata.target().starts_with("quorate")
}

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && (is_error(metadata) || self.1.enabled(metadata))
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        // tracing combines this with the hint of the replaced subscriber.
        Some(LevelFilter::ERROR)
    }

    fn event(&self, event: &Event<'_>) {
        if is_error(event.metadata()) {
            let mut line = String::new();
            event.record(&mut |field: &Field, value: &dyn Debug| {
                _ = write!(line, "{field}={value:?} ")
            });
            self.0.0.lock().push(line);
        }
        if self.1.enabled(event.metadata()) {
            self.1.event(event);
        }
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

/// The table. The first row whose text a line contains decides. A line that it does not list is never justified.
fn justifies(evidence: &Evidence, line: &str) -> bool {
    let has_corrupt_disk = has!(evidence, Condition::DiskCorrupt(_));
    let has_wrong_disk = has_corrupt_disk || has!(evidence, Condition::Impostor);
    let is_slow_sync = |it: &_| matches!(it, Condition::Delay(from, to, 1_000..) if from == to);
    let has_slow_sync = evidence.conditions.iter().any(is_slow_sync);
    let table = [
        ("alarm=\"clock\"", evidence.has_read_wrong_clock()),
        ("alarm=\"disk-full\"", has!(evidence, Condition::DiskFull(_))),
        ("no flush has finished", has!(evidence, Condition::SlowFlush(_)) || has_slow_sync),
        ("alarm=\"disk-stalled\"", has_slow_sync),
        ("alarm=\"range-stalled\"", evidence.is_disrupted()),
        ("alarm=\"task-failing\"", evidence.is_disrupted()),
        ("alarm=\"replicas-differ\"", has_corrupt_disk),
        ("alarm=\"stopped-replica\"", has_corrupt_disk),
        ("alarm=", false),
        ("neither votes nor serves", has_wrong_disk),
        ("is barred from the cluster", has_wrong_disk),
        ("keeps its outdated data", has_wrong_disk),
        ("this disk is an old copy", has_wrong_disk),
        ("catalog of another cluster", has!(evidence, Condition::Impostor)),
        ("failed to join the cluster", has!(evidence, Condition::Impostor)),
        ("redb rejected", has!(evidence, Condition::DiskFailed(_))),
        ("failed", has!(evidence, Condition::DiskFailed(_))),
    ];
    table.into_iter().find(|(text, _)| line.contains(text)).is_some_and(|(_, holds)| holds)
}

impl World {
    /// Reports the alarms and errors that nodes have logged without a cause. A line does not name its node.
    pub(super) fn check_logs(&self) {
        let lines = std::mem::take(&mut *self.causes.log.0.lock());
        for line in lines {
            let elapsed = if line.contains("alarm=") { ALARM_DELAY } else { Duration::ZERO };
            let evidence = self.evidence(None, &all_ranges(&self.newest_catalog()), elapsed);
            self.trace.line(|| format!("a node logs an error: {line}"));
            if !justifies(&evidence, &line) {
                let is_about_data =
                    DATA_ALARMS.iter().any(|it| line.contains(it)) || !line.contains("alarm=");
                let kind =
                    if is_about_data { ViolationKind::Safety } else { ViolationKind::Diagnosis };
                self.report_once(
                    kind,
                    "unjustified error log",
                    elapsed,
                    format_args!("{line}({evidence})"),
                );
            }
        }
    }
}
