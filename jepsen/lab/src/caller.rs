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
use crate::record::{End, Line, Recorder};

/// The timeout of a call. After it, the outcome is unknown.
const CALL_MAX: Duration = Duration::from_millis(1500);
/// The timeout of one attempt, after which the call is retried if retries are enabled.
const ATTEMPT_MAX: Duration = Duration::from_millis(500);

/// The connection settings of callers.
#[derive(Clone, Debug)]
pub(crate) struct Ways {
    /// One endpoint per node.
    pub(crate) endpoints: Vec<String>,
    pub(crate) keyspace: String,
    /// Whether to retry failed attempts when that is safe.
    pub(crate) retries: bool,
    /// The certificate directory, if connections use TLS.
    pub(crate) certs_dir: Option<PathBuf>,
}

impl Ways {
    /// Creates a client with its own connections to one node.
    pub(crate) fn client(&self, place: usize) -> Result<Client, LabError> {
        self.client_at(vec![self.endpoints[place].clone()])
    }

    /// Creates a client with its own connections to all nodes, starting with the node at `place`.
    fn client_from(&self, place: usize) -> Result<Client, LabError> {
        let mut endpoints = self.endpoints.clone();
        endpoints.rotate_left(place);
        self.client_at(endpoints)
    }

    fn client_at(&self, endpoints: Vec<String>) -> Result<Client, LabError> {
        let options = ClientOptions {
            endpoints,
            keyspace: self.keyspace.clone(),
            timeout: CALL_MAX,
            attempt_timeout: ATTEMPT_MAX,
            retries: self.retries,
            ..ClientOptions::default()
        };
        certificates::connect(options, self.certs_dir.as_deref())
    }
}

/// The values that a caller last read for a key, and their causal context.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    pub(crate) values: Vec<i64>,
    pub(crate) context: Bytes,
}

/// A call's invocation, as recorded in the history.
pub(crate) struct Ask<'a> {
    pub(crate) f: &'a str,
    pub(crate) key: Option<i64>,
    pub(crate) value: Json,
}

/// The store's response.
pub(crate) enum Told<T> {
    /// Success: the result to record, and the value to return to the workload.
    Done(Json, T),
    /// A condition failed, and nothing was changed.
    Refused,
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
    pub(crate) seen: HashMap<i64, Seen>,
    /// The current process's session token.
    pub(crate) token: Bytes,
    /// How many times this caller has switched to a new process ID.
    pub(crate) lives: i64,
    stride: i64,
    home: usize,
    ways: Ways,
    clients: Vec<Option<Client>>,
    recorder: Arc<Recorder>,
}

impl Caller {
    /// Creates caller `number` out of `stride` callers, and assigns it a home node.
    pub(crate) fn new(
        number: usize,
        stride: usize,
        ways: Ways,
        random: Random,
        recorder: Arc<Recorder>,
    ) -> Self {
        Self {
            number,
            random,
            seen: HashMap::new(),
            token: SESSION_BEGIN,
            lives: 0,
            stride: i64::try_from(stride).expect("the caller count fits in an i64"),
            home: number % ways.endpoints.len(),
            clients: vec![None; ways.endpoints.len()],
            ways,
            recorder,
        }
    }

    /// The caller's current process ID.
    pub(crate) fn process(&self) -> i64 {
        i64::try_from(self.number).expect("the caller count fits in an i64")
            + self.lives * self.stride
    }

    /// Returns a client for the home node or, with probability `strays_percent`, for a random node.
    pub(crate) fn client(&mut self, strays_percent: usize) -> Client {
        let place = if self.random.percent(strays_percent) {
            self.random.below(self.clients.len())
        } else {
            self.home
        };
        self.client_of(place)
    }

    fn client_of(&mut self, place: usize) -> Client {
        if let Some(client) = &self.clients[place] {
            return client.clone();
        }
        let client = self.ways.client(place);
        let client = client.expect("these options already worked for the run's first client");
        self.clients[place] = Some(client.clone());
        client
    }

    /// Creates a client with its own connections that starts at the home node and fails over to the others.
    pub(crate) fn roaming_client(&self) -> Client {
        let client = self.ways.client_from(self.home);
        client.expect("these options already worked for the run's first client")
    }

    /// The endpoint of the caller's home node.
    pub(crate) fn home(&self) -> &str {
        &self.ways.endpoints[self.home]
    }

    /// The endpoints of all nodes.
    pub(crate) fn endpoints(&self) -> &[String] {
        &self.ways.endpoints
    }

    /// Runs and records one call. Returns its result if it succeeded.
    pub(crate) async fn call<T>(
        &mut self,
        ask: Ask<'_>,
        work: impl Future<Output = Result<Told<T>, ClientError>>,
    ) -> Option<T> {
        let work = async {
            match work.await {
                Ok(Told::Done(value, told)) => Came::Done(value, told),
                Ok(Told::Refused) => Came::Refused,
                Err(error) => match error.effect() {
                    Effect::None => Came::Failed(problem(&error)),
                    // A partly applied write may still complete or be lost.
                    Effect::Applied | Effect::Unknown => Came::Unknown(problem(&error)),
                },
            }
        };
        self.record(ask, work).await
    }

    /// Runs and records one call to any store. Returns its result if it succeeded.
    pub(crate) async fn record<T>(
        &mut self,
        ask: Ask<'_>,
        work: impl Future<Output = Came<T>>,
    ) -> Option<T> {
        let line = |value| Line {
            process: json!(self.process()),
            f: ask.f,
            key: ask.key,
            value,
        };
        self.recorder.invoke(&line(&ask.value));
        match work.await {
            Came::Done(value, told) => {
                self.recorder.end(&line(&value), End::Ok, None);
                return Some(told);
            }
            Came::Refused => self.recorder.end(&line(&ask.value), End::Refused, None),
            Came::Failed(problem) => {
                let line = line(&ask.value);
                self.recorder.end(&line, End::Failed, Some(&problem));
            }
            Came::Unknown(problem) => {
                let line = line(&ask.value);
                self.recorder.end(&line, End::Unknown, Some(&problem));
                self.be_somebody_else();
            }
        }
        None
    }

    fn be_somebody_else(&mut self) {
        self.lives += 1;
        self.clients.fill(None);
        self.seen.clear();
        self.token = SESSION_BEGIN;
    }

    /// Stores the session's new token, unless it is empty.
    pub(crate) fn remember(&mut self, token: &Bytes) {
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
pub(crate) fn numbers(got: &Got) -> Vec<i64> {
    let entries = got.entry.iter().chain(&got.siblings);
    let mut numbers: Vec<i64> = entries.map(|entry| number(&entry.value)).collect();
    numbers.sort_unstable();
    numbers
}

/// Parses a value as an integer, or returns `i64::MIN` if it is corrupt.
pub(crate) fn number(value: &[u8]) -> i64 {
    let text = std::str::from_utf8(value).unwrap_or_default();
    text.parse().unwrap_or(i64::MIN)
}
