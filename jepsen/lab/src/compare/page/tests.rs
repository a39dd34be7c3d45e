//! Tests the page with synthetic results. `jepsen/lab/tests/browser.rs` tests it in a browser.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use super::super::probe::OperationKind;
use super::super::results::{
    Comparison, FORMAT, PartitionReport, Phase, Repair, Row, Setup, Shares, SideStats,
    StalenessStats, TimeSeries, WriteStats, WriteTotals,
};
use super::html;

fn part(served_during_partition: u64) -> SideStats {
    let phase = |done| Phase {
        calls: 100,
        done: vec![done],
        refused: 100 - done,
        silent: 0,
        p50_ms: (done > 0).then_some(2.5),
        p99_ms: (done > 0).then_some(40.0),
    };
    SideStats {
        phases: [phase(100), phase(served_during_partition), phase(100)],
        first_after_cut_ms: Some(40.0),
        first_after_heal_ms: Some(90.0),
        silence_ms: 120.0,
        settled: None,
        settled_ranges: 0,
        predicted: None,
        behind: [
            Some(StalenessStats {
                reads: 50,
                stale: 5,
                p50_ms: 0.0,
                max_ms: 1_900.0,
                max_versions: 7,
            }),
            None,
        ],
        problems: BTreeMap::from([("<no> majority".to_owned(), 3)]),
        course: TimeSeries {
            slice_ms: 500,
            done: vec![5, 0, 3],
            lower: vec![0, 2, 0],
            refused: vec![0, 1, 0],
            silent: vec![0, 2, 2],
            p50_ms: vec![Some(2.0), None, Some(3.0)],
            max_ms: vec![Some(9.0), None, Some(700.0)],
            behind_ms: [vec![Some(0.0), None, Some(1_900.0)], vec![None; 3]],
        },
    }
}

fn comparison() -> Comparison {
    let row = |act, level: &str| Row {
        is_linearizable: false,
        act,
        level: level.to_owned(),
        rungs: 1,
        sides: [part(100), part(0)],
        written: (act == OperationKind::Write).then_some(WriteStats {
            acknowledged: 200,
            lost: 0,
            contended_keys: 4,
            conflicts: 2,
        }),
    };
    Comparison {
        format: FORMAT,
        outcome: "held".to_owned(),
        breaches: Vec::new(),
        doubts: Vec::new(),
        setup: Setup {
            target: "a <store>".to_owned(),
            nodes: 5,
            replication: 3,
            ranges: 1,
            zones: Vec::new(),
            hosts: "proxy".to_owned(),
            seed: 7,
            rate_per_second: 300.0,
            timeout_ms: 1_000,
            remarks: vec!["Read it with care & joy.".to_owned()],
            command: "quorate jepsen compare --seed 7".to_owned(),
            took_ms: 3_000,
        },
        cut: PartitionReport {
            begin_ms: 500.0,
            end_ms: 1_000.0,
            whole_ms: 1_500.0,
            sides: [vec![1, 2, 4], vec![3, 5]],
            primaries: vec![1, 2, 3],
            leader: Some(3),
            proof: Some("12 held up".to_owned()),
        },
        rows: vec![row(OperationKind::Read, "stale"), row(OperationKind::Write, "linearizable")],
        ledger: WriteTotals {
            acknowledged: 200,
            lost: 0,
            from_nowhere: 0,
            keys: 9,
            last_reads: 27,
            conflicts: 2,
        },
        repair: Repair { bytes: BTreeMap::from([("repair".to_owned(), 2_048)]) },
        recovered_ms: Some(300.0),
    }
}

/// The text between the only `<section id="ID">` and its end.
fn section<'a>(page: &'a str, id: &str) -> &'a str {
    let (_, rest) = page.split_once(&format!("<section id=\"{id}\">")).unwrap();
    rest.split_once("</section>").unwrap().0
}

#[test]
fn page_is_self_contained_and_escapes_input() {
    let page = html(&comparison(), &[]);
    for outside in ["http://", "https://", "<script", "@import", "src="] {
        assert!(!page.contains(outside), "{outside}");
    }
    assert!(page.contains("a &lt;store&gt; under a partition"), "{page}");
    assert!(page.contains("&lt;no&gt; majority \u{00d7}3"), "{page}");
    assert!(page.contains("care &amp; joy"), "{page}");
}

#[test]
fn grid_shows_availability_by_level_and_side() {
    let page = html(&comparison(), &[]);
    let grid = section(&page, "grid");
    // Two levels, two sides, three phases; the minority side is unavailable during the partition.
    assert_eq!(grid.matches("class=\"good\"").count(), 10, "{grid}");
    assert_eq!(grid.matches("class=\"bad\"").count(), 2, "{grid}");
    assert!(grid.contains("0 % of 100 calls served, 100 refused"), "{grid}");
}

#[test]
fn page_shows_several_stores() {
    let mut other = comparison();
    other.setup.target = "another".to_owned();
    let page = html(&comparison(), &[other]);
    let (grid, downtime) = (section(&page, "grid"), section(&page, "darkness"));
    assert_eq!(grid.matches("class=\"bad\"").count(), 4, "{grid}");
    for svg in [grid, downtime] {
        assert!(svg.contains(">a &lt;store&gt;: "), "{svg}");
        assert!(svg.contains(">another: "), "{svg}");
    }
    assert!(section(&page, "lanes").contains("<h3>another: "));
}

#[test]
fn svg_and_csv_files_are_standalone() {
    let dir = tempfile::tempdir().unwrap();
    let mut other = comparison();
    other.setup.target = "an \"other\"".to_owned();
    crate::compare::write_report(dir.path(), &comparison(), &[other]).unwrap();
    let read = |name| std::fs::read_to_string(dir.path().join(name)).unwrap();
    for name in ["availability.svg", "downtime.svg", "calls.svg", "nodes.svg"] {
        let svg = read(name);
        assert!(svg.starts_with("<svg xmlns=") && svg.ends_with("</svg>\n"), "{svg}");
        assert_eq!(svg.matches("<svg").count(), 1, "{svg}");
        assert!(!svg.contains("var("), "{svg}");
    }
    let phases = read("availability.csv");
    assert_eq!(phases.lines().count(), 1 + 2 * 12, "{phases}");
    assert!(phases.contains("\n\"an \"\"other\"\"\","), "{phases}");
    assert!(phases.contains(",minority,cut,100,0,0,100,0,,\n"), "{phases}");
    assert!(read("calls.csv").contains(",majority,500,0,2,1,2,"));
}

#[test]
fn summary_matches_the_metrics() {
    let mut comparison = comparison();
    let summary = |comparison: &Comparison| section(&html(comparison, &[]), "said").to_owned();
    let text = summary(&comparison);
    assert!(text.contains("writes \u{2013} unavailable: <code>linearizable</code>."), "{text}");
    assert!(text.contains("separated the leader from the majority"), "{text}");
    assert!(text.contains("none were lost"), "{text}");
    assert!(text.contains("1.9 s behind, by 7 writes"), "{text}");
    assert!(text.contains("2 KiB"), "{text}");
    comparison.ledger.lost = 4;
    comparison.cut.leader = Some(1);
    let text = summary(&comparison);
    assert!(text.contains("<b>4 were lost</b>"), "{text}");
    assert!(text.contains("stayed with the majority"), "{text}");
}

#[test]
fn answer_separates_committed_from_uncommitted_writes_and_states_each_tradeoff() {
    let mut comparison = comparison();
    let stale = comparison.rows[0].clone();
    let mut strong = Row { level: "linearizable".to_owned(), ..stale.clone() };
    for side in &mut strong.sides {
        side.behind = [Some(StalenessStats::default()), side.behind[0].clone()];
    }
    let mut one = Row { level: "eventual:one".to_owned(), ..stale };
    one.sides[1].settled = Some(Shares { served: 0.8, guaranteed: 0.8 });
    one.sides[1].predicted = Some(Shares { served: 0.75, guaranteed: 0.75 });
    comparison.rows.extend([strong, one]);
    let [reads, _] = comparison.answer();
    assert_eq!(reads.rows[1], ["read", "linearizable", "100 %", "0 %", "0", "1.9 s"]);
    assert_eq!(reads.rows[2][3], "80 % (75 %)");
    let cost = "at the cost of reads up to 1.9 s behind committed writes.";
    let expected = [
        ("stale", format!("gained nothing over linearizable in a lasting partition, {cost}")),
        ("eventual:one", format!("served another 80 % of reads in the minority, {cost}")),
    ];
    assert_eq!(comparison.tradeoffs(), expected);
    assert!(section(&html(&comparison, &[]), "overview").contains(&expected[1].1));
}

#[test]
fn timeline_draws_each_outcome_distinctly() {
    let page = html(&comparison(), &[]);
    let lanes = section(&page, "lanes");
    // Each panel has all four outcomes, a median and a band, and shades the partition.
    for (kind, count) in [
        ("class=\"lower\"/><path", 4),
        ("fill=\"url(#hatch)\"/><rect", 4),
        ("class=\"median\"", 4),
        ("class=\"edge\"", 4),
        // Only reads have a staleness line; the legend's swatch adds one more.
        ("class=\"strong\"", 3),
    ] {
        assert_eq!(lanes.matches(kind).count(), count, "{kind}: {lanes}");
    }
}

#[test]
fn results_round_trip() {
    let comparison = comparison();
    let text = comparison.to_json().to_string();
    assert_eq!(Comparison::parse(&text), Ok(comparison));
    let other = text.replace("\"format\":1", "\"format\":9");
    assert!(Comparison::parse(&other).unwrap_err().contains("format version 9"));
    assert!(Comparison::parse("{").is_err());
}
