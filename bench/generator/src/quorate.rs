//! Quorate as a benchmark target, using unary calls or one stream per client.

use futures::future::LocalBoxFuture;
use quorate_client::{
    self as client, Client, ClientError, ReadOptions, ScanOptions, Txn, WriteOptions,
};
use quorate_types::Ladder;

use super::target::{Connection, Operation, Target};
use super::{BenchError, LoadOptions, Report};

/// A Quorate cluster under load.
#[derive(Clone, Debug)]
pub struct QuorateTarget {
    /// The connection settings of each client.
    pub connection: quorate_client::connection::Connection,
    /// The read level, or `None` for the keyspace's default.
    pub read: Option<Ladder>,
    /// The write level, or `None` for the keyspace's default.
    pub write: Option<Ladder>,
    /// Whether each strong request first makes the log absorb the writes held by a majority of primaries.
    pub fence: bool,
}

// Generic and async functions are compiled in their caller's crate. Boxing compiles them here, optimized.
impl QuorateTarget {
    /// Calls [`preload`](crate::preload) on this target.
    #[inline(never)]
    pub fn preload<'a>(
        &'a self,
        options: &'a LoadOptions,
        progress: &'a dyn Fn(u64),
    ) -> LocalBoxFuture<'a, Result<(), BenchError>> {
        Box::pin(crate::preload(self, options, progress))
    }

    /// Calls [`run`](crate::run) on this target.
    #[inline(never)]
    pub fn run<'a>(
        &'a self,
        options: &'a LoadOptions,
    ) -> LocalBoxFuture<'a, Result<Report, BenchError>> {
        Box::pin(crate::run(self, options))
    }
}

/// One benchmark client.
#[derive(Debug)]
pub struct QuorateConnection {
    client: Client,
    read: ReadOptions,
    write: WriteOptions,
}

impl Target for QuorateTarget {
    type Connection = QuorateConnection;

    async fn connect(&self, number: usize, depth: usize) -> Result<QuorateConnection, BenchError> {
        let mut connection = self.connection.clone();
        let options = &mut connection.options;
        // Clients start at different nodes, as clients on different machines would.
        let nodes = options.endpoints.len().max(1);
        options.endpoints.rotate_left(number % nodes);
        let client = connection.client().map_err(|error| BenchError::Connect {
            client: number,
            problem: error.to_string(),
        })?;
        Ok(QuorateConnection {
            client: match depth {
                0 | 1 => client,
                _ => Client::clone(&client.pipeline()),
            },
            read: ReadOptions {
                ladder: self.read.clone(),
                fence: self.fence,
                ..ReadOptions::default()
            },
            write: WriteOptions {
                ladder: self.write.clone(),
                fence: self.fence,
                ..WriteOptions::default()
            },
        })
    }
}

impl QuorateConnection {
    async fn execute(&self, operation: Operation) -> Result<bool, ClientError> {
        match operation {
            Operation::Put { key, value } => {
                let written = self.client.put_with(key, value, self.write.clone());
                written.await.map(|_| true)
            }
            Operation::Get { key } => {
                let response = self.client.get_with(key, self.read.clone()).await?;
                Ok(response.entry.is_some())
            }
            Operation::Scan { start, rows } => {
                let options = ScanOptions {
                    start,
                    limit: rows,
                    read: self.read.clone(),
                    ..ScanOptions::default()
                };
                let page = self.client.scan(options).await?;
                Ok(!page.entries.is_empty())
            }
            Operation::Txn { puts } => {
                let puts = puts.into_iter();
                let txn = puts.fold(Txn::default(), |txn, (key, value)| {
                    txn.then(client::Operation::put(key, value))
                });
                let response = self.client.txn(txn, self.write.clone());
                response.await.map(|response| response.succeeded)
            }
        }
    }
}

impl Connection for QuorateConnection {
    async fn perform(&self, operation: Operation) -> Result<(), String> {
        match self.execute(operation).await {
            Ok(true) => Ok(()),
            Ok(false) => Err("key not found (`--load always` writes the keys)".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }
}
