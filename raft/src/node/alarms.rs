//! Alarms: problems on a node that is still serving. Each is logged once, shown in the node's status while it
//! lasts, and counted by kind in the metrics.

use std::collections::BTreeMap;

use quorate_types::RangeId;
use tracing_mutex::parkinglot::Mutex;

/// The subject of an alarm. Each subject has at most one message at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AlarmSubject {
    /// This node's certificate has expired.
    CertificateExpired,
    /// This node's clock is far from its peers' clocks.
    Clock,
    /// The replicas of a range that this node leads have diverged.
    Diverged(RangeId),
    /// The local replica has stopped because its log conflicts with the leader's.
    Stopped(RangeId),
    /// The free space has reached the reserve.
    DiskFull,
    /// WAL syncs do not return.
    DiskStalled,
    /// The engine's flushes do not finish.
    FlushStalled,
    /// A range makes no progress although a majority is reachable.
    RangeStalled,
    /// The node lacks a key that secrets need.
    SecretKey,
    /// A background task keeps failing.
    TaskFailing,
}

impl AlarmSubject {
    const KINDS: [&'static str; 9] = [
        "clock",
        "replicas-differ",
        "stopped-replica",
        "disk-stalled",
        "range-stalled",
        "task-failing",
        "secret-key",
        "certificate-expired",
        "disk-full",
    ];

    fn kind(self) -> &'static str {
        match self {
            AlarmSubject::CertificateExpired => Self::KINDS[7],
            AlarmSubject::Clock => Self::KINDS[0],
            AlarmSubject::Diverged(_) => Self::KINDS[1],
            AlarmSubject::Stopped(_) => Self::KINDS[2],
            AlarmSubject::DiskFull => Self::KINDS[8],
            AlarmSubject::DiskStalled | AlarmSubject::FlushStalled => Self::KINDS[3],
            AlarmSubject::RangeStalled => Self::KINDS[4],
            AlarmSubject::SecretKey => Self::KINDS[6],
            AlarmSubject::TaskFailing => Self::KINDS[5],
        }
    }
}

/// The alarms of one node.
#[derive(Debug, Default)]
pub(crate) struct Alarms(Mutex<BTreeMap<AlarmSubject, String>>);

impl Alarms {
    /// Raises an alarm, or updates its message.
    pub(crate) fn raise(&self, subject: AlarmSubject, text: String) {
        let mut alarms = self.0.lock();
        if alarms.get(&subject) != Some(&text) {
            tracing::error!(alarm = subject.kind(), "{text}");
            alarms.insert(subject, text);
            update_gauges(&alarms);
        }
    }

    /// Raises the alarm if there is a `text`, and clears it otherwise. A raised alarm keeps its first
    /// text, so that changing details do not flood the log.
    pub(crate) fn set(&self, subject: AlarmSubject, text: Option<String>) {
        match text {
            Some(text) if !self.is_raised(subject) => self.raise(subject, text),
            Some(_) => {}
            None => self.clear(subject),
        }
    }

    /// Clears the alarm, if it is raised.
    pub(crate) fn clear(&self, subject: AlarmSubject) {
        self.retain(|other| other != subject);
    }

    /// Clears the alarms for which `keep` returns false.
    pub(crate) fn retain(&self, keep: impl Fn(AlarmSubject) -> bool) {
        let mut alarms = self.0.lock();
        let before = alarms.len();
        alarms.retain(|subject, text| {
            let keep = keep(*subject);
            if !keep {
                tracing::info!(alarm = subject.kind(), "alarm cleared: {text}");
            }
            keep
        });
        if alarms.len() != before {
            update_gauges(&alarms);
        }
    }

    /// The message of an alarm, if it is raised.
    pub(crate) fn message(&self, subject: AlarmSubject) -> Option<String> {
        self.0.lock().get(&subject).cloned()
    }

    /// Whether an alarm is raised for the subject.
    pub(crate) fn is_raised(&self, subject: AlarmSubject) -> bool {
        self.0.lock().contains_key(&subject)
    }

    /// The ranges whose replicas have stopped.
    pub(crate) fn stopped_ranges(&self) -> Vec<u64> {
        let range_of = |subject: &AlarmSubject| match subject {
            AlarmSubject::Stopped(range) => Some(range.0),
            _ => None,
        };
        self.0.lock().keys().filter_map(range_of).collect()
    }

    /// The distinct kinds of the raised alarms.
    pub(crate) fn kinds(&self) -> Vec<String> {
        let mut kinds: Vec<&str> = self.0.lock().keys().map(|subject| subject.kind()).collect();
        kinds.dedup();
        kinds.into_iter().map(str::to_owned).collect()
    }

    /// The messages of all raised alarms, joined. Empty if there are none.
    pub(crate) fn text(&self) -> String {
        let alarms = self.0.lock();
        let texts: Vec<&str> = alarms.values().map(String::as_str).collect();
        texts.join("; ")
    }
}

fn update_gauges(alarms: &BTreeMap<AlarmSubject, String>) {
    for kind in AlarmSubject::KINDS {
        let count = alarms.keys().filter(|subject| subject.kind() == kind);
        metrics::gauge!("quorate_alarms", "kind" => kind).set(count.count() as f64);
    }
}
