//! Limits on watches, per node and per connection.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_types::Effect;
use quorate_types::memory::{Budget, BudgetUsage, MemoryLimit};
use tracing_mutex::parkinglot::Mutex;

use crate::request::errors::GatewayError;
use crate::watch::catch_up::CatchUp;

/// Maximum number of open watches on one connection.
pub const WATCHES_PER_CONNECTION_MAX: usize = 1024;

/// Maximum number of open watches on one node. Like the next limit, it shrinks with the node's memory.
pub const WATCHES_MAX: usize = 16_384;

/// Maximum number of ranges that all watches of a node follow together. A watch has one pending
/// request for each of its ranges.
const WATCHED_RANGES_MAX: usize = 131_072;

/// An etcd watch buffers the events of a revision until it has all of them. It may always buffer
/// this much, which exceeds the events of any put or transaction of puts.
const BUFFER_FREE_BYTES: usize = 4 << 20;

fn overloaded(resource: &'static str, limit: String) -> GatewayError {
    GatewayError::Overloaded { what: resource, limit: limit.into(), effect: Effect::None }
}

/// The state that all watches of a node share.
#[derive(Debug)]
pub struct WatchLimits {
    memory: MemoryLimit,
    open: Arc<Mutex<WatchCounts>>,
    pub(crate) catch_up: CatchUp,
}

impl WatchLimits {
    pub(crate) fn new(memory: MemoryLimit) -> WatchLimits {
        WatchLimits { memory, open: Arc::default(), catch_up: CatchUp::new(memory) }
    }

    pub(crate) fn memory_usage(&self) -> [BudgetUsage; 2] {
        let buffered_bytes = self.open.lock().buffered_bytes;
        [
            self.memory.usage(Budget::WatchRevisions, buffered_bytes),
            self.memory.usage(Budget::WatchCache, self.catch_up.cached_bytes()),
        ]
    }

    /// Registers a new watch.
    ///
    /// # Errors
    ///
    /// `OVERLOADED`: the node or the connection has too many.
    pub fn open(&self, connection: Option<SocketAddr>) -> Result<WatchPermit, GatewayError> {
        let mut open = self.open.lock();
        let watches_max = self.memory.scale(WATCHES_MAX);
        if open.total >= watches_max {
            let limit = format!("{watches_max} watches");
            return Err(overloaded("the number of watches on this node", limit));
        }
        let on_connection = open.by_connection.entry(connection).or_default();
        if *on_connection >= WATCHES_PER_CONNECTION_MAX {
            let limit = format!("{WATCHES_PER_CONNECTION_MAX} watches, open another connection");
            return Err(overloaded("the number of watches on this connection", limit));
        }
        *on_connection += 1;
        open.total += 1;
        metrics::gauge!("quorate_watches").set(open.total as f64);
        Ok(WatchPermit {
            memory: self.memory,
            open: Arc::clone(&self.open),
            connection,
            ranges: 0,
            buffered_bytes: 0,
        })
    }
}

/// Counts of open watches, in total and by connection.
#[derive(Debug, Default)]
pub(crate) struct WatchCounts {
    total: usize,
    ranges: usize,
    buffered_bytes: usize,
    by_connection: HashMap<Option<SocketAddr>, usize>,
}

/// The permit of an open watch; released when dropped.
#[derive(Debug)]
pub struct WatchPermit {
    memory: MemoryLimit,
    open: Arc<Mutex<WatchCounts>>,
    connection: Option<SocketAddr>,
    ranges: usize,
    buffered_bytes: usize,
}

impl WatchPermit {
    /// Counts the ranges that this watch follows.
    ///
    /// # Errors
    ///
    /// `OVERLOADED` if the node's watches would follow too many ranges.
    pub(crate) fn add_ranges(&mut self, ranges: usize) -> Result<(), GatewayError> {
        let mut open = self.open.lock();
        let ranges_max = self.memory.scale(WATCHED_RANGES_MAX);
        if open.ranges + ranges > ranges_max {
            let resource = "the number of ranges that watches follow on this node";
            return Err(overloaded(resource, ranges_max.to_string()));
        }
        open.ranges += ranges;
        self.ranges += ranges;
        Ok(())
    }

    /// Sets the size of the events that this watch buffers.
    ///
    /// # Errors
    ///
    /// `OVERLOADED` if the node's watches would buffer too much.
    pub fn set_buffered_bytes(&mut self, size_bytes: usize) -> Result<(), GatewayError> {
        let counted_bytes = size_bytes.saturating_sub(BUFFER_FREE_BYTES);
        if counted_bytes == self.buffered_bytes {
            return Ok(());
        }
        let mut open = self.open.lock();
        let total_bytes = open.buffered_bytes - self.buffered_bytes + counted_bytes;
        let max_bytes = self.memory.bytes(Budget::WatchRevisions);
        if total_bytes > max_bytes {
            let resource = "the size of the revisions that watches buffer on this node";
            return Err(overloaded(resource, format!("{max_bytes} bytes")));
        }
        open.buffered_bytes = total_bytes;
        self.buffered_bytes = counted_bytes;
        Ok(())
    }
}

impl Drop for WatchPermit {
    fn drop(&mut self) {
        let mut open = self.open.lock();
        open.total -= 1;
        open.ranges -= self.ranges;
        open.buffered_bytes -= self.buffered_bytes;
        metrics::gauge!("quorate_watches").set(open.total as f64);
        if let Some(on_connection) = open.by_connection.get_mut(&self.connection) {
            *on_connection -= 1;
            if *on_connection == 0 {
                open.by_connection.remove(&self.connection);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_and_buffers_are_limited_per_node_and_released() {
        let watches = WatchLimits::new(MemoryLimit::new(256 << 20));
        let (ranges_max, bytes_max) = (WATCHED_RANGES_MAX / 4, 128 << 20);
        let (mut first, mut second) = (watches.open(None).unwrap(), watches.open(None).unwrap());
        first.add_ranges(ranges_max).unwrap();
        first.set_buffered_bytes(BUFFER_FREE_BYTES + bytes_max).unwrap();
        assert!(second.add_ranges(1).is_err());
        assert!(second.set_buffered_bytes(BUFFER_FREE_BYTES + 1).is_err());
        second.set_buffered_bytes(BUFFER_FREE_BYTES).unwrap();
        drop(first);
        second.add_ranges(ranges_max).unwrap();
        second.set_buffered_bytes(BUFFER_FREE_BYTES + bytes_max).unwrap();
        second.set_buffered_bytes(0).unwrap();
        assert_eq!(watches.open.lock().buffered_bytes, 0);
    }
}
