//! Builds the cells of the table that is printed to the terminal.

use super::probe::OperationKind;
use super::results::{Comparison, Phase, Row, SideStats, StalenessStats, WriteStats};
use super::sample::Side;

/// The table's column headings.
pub const HEADINGS: [&str; 14] = [
    "call",
    "level",
    "side",
    "before",
    "cut",
    "p50",
    "p99",
    "silence",
    "after cut",
    "after heal",
    "behind",
    "versions",
    "lost",
    "conflicts",
];

/// What the columns mean.
pub const LEGEND: &str = "\
BEFORE, CUT: share of calls served before and during the partition (calls in flight at its start count as
during). P50, P99: their latency during the partition. SILENCE: the longest period of the partition with no
call served. AFTER CUT, AFTER HEAL: time until a call started after that event was served. BEHIND, VERSIONS:
maximum read staleness in time and in missed writes, relative to strong / eventual writes if the store has
both. LOST: acknowledged writes that a final read does not account for. CONFLICTS: keys written by both
sides that ended with several values. LOST and CONFLICTS cover both sides.";

const NONE: &str = "-";

/// Formats a duration with at most three digits.
pub(crate) fn time(ms: f64) -> String {
    match ms {
        ms if ms < 0.05 => "0".to_owned(),
        ms if ms < 9.95 => format!("{ms:.1} ms"),
        ms if ms < 999.5 => format!("{ms:.0} ms"),
        ms if ms < 99_950.0 => format!("{:.1} s", ms / 1e3),
        ms => format!("{:.0} s", ms / 1e3),
    }
}

/// Formats a share as a percentage. Only exactly none or all is shown as 0 % or 100 %.
pub fn percent(share: Option<f64>) -> String {
    match share {
        None => NONE.to_owned(),
        Some(share) if share <= 0.0 => "0 %".to_owned(),
        Some(share) if share >= 1.0 => "100 %".to_owned(),
        Some(share) if (0.1..0.99).contains(&share) => format!("{:.0} %", share * 100.0),
        Some(share) => format!("{:.1} %", (share * 100.0).clamp(0.1, 99.9)),
    }
}

pub(crate) fn writes_lost(count: usize) -> String {
    match count {
        0 => "no writes lost".to_owned(),
        1 => "1 write lost".to_owned(),
        _ => format!("{count} writes lost"),
    }
}

/// Joins names with commas and a final `and`.
pub(crate) fn list(names: &[String]) -> String {
    match names {
        [] => String::new(),
        [one] => one.clone(),
        [rest @ .., last] => format!("{} and {last}", rest.join(", ")),
    }
}

fn time_or_none(ms: Option<f64>) -> String {
    ms.map_or(NONE.to_owned(), time)
}

impl Comparison {
    /// A row of cells for each level and side.
    pub fn table(&self) -> Vec<Vec<String>> {
        let rows = self.rows.iter();
        rows.flat_map(|row| Side::BOTH.map(|side| cells(row, side))).collect()
    }

    /// The summary printed below the table.
    pub fn summary(&self) -> String {
        let (setup, cut, ledger) = (&self.setup, &self.cut, &self.ledger);
        let nodes = |side: Side| {
            let nodes = cut.sides[side.index()].iter().map(usize::to_string);
            nodes.collect::<Vec<_>>().join(" ")
        };
        let leader = if setup.ranges == 1 { "leader" } else { "leader of the first range" };
        let mut text = format!(
            "{}: {} on {} nodes ({}), {}, {} replicas, seed {}\npartition: {} | {} for {}, {leader} {}; {}\n",
            self.outcome().label(),
            setup.target,
            setup.nodes,
            setup.hosts,
            setup.describe_ranges(),
            setup.replication,
            setup.seed,
            nodes(Side::Majority),
            nodes(Side::Minority),
            time(cut.end_ms - cut.begin_ms),
            cut.leader.map_or("unknown".to_owned(), |leader| leader.to_string()),
            cut.proof.as_deref().unwrap_or("not confirmed"),
        );
        text += &format!(
            "writes: {} acknowledged, {} lost; {} keys checked by {} final reads; {} keys in conflict\n",
            ledger.acknowledged, ledger.lost, ledger.keys, ledger.last_reads, ledger.conflicts,
        );
        for (mechanism, bytes) in &self.repair.bytes {
            text += &format!("{mechanism}: {bytes} bytes\n");
        }
        if let Some(ms) = self.recovered_ms {
            text += &format!(
                "all nodes were serving and had converged {} after the last call\n",
                time(ms)
            );
        }
        for violation in &self.breaches {
            text += &format!("failed: {violation}\n");
        }
        for reason in &self.doubts {
            text += &format!("inconclusive: {reason}\n");
        }
        text + &format!("reproduce: {}", fold_command(&setup.command))
    }
}

/// Continues a command on further lines, each starting with a flag, so that it fits 100 columns.
fn fold_command(command: &str) -> String {
    // A quoted shell command may contain flags of its own.
    if command.contains(" --client ") {
        return command.to_owned();
    }
    let mut lines: Vec<String> = Vec::new();
    for part in command.split(" --") {
        match lines.last_mut() {
            Some(line) if line.len() + part.len() < 84 => *line += &format!(" --{part}"),
            Some(_) => lines.push(format!("  --{part}")),
            None => lines.push(part.to_owned()),
        }
    }
    lines.join(" \\\n")
}

fn cells(row: &Row, side: Side) -> Vec<String> {
    let part = &row.sides[side.index()];
    let [before, cut, _] = &part.phases;
    // These totals cover both sides, so show them only once.
    let written = row.written.as_ref();
    let written = written.filter(|_| side == Side::Majority);
    let conflicts = |stats: &WriteStats| format!("{} of {}", stats.conflicts, stats.contended_keys);
    vec![
        row.act.to_string(),
        row.level.clone(),
        side.name().to_owned(),
        percent(before.served()),
        percent(cut.served()),
        time_or_none(cut.p50_ms),
        time_or_none(cut.p99_ms),
        time(part.silence_ms),
        time_or_none(part.first_after_cut_ms),
        time_or_none(part.first_after_heal_ms),
        staleness_cell(row.act, part, |stats| time(stats.max_ms)),
        staleness_cell(row.act, part, |stats| stats.max_versions.to_string()),
        written.map_or(NONE.to_owned(), |stats| stats.lost.to_string()),
        written.map_or(NONE.to_owned(), conflicts),
    ]
}

/// Formats a staleness metric against strong writes, then against eventual writes.
fn staleness_cell(
    act: OperationKind,
    part: &SideStats,
    format_metric: impl Fn(&StalenessStats) -> String,
) -> String {
    let values: Vec<String> = part.behind.iter().flatten().map(format_metric).collect();
    match act {
        OperationKind::Write => NONE.to_owned(),
        OperationKind::Read if values.is_empty() => NONE.to_owned(),
        OperationKind::Read => values.join(" / "),
    }
}

/// A short summary of a phase's calls.
pub(crate) fn describe_phase(phase: &Phase) -> String {
    let served = percent(phase.served());
    let mut text = format!("{served} of {} calls served", phase.calls);
    if phase.refused > 0 {
        text += &format!(", {} refused", phase.refused);
    }
    if phase.silent > 0 {
        text += &format!(", {} without a response", phase.silent);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_three_digits_and_a_unit() {
        let check = |ms, expected: &str| assert_eq!(time(ms), expected);
        check(0.0, "0");
        check(0.74, "0.7 ms");
        check(9.96, "10 ms");
        check(312.4, "312 ms");
        check(999.7, "1.0 s");
        check(19_960.0, "20.0 s");
        check(123_400.0, "123 s");
    }

    #[test]
    fn percent_never_rounds_to_0_or_100() {
        let check = |share, expected: &str| assert_eq!(percent(Some(share)), expected);
        check(1.0, "100 %");
        check(0.9999, "99.9 %");
        check(0.5, "50 %");
        check(0.0001, "0.1 %");
        check(0.0, "0 %");
        assert_eq!(percent(None), "-");
    }
}
