//! Generates the report's prose summary from the metrics.

use std::fmt::Write;

use quorate_jepsen::picture::escape;

use super::super::probe::OperationKind;
use super::super::results::{Comparison, Row, SideStats};
use super::super::sample::Side;
use super::super::table::{list, time, writes_lost};

/// A level that served at least this share of calls counts as always available.
const AVAILABLE_MIN_SHARE: f64 = 0.99;
/// A level that served at most this share counts as unavailable. The margin allows for calls in flight.
const UNAVAILABLE_MAX_SHARE: f64 = 0.02;

/// The shortest outage to mention for an available level. Shorter gaps are just intervals between calls.
const REPORTED_OUTAGE_MIN_MS: f64 = 500.0;

fn level(row: &Row) -> String {
    format!("<code>{}</code>", escape(&row.level))
}

fn part(row: &Row, side: Side) -> &SideStats {
    &row.sides[side.index()]
}

fn served_during_partition(row: &Row, side: Side) -> Option<f64> {
    part(row, side).phases[1].served()
}

/// The distinct stores' names, as HTML.
pub(super) fn store_names(stores: &[&Comparison]) -> String {
    let mut names = Vec::new();
    for name in stores.iter().map(|store| escape(&store.setup.target)) {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    list(&names)
}

/// A line that counts a store's lost writes by level.
pub(super) fn headline(store: &Comparison) -> String {
    let losses = store.rows.iter().filter_map(|row| match row.written.as_ref()?.lost {
        0 => None,
        lost => Some(format!("<b>{}</b> at {}", writes_lost(lost), level(row))),
    });
    let losses = match Vec::from_iter(losses) {
        _ if store.ledger.last_reads == 0 => "writes were not checked".to_owned(),
        none if none.is_empty() => writes_lost(0),
        losses if store.breaches.is_empty() => list(&losses) + ", where durability is not promised",
        losses => list(&losses),
    };
    format!("<p><b>{}</b> ({}): {losses}.</p>", escape(&store.setup.target), store.partition_name())
}

pub(super) fn render(comparison: &Comparison) -> String {
    let mut sentences: Vec<(bool, String)> = Vec::new();
    for side in [Side::Minority, Side::Majority] {
        for act in [OperationKind::Write, OperationKind::Read] {
            sentences.extend(availability(comparison, side, act).map(|text| (false, text)));
        }
    }
    sentences.extend(election(comparison).map(|text| (false, text)));
    sentences.extend(recovery(comparison).map(|text| (false, text)));
    sentences.extend(stalest_read(comparison).map(|text| (false, text)));
    sentences.extend(writes(comparison));
    sentences.extend(repair(comparison).map(|text| (false, text)));
    let mut html = "<ul class=\"said\">".to_owned();
    for (warns, text) in sentences {
        let class = if warns { " class=\"warn\"" } else { "" };
        // Writing to a string does not fail.
        let _ = write!(html, "<li{class}>{text}</li>");
    }
    html + "</ul>"
}

/// Describes which read or write levels were available on one side during the partition.
fn availability(comparison: &Comparison, side: Side, act: OperationKind) -> Option<String> {
    let rows_of_kind = || comparison.rows.iter().filter(|row| row.act == act);
    let named = |wanted: &dyn Fn(f64) -> bool| {
        let rows =
            rows_of_kind().filter(|row| served_during_partition(row, side).is_some_and(wanted));
        rows.map(level).collect::<Vec<_>>()
    };
    let always = rows_of_kind().filter(|row| {
        served_during_partition(row, side).is_some_and(|share| share >= AVAILABLE_MIN_SHARE)
    });
    let always: Vec<String> = always.map(|row| level(row) + &outage_note(row, side)).collect();
    let never = named(&|share| share <= UNAVAILABLE_MAX_SHARE);
    let between = rows_of_kind().filter_map(|row| {
        let share = served_during_partition(row, side)
            .filter(|share| *share > UNAVAILABLE_MAX_SHARE && *share < AVAILABLE_MIN_SHARE)?;
        Some(format!("{} ({:.0} %)", level(row), share * 100.0))
    });
    let between: Vec<String> = between.collect();
    let (label, all) = match act {
        OperationKind::Read => ("reads", "all read levels"),
        OperationKind::Write => ("writes", "all write levels"),
    };
    let name = side.name();
    if always.len() == rows_of_kind().count() {
        return Some(format!(
            "On the {name} side, {all} stayed available throughout the partition."
        ));
    }
    let mut parts = Vec::new();
    if !always.is_empty() {
        parts.push(format!("available: {}", list(&always)));
    }
    if !between.is_empty() {
        parts.push(format!("partly available: {}", list(&between)));
    }
    if !never.is_empty() {
        parts.push(format!("unavailable: {}", list(&never)));
    }
    let parts = (!parts.is_empty()).then(|| parts.join("; "))?;
    Some(format!("On the {name} side, {label} \u{2013} {parts}."))
}

/// Describes a brief outage of an otherwise available level, if it had one.
fn outage_note(row: &Row, side: Side) -> String {
    match part(row, side).silence_ms {
        ms if ms >= REPORTED_OUTAGE_MIN_MS => format!(" (after {})", time(ms)),
        _ => String::new(),
    }
}

fn strongest_write(comparison: &Comparison) -> Option<&Row> {
    let mut rows = comparison.rows.iter();
    rows.find(|row| row.act == OperationKind::Write)
}

fn election(comparison: &Comparison) -> Option<String> {
    let leader = comparison.cut.leader.filter(|_| comparison.setup.ranges == 1)?;
    let first = part(strongest_write(comparison)?, Side::Majority).first_after_cut_ms;
    let after = match first {
        Some(ms) => format!("served its first strong write after {}", time(ms)),
        None => "served no strong write until the heal".to_owned(),
    };
    let leader_in_minority = comparison.cut.sides[Side::Minority.index()].contains(&leader);
    Some(if leader_in_minority {
        format!("The partition separated the leader from the majority, which {after}.")
    } else {
        format!("The leader stayed with the majority, which {after}.")
    })
}

fn recovery(comparison: &Comparison) -> Option<String> {
    let row = strongest_write(comparison)?;
    let heal = part(row, Side::Minority).first_after_heal_ms?;
    let mut text = format!(
        "After the heal, the minority side served its first strong write within {}.",
        time(heal)
    );
    if let Some(ms) = comparison.recovered_ms {
        let _ = write!(
            text,
            " {} after the last call all nodes were serving and had converged.",
            time(ms)
        );
    }
    Some(text)
}

fn stalest_read(comparison: &Comparison) -> Option<String> {
    let reads = comparison.rows.iter().filter(|row| row.act == OperationKind::Read);
    let stalest_read = reads.flat_map(|row| {
        Side::BOTH.into_iter().flat_map(move |side| {
            let behind = part(row, side).behind.iter().flatten();
            behind.map(move |behind| (row, side, behind))
        })
    });
    let (row, side, behind) = stalest_read.max_by(|a, b| a.2.max_ms.total_cmp(&b.2.max_ms))?;
    Some(format!(
        "The stalest read was {} behind, by {} writes: {}, on the {} side.",
        time(behind.max_ms),
        behind.max_versions,
        level(row),
        side.name()
    ))
}

fn writes(comparison: &Comparison) -> Vec<(bool, String)> {
    let ledger = &comparison.ledger;
    let lost = match ledger.lost {
        0 => "none were lost".to_owned(),
        lost => format!("<b>{lost} were lost</b>"),
    };
    let mut sentences = vec![(
        ledger.lost > 0,
        format!(
            "{} writes were acknowledged, and {lost}. Final reads ({} keys, {} reads) on both sides checked \
             that each acknowledged write is present or was replaced by a write that had seen it.",
            ledger.acknowledged, ledger.keys, ledger.last_reads
        ),
    )];
    let written = comparison.rows.iter().filter_map(|row| row.written.as_ref());
    let contended: usize = written.map(|written| written.contended_keys).sum();
    if ledger.conflicts > 0 {
        sentences.push((
            false,
            format!(
                "Of {contended} keys that both sides wrote, {} had conflicts. Their values are kept as \
                 siblings until a write that has seen both replaces them.",
                ledger.conflicts
            ),
        ));
    }
    sentences
}

fn repair(comparison: &Comparison) -> Option<String> {
    let bytes = &comparison.repair.bytes;
    if bytes.is_empty() {
        return None;
    }
    let parts = bytes.iter().map(|(label, bytes)| format!("{label} {}", format_bytes(*bytes)));
    let parts: Vec<String> = parts.collect();
    Some(format!(
        "To converge, the nodes transferred {} outside the Raft log: {}.",
        format_bytes(comparison.repair.total_bytes()),
        list(&parts)
    ))
}

fn format_bytes(bytes: u64) -> String {
    match bytes {
        0..1_024 => format!("{bytes} bytes"),
        1_024..1_048_576 => format!("{:.0} KiB", bytes as f64 / 1_024.0),
        _ => format!("{:.1} MiB", bytes as f64 / 1_048_576.0),
    }
}

pub(super) fn methodology(stores: &[&Comparison]) -> String {
    let mut html = "<p>Each level has its own stream of calls on each side. The load is open-loop: calls \
        start at a fixed rate, whether or not earlier ones have completed, and rotate over the nodes of \
        their side. The partition separates nodes from each other, never clients from nodes. Calls are not \
        retried.</p><p>A read is stale by the acknowledged writes that it definitely missed: those that were \
        acknowledged before the read started, and that started after the writes it returned had completed. \
        Its age is the time since the first of them was acknowledged. A write is lost if a final read \
        returns neither it nor a write that may have replaced it. A write cannot replace one that the \
        partition hid from it.</p>"
        .to_owned();
    for store in stores {
        let setup = &store.setup;
        let remarks: Vec<String> = setup.remarks.iter().map(|remark| escape(remark)).collect();
        let proof = store.cut.proof.as_deref();
        // Writing to a string does not fail.
        let _ = write!(
            html,
            "<p><b>{target}.</b> {remarks} Hosts: {hosts}; partition: {proof}. The run took {took}. To \
             reproduce:</p><pre>{command}</pre>",
            target = escape(&setup.target),
            remarks = remarks.join(" "),
            hosts = setup.hosts,
            proof = proof.unwrap_or("not confirmed"),
            took = time(setup.took_ms as f64),
            command = escape(&setup.command),
        );
    }
    html
}
