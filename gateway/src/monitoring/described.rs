//! The description of each metric, for the `# HELP` lines of the Prometheus text format.

use metrics::{describe_counter, describe_gauge, describe_histogram};

/// The Prometheus type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A value that only increases.
    Counter,
    /// A value that can go up and down.
    Gauge,
    /// A distribution of durations, in seconds.
    Histogram,
}
use Kind::{Counter, Gauge, Histogram};

/// The type, name and description of every metric of a node.
pub(super) const METRICS: &[(Kind, &str, &str)] = &[
    (
        Counter,
        "quorate_absorbed_keys_total",
        "Keys of eventual writes that the log has taken up.",
    ),
    (
        Histogram,
        "quorate_absorption_lag_seconds",
        "Time from an eventual write until the log has taken it up.",
    ),
    (
        Counter,
        "quorate_absorptions_total",
        "Log entries that took up eventual writes.",
    ),
    (
        Gauge,
        "quorate_alarms",
        "Alarms that are raised now, by kind.",
    ),
    (
        Counter,
        "quorate_audit_lost_total",
        "Lines that are missing in the audit log.",
    ),
    (
        Gauge,
        "quorate_catalog_age_seconds",
        "Since this node last knew that it has the newest keyspaces, users and roles.",
    ),
    (
        Gauge,
        "quorate_certificate_expiry_timestamp_seconds",
        "When a certificate expires, seconds since 1970, by file.",
    ),
    (
        Gauge,
        "quorate_clock_offset_seconds",
        "How far this clock is ahead of most others'.",
    ),
    (
        Counter,
        "quorate_conflicts_made_total",
        "Eventual writes that were answered with concurrent values, by keyspace.",
    ),
    (
        Counter,
        "quorate_conflicts_seen_total",
        "Reads that found concurrent values, by keyspace.",
    ),
    (Gauge, "quorate_connections", "Open connections, by port."),
    (
        Counter,
        "quorate_connections_closed_total",
        "Idle connections that were closed for new ones, by port.",
    ),
    (
        Counter,
        "quorate_connections_refused_total",
        "Connections refused since all places were taken, by port.",
    ),
    (
        Counter,
        "quorate_engine_flushed_rows_total",
        "Rows written from memory to tables on disk.",
    ),
    (
        Counter,
        "quorate_engine_flushes_total",
        "Flushes of memory to tables on disk.",
    ),
    (
        Gauge,
        "quorate_engine_memory_bytes",
        "Writes in memory that are not flushed yet, bytes.",
    ),
    (
        Counter,
        "quorate_fences_absorbed_total",
        "Eventual writes taken up since a strong read or write demanded it.",
    ),
    (
        Gauge,
        "quorate_gateway_answer_bytes",
        "Answers being made or sent, bytes.",
    ),
    (
        Counter,
        "quorate_gateway_forwarded_total",
        "Requests that other nodes have sent on to this one.",
    ),
    (
        Gauge,
        "quorate_gateway_request_bytes",
        "Requests in progress, bytes.",
    ),
    (
        Histogram,
        "quorate_gateway_request_seconds",
        "Time to answer a request, by operation and level.",
    ),
    (
        Gauge,
        "quorate_gateway_requests_in_flight",
        "Requests in progress.",
    ),
    (
        Counter,
        "quorate_gateway_requests_total",
        "Requests answered, by operation, level and code.",
    ),
    (
        Counter,
        "quorate_gateway_rungs_total",
        "Requests by the rung of their ladder that was delivered; 0 is the top.",
    ),
    (
        Gauge,
        "quorate_hint_bytes",
        "Eventual writes kept for nodes that are away, bytes.",
    ),
    (
        Counter,
        "quorate_hint_bytes_handed_over_total",
        "Bytes of eventual writes handed to nodes that came back.",
    ),
    (
        Counter,
        "quorate_hints_declined_total",
        "Eventual writes refused since too much is kept for nodes that are away.",
    ),
    (
        Counter,
        "quorate_hints_dropped_total",
        "Kept writes given up; repair brings them instead.",
    ),
    (
        Counter,
        "quorate_hints_handed_over_total",
        "Eventual writes handed to nodes that came back.",
    ),
    (
        Counter,
        "quorate_region_background_bytes_total",
        "Bytes of snapshots, repair and hand-over between this node and other regions.",
    ),
    (
        Counter,
        "quorate_snapshots_from_nearby_total",
        "Snapshots that a follower in the receiver's region sent in this leader's place.",
    ),
    (
        Gauge,
        "quorate_link_lag_seconds",
        "How far a link that this node works is behind the other cluster.",
    ),
    (
        Counter,
        "quorate_keys_evicted_total",
        "Keys deleted because their keyspace had grown past its size.",
    ),
    (
        Counter,
        "quorate_keys_expired_total",
        "Keys removed at the end of their time to live.",
    ),
    (
        Counter,
        "quorate_log_bytes_total",
        "Bytes written to the log.",
    ),
    (
        Histogram,
        "quorate_log_fsync_seconds",
        "Time of a sync of the log to disk.",
    ),
    (
        Gauge,
        "quorate_log_queue_bytes",
        "Entries that wait for the log's disk, bytes.",
    ),
    (Gauge, "quorate_log_segments", "Files of the log."),
    (
        Gauge,
        "quorate_nodes_wanted",
        "Nodes that the cluster should have, by measured load and growth.",
    ),
    (
        Gauge,
        "quorate_overlay_age_seconds",
        "Age of the oldest eventual write that the log has not taken up, by range.",
    ),
    (
        Gauge,
        "quorate_overlay_rows",
        "Eventual writes that the log has not taken up, by range.",
    ),
    (
        Gauge,
        "quorate_peer_phi",
        "How suspicious a peer's silence is; above --phi-max it counts as away.",
    ),
    (
        Gauge,
        "quorate_peer_reachable",
        "Whether a peer counts as reachable: 1 or 0.",
    ),
    (
        Counter,
        "quorate_peer_returns_total",
        "How often a peer was lost and came back.",
    ),
    (
        Gauge,
        "quorate_peer_round_trip_seconds",
        "The usual round trip to a peer in the last few seconds.",
    ),
    (
        Gauge,
        "quorate_peer_steady",
        "Whether a peer is reachable and has not come and gone lately: 1 or 0.",
    ),
    (
        Gauge,
        "quorate_processor_share",
        "Part of the processors that this node has kept busy over five minutes, 0 to 1.",
    ),
    (
        Counter,
        "quorate_read_repairs_total",
        "Eventual reads that mended replicas.",
    ),
    (
        Counter,
        "quorate_repair_bytes_total",
        "Bytes sent and received by repair of the eventual store.",
    ),
    (
        Counter,
        "quorate_repair_keys_total",
        "Keys that repair of the eventual store has mended.",
    ),
    (
        Gauge,
        "quorate_repair_lag_seconds",
        "For how long a replica of the eventual store was not found equal with the others'.",
    ),
    (
        Counter,
        "quorate_repairs_total",
        "Comparisons of replicas of the eventual store.",
    ),
    (
        Gauge,
        "quorate_reserved_seconds",
        "Age of the oldest key that an unfinished transaction over several ranges reserves.",
    ),
    (
        Counter,
        "quorate_slices_compared_total",
        "Parts of ranges whose replicas were compared.",
    ),
    (
        Counter,
        "quorate_tls_refused_total",
        "Callers without TLS or without an accepted certificate, by port.",
    ),
    (
        Counter,
        "quorate_user_limited_total",
        "Requests that were refused for a limit of their user, by user.",
    ),
    (
        Counter,
        "quorate_watch_events_total",
        "Events sent to watches.",
    ),
    (
        Counter,
        "quorate_watch_history_reads_total",
        "Reads of history for watches that fell behind memory.",
    ),
    (
        Counter,
        "quorate_watch_tentative_skipped_total",
        "Tentative events that slow watches missed.",
    ),
    (
        Counter,
        "quorate_peer_received_bytes_total",
        "Bytes of messages from other nodes.",
    ),
    (
        Counter,
        "quorate_peer_sent_bytes_total",
        "Bytes of messages to other nodes.",
    ),
    (
        Gauge,
        "quorate_resident_memory_bytes",
        "Memory that the process takes.",
    ),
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
