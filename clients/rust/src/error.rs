//! The errors returned to callers: the cause, the effect on the data, and how to query the outcome.
//!
//! `failure` decodes errors from the wire; `retry` decides whether to retry.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::{Effect, FieldError, Reason, RequestHandle, RequestId};
use thiserror::Error;
use tonic::Code;

/// Why a request failed. Every variant reports its effect on the data: see [`ClientError::effect`].
#[derive(Clone, Debug, Error)]
pub enum ClientError {
    /// The request was not sent because an option or argument is invalid.
    #[error(transparent)]
    Invalid(#[from] FieldError),
    /// A server responded with an error.
    #[error(transparent)]
    Server(Box<ServerError>),
    /// No server responded in time.
    #[error(transparent)]
    Lost(Box<LostError>),
}

/// One field that a server rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldViolation {
    /// The field's name on the wire.
    pub field: String,
    /// What is wrong, and what is allowed.
    pub problem: String,
}

/// The known state of a failed write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fate {
    /// The combined effect of all attempts on the data.
    pub effect: Effect,
    /// The request ID of all attempts. `None` for reads and for writes without an ID.
    pub request: Option<RequestId>,
    /// The handle to pass to [`outcome`](crate::Client::outcome), if the range is known.
    pub handle: Option<RequestHandle>,
    /// Number of attempts, including those that were never sent.
    pub attempts: u32,
}

impl Fate {
    /// Nothing is known to have been changed.
    pub(crate) const UNTOUCHED: Fate =
        Fate { effect: Effect::None, request: None, handle: None, attempts: 0 };
}

/// An error returned by a server.
#[derive(Clone, Debug, Error)]
#[error("{message}")]
pub struct ServerError {
    /// The gRPC status code.
    pub code: Code,
    /// Human-readable description.
    pub message: String,
    /// Machine-readable reason. `None` if the server sent none that this client version knows.
    pub reason: Option<Reason>,
    /// The delay that the server suggests before a retry.
    pub retry_after: Option<Duration>,
    /// Details of the reason: field, limit, revision, ranges, replicas, levels, handle.
    pub metadata: BTreeMap<String, String>,
    /// The rejected fields.
    pub violations: Vec<FieldViolation>,
    /// The effect of the request, and its ID.
    pub fate: Fate,
}

/// No server responded: none was reachable, or the request timed out.
#[derive(Clone, Debug, Error)]
#[error("no response within {waited:.1?} in {} attempt(s) at {}: {problem}", fate.attempts, endpoints.join(", "))]
pub struct LostError {
    /// True if the request timed out; false if the client gave up earlier, as when retries are off.
    pub timed_out: bool,
    /// Total time spent on the request.
    pub waited: Duration,
    /// The most informative failure among the attempts.
    pub problem: String,
    /// Whether that failure was a TLS handshake, for example with a rejected certificate.
    pub is_tls_failure: bool,
    /// The endpoints of this client.
    pub endpoints: Vec<String>,
    /// The effect of the request, and its ID.
    pub fate: Fate,
}

impl ClientError {
    /// The gRPC code that fits best.
    pub fn code(&self) -> Code {
        match self {
            Self::Invalid(_) => Code::InvalidArgument,
            Self::Server(error) => error.code,
            Self::Lost(error) if error.timed_out => Code::DeadlineExceeded,
            Self::Lost(_) => Code::Unavailable,
        }
    }

    /// The machine-readable reason, if a server gave one.
    pub fn reason(&self) -> Option<Reason> {
        match self {
            Self::Invalid(_) => Some(Reason::FieldInvalid),
            Self::Server(error) => error.reason,
            Self::Lost(_) => None,
        }
    }

    /// The combined effect of all attempts on the data.
    pub fn effect(&self) -> Effect {
        self.fate().effect
    }

    /// The effect, request ID, handle and attempt count of the failed request.
    pub fn fate(&self) -> Fate {
        match self {
            Self::Invalid(_) => Fate::UNTOUCHED,
            Self::Server(error) => error.fate,
            Self::Lost(error) => error.fate,
        }
    }

    /// The handle to pass to [`outcome`](crate::Client::outcome) if the effect is unknown.
    pub fn handle(&self) -> Option<RequestHandle> {
        self.fate().handle
    }

    /// The write's request ID. Pass it as
    /// [`WriteOptions::request_id`](crate::WriteOptions::request_id) to retry the write without
    /// applying it twice.
    pub fn request(&self) -> Option<RequestId> {
        self.fate().request
    }

    /// The delay that the server suggests before a retry.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Server(error) => error.retry_after,
            Self::Invalid(_) | Self::Lost(_) => None,
        }
    }

    /// Looks up one detail of the reason by name.
    pub fn metadata(&self, name: &str) -> Option<&str> {
        match self {
            Self::Server(error) => error.metadata.get(name).map(String::as_str),
            Self::Invalid(_) | Self::Lost(_) => None,
        }
    }

    /// If a change is in effect but not all nodes have confirmed it, their IDs, separated by commas. See
    /// [`Admin::wait_for_all_nodes`](crate::Admin::wait_for_all_nodes).
    pub fn missing_nodes(&self) -> Option<&str> {
        self.metadata(quorate_types::MISSING_NODES_METADATA)
    }

    /// Whether the unchanged request may succeed later. If the [`effect`](Self::effect) is unknown,
    /// the retry must carry the same request ID.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Invalid(_) => false,
            Self::Server(error) => crate::retry::is_transient(error),
            Self::Lost(_) => true,
        }
    }

    /// A response of the wrong type: the server is not Quorate, or runs another version.
    pub(crate) fn malformed(expected: &'static str) -> Self {
        let message = format!("invalid response from the server: expected {expected}");
        // The server returned no error, so the request may have been executed.
        Self::derived(Code::Internal, Reason::Internal, message, Effect::Unknown)
    }

    /// A refusal that follows from successful responses.
    pub(crate) fn refused(code: Code, reason: Reason, message: &str) -> Self {
        Self::derived(code, reason, message.to_owned(), Effect::None)
    }

    fn derived(code: Code, reason: Reason, message: String, effect: Effect) -> Self {
        Self::Server(Box::new(ServerError {
            code,
            message,
            reason: Some(reason),
            retry_after: None,
            metadata: BTreeMap::new(),
            violations: Vec::new(),
            fate: Fate { effect, ..Fate::UNTOUCHED },
        }))
    }
}
