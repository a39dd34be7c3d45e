//! Consistency levels: the guarantee that a read or write requests.
//!
//! Not here: which levels a keyspace serves (see `served`), several levels with budgets (see `ladder`), and
//! how a level is met (the gateway).

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::duration::{format_duration, parse_duration};
use crate::error::ParseError;

const LEVELS_ALLOWED: &str = "linearizable, bounded:DURATION (above 0), session, stale, \
     eventual:R with R one of one, quorum, local, local_quorum, all or 1 to 255; an eventual \
    level may be followed by ,strict and, for writes, by ,memory";

/// How many nodes an eventual read asks, or an eventual write is stored on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Copies {
    /// Any one node.
    One,
    /// As many nodes as a majority of the primaries.
    Quorum,
    /// One node in the local region.
    Local,
    /// As many nodes as a majority of the primaries in the local region, or in the local zone if there are no
    /// regions.
    LocalQuorum,
    /// As many as there are primaries.
    All,
    /// That many, at least 1.
    Count(u8),
}

impl Copies {
    /// Whether only nodes in the local region count.
    pub const fn is_local(self) -> bool {
        matches!(self, Self::Local | Self::LocalQuorum)
    }
}

impl fmt::Display for Copies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::One => f.write_str("one"),
            Self::Quorum => f.write_str("quorum"),
            Self::Local => f.write_str("local"),
            Self::LocalQuorum => f.write_str("local_quorum"),
            Self::All => f.write_str("all"),
            Self::Count(count) => count.fmt(f),
        }
    }
}

impl FromStr for Copies {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        match text {
            "one" => Ok(Self::One),
            "quorum" => Ok(Self::Quorum),
            "local" | "local_one" => Ok(Self::Local),
            "local_quorum" => Ok(Self::LocalQuorum),
            "all" => Ok(Self::All),
            number => Some(number)
                .filter(|number| number.bytes().all(|byte| byte.is_ascii_digit()))
                .and_then(|number| number.parse().ok())
                .filter(|count| *count > 0)
                .map(Self::Count)
                .ok_or_else(|| {
                    let allowed = "one, quorum, local, local_quorum, all, or 1 to 255";
                    ParseError::new("number of copies", text, allowed)
                }),
        }
    }
}

/// When a node acknowledges an eventual write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Ack {
    /// Once it is on disk.
    #[default]
    Disk,
    /// Once it is in memory.
    Memory,
}

/// The guarantee of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReadLevel {
    /// The latest committed value in real-time order.
    Linearizable,
    /// Committed state at most that old.
    Bounded(Duration),
    /// State no older than the reads and writes recorded in the session token.
    Session,
    /// A consistent prefix of the committed history.
    Stale,
    /// The join of committed and tentative state over that many nodes.
    Eventual(Copies),
    /// As `Eventual`, but only primaries count, not stand-ins.
    StrictEventual(Copies),
}

/// The guarantee of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WriteLevel {
    /// Committed by a majority, on disk.
    Linearizable,
    /// Stored on some number of nodes, without consensus.
    Eventual {
        /// How many nodes must acknowledge the write.
        w: Copies,
        /// Whether only primaries count, not stand-ins.
        strict: bool,
        /// When a node acknowledges the write.
        ack: Ack,
    },
}

/// A level as a request specifies it, not yet validated for a read or a write. As text: `linearizable`,
/// `bounded:5s`, `eventual:quorum,strict,memory`, ….
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Level {
    /// The latest committed value; requires a majority.
    Linearizable,
    /// Reads only: committed state at most that old.
    Bounded(Duration),
    /// Reads only: no older than the session token.
    Session,
    /// Reads only: a consistent prefix of the committed history.
    Stale,
    /// Served by some number of nodes, without consensus.
    Eventual {
        /// How many nodes must respond.
        copies: Copies,
        /// Whether only primaries count.
        strict: bool,
        /// Writes only: when a node acknowledges the write.
        ack: Ack,
    },
}

/// The level is not valid for this kind of request. No effect; not retryable unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum LevelError {
    /// A write at a level that only reads have.
    #[error("`{level}` is valid only for reads; writes use linearizable or eventual:W")]
    ReadOnly {
        /// The requested level.
        level: Level,
    },
    /// A read with a suffix that only writes have.
    #[error("`{level}`: memory is valid only for writes; reads use eventual:R")]
    WriteSuffix {
        /// The requested level.
        level: Level,
    },
}

impl Level {
    /// `eventual` with that many copies and the defaults: sloppy quorum, acknowledged on disk.
    pub const fn eventual(copies: Copies) -> Self {
        Self::Eventual { copies, strict: false, ack: Ack::Disk }
    }

    /// Whether the eventual path serves it.
    pub const fn is_eventual(&self) -> bool {
        matches!(self, Self::Eventual { .. })
    }

    /// The level's name without its parameters, as metrics label it.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Linearizable => "linearizable",
            Self::Bounded(_) => "bounded",
            Self::Session => "session",
            Self::Stale => "stale",
            Self::Eventual { .. } => "eventual",
        }
    }

    /// Converts to a read level.
    ///
    /// # Errors
    ///
    /// [`LevelError::WriteSuffix`] if it has the suffix `memory`.
    pub const fn read(&self) -> Result<ReadLevel, LevelError> {
        match *self {
            Self::Linearizable => Ok(ReadLevel::Linearizable),
            Self::Bounded(age) => Ok(ReadLevel::Bounded(age)),
            Self::Session => Ok(ReadLevel::Session),
            Self::Stale => Ok(ReadLevel::Stale),
            Self::Eventual { copies, strict: false, ack: Ack::Disk } => {
                Ok(ReadLevel::Eventual(copies))
            }
            Self::Eventual { copies, strict: true, ack: Ack::Disk } => {
                Ok(ReadLevel::StrictEventual(copies))
            }
            Self::Eventual { .. } => Err(LevelError::WriteSuffix { level: *self }),
        }
    }

    /// Converts to a write level.
    ///
    /// # Errors
    ///
    /// [`LevelError::ReadOnly`] for `bounded`, `session` and `stale`.
    pub const fn write(&self) -> Result<WriteLevel, LevelError> {
        match *self {
            Self::Linearizable => Ok(WriteLevel::Linearizable),
            Self::Eventual { copies, strict, ack } => {
                Ok(WriteLevel::Eventual { w: copies, strict, ack })
            }
            Self::Bounded(_) | Self::Session | Self::Stale => {
                Err(LevelError::ReadOnly { level: *self })
            }
        }
    }
}

impl From<ReadLevel> for Level {
    fn from(level: ReadLevel) -> Self {
        match level {
            ReadLevel::Linearizable => Self::Linearizable,
            ReadLevel::Bounded(age) => Self::Bounded(age),
            ReadLevel::Session => Self::Session,
            ReadLevel::Stale => Self::Stale,
            ReadLevel::Eventual(copies) => Self::eventual(copies),
            ReadLevel::StrictEventual(copies) => {
                Self::Eventual { copies, strict: true, ack: Ack::Disk }
            }
        }
    }
}

impl From<WriteLevel> for Level {
    fn from(level: WriteLevel) -> Self {
        match level {
            WriteLevel::Linearizable => Self::Linearizable,
            WriteLevel::Eventual { w, strict, ack } => Self::Eventual { copies: w, strict, ack },
        }
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())?;
        match self {
            Self::Linearizable | Self::Session | Self::Stale => Ok(()),
            Self::Bounded(age) => write!(f, ":{}", format_duration(*age)),
            Self::Eventual { copies, strict, ack } => {
                write!(f, ":{copies}")?;
                if *strict {
                    f.write_str(",strict")?;
                }
                match ack {
                    Ack::Disk => Ok(()),
                    Ack::Memory => f.write_str(",memory"),
                }
            }
        }
    }
}

impl fmt::Display for ReadLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Level::from(*self).fmt(f)
    }
}

impl fmt::Display for WriteLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Level::from(*self).fmt(f)
    }
}

impl FromStr for Level {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let invalid = || ParseError::new("level", text, LEVELS_ALLOWED);
        match text.split_once(':') {
            None => match text {
                "linearizable" => Ok(Self::Linearizable),
                "session" => Ok(Self::Session),
                "stale" => Ok(Self::Stale),
                _ => Err(invalid()),
            },
            Some(("bounded", age)) => parse_duration(age)
                .ok()
                .filter(|age| !age.is_zero())
                .map(Self::Bounded)
                .ok_or_else(invalid),
            Some(("eventual", rest)) => parse_eventual(rest).ok_or_else(invalid),
            Some(_) => Err(invalid()),
        }
    }
}

/// Parses the text after `eventual:`: the copies, then each suffix at most once.
fn parse_eventual(rest: &str) -> Option<Level> {
    let mut parts = rest.split(',');
    let copies = parts.next()?.parse().ok()?;
    let (mut strict, mut memory) = (false, false);
    for suffix in parts {
        let flag = match suffix {
            "strict" => &mut strict,
            "memory" => &mut memory,
            _ => return None,
        };
        if std::mem::replace(flag, true) {
            return None;
        }
    }
    let ack = if memory { Ack::Memory } else { Ack::Disk };
    Some(Level::Eventual { copies, strict, ack })
}

impl From<Level> for String {
    fn from(level: Level) -> Self {
        level.to_string()
    }
}

impl TryFrom<String> for Level {
    type Error = ParseError;

    fn try_from(text: String) -> Result<Self, ParseError> {
        text.parse()
    }
}
