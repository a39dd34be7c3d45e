//! Evaluates the rules at `/rules` with promtool. Each alert must be silent while all is well, fire alone during
//! its incident, and clear afterwards.

use std::collections::BTreeSet;
use std::fs;

use serde_json::{Value, json};

use crate::cli::{Cli, expect_success};
use crate::harness::Cluster;
use crate::http::expect;

/// Each incident lasts from minute 20 to minute 100, with one sample per minute.
const INCIDENTS: &str = include_str!("incidents.txt");
const TARGET: &str = r#"job="quorate",instance="node-1""#;
/// The rules recognize a node by this metric.
const NODE_METRIC: &str = "quorate_catalog_age_seconds";

/// A series in promtool's format. Unless it names a job, it belongs to [`TARGET`].
fn series(name: &str, values: &str) -> Value {
    let name = match name.split_once('{') {
        Some(_) if name.contains("job=") => name.to_owned(),
        Some((name, labels)) => format!("{name}{{{TARGET},{labels}"),
        None => format!("{name}{{{TARGET}}}"),
    };
    json!({"series": name, "values": values})
}

/// Expects exactly these alerts to be firing.
fn firing(minute: u32, alerts: &[&str]) -> Value {
    let sample = |alert| json!({"labels": format!("{{alertname=\"{alert}\"}}"), "value": 1});
    json!({
        "expr": "count by (alertname) (ALERTS{alertstate=\"firing\"})",
        "eval_time": format!("{minute}m"),
        "exp_samples": Vec::from_iter(alerts.iter().map(sample)),
    })
}

fn data_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

#[tokio::test]
#[ignore = "needs promtool"]
async fn each_alert_fires_for_its_incident_and_clears() {
    let mut cluster = Cluster::start(3).await;
    let http = cluster.node(1).http;
    let page = async |line: &str| expect(200, http, line, &[]).await.text();
    let (rules, metrics) = (page("GET /rules").await, page("GET /metrics").await);

    // The counters of a real node, as they are after its start, raise no alert. Its gauges depend on the machine.
    let is_portable = |line: &&str| {
        line.contains("_total ") || line.contains("_total{") || line.starts_with(NODE_METRIC)
    };
    let healthy = data_lines(&metrics).filter(is_portable).map(|line| {
        let (name, value) = line.rsplit_once(' ').unwrap();
        series(name, &format!("{value}x20"))
    });
    let mut tests = vec![
        json!({"interval": "1m", "input_series": Vec::from_iter(healthy), "promql_expr_test": [firing(20, &[])]}),
        // Prometheus has never reached a node.
        json!({"interval": "1m", "promql_expr_test": [firing(5, &["QuorateClusterDown"])]}),
    ];
    let mut tested = BTreeSet::new();
    for incident in INCIDENTS.split("\n\n") {
        let mut lines = data_lines(incident);
        let Some(alert) = lines.next() else { continue };
        let lines = lines.map(|line| line.split_once(' ').unwrap());
        let mut input = Vec::from_iter(lines.map(|(name, values)| series(name, values)));
        if !incident.contains(NODE_METRIC) {
            input.push(series(NODE_METRIC, "0x140"));
        }
        let checks = [firing(19, &[]), firing(99, &[alert]), firing(139, &[])];
        tests.push(json!({"name": alert, "interval": "1m", "input_series": input, "promql_expr_test": checks}));
        tested.insert(alert);
    }
    let alerts = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    assert_eq!(tested, BTreeSet::from_iter(alerts));

    fs::write(cluster.dir().join("rules.yaml"), &rules).unwrap();
    let suite = json!({"rule_files": ["rules.yaml"], "tests": tests});
    fs::write(cluster.dir().join("tests.yaml"), suite.to_string()).unwrap();
    crate::tools::require("promtool", &["--version"], "promtool in PATH");
    let mut promtool = Cli::default().program("promtool");
    promtool.args(["test", "rules", "tests.yaml"]).current_dir(cluster.dir());
    expect_success(promtool).await;
}
