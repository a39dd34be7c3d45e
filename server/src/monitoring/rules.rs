//! Prometheus alerting rules, each with a summary and a suggested action.
//!
//! The labels `job` and `namespace` identify a cluster. Their values are the operator's choice, so a node is
//! recognized by a metric that every scrape has. Each alert needs a case in
//! `tests/cluster/monitoring/incidents.txt`.

use std::fmt::Write;

/// An alert's `severity` label, with the values that most setups route by.
#[derive(Clone, Copy, Debug)]
enum Severity {
    Critical,
    Warning,
}

struct Alert {
    name: &'static str,
    /// The PromQL expression that is true while the problem exists.
    expr: &'static str,
    /// How long the expression must hold before the alert fires, as a Prometheus duration.
    for_duration: &'static str,
    severity: Severity,
    summary: &'static str,
    action: &'static str,
}

const ALERTS: &[Alert] = &[
    Alert {
        name: "QuorateClusterDown",
        expr: "(count by (job, namespace) (last_over_time(quorate_catalog_age_seconds[1d])) \
               unless count by (job, namespace) (quorate_catalog_age_seconds)) \
               or on () absent(quorate_catalog_age_seconds)",
        for_duration: "1m",
        severity: Severity::Critical,
        summary: "no node of the cluster reports metrics",
        action: "Start the nodes. If they are running, check Prometheus's targets and credentials.",
    },
    Alert {
        name: "QuorateNodeDown",
        expr: "up == 0 and on (job, instance) last_over_time(quorate_catalog_age_seconds[1d])",
        for_duration: "5m",
        severity: Severity::Warning,
        summary: "{{ $labels.instance }} reports no metrics",
        action: "Check the node and its certificate. If it has left the cluster, remove its target.",
    },
    Alert {
        name: "QuorateRangesUnavailable",
        expr: "max by (job, namespace) (quorate_ranges_unavailable) > 0",
        for_duration: "1m",
        severity: Severity::Critical,
        summary: "{{ $value }} ranges have no majority, as seen from at least one node",
        action: "Run `quorate status` at each node. Start the missing nodes, or repair the network.",
    },
    Alert {
        name: "QuorateRangesUnderReplicated",
        expr: "max by (job, namespace) (quorate_ranges_under_replicated) > 0",
        for_duration: "15m",
        severity: Severity::Warning,
        summary: "{{ $value }} ranges have too few live replicas",
        action: "Run `quorate advise`. Start the missing nodes, or add nodes to rebuild the replicas on.",
    },
    Alert {
        name: "QuorateLeaderChanges",
        expr: "increase(quorate_leader_changes_total[15m]) >= 4 * (quorate_raft_groups > 0)",
        for_duration: "5m",
        severity: Severity::Warning,
        summary: "the ranges on {{ $labels.instance }} have changed leaders 4 times each within 15 minutes",
        action: "Check for restarts, slow disks, CPU starvation and packet loss.",
    },
    Alert {
        name: "QuorateDiskSpaceLow",
        expr: "quorate_disk_free_bytes < 0.15 * quorate_disk_total_bytes \
               or quorate_disk_free_bytes < 2 * quorate_disk_reserve_bytes",
        for_duration: "5m",
        severity: Severity::Warning,
        summary: "{{ $labels.instance }} has only {{ $value | humanize1024 }}B of free disk space",
        action: "Delete data or enlarge the disk. Below the reserve, writes that add data are refused.",
    },
    Alert {
        name: "QuorateConnectionsRefused",
        expr: "increase(quorate_connections_refused_total[5m]) > 0",
        for_duration: "0m",
        severity: Severity::Warning,
        summary: "the {{ $labels.port }} port of {{ $labels.instance }} is at its limit of connections",
        action: "Spread the clients over more nodes. The node's log shows if its limit of open files is too low.",
    },
    Alert {
        name: "QuorateRolloutRolledBack",
        expr: "increase(quorate_config_rollouts_total{outcome=\"rolled_back\"}[15m]) > 0",
        for_duration: "0m",
        severity: Severity::Warning,
        summary: "{{ $labels.instance }} has rolled back a configuration rollout",
        action: "The node's log names the prefix. Run `quorate config history PREFIX`.",
    },
    Alert {
        name: "QuorateAlarm",
        expr: "quorate_alarms > 0",
        for_duration: "1m",
        severity: Severity::Critical,
        summary: "{{ $labels.instance }} has raised the alarm {{ $labels.kind }}",
        action: "Run `quorate status` for details. The console shows how to fix it.",
    },
    Alert {
        name: "QuorateNodeAway",
        expr: "max by (job, namespace, peer) (quorate_peer_reachable) == 0",
        for_duration: "2m",
        severity: Severity::Critical,
        summary: "node {{ $labels.peer }} is unreachable from all nodes",
        action: "Restart the node. If it is lost for good, `quorate advise` shows how to remove it.",
    },
    Alert {
        name: "QuorateRequestsRefused",
        expr: "sum by (instance) (rate(quorate_gateway_requests_total{code=~\"UNAVAILABLE|RESOURCE_EXHAUSTED|DEADLINE_EXCEEDED|INTERNAL|DATA_LOSS\"}[5m])) \
               > 0.01 * sum by (instance) (rate(quorate_gateway_requests_total[5m]))",
        for_duration: "5m",
        severity: Severity::Critical,
        summary: "{{ $labels.instance }} is failing more than 1 % of its requests",
        action: "Run `quorate explain KEY` to see which levels are available, and why the others are not.",
    },
    Alert {
        name: "QuorateOverloaded",
        expr: "rate(quorate_gateway_queue_refused_total[2m]) > 0",
        for_duration: "5m",
        severity: Severity::Warning,
        summary: "{{ $labels.instance }} is refusing requests for lack of CPU time",
        action: "Give the node more CPU time, add nodes, or reduce the load. Run `quorate advise`.",
    },
    Alert {
        name: "QuorateDiskSlow",
        expr: "histogram_quantile(0.99, sum by (instance, le) (rate(quorate_log_fsync_seconds_bucket[5m]))) > 0.1",
        for_duration: "10m",
        severity: Severity::Warning,
        summary: "p99 log fsync latency on {{ $labels.instance }} exceeds 100 ms",
        action: "Slow syncs delay writes. Check for other processes using the disk.",
    },
    Alert {
        name: "QuorateClockOff",
        expr: "abs(quorate_clock_offset_seconds) > 0.25",
        for_duration: "2m",
        severity: Severity::Warning,
        summary: "the clock of {{ $labels.instance }} is out of sync with most other nodes",
        action: "Synchronize the clock. The node refuses client requests once the offset exceeds 500 ms.",
    },
    Alert {
        name: "QuorateCertificateExpires",
        expr: "quorate_certificate_expiry_timestamp_seconds - time() < 14 * 86400",
        for_duration: "1h",
        severity: Severity::Warning,
        summary: "{{ $labels.file }} of {{ $labels.instance }} expires within 14 days",
        action: "Issue a new certificate with `quorate cert create-node`; nodes reload it automatically.",
    },
    Alert {
        name: "QuorateRepairBehind",
        expr: "quorate_repair_lag_seconds > 3600",
        for_duration: "10m",
        severity: Severity::Warning,
        summary: "anti-entropy repair has not completed on {{ $labels.instance }} for an hour",
        action: "Check for unreachable nodes, then run `quorate repair`.",
    },
    Alert {
        name: "QuorateTransactionsWait",
        expr: "quorate_reserved_seconds > 10",
        for_duration: "1m",
        severity: Severity::Warning,
        summary: "keys on {{ $labels.instance }} are locked by a stuck transaction",
        action: "A range has lost its majority. Run `quorate ranges` to find it.",
    },
    Alert {
        name: "QuorateCatalogOld",
        expr: "quorate_catalog_age_seconds > 60",
        for_duration: "0m",
        severity: Severity::Warning,
        summary: "{{ $labels.instance }} may be using outdated users and roles",
        action: "The node cannot reach a majority. Check `quorate status`.",
    },
    Alert {
        name: "QuorateAuditLost",
        expr: "increase(quorate_audit_lost_total[10m]) > 0",
        for_duration: "0m",
        severity: Severity::Warning,
        summary: "{{ $labels.instance }} has dropped audit log lines",
        action: "The node's disk is full or slow.",
    },
    Alert {
        name: "QuorateMemoryFull",
        expr: "quorate_engine_memory_bytes > 0.6 * quorate_engine_memory_max_bytes",
        for_duration: "5m",
        severity: Severity::Warning,
        summary: "{{ $labels.instance }} is throttling writes because its disk cannot keep up",
        action: "Spread the load over more nodes, or raise --engine-memory-max-bytes.",
    },
];

/// Quotes a string for YAML, in which JSON strings are valid.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Returns the rules in Prometheus's rule file format.
pub(super) fn as_yaml() -> String {
    let mut yaml = "groups:\n  - name: quorate\n    rules:\n".to_owned();
    for alert in ALERTS {
        let severity = match alert.severity {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
        };
        let written = write!(
            yaml,
            "      - alert: {}\n        expr: {}\n        for: {}\n        labels:\n          severity: {severity}\n        \
             annotations:\n          summary: {}\n          description: {}\n",
            alert.name,
            quoted(alert.expr),
            alert.for_duration,
            quoted(alert.summary),
            quoted(alert.action),
        );
        written.expect("writing to a string cannot fail");
    }
    yaml
}
