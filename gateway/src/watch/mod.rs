//! Watches: streams of all committed puts and deletes of a key, a prefix or an interval.
//!
//! A watch has a position in the event order of each range that it covers, and requests the events after it
//! from the local replica, or else from another node's (`source`). A replica serves them from the window of
//! recent events that its subscribers share, or from history if the position is older (`events`), or waits
//! for new ones. The positions are the only state of a watch, so any replica can resume it exactly
//! after a leader or gateway fails. `stream` opens one client's stream and `task` runs it; `order` merges its
//! ranges by revision; `stalls` ends it at a node that is cut off; `resume` converts its positions; this module
//! validates its request.
//!
//! In a keyspace with an eventual store, a watch may also ask for writes as they become visible on the
//! serving replica (`tentative`). Positions in those events do not survive a restart of the replica, so
//! delivery is best effort: each write at most once, and never after its committed event (`uncommitted`).
//!
//! A watch never blocks other work. A client that does not read stays at its positions, and holds one
//! message and at most two pages per range.

mod catch_up;
mod earliest;
mod events;
pub mod limits;
mod order;
mod positions;
mod resume;
mod source;
mod stalls;
mod stream;
mod task;
mod tentative;
mod uncommitted;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_eventual::EventualNode;
use quorate_proto::v1;
use quorate_raft::{EventPosition, RaftNode};
use quorate_types::{
    KeyInterval, KeyspaceId, KeyspaceOptions, Mode, Partitioning, RangeId, Revision, prefix_end,
    user_interval,
};

use self::positions::RangeCursor;
use crate::access::Authorizer;
use crate::causality::Causality;
use crate::lifecycle::Lifecycle;
use crate::request::admission::Admission;
use crate::request::errors::GatewayError;
use crate::request::validate;
use crate::routing::Router;
use crate::secrets::Secrets;
use crate::strong::read_point::ReadPoints;
use crate::watch::limits::WatchLimits;

pub use self::events::{Page, PageRequest};
pub use self::stream::WatchService;

/// A message ends with the event that brings its keys and values to this size.
pub const MESSAGE_BYTES_MAX: usize = 128 << 10;
/// The minimum of that limit for each range of a watch that covers many.
const SHARE_BYTES_MIN: usize = 4 << 10;

/// The parameters of a watch, which are fixed for its lifetime.
#[derive(Clone, Debug)]
pub struct WatchSpec {
    keyspace: String,
    /// Distinguishes the keyspace from another one with the same name.
    id: KeyspaceId,
    /// Changes when a range of the keyspace is recovered.
    incarnation: u64,
    /// The interval of user keys; an empty end means unbounded.
    start: Bytes,
    end: Bytes,
    /// The number of bytes before the user key in an encoded key.
    key_prefix_bytes: usize,
    /// Whether the keyspace's ranges can be split and merged.
    supports_splits: bool,
    /// The keyspace's only range, if it has never been split.
    undivided_range: Option<RangeId>,
    no_puts: bool,
    no_deletes: bool,
    previous: bool,
    /// Whether to include writes that are visible in the eventual store.
    tentative: bool,
    /// Whether events are merged by revision across ranges.
    is_ordered: bool,
    /// Whether the keyspace has no log.
    is_eventual: bool,
    progress_interval: Duration,
}

/// The start position of each range of a watch.
type StartPositions = Vec<RangeCursor>;

impl WatchSpec {
    /// A watch of the requested keys in an etcd keyspace.
    pub fn for_etcd(keyspace: &KeyspaceView, request: &PageRequest) -> WatchSpec {
        WatchSpec {
            keyspace: keyspace.name.clone(),
            id: keyspace.id,
            incarnation: keyspace.incarnation,
            start: request.start.clone(),
            end: request.end.clone(),
            key_prefix_bytes: keyspace.options.partitioning.prefix_bytes(),
            supports_splits: false,
            undivided_range: None,
            no_puts: request.no_puts,
            no_deletes: request.no_deletes,
            previous: request.previous,
            tentative: false,
            is_ordered: true,
            is_eventual: false,
            progress_interval: request.wait,
        }
    }

    /// Validates a request, except for its positions, and returns its parameters.
    ///
    /// # Errors
    ///
    /// A field is invalid or not supported by the keyspace's mode.
    fn from_request(
        request: &v1::WatchRequest,
        keyspace: &KeyspaceView,
        progress_interval: Duration,
    ) -> Result<WatchSpec, GatewayError> {
        check_mode(request, keyspace)?;
        if request.no_puts && request.no_deletes {
            let problem = "cannot be combined with no_puts, which would filter out all events; omit one of them";
            return Err(GatewayError::field("no_deletes", problem));
        }
        let (start, end) = interval_of(request, &keyspace.options)?;
        Ok(WatchSpec {
            keyspace: keyspace.name.clone(),
            id: keyspace.id,
            incarnation: keyspace.incarnation,
            start,
            end,
            key_prefix_bytes: keyspace.options.partitioning.prefix_bytes(),
            supports_splits: keyspace.supports_splits(),
            undivided_range: match &keyspace.ranges[..] {
                [only] if only.lineage.ancestors.is_empty() => Some(only.id),
                _ => None,
            },
            no_puts: request.no_puts,
            no_deletes: request.no_deletes,
            previous: request.previous,
            tentative: request.tentative,
            // Tentative events have no revision, and must not wait for a range that has no majority.
            is_ordered: !request.per_range && !request.tentative,
            is_eventual: keyspace.options.mode == Mode::Eventual,
            progress_interval,
        })
    }

    /// The encoded interval of the watched keys in a range.
    fn interval(&self, keyspace: &KeyspaceView, range: &RangeView) -> KeyInterval {
        interval_within(keyspace, range, &self.start, &self.end)
    }
}

/// Rejects options that the keyspace's mode does not support.
fn check_mode(request: &v1::WatchRequest, keyspace: &KeyspaceView) -> Result<(), GatewayError> {
    let name = &keyspace.name;
    let invalid = |field, problem| Err(GatewayError::field(field, problem));
    match (keyspace.options.mode, request.tentative) {
        (Mode::Strong, true) => {
            let problem = format!(
                "keyspace `{name}` is in strong mode, where writes are visible only once they are \
                 committed; omit `tentative`, which requires mode mixed or eventual"
            );
            invalid("tentative", problem)
        }
        (Mode::Eventual, false) => {
            let problem = format!(
                "keyspace `{name}` is in eventual mode and has no log, so writes are never committed; \
                 set `tentative` to watch writes as they become visible"
            );
            invalid("tentative", problem)
        }
        (Mode::Eventual, true) if request.from_revision > 0 || !request.positions.is_empty() => {
            let problem = format!(
                "keyspace `{name}` is in eventual mode and has no revisions to start from; omit this \
                 field to watch the writes that become visible from now on"
            );
            invalid("from_revision", problem)
        }
        (Mode::Eventual, true) if request.previous => {
            let problem = format!(
                "keyspace `{name}` is in eventual mode and keeps no previous values; omit this field"
            );
            invalid("previous", problem)
        }
        _ => Ok(()),
    }
}

/// The encoded interval of user keys within a range.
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

/// The watched interval: one key, or the intersection of a prefix and an interval.
fn interval_of(
    request: &v1::WatchRequest,
    options: &KeyspaceOptions,
) -> Result<(Bytes, Bytes), GatewayError> {
    let is_interval =
        !(request.prefix.is_empty() && request.start.is_empty() && request.end.is_empty());
    if !request.key.is_empty() {
        if is_interval {
            let problem = "specify either a key, or a prefix or interval, but not both";
            return Err(GatewayError::field("key", problem));
        }
        validate::key("key", &request.key, options)?;
        let successor_key = [&request.key[..], &[0]].concat();
        return Ok((request.key.clone(), successor_key.into()));
    }
    validate::bound("prefix", &request.prefix, options)?;
    validate::bound("start", &request.start, options)?;
    validate::bound("end", &request.end, options)?;
    if !request.end.is_empty() && request.start >= request.end {
        let problem = "the end is exclusive and must be greater than the start";
        return Err(GatewayError::field("end", problem));
    }
    let prefix_end = prefix_end(&request.prefix);
    let ends = [&prefix_end, &request.end];
    let end = ends.into_iter().filter(|end| !end.is_empty()).min();
    let start = request.start.clone().max(request.prefix.clone());
    if end.is_some_and(|end| *end <= start) {
        let problem = "the prefix and the interval do not overlap";
        return Err(GatewayError::field("prefix", problem));
    }
    Ok((start, end.cloned().unwrap_or_default()))
}

fn position_from_wire(position: &v1::WatchPosition) -> EventPosition {
    EventPosition { revision: Revision(position.revision), key: position.key.clone() }
}

fn position_to_wire(range: RangeId, position: &EventPosition) -> v1::WatchPosition {
    v1::WatchPosition { range: range.0, revision: position.revision.0, key: position.key.clone() }
}

/// Runs this node's watches, and serves events to those of other nodes.
pub struct Watches {
    pub(crate) node: RaftNode,
    pub(crate) eventual_store: EventualNode,
    pub(crate) admission: Admission,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) router: Arc<Router>,
    pub(crate) causality: Arc<Causality>,
    pub(crate) read_points: Arc<ReadPoints>,
    pub(crate) secrets: Arc<Secrets>,
    pub(crate) authorizer: Arc<Authorizer>,
    /// The open watches and their limits.
    pub(crate) limits: WatchLimits,
}

impl std::fmt::Debug for Watches {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watches").finish_non_exhaustive()
    }
}

impl Watches {
    /// The open watches and their limits.
    pub fn limits(&self) -> &WatchLimits {
        &self.limits
    }
}
