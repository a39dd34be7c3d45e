//! What a node complains of although it serves: told once in its log, shown in its status for as
//! long as it holds, and counted by kind in its metrics.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_types::RangeId;

/// What an alarm is about. Each has one text at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    /// This node's clock is far from others'.
    Clock,
    /// Replicas of a range that is led here differ.
    Differs(RangeId),
    /// The replica here has stopped, since its log cannot be right.
    Stopped(RangeId),
    /// WAL syncs do not return.
    DiskStalled,
    /// A range makes no progress although a majority is reachable.
    RangeStalled,
    /// A background task keeps failing.
    TaskFailing,
}

impl Subject {
    const KINDS: [&'static str; 6] = [
        "clock",
        "replicas-differ",
        "stopped-replica",
        "disk-stalled",
        "range-stalled",
        "task-failing",
    ];

    fn kind(self) -> &'static str {
        match self {
            Subject::Clock => Self::KINDS[0],
            Subject::Differs(_) => Self::KINDS[1],
            Subject::Stopped(_) => Self::KINDS[2],
            Subject::DiskStalled => Self::KINDS[3],
            Subject::RangeStalled => Self::KINDS[4],
            Subject::TaskFailing => Self::KINDS[5],
        }
    }
}

/// The alarms of one node.
#[derive(Debug, Default)]
pub(crate) struct Alarms(Mutex<BTreeMap<Subject, String>>);

impl Alarms {
    /// Raises an alarm, or changes what it says.
    pub(crate) fn raise(&self, subject: Subject, text: String) {
        let mut alarms = self.0.lock();
        if alarms.get(&subject) != Some(&text) {
            tracing::error!(alarm = subject.kind(), "{text}");
            alarms.insert(subject, text);
            gauge(&alarms);
        }
    }

    /// Raises the alarm if there is a `text`, and clears it otherwise. A raised alarm keeps its first
    /// text, so that changing details do not flood the log.
    pub(crate) fn set(&self, subject: Subject, text: Option<String>) {
        match text {
            Some(text) if !self.is_raised(subject) => self.raise(subject, text),
            Some(_) => {}
            None => self.clear(subject),
        }
    }

    /// Ends an alarm, if there is one.
    pub(crate) fn clear(&self, subject: Subject) {
        self.retain(|other| other != subject);
    }

    /// Ends those that are not to stay.
    pub(crate) fn retain(&self, stays: impl Fn(Subject) -> bool) {
        let mut alarms = self.0.lock();
        let before = alarms.len();
        alarms.retain(|subject, text| {
            let stays = stays(*subject);
            if !stays {
                tracing::info!(alarm = subject.kind(), "no more: {text}");
            }
            stays
        });
        if alarms.len() != before {
            gauge(&alarms);
        }
    }

    /// Whether there is one about a subject.
    pub(crate) fn is_raised(&self, subject: Subject) -> bool {
        self.0.lock().contains_key(&subject)
    }

    /// The kinds of those that are raised, each once.
    pub(crate) fn kinds(&self) -> Vec<String> {
        let mut kinds: Vec<&str> = self.0.lock().keys().map(|subject| subject.kind()).collect();
        kinds.dedup();
        kinds.into_iter().map(str::to_owned).collect()
    }

    /// All that are raised, as one text; empty: none.
    pub(crate) fn text(&self) -> String {
        let alarms = self.0.lock();
        let texts: Vec<&str> = alarms.values().map(String::as_str).collect();
        texts.join("; ")
    }
}

fn gauge(alarms: &BTreeMap<Subject, String>) {
    for kind in Subject::KINDS {
        let count = alarms.keys().filter(|subject| subject.kind() == kind);
        metrics::gauge!("quorate_alarms", "kind" => kind).set(count.count() as f64);
    }
}
