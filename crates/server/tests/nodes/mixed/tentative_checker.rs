//! Checks tentative watches. Each write is reported as tentative at most once per stream, and never after
//! its commit. Each write visible in the log appears in one committed event, and none stays unresolved.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_proto::v1;
use quorate_proto::v1::watch_event::State;

/// Event counts across all watchers.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    pub tentative: Arc<AtomicU64>,
    /// Dots in committed events that the watcher had already received as tentative.
    pub committed: Arc<AtomicU64>,
    /// Dots reported as settled, without a committed event.
    pub settled: Arc<AtomicU64>,
}

/// The dots that one watcher has received.
#[derive(Debug, Default)]
pub struct TentativeChecker {
    /// Dots received as tentative, and as committed, in the current stream.
    tentative: BTreeSet<String>,
    committed: BTreeSet<String>,
    /// Dots in committed events, across all streams.
    pub all_committed: BTreeSet<String>,
    /// Number of dots that are tentative and not yet committed in this stream.
    pub pending: Arc<AtomicU64>,
    counts: Counts,
}

fn add(counter: &AtomicU64, more: usize) {
    counter.fetch_add(more as u64, Ordering::Relaxed);
}

impl TentativeChecker {
    pub fn new(counts: &Counts) -> TentativeChecker {
        TentativeChecker { counts: counts.clone(), ..TentativeChecker::default() }
    }

    /// Resets the state for a new stream.
    pub fn start_stream(&mut self) {
        (self.tentative, self.committed) = Default::default();
        self.pending.store(0, Ordering::Relaxed);
    }

    /// Checks a message, removes its tentative events, and returns the violations.
    pub fn check_message(&mut self, message: &mut v1::WatchResponse) -> Vec<String> {
        let mut violations = Vec::new();
        let mut committed = Vec::new();
        for event in std::mem::take(&mut message.events) {
            if event.state() == State::Tentative {
                self.check_tentative(&event, &mut violations);
                continue;
            }
            for dot in &event.dots {
                if !self.all_committed.insert(dot.clone()) {
                    violations.push(format!("{dot} is committed twice"));
                }
                add(&self.counts.committed, usize::from(self.tentative.contains(dot)));
                if !self.committed.insert(dot.clone()) {
                    violations.push(format!("{dot} is committed after it was settled"));
                }
            }
            committed.push(event);
        }
        for dot in &message.settled {
            if !self.tentative.contains(dot) {
                violations.push(format!("{dot} is settled but was never tentative"));
            }
            if !self.committed.insert(dot.clone()) {
                violations.push(format!("{dot} is settled twice"));
            }
        }
        add(&self.counts.settled, message.settled.len());
        let pending = self.tentative.difference(&self.committed).count();
        self.pending.store(pending as u64, Ordering::Relaxed);
        message.events = committed;
        violations
    }

    fn check_tentative(&mut self, event: &v1::WatchEvent, violations: &mut Vec<String>) {
        let entry = event.entry.as_ref();
        if event.dots.is_empty() || entry.is_none_or(|entry| entry.revision != 0) {
            violations.push(format!("a tentative event is {event:?}"));
        }
        for dot in &event.dots {
            if !self.tentative.insert(dot.clone()) {
                violations.push(format!("{dot} is tentative twice"));
            }
            if self.committed.contains(dot) {
                violations.push(format!("{dot} is tentative after it was committed"));
            }
        }
        add(&self.counts.tentative, event.dots.len());
    }
}
