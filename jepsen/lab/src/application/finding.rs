//! The kinds of anomalies that an application can meet, and their remedies.

use std::fmt;
use std::str::FromStr;

use super::call::Api;
use super::history::Key;
use super::probes::Probe;

/// A kind of anomaly. The most specific explanations of a failure come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FindingKind {
    /// A write took effect after another client had taken its sender's lock.
    UnfencedWrite,
    /// A write that followed a read replaced a value which that read had not returned.
    LostUpdate,
    /// A key had siblings, and no write replaced them.
    UnmergedSiblings,
    /// A read missed an acknowledged write of the same client.
    MissedOwnWrite,
    /// A read missed an acknowledged write of another client.
    StaleRead,
    /// A client never learned whether its write took effect.
    UnknownOutcome,
    /// A request could not be served at its level.
    Refused,
}

impl FindingKind {
    /// All kinds.
    pub const ALL: [Self; 7] = [
        Self::UnfencedWrite,
        Self::LostUpdate,
        Self::UnmergedSiblings,
        Self::MissedOwnWrite,
        Self::StaleRead,
        Self::UnknownOutcome,
        Self::Refused,
    ];

    /// Its name on the command line and in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::UnfencedWrite => "unfenced-write",
            Self::LostUpdate => "lost-update",
            Self::UnmergedSiblings => "unmerged-siblings",
            Self::MissedOwnWrite => "missed-own-write",
            Self::StaleRead => "stale-read",
            Self::UnknownOutcome => "unknown-outcome",
            Self::Refused => "refused",
        }
    }

    pub(super) const fn description(self) -> &'static str {
        match self {
            Self::UnfencedWrite => "A write took effect after another client had taken the lock.",
            Self::LostUpdate => {
                "A client read a key, and then overwrote a value that it had not seen."
            }
            Self::UnmergedSiblings => {
                "Concurrent writes left several values, and no write merged them."
            }
            Self::MissedOwnWrite => "A client did not see its own acknowledged write.",
            Self::StaleRead => "A read missed a write that had been acknowledged before it began.",
            Self::UnknownOutcome => "A client never learned whether its write took effect.",
            Self::Refused => "A request could not be served at its level, and no retry succeeded.",
        }
    }

    /// What a program can do about it without changing to another API.
    pub(super) const fn remedy(self, api: Api) -> &'static str {
        match api {
            Api::Grpc => self.grpc_remedy(),
            Api::Http => self.http_remedy(),
            Api::Etcd => self.etcd_remedy(),
        }
    }

    const fn etcd_remedy(self) -> &'static str {
        match self {
            Self::UnfencedWrite => {
                "Write in a transaction that compares the `create_revision` of the lock's key, as `Mutex.IsOwner` does. \
                 Treat a failed comparison as a lost lock."
            }
            Self::LostUpdate | Self::UnmergedSiblings => {
                "Write in a transaction that compares the key's `mod_revision` with that of the read, and start over if \
                 it fails."
            }
            Self::MissedOwnWrite | Self::StaleRead => {
                "If a decision depends on the value, do not make the read `serializable`."
            }
            Self::UnknownOutcome => {
                "Repeat a write only if it is idempotent. Otherwise put an ID of your own in the same transaction, and \
                 compare that its key does not exist yet."
            }
            Self::Refused => {
                "Retry until your deadline. If old data will do, make reads `serializable`."
            }
        }
    }

    const fn http_remedy(self) -> &'static str {
        match self {
            Self::UnfencedWrite => {
                "Read the key under the lock, and send its `ETag` as `If-Match`. Treat the status 412 as a lost lock."
            }
            Self::LostUpdate => {
                "Read at `linearizable`, send the `ETag` as `If-Match`, and start over on the status 412."
            }
            Self::UnmergedSiblings => {
                "Read all values with `format=json`, and write their merge with the `Quorate-Context` header. Or write \
                 with `If-Match`."
            }
            Self::MissedOwnWrite => {
                "Send each response's `Quorate-Session` header with the next request, starting with `new`. Or use \
                 `linearizable` for the write and the read."
            }
            Self::UnknownOutcome => {
                "Repeat a write only if it is idempotent, or with the same `If-Match`. After the status 412, read the key \
                 to learn whether the first attempt took effect."
            }
            Self::StaleRead => {
                "If a decision depends on the value, use `level=linearizable` for the write and the read."
            }
            Self::Refused => self.grpc_remedy(),
        }
    }

    const fn grpc_remedy(self) -> &'static str {
        match self {
            Self::UnfencedWrite => {
                "Write through the lock, which checks its fencing token: `lock.put`, or a transaction that compares \
                 the lock's revision. Treat a failed write as a lost lock."
            }
            Self::LostUpdate => {
                "Read at `linearizable` and write with compare-and-set. To stay writable without a majority, send the \
                 read's context with the write and merge the siblings, as `read_modify_write` does."
            }
            Self::UnmergedSiblings => {
                "Use all values of a get, not only the first, and write their merge with the get's context, as \
                 `read_modify_write` does. Or use compare-and-set, or a counter, set or map keyspace."
            }
            Self::MissedOwnWrite => {
                "Use a session for the write and the read, or use `linearizable` for both."
            }
            Self::StaleRead => {
                "If a decision depends on the value, use `linearizable` for the write and the read, or make the \
                 resulting write conditional on the value's revision."
            }
            Self::UnknownOutcome => {
                "Do not repeat the write as a new one. Retry with the error's request ID, or make it idempotent: \
                 record an ID of your own in the same transaction, or in a set."
            }
            Self::Refused => {
                "Retry until your deadline. If weaker guarantees will do, use a ladder: `linearizable@500ms > stale` \
                 for reads, `linearizable@500ms > eventual:one` for writes."
            }
        }
    }

    /// The probes that show what the remedy costs or gains in availability.
    pub(super) const fn probes(self, api: Api) -> &'static [Probe] {
        match self {
            Self::MissedOwnWrite | Self::StaleRead | Self::Refused if matches!(api, Api::Etcd) => {
                &[Probe::LinearizableRead, Probe::StaleRead]
            }
            _ if matches!(api, Api::Etcd) => &[],
            Self::LostUpdate | Self::UnmergedSiblings => {
                &[Probe::LinearizableWrite, Probe::EventualWrite]
            }
            // The probe of a session has no token that its side lacks, so it would hide that cost.
            Self::MissedOwnWrite => &[Probe::LinearizableRead],
            Self::StaleRead => &[Probe::LinearizableRead, Probe::StaleRead],
            Self::Refused => &[Probe::StaleRead, Probe::EventualWrite],
            Self::UnfencedWrite | Self::UnknownOutcome => &[],
        }
    }
}

impl FromStr for FindingKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|kind| kind.name() == text);
        found.ok_or_else(|| format!("valid values are {}", Self::ALL.map(Self::name).join(", ")))
    }
}

/// Keys whose findings do not fail a test, in any keyspace. Its text is `PREFIX`, or `KIND=PREFIX` for one kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exemption {
    kind: Option<FindingKind>,
    prefix: String,
}

impl Exemption {
    pub(super) fn covers(&self, kind: FindingKind, key: &Key) -> bool {
        self.kind.is_none_or(|it| it == kind) && key.name.starts_with(self.prefix.as_bytes())
    }
}

impl FromStr for Exemption {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (kind, prefix) = text.split_once('=').unwrap_or(("", text));
        if prefix.is_empty() {
            return Err("the prefix is empty; to allow a finding on all keys, omit it from --deny"
                .to_owned());
        }
        let kind = (!kind.is_empty()).then(|| kind.parse()).transpose();
        let kind =
            kind.map_err(|valid| format!("invalid kind before `=`: {valid}, or none for all"))?;
        Ok(Self { kind, prefix: prefix.to_owned() })
    }
}

impl fmt::Display for Exemption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.kind.map_or("", FindingKind::name), self.prefix)
    }
}
