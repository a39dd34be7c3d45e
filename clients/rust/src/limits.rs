//! The client's own limits. Limits of the API are in `quorate_types::limits`.

use std::time::Duration;

/// Maximum number of requests in flight per pipeline. Further requests wait.
pub const PIPELINE_IN_FLIGHT_MAX: usize = 512;

/// Maximum size of the keys and values in flight per pipeline, in KiB. Further requests wait. A
/// larger request is sent alone.
pub const PIPELINE_IN_FLIGHT_MAX_KIB: u32 = 64 << 10;

/// Timeout for establishing a TCP connection to one address. It excludes the lookup of a name. A request does not
/// wait that long before it also tries another endpoint.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Idle time before an HTTP/2 ping.
pub const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// A connection is closed if a ping has no response for this long. A ping waits behind the data that was sent
/// before it, so pings only clean up; health checks detect a frozen endpoint.
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Both the silence after which an open watch sends its endpoint a health check, and the time for the response.
/// The second doubles while the watch's streams stall.
pub const STREAM_PROBE_DELAY: Duration = Duration::from_secs(1);

/// Time after which a request's first attempt is hedged with another. It doubles after each hedge, timeout or
/// `OVERLOADED` error. An attempt itself lasts until the request's deadline.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// The probe delay is how long an attempt waits before its endpoint is sent a health check, and how
/// long the endpoint has to answer that. It is the remaining timeout divided by this, at most.
pub const PROBES_PER_DEADLINE: u32 = 8;

/// The probe delay is the attempt timeout divided by this, at most.
pub const PROBES_PER_ATTEMPT: u32 = 4;

/// Shortest probe delay.
pub const PROBE_DELAY_MIN: Duration = Duration::from_millis(10);

/// A request that is not safe to resend is preceded by a health check unless its endpoint has
/// responded within this time.
pub const RESPONSE_FRESHNESS: Duration = Duration::from_secs(1);

/// Minimum remaining time for another attempt. A shorter attempt would only time out, turning a
/// definite error into an unknown outcome.
pub const RETRY_TIME_MIN: Duration = Duration::from_millis(50);

/// How much longer the client waits than the timeout that it sends to the server. The server's
/// error is more informative than a local timeout.
pub const ATTEMPT_GRACE: Duration = Duration::from_millis(50);

/// Maximum backoff between two attempts, unless an overloaded server asks for more.
pub const BACKOFF_MAX: Duration = Duration::from_millis(200);

/// Initial backoff. It doubles with each failure, up to [`BACKOFF_MAX`].
pub const BACKOFF_FIRST: Duration = Duration::from_millis(5);

/// Upper limit on a retry delay suggested by a server.
pub const RETRY_AFTER_MAX: Duration = Duration::from_secs(2);

/// Capacity of a client's retry budget. A hedge, or a retry after a timeout or `OVERLOADED`, waits for a token, and
/// returns it unless it fails that way again. Failover and requests for leases and locks need none.
pub const RETRY_BUDGET_TOKENS: u64 = 10;

/// The retry budget gains one token in this time.
pub const RETRY_BUDGET_REFILL: Duration = Duration::from_millis(200);

/// The retry budget also gains one token from this many successful requests.
pub const SUCCESSES_PER_RETRY: u64 = 10;

/// How long a failed endpoint is avoided while others are healthy.
pub const ENDPOINT_REST: Duration = Duration::from_secs(1);

/// Minimum interval at which failures replace an endpoint's connections.
pub const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);

/// Time that a replacement has to connect and answer a health check. Until then, the old connections stay in use.
pub const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(3);

/// Minimum interval between the starts of two searches for a node that serves a ladder's first rung.
pub const PROBE_ROUND_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum time that a node has to serve the first rung in such a search, unless the rung's budget is
/// shorter. A new connection gets this time in addition.
pub const RUNG_PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Number of new connections that such a search tries if the client has only one endpoint. With several
/// endpoints, it tries one.
pub const PROBE_CONNECTIONS: usize = 3;

/// Minimum interval between two probes of an endpoint that the client has left because it fell back.
pub const CUT_OFF_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum span of sequence numbers from a client's oldest unfinished write to its newest. Must not
/// exceed the number of results that a range remembers per client (1024).
pub const SEQUENCE_SPREAD_MAX: usize = 1024;

/// How often a write gets a new request ID because its ID was too old or belonged to another write.
pub const RENAMES_MAX: u32 = 2;

/// Maximum number of endpoints per client.
pub const ENDPOINTS_MAX: usize = 64;

/// Maximum number of connections per endpoint.
pub const CONNECTIONS_PER_ENDPOINT_MAX: usize = 16;

/// Number of routing cache misses before the client fetches routes, so that short-lived clients
/// avoid that cost.
pub const LEARN_AFTER_REQUESTS: u64 = 16;

/// Minimum interval between two route refreshes.
pub const LEARN_PAUSE: Duration = Duration::from_secs(2);

/// Maximum interval between two refreshes of leaders or of node IDs while requests need them.
pub const LEARN_PAUSE_MAX: Duration = Duration::from_secs(30);

/// Maximum number of ranges with a route. All routes are forgotten when it is reached.
pub const ROUTES_MAX: usize = 65_536;

/// HTTP/2 flow control windows, bytes: of one stream, of one connection.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// See [`STREAM_WINDOW_BYTES`], which bounds the memory. h2 closes a connection once the overhead of its small
/// unread frames reaches half of this, and one watch that is not read can have 30 MiB of overhead.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

/// Number of keys for which a client remembers that a get found no siblings.
pub(crate) const SINGLE_VALUES_MAX: usize = 1024;
