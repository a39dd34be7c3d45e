//! What an adapter declares about its store: commands, failover time, and levels with their promises.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_types::parse_duration;
use serde::de::Error;
use serde::{Deserialize, Deserializer};

/// Maximum number of read levels, and of write levels. Each needs its own client processes.
const LEVELS_MAX: usize = 8;
const NAME_MAX_CHARS: usize = 40;
const PEER_PORTS_MAX: usize = 4;
const FAILOVER_MAX: Duration = Duration::from_secs(600);
/// The level of an adapter that declares none.
const DEFAULT_LEVEL: &str = "default";

/// The contents of an adapter's file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// The store's name in reports.
    pub(crate) name: String,
    /// Starts a node, which serves until it is killed.
    pub(crate) node: String,
    /// Starts a client, which makes one call at a time.
    pub(crate) client: String,
    /// The time within which the store serves again after losing its leader.
    #[serde(default, deserialize_with = "duration")]
    pub(crate) failover: Duration,
    /// The number of ports on which a node listens for its peers.
    #[serde(default = "one_port")]
    pub(crate) peer_ports: usize,
    /// The levels, strongest first.
    #[serde(default = "default_levels")]
    pub(crate) reads: Vec<Level<ReadPromise>>,
    #[serde(default = "default_levels")]
    pub(crate) writes: Vec<Level<WritePromise>>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Level<P> {
    #[serde(rename = "level")]
    pub(crate) name: String,
    pub(crate) promise: P,
}

/// Which linearizable writes a read sees. Ordered from strongest to weakest.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(try_from = "String")]
pub(crate) enum ReadPromise {
    Linearizable,
    /// Those that were acknowledged at least this long ago.
    Bounded(Duration),
    #[default]
    None,
}

/// What the acknowledgement of a write means. Ordered from strongest to weakest.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "lowercase")]
pub(crate) enum WritePromise {
    Linearizable,
    /// The write is never lost.
    #[default]
    Durable,
    None,
}

impl TryFrom<String> for ReadPromise {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match (text.as_str(), text.strip_prefix("bounded:").map(parse_duration)) {
            ("linearizable", _) => Ok(Self::Linearizable),
            ("none", _) => Ok(Self::None),
            (_, Some(Ok(age))) => Ok(Self::Bounded(age)),
            _ => Err(format!(
                "invalid promise `{text}`, expected `linearizable`, `bounded:AGE` or `none`"
            )),
        }
    }
}

fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    parse_duration(&String::deserialize(deserializer)?).map_err(D::Error::custom)
}

const fn one_port() -> usize {
    1
}

fn default_levels<P: Default>() -> Vec<Level<P>> {
    vec![Level { name: DEFAULT_LEVEL.to_owned(), promise: P::default() }]
}

fn check_name(name: &str) -> Result<(), String> {
    if !(1..=NAME_MAX_CHARS).contains(&name.chars().count()) || name.contains(char::is_control) {
        return Err(format!(
            "the name {name:?} must have 1 to {NAME_MAX_CHARS} printable characters"
        ));
    }
    Ok(())
}

fn check_levels<P: Ord>(field: &str, levels: &[Level<P>]) -> Result<(), String> {
    let names: BTreeSet<&str> = levels.iter().map(|level| level.name.as_str()).collect();
    if names.len() != levels.len() || !(1..=LEVELS_MAX).contains(&names.len()) {
        return Err(format!("`{field}` must have 1 to {LEVELS_MAX} distinct levels"));
    }
    if !levels.is_sorted_by_key(|level| &level.promise) {
        return Err(format!("`{field}` must list the strongest promise first"));
    }
    names.into_iter().try_for_each(check_name)
}

impl Manifest {
    pub(super) fn new(name: String, node: String, client: String) -> Self {
        Self {
            name,
            node,
            client,
            failover: Duration::ZERO,
            peer_ports: one_port(),
            reads: default_levels(),
            writes: default_levels(),
        }
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        check_name(&self.name)?;
        check_levels("reads", &self.reads)?;
        check_levels("writes", &self.writes)?;
        if !(1..=PEER_PORTS_MAX).contains(&self.peer_ports) {
            return Err(format!("`peer_ports` must be from 1 to {PEER_PORTS_MAX}"));
        }
        if self.failover > FAILOVER_MAX {
            return Err(format!("`failover` must be at most {FAILOVER_MAX:?}"));
        }
        if self.reads[0].promise != ReadPromise::None
            && self.writes[0].promise != WritePromise::Linearizable
        {
            return Err(
                "promises of reads refer to linearizable writes, but `writes` has no such level"
                    .to_owned(),
            );
        }
        Ok(())
    }
}
