//! Prometheus alerting rules, each with a summary and a suggested action.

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
    when: &'static str,
    /// How long the expression must hold before the alert fires, as a Prometheus duration.
    lasts: &'static str,
    severity: Severity,
    summary: &'static str,
    action: &'static str,
}

const ALERTS: &[Alert] = &[
    Alert {
        name: "QuorateAlarm",
        when: "quorate_alarms > 0",
        lasts: "1m",
        severity: Severity::Critical,
        summary: "{{ $labels.instance }} raises the alarm {{ $labels.kind }}",
        action: "`quorate status` has its text, and the console what mends it.",
    },
    Alert {
        name: "QuorateNodeAway",
        when: "max by (peer) (quorate_peer_reachable) == 0",
        lasts: "2m",
        severity: Severity::Critical,
        summary: "no node hears node {{ $labels.peer }}",
        action: "Start it again, or put a new node in its place: `quorate node replace`.",
    },
    Alert {
        name: "QuorateRequestsRefused",
        when: "sum by (instance) (rate(quorate_gateway_requests_total{code=~\"UNAVAILABLE|RESOURCE_EXHAUSTED|INTERNAL|DATA_LOSS\"}[5m])) \
               > 0.01 * sum by (instance) (rate(quorate_gateway_requests_total[5m]))",
        lasts: "5m",
        severity: Severity::Critical,
        summary: "{{ $labels.instance }} refuses more than 1 % of its requests",
        action: "`quorate explain KEY` says which levels are served, and why others are not.",
    },
    Alert {
        name: "QuorateDiskSlow",
        when: "histogram_quantile(0.99, sum by (instance, le) (rate(quorate_log_fsync_seconds_bucket[5m]))) > 0.1",
        lasts: "10m",
        severity: Severity::Warning,
        summary: "one sync in a hundred takes {{ $labels.instance }} more than 100 ms",
        action: "Writes wait for it. Look for others who use the disk.",
    },
    Alert {
        name: "QuorateClockOff",
        when: "abs(quorate_clock_offset_seconds) > 0.25",
        lasts: "2m",
        severity: Severity::Warning,
        summary: "the clock of {{ $labels.instance }} differs from most others'",
        action: "Set it right: from 500 ms on the node refuses clients.",
    },
    Alert {
        name: "QuorateCertificateExpires",
        when: "quorate_certificate_expiry_timestamp_seconds - time() < 14 * 86400",
        lasts: "1h",
        severity: Severity::Warning,
        summary: "{{ $labels.file }} of {{ $labels.instance }} expires within 14 days",
        action: "Make a new one with `quorate cert create-node`; nodes take it up by themselves.",
    },
    Alert {
        name: "QuorateRepairBehind",
        when: "quorate_repair_lag_seconds > 3600",
        lasts: "10m",
        severity: Severity::Warning,
        summary: "eventual writes on {{ $labels.instance }} were not compared with other replicas for an hour",
        action: "Look for nodes that are away, then `quorate repair`.",
    },
    Alert {
        name: "QuorateTransactionsWait",
        when: "quorate_reserved_seconds > 10",
        lasts: "1m",
        severity: Severity::Warning,
        summary: "keys on {{ $labels.instance }} wait for a transaction that does not end",
        action: "A range has no majority: `quorate ranges` shows which.",
    },
    Alert {
        name: "QuorateCatalogOld",
        when: "quorate_catalog_age_seconds > 60",
        lasts: "0m",
        severity: Severity::Warning,
        summary: "{{ $labels.instance }} goes by users and roles that may have changed",
        action: "It does not hear a majority: see `quorate status`.",
    },
    Alert {
        name: "QuorateAuditLost",
        when: "increase(quorate_audit_lost_total[10m]) > 0",
        lasts: "0m",
        severity: Severity::Warning,
        summary: "lines are missing in the audit log of {{ $labels.instance }}",
        action: "Its disk is full or slow.",
    },
    Alert {
        name: "QuorateMemoryFull",
        when: "quorate_engine_memory_bytes > 110e6",
        lasts: "5m",
        severity: Severity::Warning,
        summary: "{{ $labels.instance }} slows writers down: its disk does not keep up",
        action: "Spread the load over more nodes, or raise --engine-memory-max-bytes (and this limit).",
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
            quoted(alert.when),
            alert.lasts,
            quoted(alert.summary),
            quoted(alert.action),
        );
        written.expect("a string takes all that is written to it");
    }
    yaml
}
