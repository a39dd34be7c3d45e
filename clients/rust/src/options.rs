//! Options for a client and for individual reads, writes and scans.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::limits::{TIMEOUT_DEFAULT, TIMEOUT_MAX_SECONDS};
use quorate_types::{
    ClientId, FieldError, Ladder, LeaseId, RequestId, Revision, Timestamp, validate_keyspace_name,
};

use crate::level::consistency;
use crate::limits::{ATTEMPT_TIMEOUT, CONNECTIONS_PER_ENDPOINT_MAX, ENDPOINTS_MAX};

/// Configuration of a [`Client`](crate::Client).
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// Node addresses as `HOST:PORT`, at most [`ENDPOINTS_MAX`]. Any node accepts any request; list
    /// several for failover. Addresses that start with `https://` require
    /// [`Client::connect_with_tls`](crate::Client::connect_with_tls).
    pub endpoints: Vec<String>,
    /// The keyspace that requests go to; see [`Client::keyspace`](crate::Client::keyspace).
    pub keyspace: String,
    /// Total timeout of a request, including retries. At most one hour.
    pub timeout: Duration,
    /// How long the first attempt may take before another endpoint is tried too. The first attempt continues
    /// until `timeout`.
    pub attempt_timeout: Duration,
    /// Whether to retry failed attempts until the timeout. Only safe retries are made. A
    /// write that is refused with `CLOCK_SKEW` is corrected and resent in any case.
    pub retries: bool,
    /// TCP connections to each endpoint, 1 to [`CONNECTIONS_PER_ENDPOINT_MAX`].
    pub connections_per_endpoint: usize,
    /// The client ID that writes carry. `None` picks a random one, which is almost always right.
    /// Two clients must not use the same ID at the same time.
    pub client_id: Option<ClientId>,
    /// The sequence number of the first write. A client that reuses an earlier client's ID must
    /// start above that client's last number.
    pub first_sequence: u64,
}

/// Certificates for TLS connections.
#[derive(Clone, Debug)]
pub struct TlsOptions {
    /// A directory with `ca.crt` and a user's certificate and key, as written by `quorate cert`.
    /// Replaced files take effect with the next connection.
    pub certs_dir: PathBuf,
    /// The user whose certificate is used. `None` selects the only user in the directory.
    pub user: Option<String>,
}

impl TlsOptions {
    /// Uses the certificate of the only user in `certs_dir`.
    pub fn new(certs_dir: impl Into<PathBuf>) -> Self {
        Self { certs_dir: certs_dir.into(), user: None }
    }
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            endpoints: vec!["127.0.0.1:7450".to_owned()],
            keyspace: "default".to_owned(),
            timeout: TIMEOUT_DEFAULT,
            attempt_timeout: ATTEMPT_TIMEOUT,
            retries: true,
            connections_per_endpoint: 1,
            client_id: None,
            first_sequence: 1,
        }
    }
}

impl ClientOptions {
    /// Validates the options without connecting.
    ///
    /// # Errors
    ///
    /// The first field that is not valid.
    pub fn validate(&self) -> Result<(), FieldError> {
        if self.endpoints.is_empty() || self.endpoints.len() > ENDPOINTS_MAX {
            let problem = format!("{} given; allowed: 1 to {ENDPOINTS_MAX}", self.endpoints.len());
            return Err(FieldError::new("endpoints", problem));
        }
        validate_keyspace_name(&self.keyspace)?;
        check_timeout("timeout", self.timeout)?;
        check_timeout("attempt_timeout", self.attempt_timeout)?;
        if !(1..=CONNECTIONS_PER_ENDPOINT_MAX).contains(&self.connections_per_endpoint) {
            let problem = format!("allowed: 1 to {CONNECTIONS_PER_ENDPOINT_MAX}");
            return Err(FieldError::new("connections_per_endpoint", problem));
        }
        if self.first_sequence == 0 {
            return Err(FieldError::new("first_sequence", "0; allowed: 1 or more"));
        }
        Ok(())
    }
}

/// Rejects timeouts below one millisecond or above the server's maximum.
pub(crate) fn check_timeout(field: &'static str, timeout: Duration) -> Result<(), FieldError> {
    let longest = Duration::from_secs(TIMEOUT_MAX_SECONDS);
    if timeout < Duration::from_millis(1) || timeout > longest {
        let problem = format!("{timeout:?}; allowed: 1ms to {longest:?}");
        return Err(FieldError::new(field, problem));
    }
    Ok(())
}

/// Options for one read.
#[derive(Clone, Debug, Default)]
pub struct ReadOptions {
    /// Consistency levels in order of preference. `None` uses the keyspace's default.
    pub ladder: Option<Ladder>,
    /// Reads as of this revision. `None` reads the latest state.
    pub at: Option<Revision>,
    /// A session token from an earlier receipt, or empty.
    pub token: Bytes,
    /// If the state that the session has seen is not available in time, return the best available
    /// state instead of an error. The receipt reports what is missing.
    pub best_available: bool,
    /// For linearizable single-key requests in a `mixed` keyspace: also see every eventual write
    /// that a majority of the key's primaries acknowledged earlier.
    pub fence: bool,
    /// Overrides the client's timeout.
    pub timeout: Option<Duration>,
}

impl ReadOptions {
    /// Encodes the consistency options for the wire.
    pub(crate) fn consistency(&self) -> Result<Option<v1::Consistency>, FieldError> {
        let ladder = self.ladder.as_ref();
        consistency(ladder, &self.token, self.fence, self.best_available)
    }
}

/// Options for one write.
#[derive(Clone, Debug, Default)]
pub struct WriteOptions {
    /// Consistency levels in order of preference. `None` uses the keyspace's default.
    pub ladder: Option<Ladder>,
    /// Time to live of the key, in whole milliseconds. `None` uses the keyspace's default.
    pub ttl: Option<Duration>,
    /// A session token from an earlier receipt, or empty.
    pub token: Bytes,
    /// If the state that the session has seen is not available in time, use the best available
    /// state instead of failing. The receipt reports what is missing.
    pub best_available: bool,
    /// For linearizable single-key requests in a `mixed` keyspace: also see every eventual write
    /// that a majority of the key's primaries acknowledged earlier.
    pub fence: bool,
    /// For puts and compare-and-sets, the lease to attach the key to, if any.
    pub lease: Option<LeaseId>,
    /// Overrides the client's timeout.
    pub timeout: Option<Duration>,
    /// Retries an earlier write with this request ID, so that it is applied only once across all
    /// attempts. `None` generates a new ID.
    pub request_id: Option<RequestId>,
    /// The time of the first attempt with `request_id`. `None` means now. Every attempt of an
    /// increment must pass the same time, or it is rejected with `REQUEST_ID_REUSED`.
    pub first_tried: Option<Timestamp>,
    /// Sends no request ID, so a retry after a lost or slow response may apply the write twice. At eventual
    /// levels that can happen anyway, except for increments, which are never repeated.
    pub at_least_once: bool,
    /// For deletes only: delete the key only if it has this revision.
    pub if_revision: Option<Revision>,
    /// Lets a write on the condition of a key's revision replace all siblings of that key. Set it if the write merges
    /// them. Otherwise it fails with reason `TOO_MANY_SIBLINGS` if there are any, and first reads the key, unless this
    /// client has just read that revision. A retry with `request_id` is not checked again.
    pub replace_siblings: bool,
    /// At eventual levels, the causal context from the receipt of a read of the key. The write
    /// replaces the values that it covers. `None` replaces the values that the coordinator sees; an
    /// empty context replaces nothing.
    pub context: Option<Bytes>,
}

impl WriteOptions {
    /// Encodes the consistency options for the wire.
    pub(crate) fn consistency(&self) -> Result<Option<v1::Consistency>, FieldError> {
        let ladder = self.ladder.as_ref();
        consistency(ladder, &self.token, self.fence, self.best_available)
    }
}

/// Options for one scan.
#[derive(Clone, Debug, Default)]
pub struct ScanOptions {
    /// Scans the keys with this prefix. Alternatively, set `start` and `end`.
    pub prefix: Bytes,
    /// First key, inclusive.
    pub start: Bytes,
    /// End key, exclusive. If empty, there is no upper bound.
    pub end: Bytes,
    /// Scans in descending key order.
    pub reverse: bool,
    /// Omits the values.
    pub keys_only: bool,
    /// Maximum number of rows per page. 0 uses the server's limit.
    pub limit: u32,
    /// Maximum bytes of keys and values per page. 0 uses the server's limit.
    pub bytes_max: u32,
    /// The token from the previous page, or empty for the first page. All other options must stay
    /// the same.
    pub page_token: Bytes,
    /// Level, revision, session token, and the timeout of each page.
    pub read: ReadOptions,
}

impl ScanOptions {
    /// All keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        Self { prefix: prefix.into(), ..Self::default() }
    }
}
