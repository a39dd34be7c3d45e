//! The interface between the load generator and a store.
//!
//! Requests are scheduled in `load`.

use std::future::Future;

use bytes::Bytes;

use super::BenchError;

/// A request to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Write a key.
    Put {
        /// The key to write.
        key: Bytes,
        /// The value to write.
        value: Bytes,
    },
    /// Read an existing key.
    Get {
        /// The key to read.
        key: Bytes,
    },
    /// Read consecutive rows, starting at a key.
    Scan {
        /// The first key.
        start: Bytes,
        /// The maximum number of rows.
        rows: u32,
    },
    /// Write several keys in one transaction.
    Txn {
        /// Keys and their values.
        puts: Vec<(Bytes, Bytes)>,
    },
}

/// A store under load.
pub trait Target: Send + Sync + 'static {
    /// The connection of one client.
    type Connection: Connection;

    /// Sets up one client that will have up to `depth` requests in flight.
    fn connect(
        &self,
        client: usize,
        depth: usize,
    ) -> impl Future<Output = Result<Self::Connection, BenchError>> + Send;
}

/// One client's connection to the store. It must support concurrent requests.
pub trait Connection: Send + Sync + 'static {
    /// Executes one request, and returns the error message on failure.
    fn perform(&self, operation: Operation) -> impl Future<Output = Result<(), String>> + Send;
}
