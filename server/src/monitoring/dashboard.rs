//! The Grafana dashboard. User-visible symptoms come first, followed by their possible causes.

use serde_json::{Value, json};

struct Panel {
    title: &'static str,
    /// A Grafana unit ID.
    unit: &'static str,
    /// The legend and PromQL expression of each series.
    series: &'static [(&'static str, &'static str)],
}

const fn panel(
    title: &'static str,
    unit: &'static str,
    series: &'static [(&'static str, &'static str)],
) -> Panel {
    Panel { title, unit, series }
}

const PANELS: &[Panel] = &[
    panel(
        "Requests by level",
        "reqps",
        &[(
            "{{level}}",
            "sum by (level) (rate(quorate_gateway_requests_total{code=\"OK\"}[$__rate_interval]))",
        )],
    ),
    panel(
        "Requests refused or failed",
        "reqps",
        &[(
            "{{code}}",
            "sum by (code) (rate(quorate_gateway_requests_total{code!=\"OK\"}[$__rate_interval]))",
        )],
    ),
    panel(
        "p99 latency by operation",
        "s",
        &[(
            "{{op}}",
            "histogram_quantile(0.99, sum by (op, le) (rate(quorate_gateway_request_seconds_bucket[$__rate_interval])))",
        )],
    ),
    panel(
        "Median latency by level",
        "s",
        &[(
            "{{level}}",
            "histogram_quantile(0.5, sum by (level, le) (rate(quorate_gateway_request_seconds_bucket[$__rate_interval])))",
        )],
    ),
    panel(
        "Requests served at a fallback level",
        "reqps",
        &[(
            "{{op}}, rung {{rung}}",
            "sum by (op, rung) (rate(quorate_gateway_rungs_total{rung!=\"0\"}[$__rate_interval]))",
        )],
    ),
    panel(
        "Conflicts",
        "reqps",
        &[
            (
                "made, {{keyspace}}",
                "sum by (keyspace) (rate(quorate_conflicts_made_total[$__rate_interval]))",
            ),
            (
                "seen, {{keyspace}}",
                "sum by (keyspace) (rate(quorate_conflicts_seen_total[$__rate_interval]))",
            ),
        ],
    ),
    panel("Alarms", "short", &[("{{instance}}, {{kind}}", "quorate_alarms > 0")]),
    panel(
        "Ranges at risk",
        "short",
        &[
            ("unavailable", "max(quorate_ranges_unavailable)"),
            ("under-replicated", "max(quorate_ranges_under_replicated)"),
        ],
    ),
    panel(
        "Leader changes",
        "short",
        &[("{{instance}}", "increase(quorate_leader_changes_total[$__rate_interval])")],
    ),
    panel("Free disk space", "bytes", &[("{{instance}}", "quorate_disk_free_bytes")]),
    panel(
        "Connections in use",
        "percentunit",
        &[("{{instance}}, {{port}}", "quorate_connections / quorate_connections_max")],
    ),
    panel(
        "Peer suspicion level (phi)",
        "short",
        &[("node {{peer}}", "max by (peer) (quorate_peer_phi)")],
    ),
    panel(
        "p99 log fsync latency",
        "s",
        &[(
            "{{instance}}",
            "histogram_quantile(0.99, sum by (instance, le) (rate(quorate_log_fsync_seconds_bucket[$__rate_interval])))",
        )],
    ),
    panel(
        "Log write throughput",
        "Bps",
        &[("{{instance}}", "rate(quorate_log_bytes_total[$__rate_interval])")],
    ),
    panel(
        "Memory by budget",
        "bytes",
        &[("{{instance}}, {{budget}}", "quorate_memory_used_bytes")],
    ),
    panel("Memtable size", "bytes", &[("{{instance}}", "quorate_engine_memory_bytes")]),
    panel("Requests in flight", "short", &[("{{instance}}", "quorate_gateway_requests_in_flight")]),
    panel(
        "Peer round-trip time",
        "s",
        &[("{{instance}} to {{peer}}", "quorate_peer_round_trip_seconds")],
    ),
    panel("Pending hints", "bytes", &[("{{instance}}", "quorate_hint_bytes")]),
    panel("Anti-entropy repair lag", "s", &[("{{instance}}", "quorate_repair_lag_seconds")]),
    panel("Watches", "short", &[("{{instance}}", "quorate_watches")]),
];

/// The width of a panel: half of Grafana's 24 columns.
const WIDTH: usize = 12;
const HEIGHT: usize = 8;

/// Returns the dashboard in Grafana's import format. A variable selects the Prometheus data source.
pub(super) fn as_json() -> Value {
    let source = json!({"type": "prometheus", "uid": "${source}"});
    let panels = PANELS.iter().enumerate().map(|(index, panel)| {
        let series = panel.series.iter().zip('A'..).map(|((legend, expr), id)| {
            json!({"refId": id.to_string(), "expr": expr, "legendFormat": legend, "datasource": source})
        });
        json!({
            "id": index + 1,
            "type": "timeseries",
            "title": panel.title,
            "datasource": source,
            "gridPos": {"x": index % 2 * WIDTH, "y": index / 2 * HEIGHT, "w": WIDTH, "h": HEIGHT},
            "fieldConfig": {"defaults": {"unit": panel.unit, "min": 0}, "overrides": []},
            "targets": series.collect::<Vec<_>>(),
        })
    });
    json!({
        "uid": "quorate",
        "title": "Quorate",
        "tags": ["quorate"],
        "schemaVersion": 39,
        "refresh": "10s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": [
            {"name": "source", "label": "Prometheus", "type": "datasource", "query": "prometheus"},
        ]},
        "panels": panels.collect::<Vec<_>>(),
    })
}
