//! Quorate as a benchmark target, using unary calls or one stream per client.

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use parking_lot::Mutex;
use quorate_client::{
    self as client, Client, ClientError, ReadOptions, SESSION_BEGIN, ScanOptions, Txn, WriteOptions,
};
use quorate_types::{Ladder, Level};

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
    /// Whether each put first reads its key, and passes the causal context of that read.
    pub with_context: bool,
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
    with_context: bool,
    /// At level `session`, the tokens of the sessions that have no request in flight.
    idle_sessions: Option<Mutex<Vec<Bytes>>>,
}

impl Target for QuorateTarget {
    type Connection = QuorateConnection;

    async fn connect(&self, number: usize, depth: usize) -> Result<QuorateConnection, BenchError> {
        let mut connection = self.connection.clone();
        let options = &mut connection.options;
        // Clients start at different nodes, as clients on different machines would.
        let nodes = options.endpoints.len().max(1);
        options.endpoints.rotate_left(number % nodes);
        let client = connection
            .client()
            .map_err(|error| BenchError::Connect { client: number, problem: error.to_string() })?;
        let mut rungs = self.read.iter().flat_map(Ladder::rungs);
        let has_sessions = rungs.any(|rung| rung.level == Level::Session);
        Ok(QuorateConnection {
            with_context: self.with_context,
            idle_sessions: has_sessions.then(Mutex::default),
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
    /// Returns whether the request found its keys, and the new session token.
    async fn execute(
        &self,
        operation: Operation,
        token: &Bytes,
    ) -> Result<(bool, Bytes), ClientError> {
        let read = || ReadOptions { token: token.clone(), ..self.read.clone() };
        let write = || WriteOptions { token: token.clone(), ..self.write.clone() };
        match operation {
            Operation::Put { key, value } => {
                let mut options = write();
                if self.with_context {
                    let read = Box::pin(self.client.get_with(key.clone(), read())).await?;
                    options.context = Some(read.receipt.context);
                }
                let written = self.client.put_with(key, value, options).await?;
                Ok((true, written.receipt.session_token))
            }
            Operation::Get { key } => {
                let response = self.client.get_with(key, read()).await?;
                Ok((response.entry.is_some(), response.receipt.session_token))
            }
            Operation::Scan { start, rows } => {
                let options =
                    ScanOptions { start, limit: rows, read: read(), ..ScanOptions::default() };
                let page = self.client.scan(options).await?;
                Ok((!page.entries.is_empty(), page.receipt.session_token))
            }
            Operation::Txn { puts } => {
                let puts = puts.into_iter();
                let txn = puts.fold(Txn::default(), |txn, (key, value)| {
                    txn.then(client::Operation::put(key, value))
                });
                let response = self.client.txn(txn, write()).await?;
                Ok((response.succeeded, response.receipt.session_token))
            }
        }
    }
}

impl Connection for QuorateConnection {
    async fn perform(&self, operation: Operation) -> Result<(), String> {
        let sessions = self.idle_sessions.as_ref();
        let token =
            sessions.map_or_else(Bytes::new, |idle| idle.lock().pop().unwrap_or(SESSION_BEGIN));
        let result = self.execute(operation, &token).await;
        if let Some(idle) = sessions {
            idle.lock().push(match &result {
                Ok((_, next)) if !next.is_empty() => next.clone(),
                Ok(_) | Err(_) => token,
            });
        }
        match result {
            Ok((true, _)) => Ok(()),
            Ok((false, _)) => Err("key not found (`--load always` writes the keys)".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }
}
