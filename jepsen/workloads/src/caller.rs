//! One client of a run. It makes one call at a time and records each in the history.
//!
//! After an unknown outcome it switches to a new process ID and new connections, because the old call
//! may still take effect and a process must have at most one pending call.

use std::collections::HashMap;
use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, ClientError, ClientOptions, Got, SESSION_BEGIN};
use quorate_types::Effect;
use serde_json::{Value as Json, json};

use crate::certificates;
use crate::error::LabError;
use crate::random::Random;
use crate::receipts::ReceiptChecker;
use crate::record::{CallOutcome, Event, Recorder};

/// The timeout of a call. After it, the outcome is unknown.
const CALL_TIMEOUT: Duration = Duration::from_millis(1500);
/// The timeout of one attempt, after which the call is retried if retries are enabled.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

/// The connection settings of callers.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionOptions {
    /// One endpoint per node.
    pub(crate) endpoints: Vec<String>,
    /// The ID of the node at each endpoint.
    pub(crate) nodes: Vec<usize>,
    pub(crate) receipts: Arc<ReceiptChecker>,
    pub(crate) keyspace: String,
    /// Whether to retry failed attempts when that is safe.
    pub(crate) retries: bool,
    /// The certificate directory, if connections use TLS.
    pub(crate) certs_dir: Option<PathBuf>,
}

impl ConnectionOptions {
    /// Creates a client with its own connections to one node.
    pub(crate) fn client(&self, node_index: usize) -> Result<Client, LabError> {
        self.connect(vec![self.endpoints[node_index].clone()])
    }

    /// Creates a client with its own connections to all nodes, starting with the node at `node_index`.
    fn client_starting_at(&self, node_index: usize) -> Result<Client, LabError> {
        let mut endpoints = self.endpoints.clone();
        endpoints.rotate_left(node_index);
        self.connect(endpoints)
    }

    /// Creates a client with its own connections to `endpoints`.
    pub(crate) fn connect(&self, endpoints: Vec<String>) -> Result<Client, LabError> {
        let options = ClientOptions {
            endpoints,
            keyspace: self.keyspace.clone(),
            timeout: CALL_TIMEOUT,
            attempt_timeout: ATTEMPT_TIMEOUT,
            retries: self.retries,
            ..ClientOptions::default()
        };
        let client = certificates::connect(options, self.certs_dir.as_deref())?;
        Ok(client.with_observer(self.receipts.clone()))
    }
}

/// The values that a caller last read for a key, and their causal context.
#[derive(Clone, Debug, Default)]
pub(crate) struct LastRead {
    pub(crate) values: Vec<i64>,
    pub(crate) context: Bytes,
}

/// A call's invocation, as recorded in the history.
pub(crate) struct Invocation<'a> {
    pub(crate) f: &'a str,
    pub(crate) key: Option<i64>,
    pub(crate) value: Json,
}

/// The store's response.
pub(crate) enum Response<T> {
    /// Success: the result to record, and the value to return to the workload.
    Done(Json, T),
    /// A condition failed, and nothing was changed.
    Refused,
    /// A read that prepares the write failed, so nothing was changed.
    ReadFailed(ClientError),
}

/// The outcome of a call to any store.
pub(crate) enum Came<T> {
    /// Success: the result to record, and the value to return to the workload.
    Done(Json, T),
    /// A condition failed, and nothing was changed.
    Refused,
    /// The call failed without effect, for this reason.
    Failed(String),
    /// The outcome is unknown, for this reason.
    Unknown(String),
}

/// One client.
pub(crate) struct Caller {
    pub(crate) number: usize,
    pub(crate) random: Random,
    /// The most recent read of each key.
    pub(crate) last_reads: HashMap<i64, LastRead>,
    /// The current process's session token.
    pub(crate) token: Bytes,
    /// How many times this caller has switched to a new process ID.
    pub(crate) incarnation: i64,
    stride: i64,
    home: usize,
    /// The index of the endpoint that the next call goes to; `None` if it may go to any.
    selected: Option<usize>,
    pub(crate) connection: ConnectionOptions,
    clients: Vec<Option<Client>>,
    pub(crate) recorder: Arc<Recorder>,
}

impl Caller {
    /// Creates caller `number` out of `stride` callers, and assigns it a home node.
    pub(crate) fn new(
        number: usize,
        stride: usize,
        connection: ConnectionOptions,
        random: Random,
        recorder: Arc<Recorder>,
    ) -> Self {
        Self {
            number,
            random,
            last_reads: HashMap::new(),
            token: SESSION_BEGIN,
            incarnation: 0,
            stride: i64::try_from(stride).expect("the caller count fits in an i64"),
            home: number % connection.endpoints.len(),
            selected: None,
            clients: vec![None; connection.endpoints.len()],
            connection,
            recorder,
        }
    }

    /// The caller's current process ID.
    pub(crate) fn process(&self) -> i64 {
        i64::try_from(self.number).expect("the caller count fits in an i64")
            + self.incarnation * self.stride
    }

    /// Returns a client for the home node or, with probability `random_node_percent`, for a random node.
    pub(crate) fn client(&mut self, random_node_percent: usize) -> Client {
        let node_index = if self.random.percent(random_node_percent) {
            self.random.below(self.clients.len())
        } else {
            self.home
        };
        self.selected = Some(node_index);
        self.cached_client(node_index)
    }

    fn cached_client(&mut self, node_index: usize) -> Client {
        if let Some(client) = &self.clients[node_index] {
            return client.clone();
        }
        let client = self.connection.client(node_index);
        let client = client.expect("these options already worked for the run's first client");
        self.clients[node_index] = Some(client.clone());
        client
    }

    /// Creates a client with its own connections that starts at the home node and fails over to the others.
    pub(crate) fn failover_client(&mut self) -> Client {
        self.selected = None;
        let client = self.connection.client_starting_at(self.home);
        client.expect("these options already worked for the run's first client")
    }

    /// Returns the endpoint of the home node, and attributes the next calls to that node.
    pub(crate) fn select_home(&mut self) -> String {
        self.selected = Some(self.home);
        self.connection.endpoints[self.home].clone()
    }

    /// Makes the node at `index` of the endpoints the home node.
    pub(crate) fn with_home(mut self, index: usize) -> Self {
        self.home = index;
        self
    }

    /// The endpoints of all nodes.
    pub(crate) fn endpoints(&self) -> &[String] {
        &self.connection.endpoints
    }

    /// Runs and records one call. Returns its result if it succeeded.
    pub(crate) async fn call<T>(
        &mut self,
        invocation: Invocation<'_>,
        operation: impl Future<Output = Result<Response<T>, ClientError>>,
    ) -> Option<T> {
        let operation = async {
            match operation.await {
                Ok(Response::Done(value, output)) => Came::Done(value, output),
                Ok(Response::Refused) => Came::Refused,
                Ok(Response::ReadFailed(error)) => Came::Failed(problem(&error)),
                Err(error) => match error.effect() {
                    Effect::None => Came::Failed(problem(&error)),
                    // A partly applied write may still complete or be lost.
                    Effect::Applied | Effect::Unknown => Came::Unknown(problem(&error)),
                },
            }
        };
        self.record(invocation, operation).await
    }

    /// Runs and records one call to any store. Returns its result if it succeeded.
    pub(crate) async fn record<T>(
        &mut self,
        invocation: Invocation<'_>,
        operation: impl Future<Output = Came<T>>,
    ) -> Option<T> {
        let line = |value| Event {
            process: json!(self.process()),
            node: self.selected.map(|index| self.connection.nodes[index]),
            f: invocation.f,
            key: invocation.key,
            value,
        };
        self.recorder.invoke(&line(&invocation.value));
        match operation.await {
            Came::Done(value, output) => {
                self.recorder.end(&line(&value), CallOutcome::Ok, None);
                return Some(output);
            }
            Came::Refused => {
                self.recorder
                    .end(&line(&invocation.value), CallOutcome::Refused, None)
            }
            Came::Failed(problem) => {
                let line = line(&invocation.value);
                self.recorder
                    .end(&line, CallOutcome::Failed, Some(&problem));
            }
            Came::Unknown(problem) => {
                let line = line(&invocation.value);
                self.recorder
                    .end(&line, CallOutcome::Unknown, Some(&problem));
                self.switch_process();
            }
        }
        None
    }

    fn switch_process(&mut self) {
        self.incarnation += 1;
        self.clients.fill(None);
        self.last_reads.clear();
        self.token = SESSION_BEGIN;
    }

    /// Stores the session's new token, unless it is empty.
    pub(crate) fn save_token(&mut self, token: &Bytes) {
        if !token.is_empty() {
            self.token = token.clone();
        }
    }
}

/// An error's reason or code, without details that vary between calls.
pub(crate) fn problem(error: &ClientError) -> String {
    match error.reason() {
        Some(reason) => reason.as_str().to_owned(),
        None => format!("{:?}", error.code()),
    }
}

/// Parses a key's values as integers, in ascending order. A corrupt value becomes a number that no
/// client writes.
pub(crate) fn numbers(response: &Got) -> Vec<i64> {
    let entries = response.entry.iter().chain(&response.siblings);
    let mut numbers: Vec<i64> = entries.map(|entry| number(&entry.value)).collect();
    numbers.sort_unstable();
    numbers
}

/// Parses a value as an integer, or returns `i64::MIN` if it is corrupt.
pub(crate) fn number(value: &[u8]) -> i64 {
    let text = std::str::from_utf8(value).unwrap_or_default();
    text.parse().unwrap_or(i64::MIN)
}
