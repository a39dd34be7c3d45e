//! What the gateway tracks across requests: limits, attempts in flight, snapshot queues, latencies and slow requests.

pub(crate) mod attempts;
pub(crate) mod limits;
pub(crate) mod recent_latencies;
pub(crate) mod slow_requests;
pub(crate) mod snapshot_queues;
