//! Recorded histories with declared verdicts. `histories/verdicts.tsv` gives the model, the options
//! and the expected verdict of each file. `QUORATE_HISTORIES` names another such directory.
//!
//! Each file was recorded by `quorate jepsen run --workload NAME`. The `-control` workloads are
//! incorrect on purpose, so their histories are invalid.

#![allow(clippy::print_stderr)]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::BufReader;
use std::path::Path;
use std::time::{Duration, Instant};

use quorate_jepsen::history::operations;
use quorate_jepsen::{Budget, Model, Options, Report, check};

/// Maximum time to check one file before its verdict is unknown.
const FILE_TIMEOUT: Duration = Duration::from_secs(60);

fn options(text: &str) -> Options {
    let mut options = Options::default();
    let mut words = text.split_whitespace();
    while let Some(word) = words.next() {
        let mut value = || words.next().expect("an option with its value");
        match word {
            "--independent" => options.independent = true,
            "--closed" => options.closed = true,
            "--negative-balances" => options.negative_balances = true,
            "--consistency" => options.consistency = Some(value().to_owned()),
            "--group-size" => options.group_size_keys = value().parse().expect("a number"),
            other => panic!("unknown option in verdicts.tsv: {other}"),
        }
    }
    options
}

fn check_file(path: &Path, model: Model, options: &Options) -> Report {
    let begin = Instant::now();
    let expired = || begin.elapsed() > FILE_TIMEOUT;
    let mut budget = Budget::new(&expired, 4 << 30);
    let file = BufReader::new(File::open(path).expect("a file listed in verdicts.tsv"));
    check(operations(file, path), model, options, &mut budget)
        .unwrap_or_else(|error| panic!("{}: {error:?}", path.display()))
}

#[test]
fn recorded_histories_match_expected_verdicts() {
    let bundled = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/histories");
    let dir = std::env::var_os("QUORATE_HISTORIES").unwrap_or_else(|| bundled.into());
    let dir = Path::new(&dir);
    let verdicts = fs::read_to_string(dir.join("verdicts.tsv")).expect("verdicts.tsv");
    let mut mismatches = Vec::new();
    let mut times: BTreeMap<&str, (u32, Duration)> = BTreeMap::new();
    for line in verdicts.lines().skip(1) {
        let fields: Vec<&str> = line.split('\t').collect();
        let [file, model, declared, given] = fields[..] else {
            panic!("verdicts.tsv: {line}");
        };
        let begin = Instant::now();
        let model = model.parse().unwrap_or_else(|error| panic!("{model}: {error}"));
        let report = check_file(&dir.join(file), model, &options(given));
        let sum = times.entry(file.split('/').next().unwrap_or(file)).or_default();
        *sum = (sum.0 + 1, sum.1 + begin.elapsed());
        if report.verdict.to_string() != declared {
            mismatches.push(format!("{file}: declared {declared}\n{}", report.to_text("found")));
        }
    }
    for (group, (files, time)) in &times {
        eprintln!("{group}: {files} files in {} ms", time.as_millis());
    }
    assert!(mismatches.is_empty(), "{} disagree:\n{}", mismatches.len(), mismatches.join("\n"));
    assert!(!times.is_empty(), "verdicts.tsv lists no files");
}
