//! JSON output for operators. `quorate status`, `quorate advise` and `quorate explain` print the same fields
//! as the HTTP port returns. Field names are stable.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_gateway::request::consistency::explicit_level;
use quorate_proto::v1;
use serde_json::{Value, json};

fn view_as_json(view: &v1::PeerView) -> Value {
    json!({
        "node": view.node,
        "phi": (view.phi * 100.0).round() / 100.0,
        "reachable": view.reachable,
        "steady": view.steady,
        "returns": view.returns,
    })
}

/// Converts a hot key to JSON. `key` is null if the hot key is not the key that was asked about.
fn hot_key_as_json(hot: &v1::HotKey) -> Value {
    let mut object = json!({
        "keyspace": hot.keyspace,
        "range": hot.range,
        "share": (hot.share * 100.0).round() / 100.0,
        "range_requests_per_second": hot.range_requests_per_second,
    });
    match std::str::from_utf8(&hot.key) {
        Ok("") => object["key"] = Value::Null,
        Ok(text) => object["key"] = text.into(),
        Err(_) => object["key_base64"] = STANDARD.encode(&hot.key).into(),
    }
    object
}

/// Converts the responding node's view of the cluster to JSON.
pub fn status_as_json(status: &v1::StatusResponse) -> Value {
    let nodes = status.nodes.iter().map(|node| {
        json!({
            "id": node.id,
            "endpoint": node.endpoint,
            "http": node.http,
            "region": node.region,
            "zone": node.zone,
            "weight": node.weight,
            "reachable": node.reachable,
            "version": node.version,
            "knows_version": node.knows_version,
            "uptime_seconds": node.uptime_seconds,
            "ranges": node.ranges,
            "leaders": node.leaders,
            "log_bytes": node.log_bytes,
            "engine_bytes": node.engine_bytes,
            "memory_bytes": node.memory_bytes,
            "disk_free_bytes": node.disk_free_bytes,
            "disk_total_bytes": node.disk_total_bytes,
            "data_bytes": node.data_bytes,
            "growth_bytes_a_day": node.growth_bytes_a_day,
            "processor_share": node.processor_share.map(round_share),
            "overloaded": node.overloaded,
            "apply_lag": node.apply_lag,
            "trouble": node.trouble,
            "alarms": node.alarms,
            "draining": node.draining,
            "clock_offset_ms": node.clock_offset_ms,
            "hints": node.hints,
            "hint_bytes": node.hint_bytes,
            "repair_lag_ms": node.repair_lag_ms,
            "peers": node.peers.iter().map(view_as_json).collect::<Vec<_>>(),
        })
    });
    json!({
        "cluster": status.cluster,
        "catalog_epoch": status.catalog_epoch,
        "answered_by": status.answered_by,
        "cluster_version": status.cluster_version,
        "nodes": nodes.collect::<Vec<_>>(),
        "hot_keys": status.hot_keys.iter().map(hot_key_as_json).collect::<Vec<_>>(),
    })
}

/// Rounds a fraction to three decimal places.
fn round_share(share: f64) -> f64 {
    (share * 1_000.0).round() / 1_000.0
}

fn remedies_as_json(remedies: &[v1::Remedy]) -> Vec<Value> {
    let remedies = remedies.iter();
    let remedies = remedies.map(|one| json!({"what": one.what, "command": one.command}));
    remedies.collect()
}

/// Converts the responding node's advice to JSON: the recommended number of nodes and all notices.
pub fn advice_as_json(advice: &v1::AdviseResponse) -> Value {
    let notices = advice.notices.iter().map(|notice| {
        json!({
            "urgency": notice.urgency,
            "text": notice.text,
            "remedies": remedies_as_json(&notice.remedies),
        })
    });
    json!({
        "answered_by": advice.answered_by,
        "nodes": advice.nodes,
        "nodes_wanted": advice.nodes_wanted,
        "verdict": advice.verdict,
        "reasons": advice.reasons,
        "remedies": remedies_as_json(&advice.remedies),
        "processor_share": advice.processor_share.map(round_share),
        "disk_share": advice.disk_share.map(round_share),
        "full_in_days": advice.full_in_days,
        "headline": advice.headline,
        "urgency": advice.urgency,
        "notices": notices.collect::<Vec<_>>(),
    })
}

/// Converts a keyspace's region and zone placement to JSON. Unset options are null.
pub fn geography_as_json(geography: &v1::Geography) -> Value {
    let non_empty = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
    json!({
        "survive": non_empty(geography.survive()),
        "leaders": non_empty(geography.leaders()),
        "lease_reads_ms": geography.lease_reads_ms.filter(|bound| *bound > 0),
    })
}

/// Formats a level as users write it.
fn level_text(level: &v1::LevelOutlook) -> String {
    let rung = level.level.unwrap_or_default();
    explicit_level(&rung).map_or_else(|| "unknown".to_owned(), |level| level.to_string())
}

/// Converts an `explain` response to JSON: the outlook for each level, as the responding node sees it.
pub fn explain_as_json(response: &v1::ExplainResponse) -> Value {
    let holders = response.holders.iter().map(|holder| {
        json!({
            "node": holder.node,
            "region": holder.region,
            "distance_us": holder.distance_us,
            "primary": holder.primary,
            "reachable": holder.reachable,
            "leader": holder.leader,
            "read_us": {"p50": holder.read_p50_us, "p99": holder.read_p99_us},
            "copy_us": {"p50": holder.copy_p50_us, "p99": holder.copy_p99_us},
        })
    });
    let levels = response.levels.iter().map(|level| {
        json!({
            "operation": level.operation,
            "level": level_text(level),
            "servable": level.servable,
            "problem": level.problem,
            "through": level.through,
            "refused_if": level.refused_if,
            "latency_us": {"p50": level.p50_us, "p99": level.p99_us},
            "staleness_ms": level.staleness_ms,
            "visible_after_us_estimate": level.visible_after_us,
        })
    });
    json!({
        "answered_by": response.answered_by,
        "mode": response.mode,
        "range": response.range,
        "geography": response.geography.as_ref().map(geography_as_json),
        "holders": holders.collect::<Vec<_>>(),
        "levels": levels.collect::<Vec<_>>(),
        "hot_key": response.hot_key.as_ref().map(hot_key_as_json),
    })
}
