//! One client of a run. It makes one call at a time and records each in the history.
//!
//! After an unknown outcome it switches to a new process ID and new connections, because the old call
//! may still take effect and a process must have at most one pending call.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, ClientError, SESSION_BEGIN};
use quorate_types::Effect;
use serde_json::{Value as Json, json};

use crate::random::Random;
use crate::requests::problem;

/// A caller's cluster and history.
pub trait Harness: Send + Sync {
    /// The IDs of the nodes that the caller may use.
    fn nodes(&self) -> Vec<usize>;
    /// Creates a client with its own connections to `nodes`.
    fn connect(&self, nodes: &[usize]) -> Client;
    /// Whether those clients retry failed attempts.
    fn retries(&self) -> bool;
    /// Scales a timeout that suits ordinary hardware to the cluster's.
    fn scaled(&self, timeout: Duration) -> Duration {
        timeout
    }
    /// Whether any fault has been injected.
    fn has_faults(&self) -> bool;
    /// Records an invocation.
    fn begin(&self, event: &Event<'_>);
    /// Records a completion, with the error if the call was not served.
    fn end(&self, event: &Event<'_>, outcome: CallOutcome, problem: Option<&str>);
    /// Reports a violation that the history cannot show.
    fn report_violation(&self, violation: String);
    /// Reports that a recovered cluster has not done something in time.
    fn report_stall(&self, violation: String) {
        self.report_violation(violation);
    }
}

/// The invocation or completion of a call.
pub struct Event<'a> {
    /// The caller's process ID.
    pub process: i64,
    /// The node that the client called, if it calls only one.
    pub node: Option<usize>,
    /// The operation.
    pub f: &'a str,
    /// The key, for a single-key call.
    pub key: Option<i64>,
    /// The argument, or the result of a successful call.
    pub value: Json,
}

impl Event<'_> {
    /// Formats the event as entry `index` of a history, with the type `kind`.
    pub fn to_json(&self, index: u64, kind: &str) -> Json {
        let Self { process, f, value, .. } = self;
        let mut event =
            json!({"index": index, "process": process, "type": kind, "f": f, "value": value});
        if let Some(key) = self.key {
            event["key"] = json!(key);
        }
        if let Some(node) = self.node {
            event["node"] = json!(node);
        }
        event
    }
}

/// How a call ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    /// It took effect.
    Ok,
    /// It had no effect because a condition failed. This counts as a response.
    Refused,
    /// It had no effect because it was not served.
    Failed,
    /// The outcome is unknown.
    Unknown,
}

impl CallOutcome {
    /// The type of its event in a history.
    pub const fn event_type(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Refused | Self::Failed => "fail",
            Self::Unknown => "info",
        }
    }
}

/// The outcome of a call to any store.
pub enum Response<T> {
    /// Success: the result to record, and the value to return to the workload.
    Done(Json, T),
    /// A condition failed, and nothing was changed.
    Refused,
    /// The call failed without effect, for this reason.
    Failed(String),
    /// The outcome is unknown, for this reason.
    Unknown(String),
}

impl Response<()> {
    /// The response to a conditional write.
    pub fn done_if(succeeded: bool, result: Json) -> Self {
        if succeeded { Self::Done(result, ()) } else { Self::Refused }
    }
}

/// The values that a caller last read for a key, and their causal context.
#[derive(Clone, Debug, Default)]
pub struct LastRead {
    /// The values, in ascending order.
    pub values: Vec<i64>,
    /// Empty for a register.
    pub context: Bytes,
}

/// One client.
pub struct Caller {
    /// Unique within a run.
    pub number: usize,
    /// The source of the caller's choices.
    pub random: Random,
    /// The most recent read of each key.
    pub last_reads: BTreeMap<i64, LastRead>,
    /// The caller's cluster and history.
    pub harness: Arc<dyn Harness>,
    /// The index of the node that gets most calls. Without one, calls go to a client of all nodes.
    pub home: Option<usize>,
    /// The current process's session token.
    pub(crate) token: Bytes,
    /// The current process ID.
    pub(crate) process: i64,
    stride: i64,
    nodes: Vec<usize>,
    /// The node that the next call goes to; `None` if it may go to any.
    pub(crate) selected: Option<usize>,
    clients: BTreeMap<Option<usize>, Client>,
}

impl Caller {
    /// Creates caller `number` out of `stride` callers, and assigns it a home node.
    pub fn new(number: usize, stride: usize, harness: Arc<dyn Harness>, random: Random) -> Self {
        let nodes = harness.nodes();
        Self {
            number,
            random,
            last_reads: BTreeMap::new(),
            harness,
            home: Some(number % nodes.len()),
            token: SESSION_BEGIN,
            process: number as i64,
            stride: stride as i64,
            nodes,
            selected: None,
            clients: BTreeMap::new(),
        }
    }

    /// Returns a client for the home node or, with probability `random_node_percent`, for a random node.
    pub(crate) fn client(&mut self, random_node_percent: usize) -> Client {
        match self.home {
            Some(_) => self.pinned_client(random_node_percent),
            None => self.select(None),
        }
    }

    /// Like [`Caller::client`], but a caller without a home node gets a client for one random node.
    pub(crate) fn pinned_client(&mut self, random_node_percent: usize) -> Client {
        let node = match self.home {
            Some(home) if !self.random.percent(random_node_percent) => self.nodes[home],
            Some(_) | None => *self.random.pick(&self.nodes),
        };
        self.select(Some(node))
    }

    fn select(&mut self, node: Option<usize>) -> Client {
        self.selected = node;
        let nodes = node.as_ref().map_or(&self.nodes[..], std::slice::from_ref);
        let connect = || self.harness.connect(nodes);
        self.clients.entry(node).or_insert_with(connect).clone()
    }

    /// Creates a client with its own connections that starts at the home node and fails over to the others.
    pub(crate) fn failover_client(&mut self) -> Client {
        self.selected = None;
        let mut nodes = self.nodes.clone();
        nodes.rotate_left(self.home.unwrap_or(0));
        self.harness.connect(&nodes)
    }

    /// Returns the index of the home node, and attributes the next calls to that node.
    pub fn select_home(&mut self) -> usize {
        let home = self.home.unwrap_or(0);
        self.selected = Some(self.nodes[home]);
        home
    }

    /// Runs and records one call. Returns its result if it succeeded.
    pub(crate) async fn call<T>(
        &mut self,
        f: &str,
        key: Option<i64>,
        value: Json,
        operation: impl Future<Output = Result<Response<T>, ClientError>>,
    ) -> Option<T> {
        let call = self.begin(f, key, value);
        let response = operation.await.unwrap_or_else(|error| match error.effect() {
            Effect::None => Response::Failed(problem(&error)),
            // A partly applied write may still complete or be lost.
            Effect::Applied | Effect::Unknown => Response::Unknown(problem(&error)),
        });
        self.end(call, response)
    }

    /// Records the invocation of a call to any store.
    pub fn begin<'a>(&self, f: &'a str, key: Option<i64>, value: Json) -> Event<'a> {
        let call = Event { process: self.process, node: self.selected, f, key, value };
        self.harness.begin(&call);
        call
    }

    /// Records the completion of a call. Returns its result if it succeeded.
    pub fn end<T>(&mut self, call: Event<'_>, response: Response<T>) -> Option<T> {
        let (outcome, problem) = match response {
            Response::Done(value, output) => {
                let done = Event { value, ..call };
                self.harness.end(&done, CallOutcome::Ok, None);
                return Some(output);
            }
            Response::Refused => (CallOutcome::Refused, None),
            Response::Failed(problem) => (CallOutcome::Failed, Some(problem)),
            Response::Unknown(problem) => (CallOutcome::Unknown, Some(problem)),
        };
        self.harness.end(&call, outcome, problem.as_deref());
        if outcome == CallOutcome::Unknown {
            self.process += self.stride;
            self.clients.clear();
            self.last_reads.clear();
            self.token = SESSION_BEGIN;
        }
        None
    }
}
