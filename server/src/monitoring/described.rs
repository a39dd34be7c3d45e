//! The description of each metric, for the `# HELP` lines of the Prometheus text format.

use metrics::{describe_counter, describe_gauge, describe_histogram};

/// The Prometheus type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A value that only increases.
    Counter,
    /// A value that can go up and down.
    Gauge,
    /// A distribution of durations, in seconds.
    Histogram,
}
use Kind::{Counter, Gauge, Histogram};

/// The type, name and description of every metric of a node.
pub const METRICS: &[(Kind, &str, &str)] = &[
    (Counter, "quorate_absorbed_keys_total", "Keys of eventual writes absorbed into the Raft log."),
    (
        Histogram,
        "quorate_absorption_lag_seconds",
        "Time from an eventual write to its absorption into the Raft log.",
    ),
    (Counter, "quorate_absorptions_total", "Log entries that absorbed eventual writes."),
    (Gauge, "quorate_alarms", "Active alarms, by kind."),
    (Counter, "quorate_audit_lost_total", "Audit log lines that were dropped."),
    (
        Gauge,
        "quorate_ranges_unavailable",
        "Ranges of the cluster, including the catalog, of which this node reaches no majority.",
    ),
    (
        Gauge,
        "quorate_ranges_under_replicated",
        "Ranges of the cluster with fewer reachable and complete replicas than they should have.",
    ),
    (
        Gauge,
        "quorate_catalog_age_seconds",
        "Time since this node last confirmed that its catalog (keyspaces, users, roles) is current.",
    ),
    (
        Gauge,
        "quorate_certificate_expiry_timestamp_seconds",
        "Certificate expiry as a Unix timestamp, by file.",
    ),
    (
        Gauge,
        "quorate_clock_offset_seconds",
        "Offset of this node's clock from most other nodes; positive if it is ahead.",
    ),
    (
        Gauge,
        "quorate_revision_lead_seconds",
        "How far revisions are ahead of the clock; 0 unless a clock was wrong.",
    ),
    (Counter, "quorate_config_rollouts_total", "Staged rollouts that have ended, by outcome."),
    (
        Counter,
        "quorate_conflicts_made_total",
        "Eventual writes whose response reported concurrent values, by keyspace.",
    ),
    (Counter, "quorate_conflicts_seen_total", "Reads that found concurrent values, by keyspace."),
    (Gauge, "quorate_connections", "Open connections, by port."),
    (
        Counter,
        "quorate_connections_closed_total",
        "Idle connections closed to admit new ones, by port.",
    ),
    (Gauge, "quorate_connections_max", "Limit of client connections, by port."),
    (
        Counter,
        "quorate_connections_refused_total",
        "Connections refused at the connection limit, by port.",
    ),
    (Counter, "quorate_engine_flushed_rows_total", "Rows flushed from memtables to disk."),
    (Counter, "quorate_engine_flushes_total", "Memtable flushes to disk."),
    (Gauge, "quorate_engine_memory_bytes", "Bytes of unflushed writes in memtables."),
    (Gauge, "quorate_engine_memory_max_bytes", "Limit of unflushed writes in memtables, in bytes."),
    (
        Counter,
        "quorate_eventual_writes_total",
        "Eventual writes and ladders, by the route that met their level.",
    ),
    (
        Counter,
        "quorate_fences_absorbed_total",
        "Eventual writes absorbed because a strong read or write required it.",
    ),
    (Gauge, "quorate_gateway_answer_bytes", "Bytes of responses being built or sent."),
    (Counter, "quorate_gateway_forwarded_total", "Requests forwarded to this node by other nodes."),
    (Counter, "quorate_gateway_queue_refused_total", "Requests refused for lack of CPU time."),
    (Gauge, "quorate_gateway_queue_requests", "Requests waiting for CPU time."),
    (Histogram, "quorate_gateway_queue_seconds", "The delay of requests that waited for CPU time."),
    (Gauge, "quorate_gateway_request_bytes", "Bytes of requests in flight."),
    (Histogram, "quorate_gateway_request_seconds", "Request latency, by operation and level."),
    (Gauge, "quorate_gateway_requests_in_flight", "Requests in flight."),
    (
        Counter,
        "quorate_gateway_requests_total",
        "Completed requests, by operation, level and status code.",
    ),
    (
        Counter,
        "quorate_gateway_rungs_total",
        "Requests by the ladder rung that served them; 0 is the first choice.",
    ),
    (Gauge, "quorate_hint_bytes", "Bytes of hints stored for unreachable nodes."),
    (
        Counter,
        "quorate_hint_bytes_handed_over_total",
        "Bytes of hints delivered to recovered nodes.",
    ),
    (
        Counter,
        "quorate_hints_declined_total",
        "Eventual writes refused because the hint storage limit was reached.",
    ),
    (
        Counter,
        "quorate_hints_dropped_total",
        "Hints dropped; anti-entropy repair delivers these writes instead.",
    ),
    (Counter, "quorate_hints_handed_over_total", "Hints delivered to recovered nodes."),
    (
        Counter,
        "quorate_region_background_bytes_total",
        "Bytes of snapshots, repair and hinted handoff between this node and other regions.",
    ),
    (
        Counter,
        "quorate_snapshots_from_nearby_total",
        "Snapshots that this leader delegated to a follower in the receiver's region.",
    ),
    (
        Counter,
        "quorate_leader_changes_total",
        "Leader changes that this node's replicas have seen.",
    ),
    (Gauge, "quorate_raft_groups", "Raft groups with a replica on this node."),
    (Gauge, "quorate_link_lag_seconds", "Replication lag of a link that this node runs."),
    (
        Counter,
        "quorate_keys_evicted_total",
        "Keys evicted because their keyspace exceeded its size limit.",
    ),
    (Counter, "quorate_keys_expired_total", "Keys removed because their TTL expired."),
    (Gauge, "quorate_disk_free_bytes", "Free space on the node's disk."),
    (Gauge, "quorate_disk_total_bytes", "Capacity of the node's disk."),
    (Gauge, "quorate_disk_reserve_bytes", "Free space below which the node takes no new data."),
    (Gauge, "quorate_engine_size_bytes", "Disk space that the engine's files take."),
    (Gauge, "quorate_engine_used_bytes", "The part of that space that holds data and history."),
    (Gauge, "quorate_log_size_bytes", "Disk space that the log's files take."),
    (Counter, "quorate_log_bytes_total", "Bytes written to the log."),
    (Histogram, "quorate_log_fsync_seconds", "Latency of log fsyncs."),
    (Gauge, "quorate_log_queue_bytes", "Bytes of log entries waiting to be written to disk."),
    (Gauge, "quorate_log_segments", "Number of log segment files."),
    (Gauge, "quorate_memory_budget_bytes", "Size of each memory budget, by budget."),
    (Gauge, "quorate_memory_used_bytes", "Estimated use of each memory budget, by budget."),
    (
        Gauge,
        "quorate_nodes_wanted",
        "Recommended number of nodes, based on measured load and data growth.",
    ),
    (
        Gauge,
        "quorate_overlay_age_seconds",
        "Age of the oldest eventual write not yet absorbed into the Raft log, by range.",
    ),
    (
        Gauge,
        "quorate_overlay_rows",
        "Eventual writes not yet absorbed into the Raft log, by range.",
    ),
    (
        Gauge,
        "quorate_peer_phi",
        "Failure detector suspicion level of a peer; above --phi-max it is considered unreachable.",
    ),
    (
        Gauge,
        "quorate_peer_reachable",
        "1 if a peer is considered reachable, otherwise 0; NaN once it is removed, or drained and stopped.",
    ),
    (
        Counter,
        "quorate_peer_returns_total",
        "Times that a peer became reachable again after being unreachable.",
    ),
    (
        Gauge,
        "quorate_peer_round_trip_seconds",
        "Typical round-trip time to a peer over the last few seconds.",
    ),
    (
        Gauge,
        "quorate_peer_steady",
        "1 if a peer is reachable and has not flapped recently, otherwise 0.",
    ),
    (
        Gauge,
        "quorate_processor_share",
        "CPU utilization of this node over the last five minutes, 0 to 1.",
    ),
    (Counter, "quorate_read_repairs_total", "Eventual reads that triggered read repair."),
    (Counter, "quorate_repair_bytes_total", "Bytes sent and received by anti-entropy repair."),
    (Counter, "quorate_repair_keys_total", "Keys fixed by anti-entropy repair."),
    (
        Gauge,
        "quorate_repair_lag_seconds",
        "Time since a replica of the eventual store was last found in sync with the others.",
    ),
    (
        Counter,
        "quorate_repairs_total",
        "Anti-entropy comparisons between replicas of the eventual store.",
    ),
    (
        Gauge,
        "quorate_reserved_seconds",
        "Age of the oldest key reservation held by an unfinished multi-range transaction.",
    ),
    (Counter, "quorate_slices_compared_total", "Range slices compared across replicas."),
    (
        Counter,
        "quorate_tls_refused_total",
        "Connections refused for lacking TLS or an accepted certificate, by port.",
    ),
    (Counter, "quorate_user_limited_total", "Requests refused by a per-user limit, by user."),
    (Counter, "quorate_watch_events_total", "Events sent to watches."),
    (
        Counter,
        "quorate_watch_history_reads_total",
        "History reads for watches that fell behind the in-memory events.",
    ),
    (
        Counter,
        "quorate_watch_tentative_skipped_total",
        "Tentative events that slow watches missed.",
    ),
    (Counter, "quorate_peer_received_bytes_total", "Bytes received from other nodes."),
    (Counter, "quorate_peer_sent_bytes_total", "Bytes sent to other nodes."),
    (
        Counter,
        "quorate_raft_appends_sent_total",
        "AppendEntries requests with log entries that leaders sent to followers.",
    ),
    (Counter, "quorate_raft_entries_sent_total", "Log entries in those requests."),
    (Gauge, "quorate_resident_memory_bytes", "Resident memory of the process, in bytes."),
    (Gauge, "quorate_watches", "Open watches."),
];

/// Registers all metric descriptions with the process's recorder.
pub(crate) fn describe_all() {
    for (kind, name, help) in METRICS {
        match kind {
            Counter => describe_counter!(*name, *help),
            Gauge => describe_gauge!(*name, *help),
            Histogram => describe_histogram!(*name, *help),
        }
    }
}
