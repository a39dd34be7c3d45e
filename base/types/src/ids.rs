//! ID newtypes, so that different kinds of IDs cannot be confused.
//!
//! Not here: ID allocation (the catalog does that), and actors and dots (see `causal`).

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::error::ParseError;

/// Parses decimal digits only: no sign, no space, no empty text.
fn parse_decimal<T: FromStr>(what: &'static str, text: &str) -> Result<T, ParseError> {
    let invalid = || ParseError::new(what, text, "a whole number, digits only");
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(invalid());
    }
    text.parse().map_err(|_| invalid())
}

macro_rules! decimal_id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $what:literal) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl FromStr for $name {
            type Err = ParseError;

            fn from_str(text: &str) -> Result<Self, ParseError> {
                parse_decimal($what, text).map(Self)
            }
        }
    };
}

decimal_id! {
    /// A node's ID in the catalog. A node that lost its disk comes back under a new one.
    NodeId(u64), "node id"
}

decimal_id! {
    /// A keyspace's ID. Never reused, so data left by a dropped keyspace belongs to no other keyspace.
    KeyspaceId(u32), "keyspace id"
}

decimal_id! {
    /// The author of a write: the number under which the catalog keeps a user's name, even after that user is
    /// removed.
    Author(u32), "author"
}

impl Author {
    /// No known author: an unauthenticated client, or the cluster itself. Takes no space on disk.
    pub const NONE: Author = Author(0);

    /// Whether the author is a user.
    pub const fn is_known(self) -> bool {
        self.0 != 0
    }
}

decimal_id! {
    /// A range, and the Raft group that replicates it.
    RangeId(u64), "range id"
}

impl RangeId {
    /// Added to a range's ID, it gives the ID of the table and the log group of its eventual store.
    pub const EVENTUAL_STORE_BIT: u64 = 1 << 62;
    /// The meta range, which holds the catalog.
    pub const META: RangeId = RangeId(1);
}

/// One client process or connection pool: the owner of a sequence of requests. Drawn at
/// random by the client, shown as 16 hexadecimal digits.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct ClientId(pub u64);

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for ClientId {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let invalid = || ParseError::new("client id", text, "1 to 16 hexadecimal digits");
        if text.len() > 16 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(invalid());
        }
        u64::from_str_radix(text, 16).map(Self).map_err(|_| invalid())
    }
}

/// A lease's ID within a keyspace, chosen by the client or generated, and shown as 16 hexadecimal digits.
/// Never 0, and below 2^63 so that it fits the signed integers of other protocols.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct LeaseId(pub u64);

impl LeaseId {
    /// The highest valid lease ID.
    pub const MAX: LeaseId = LeaseId(u64::MAX >> 1);
    /// Stands for a lease of a linked cluster. A write with it is refused, so a merge cannot drop such a lease.
    pub const LINKED: LeaseId = LeaseId(1 << 63);

    /// [`LeaseId::LINKED`] if the value with this dot, in text form, has a lease in a linked cluster.
    pub fn linked_to(dot: &str) -> Option<LeaseId> {
        let dot: crate::causal::Dot = dot.parse().ok()?;
        dot.actor.writes_leased_copies().then_some(LeaseId::LINKED)
    }

    /// Derives a lease ID from the ID of the grant request, so that every retry gets the same one.
    pub fn drawn(request: &RequestId) -> LeaseId {
        let name = [request.client.0.to_be_bytes(), request.sequence.to_be_bytes()];
        let drawn = crate::stable_hash::stable_hash(&name.concat()) & LeaseId::MAX.0;
        LeaseId(drawn.max(1))
    }

    /// The key whose range keeps the lease.
    pub fn home_key(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for LeaseId {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let invalid = || {
            let allowed = "1 to 16 hexadecimal digits, from 1 to 7fffffffffffffff";
            ParseError::new("lease id", text, allowed)
        };
        if text.len() > 16 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(invalid());
        }
        let id = u64::from_str_radix(text, 16).map_err(|_| invalid())?;
        if (1..=LeaseId::MAX.0).contains(&id) { Ok(LeaseId(id)) } else { Err(invalid()) }
    }
}

/// Permanently identifies one request: a retry carries the ID of the first attempt.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct RequestId {
    /// The client that sent the request.
    pub client: ClientId,
    /// The client's sequence number, starting at 1.
    pub sequence: u64,
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.client, self.sequence)
    }
}

impl FromStr for RequestId {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let invalid =
            || ParseError::new("request id", text, "CLIENT-SEQUENCE, as in 00c0ffee00000001-42");
        let (client, sequence) = text.split_once('-').ok_or_else(invalid)?;
        Ok(Self {
            client: client.parse().map_err(|_| invalid())?,
            sequence: parse_decimal("sequence", sequence).map_err(|_| invalid())?,
        })
    }
}

/// A request ID with the range that stores its outcome: the argument of `quorate outcome`. Text form:
/// `r7-00c0ffee00000001-42`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestHandle {
    /// The range whose exactly-once window holds the outcome.
    pub range: RangeId,
    /// The request to look up.
    pub request: RequestId,
}

impl fmt::Display for RequestHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}-{}", self.range, self.request)
    }
}

impl FromStr for RequestHandle {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let invalid = || {
            ParseError::new(
                "request handle",
                text,
                "rRANGE-CLIENT-SEQUENCE, as in r7-00c0ffee00000001-42",
            )
        };
        let (range, request) =
            text.strip_prefix('r').and_then(|rest| rest.split_once('-')).ok_or_else(invalid)?;
        Ok(Self {
            range: range.parse().map_err(|_| invalid())?,
            request: request.parse().map_err(|_| invalid())?,
        })
    }
}
