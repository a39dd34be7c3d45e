//! Watches: all puts and deletes of a key, a prefix or an interval, as the log decides them.
//!
//! A watch knows, of each range that it covers, a place in the order of the range's events, and
//! asks for what lies behind it: at the replica of this node if there is one, else at another
//! node's (`source`). A replica answers from the window of recent events that all its subscribers
//! share, or from history where the place lies before that (`events`, `catch_up`), or waits. So
//! nothing is kept of a watch but its places: whoever serves the next page, after whatever leader
//! or gateway was lost, goes on exactly there. The stream of one client is `stream`; what is
//! refused before it begins is here.
//!
//! Of a keyspace with an eventual store a watch may also want to hear of writes as they become
//! visible at the replica that serves it (`tentative`). Of that no place outlives the replica's
//! process, so it is told at best, each write once, and never behind what the log made of it
//! (`uncommitted`).
//!
//! Nobody waits for a watch: a client that does not read stands still at its places, and holds one
//! message.

mod catch_up;
mod earliest;
mod events;
pub(crate) mod limits;
mod places;
mod source;
mod stream;
mod tentative;
mod uncommitted;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::v1;
use quorate_raft::EventPosition;
use quorate_types::{
    KeyInterval, KeyspaceOptions, Mode, Partitioning, RangeId, Revision, prefix_end, user_interval,
};

use crate::request::errors::GatewayError;
use crate::request::validate;

pub(crate) use self::events::{Asked, Page};
use self::places::{Source, resumed};
pub use self::stream::WatchService;

/// The event that makes a message's keys and values reach this is the last one in it.
pub(crate) const MESSAGE_BYTES_MAX: usize = 128 << 10;
/// The same for what a watch of many ranges asks of each.
const SHARE_BYTES_MIN: usize = 4 << 10;

/// Maximum number of positions in a request: more than a cluster has ranges.
const POSITIONS_MAX: usize = 32_768;

/// What a watch is of, as long as it lasts.
#[derive(Clone, Debug)]
pub(crate) struct Watched {
    keyspace: String,
    /// Another keyspace of the same name is another one.
    incarnation: u64,
    /// User keys; an empty end: none.
    start: Bytes,
    end: Bytes,
    no_puts: bool,
    no_deletes: bool,
    previous: bool,
    /// Also what is visible in the eventual store.
    tentative: bool,
    /// Whether the keyspace has no log.
    is_eventual: bool,
    progress_interval: Duration,
}

/// Where each range of a watch begins.
type Begins = Vec<Source>;

impl Watched {
    /// The keys that are asked for, of an etcd keyspace.
    pub(crate) fn keys(keyspace: &KeyspaceView, asked: &Asked) -> Watched {
        Watched {
            keyspace: keyspace.name.clone(),
            incarnation: keyspace.incarnation,
            start: asked.start.clone(),
            end: asked.end.clone(),
            no_puts: asked.no_puts,
            no_deletes: asked.no_deletes,
            previous: asked.previous,
            tentative: false,
            is_eventual: false,
            progress_interval: asked.wait,
        }
    }

    /// What a request asks for, and where its ranges begin.
    ///
    /// # Errors
    ///
    /// Fields that are not what they may be, or that the keyspace's mode has no answer to;
    /// positions of another keyspace.
    fn of(
        request: &v1::WatchRequest,
        keyspace: &KeyspaceView,
        progress_interval: Duration,
    ) -> Result<(Watched, Begins), GatewayError> {
        fits_mode(request, keyspace)?;
        if request.no_puts && request.no_deletes {
            let problem = "with no_puts as well nothing is left; leave one of the two out";
            return Err(GatewayError::field("no_deletes", problem));
        }
        let (start, end) = interval_of(request, &keyspace.options)?;
        let watched = Watched {
            keyspace: keyspace.name.clone(),
            incarnation: keyspace.incarnation,
            start,
            end,
            no_puts: request.no_puts,
            no_deletes: request.no_deletes,
            previous: request.previous,
            tentative: request.tentative,
            is_eventual: keyspace.options.mode == Mode::Eventual,
            progress_interval,
        };
        let begins = begins_of(request, keyspace, &watched)?;
        Ok((watched, begins))
    }

    /// Its keys in a range, as they are stored.
    fn interval(&self, keyspace: &KeyspaceView, range: &RangeView) -> KeyInterval {
        interval_within(keyspace, range, &self.start, &self.end)
    }
}

/// Refuses what the keyspace's mode cannot tell of.
fn fits_mode(request: &v1::WatchRequest, keyspace: &KeyspaceView) -> Result<(), GatewayError> {
    let name = &keyspace.name;
    let refused = |field, problem| Err(GatewayError::field(field, problem));
    match (keyspace.options.mode, request.tentative) {
        (Mode::Strong, true) => {
            let problem = format!(
                "keyspace `{name}` is of mode strong: nothing is visible there before the log has \
                 committed it. Leave `tentative` out; keyspaces of mode mixed and eventual have it"
            );
            refused("tentative", problem)
        }
        (Mode::Eventual, false) => {
            let problem = format!(
                "keyspace `{name}` is of mode eventual and has no log, so nothing is ever committed. \
                 Ask with `tentative` for writes as they become visible"
            );
            refused("tentative", problem)
        }
        (Mode::Eventual, true) if request.from_revision > 0 || !request.positions.is_empty() => {
            let problem = format!(
                "keyspace `{name}` is of mode eventual and has no revisions to begin from. Leave \
                 it out: the watch begins with what becomes visible from now on"
            );
            refused("from_revision", problem)
        }
        (Mode::Eventual, true) if request.previous => {
            let problem = format!(
                "keyspace `{name}` is of mode eventual and keeps no earlier values. Leave it out"
            );
            refused("previous", problem)
        }
        _ => Ok(()),
    }
}

/// User keys in a range, as they are stored.
fn interval_within(
    keyspace: &KeyspaceView,
    range: &RangeView,
    start: &[u8],
    end: &[u8],
) -> KeyInterval {
    let bucket = match keyspace.options.partitioning {
        Partitioning::Ordered => None,
        Partitioning::Hash(_) => u16::try_from(range.bucket).ok(),
    };
    user_interval(keyspace.id, bucket, start, end).intersect(&range.interval)
}

/// The keys of a watch: one, or a prefix and an interval, what lies in both.
fn interval_of(
    request: &v1::WatchRequest,
    options: &KeyspaceOptions,
) -> Result<(Bytes, Bytes), GatewayError> {
    let is_interval =
        !(request.prefix.is_empty() && request.start.is_empty() && request.end.is_empty());
    if !request.key.is_empty() {
        if is_interval {
            let problem = "a watch is of one key, or of a prefix or interval; leave out the other";
            return Err(GatewayError::field("key", problem));
        }
        validate::key("key", &request.key, options)?;
        let behind = [&request.key[..], &[0]].concat();
        return Ok((request.key.clone(), behind.into()));
    }
    validate::bound("prefix", &request.prefix, options)?;
    validate::bound("start", &request.start, options)?;
    validate::bound("end", &request.end, options)?;
    if !request.end.is_empty() && request.start >= request.end {
        let problem = "the end is exclusive and above the start";
        return Err(GatewayError::field("end", problem));
    }
    let prefix_end = prefix_end(&request.prefix);
    let ends = [&prefix_end, &request.end];
    let end = ends.into_iter().filter(|end| !end.is_empty()).min();
    let start = request.start.clone().max(request.prefix.clone());
    if end.is_some_and(|end| *end <= start) {
        let problem = "no key with the prefix lies in the interval";
        return Err(GatewayError::field("prefix", problem));
    }
    Ok((start, end.cloned().unwrap_or_default()))
}

fn begins_of(
    request: &v1::WatchRequest,
    keyspace: &KeyspaceView,
    watched: &Watched,
) -> Result<Begins, GatewayError> {
    if request.positions.len() > POSITIONS_MAX {
        let problem = format!("at most {POSITIONS_MAX} are allowed; send the latest of each range");
        return Err(GatewayError::field("positions", problem));
    }
    let of_all = (request.from_revision > 0)
        .then(|| EventPosition::behind(Revision(request.from_revision - 1)));
    let mut told: Vec<(RangeId, EventPosition)> = Vec::with_capacity(request.positions.len());
    let (mut named, mut unknown) = (BTreeSet::new(), None);
    for position in &request.positions {
        let range = RangeId(position.range);
        if !named.insert(range) {
            let problem = format!("range {range} is named twice; show the latest position alone");
            return Err(GatewayError::field("positions", problem));
        }
        if keyspace.aside.iter().any(|view| view.id == range) {
            // This node does not know yet that the range serves.
            return Err(GatewayError::RangeMoved { range });
        }
        if !keyspace.ranges.iter().any(|view| view.knows(range)) {
            unknown = Some(range);
        }
        told.push((range, place_of(position)));
    }
    let covered = |range: &&RangeView| !watched.interval(keyspace, range).is_empty();
    // One key is in one bucket.
    let home = (!request.key.is_empty()).then(|| keyspace.route(&request.key).0.id);
    let covered = keyspace.ranges.iter().filter(covered);
    let covered = covered.filter(|range| home.is_none_or(|home| range.id == home));
    let mut begins = Vec::new();
    for range in covered {
        let resumed = resumed(range, watched.interval(keyspace, range), &told);
        // Places of ranges of long ago do not matter where there are later ones.
        if let (None, Some(range)) = (&resumed, unknown) {
            let problem = format!(
                "range {range} is none of keyspace `{}`; was it dropped and made again? \
                 Begin without positions",
                keyspace.name
            );
            return Err(GatewayError::field("positions", problem));
        }
        begins.push(resumed.unwrap_or_else(|| Source::new(range.id, of_all.clone())));
    }
    Ok(begins)
}

fn place_of(position: &v1::WatchPosition) -> EventPosition {
    EventPosition {
        revision: Revision(position.revision),
        key: position.key.clone(),
    }
}

fn position_of(range: RangeId, place: &EventPosition) -> v1::WatchPosition {
    v1::WatchPosition {
        range: range.0,
        revision: place.revision.0,
        key: place.key.clone(),
    }
}
