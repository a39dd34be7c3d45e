//! Limits on watches, per node and per connection.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_types::Effect;

use crate::request::errors::GatewayError;
use crate::state::watch::catch_up::CatchUp;

/// Maximum number of open watches on one connection.
pub const WATCHES_PER_CONNECTION_MAX: usize = 1024;

/// Maximum number of open watches on one node.
pub const WATCHES_MAX: usize = 16_384;

/// Maximum number of ranges that all watches of a node follow together. A watch has one pending
/// request for each of its ranges.
const WATCHED_RANGES_MAX: usize = 131_072;

/// An etcd watch buffers the events of a revision until it has all of them. It may always buffer
/// this much, which exceeds the events of any put or transaction of puts.
const BUFFER_FREE_BYTES: usize = 4 << 20;

/// Maximum size of what all watches of a node buffer beyond [`BUFFER_FREE_BYTES`] each.
const BUFFERED_MAX_BYTES: usize = 512 << 20;

fn refused(what: &'static str, limit: String) -> GatewayError {
    GatewayError::Overloaded {
        what,
        limit: limit.into(),
        effect: Effect::None,
    }
}

/// The state that all watches of a node share.
#[derive(Debug, Default)]
pub struct Watches {
    open: Arc<Mutex<Open>>,
    pub(crate) catch_up: CatchUp,
}

impl Watches {
    /// Registers a new watch.
    ///
    /// # Errors
    ///
    /// `OVERLOADED`: the node or the connection has too many.
    pub fn open(&self, connection: Option<SocketAddr>) -> Result<Opened, GatewayError> {
        let mut open = self.open.lock();
        if open.all >= WATCHES_MAX {
            let limit = format!("{WATCHES_MAX} watches");
            return Err(refused("the number of watches on this node", limit));
        }
        let on = open.on.entry(connection).or_default();
        if *on >= WATCHES_PER_CONNECTION_MAX {
            let limit = format!("{WATCHES_PER_CONNECTION_MAX} watches, open another connection");
            return Err(refused("the number of watches on this connection", limit));
        }
        *on += 1;
        open.all += 1;
        metrics::gauge!("quorate_watches").set(open.all as f64);
        Ok(Opened {
            open: Arc::clone(&self.open),
            connection,
            ranges: 0,
            buffered_bytes: 0,
        })
    }
}

/// Counts of open watches, in total and by connection.
#[derive(Debug, Default)]
pub(crate) struct Open {
    all: usize,
    ranges: usize,
    buffered_bytes: usize,
    on: HashMap<Option<SocketAddr>, usize>,
}

/// The permit of an open watch; released when dropped.
#[derive(Debug)]
pub struct Opened {
    open: Arc<Mutex<Open>>,
    connection: Option<SocketAddr>,
    ranges: usize,
    buffered_bytes: usize,
}

impl Opened {
    /// Counts the ranges that this watch follows.
    ///
    /// # Errors
    ///
    /// `OVERLOADED` if the node's watches would follow too many ranges.
    pub(crate) fn follow(&mut self, ranges: usize) -> Result<(), GatewayError> {
        let mut open = self.open.lock();
        if open.ranges + ranges > WATCHED_RANGES_MAX {
            let what = "the number of ranges that watches follow on this node";
            return Err(refused(what, WATCHED_RANGES_MAX.to_string()));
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
    pub fn buffer(&mut self, size_bytes: usize) -> Result<(), GatewayError> {
        let counted_bytes = size_bytes.saturating_sub(BUFFER_FREE_BYTES);
        if counted_bytes == self.buffered_bytes {
            return Ok(());
        }
        let mut open = self.open.lock();
        let total_bytes = open.buffered_bytes - self.buffered_bytes + counted_bytes;
        if total_bytes > BUFFERED_MAX_BYTES {
            let what = "the size of the revisions that watches buffer on this node";
            return Err(refused(what, format!("{BUFFERED_MAX_BYTES} bytes")));
        }
        open.buffered_bytes = total_bytes;
        self.buffered_bytes = counted_bytes;
        Ok(())
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        let mut open = self.open.lock();
        open.all -= 1;
        open.ranges -= self.ranges;
        open.buffered_bytes -= self.buffered_bytes;
        metrics::gauge!("quorate_watches").set(open.all as f64);
        if let Some(on) = open.on.get_mut(&self.connection) {
            *on -= 1;
            if *on == 0 {
                open.on.remove(&self.connection);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_and_buffers_are_limited_per_node_and_released() {
        let watches = Watches::default();
        let (mut first, mut second) = (watches.open(None).unwrap(), watches.open(None).unwrap());
        first.follow(WATCHED_RANGES_MAX).unwrap();
        first
            .buffer(BUFFER_FREE_BYTES + BUFFERED_MAX_BYTES)
            .unwrap();
        assert!(second.follow(1).is_err());
        assert!(second.buffer(BUFFER_FREE_BYTES + 1).is_err());
        second.buffer(BUFFER_FREE_BYTES).unwrap();
        drop(first);
        second.follow(WATCHED_RANGES_MAX).unwrap();
        second
            .buffer(BUFFER_FREE_BYTES + BUFFERED_MAX_BYTES)
            .unwrap();
        second.buffer(0).unwrap();
        assert_eq!(watches.open.lock().buffered_bytes, 0);
    }
}
