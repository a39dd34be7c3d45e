//! Support for Prometheus and Grafana: metric descriptions, alerting rules and a dashboard. All three are
//! generated from tables, and the rules and dashboard use only metrics that have a description.

mod dashboard;
mod described;
mod rules;

use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::get;
use axum::{Json, Router};
use metrics_exporter_prometheus::{BuildError, PrometheusHandle};

use described::describe_all;
pub use described::{Kind, METRICS};

/// The URL path of the Prometheus alerting rules file.
pub const RULES_PATH: &str = "/rules";
/// The URL path of the dashboard, in Grafana's import format.
pub const DASHBOARD_PATH: &str = "/dashboards";

/// Like [`quorate_gateway::install_recorder`], and gives each metric its description.
pub(crate) fn install_recorder() -> Result<PrometheusHandle, BuildError> {
    let handle = quorate_gateway::install_recorder()?;
    describe_all();
    Ok(handle)
}

/// Returns the routes for the alerting rules and the dashboard.
pub fn router() -> Router {
    let rules =
        || async { ([(CONTENT_TYPE, "application/yaml")], rules::as_yaml()).into_response() };
    Router::new()
        .route(RULES_PATH, get(rules))
        .route(DASHBOARD_PATH, get(|| async { Json(dashboard::as_json()) }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    /// Extracts all names that start with `quorate_`, without histogram suffixes.
    fn metric_names(text: &str) -> BTreeSet<String> {
        let starts = text.match_indices("quorate_").map(|(at, _)| &text[at..]);
        let is_name_char = |c: char| c.is_ascii_lowercase() || c == '_';
        starts
            .map(|rest| rest.split(|c| !is_name_char(c)).next().unwrap_or_default())
            .map(|name| name.strip_suffix("_bucket").unwrap_or(name))
            .map(|name| name.strip_suffix("_sum").unwrap_or(name))
            .map(|name| name.strip_suffix("_count").unwrap_or(name).to_owned())
            .collect()
    }

    fn described() -> BTreeSet<String> {
        let names = METRICS.iter();
        names.map(|(_, name, _)| (*name).to_owned()).collect()
    }

    #[test]
    fn rules_and_dashboard_use_existing_metrics() {
        let used = metric_names(&(rules::as_yaml() + &dashboard::as_json().to_string()));
        assert!(used.len() > 15, "{used:?}");
        let unknown: Vec<_> = used.difference(&described()).cloned().collect();
        assert!(unknown.is_empty(), "{unknown:?}");
    }

    #[test]
    fn every_emitted_metric_is_described() {
        let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let mut emitted = BTreeSet::new();
        for part in [
            "cli/src",
            "cluster/src",
            "server/etcd/src",
            "eventual/src",
            "gateway/src",
            "raft/src",
            "server/src",
            "storage/src",
        ] {
            let files = walkdir::WalkDir::new(workspace.join(part)).into_iter();
            for file in files.map(Result::unwrap) {
                if file.path().extension().is_none_or(|kind| kind != "rs")
                    || file.path().ends_with("monitoring/mod.rs")
                {
                    continue;
                }
                let text = std::fs::read_to_string(file.path()).unwrap();
                let text = text.split("#[cfg(test)]").next().unwrap();
                let literals = text.split('"').skip(1).step_by(2);
                let names = literals.filter(|literal| metric_names(literal).contains(*literal));
                emitted.extend(names.map(str::to_owned));
            }
        }
        // Names with this prefix are not metrics: log filters use them to refer to the crate.
        emitted.retain(|name| !name.starts_with("quorate_raft"));
        let unknown: Vec<_> = emitted.difference(&described()).cloned().collect();
        assert!(unknown.is_empty(), "describe these metrics in described.rs: {unknown:?}");
        assert!(emitted.len() > 40, "{emitted:?}");
    }
}
