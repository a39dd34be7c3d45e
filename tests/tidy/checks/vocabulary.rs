//! Code and documents use standard terms. Only words without an ordinary use here are checked.

use crate::repository::{read, report, text_files};

/// Forbidden words and phrases, with their replacements. Plurals are forbidden too.
const FORBIDDEN: [(&str, &str); 19] = [
    ("heir", "successor"),
    ("elder", "ancestor"),
    ("dice", "RNG"),
    ("patience", "timeout"),
    ("errand", "task"),
    ("upkeep", "maintenance"),
    ("asker", "principal"),
    ("whoever", "the actor, such as the caller"),
    ("somebody", "the actor, such as a client"),
    ("anybody", "the actor, such as any client"),
    ("processor time", "CPU time"),
    ("under way", "in flight, or in progress"),
    ("mend", "fix, or repair"),
    ("mended", "fixed, or repaired"),
    ("guilty", "faulty"),
    ("innocent", "baseline"),
    ("founder", "initial member"),
    ("found a cluster", "bootstrap a cluster"),
    ("stillness", "pause"),
];

/// Public or serialized names that must stay, each with the path prefixes where it may occur.
///
/// Documents may also quote these names in a code span.
const KEPT: [(&str, &[&str]); 9] = [
    // Public items of the client crate.
    ("Upkeep", &["clients/rust/", "jepsen/lab/src/run.rs", "cli/src/cli/cluster/keyspace.rs"]),
    ("patience", &["clients/rust/", "server/src/links/side.rs"]),
    // Names in `log.proto`.
    ("Heir", &["proto/", "raft/src/"]),
    ("heirs", &["proto/", "raft/src/", "cluster/src/catalog"]),
    ("founders", &["proto/", "cluster/src/catalog"]),
    // An upgrade stage in the output of the command line.
    ("under-way", &["cli/src/cli/cluster/upgrade.rs"]),
    // A flag of `tests/mutants/run`.
    ("--innocent", &["tests/mutants/run", "docs/"]),
    // A method of the Prometheus exporter.
    ("run_upkeep", &["gateway/", "server/"]),
    // The name of a background job.
    ("engine-heirs", &["storage/src/engine/split.rs"]),
];

/// Path prefixes of recorded data.
const RECORDED: [&str; 4] = [
    "tests/compat/release-",
    "gateway/tests/jwt/",
    "jepsen/checker/tests/histories/",
    "jepsen/lab/tests/recorded/",
];

/// File name endings of lock files.
const LOCK_FILES: [&str; 3] = [".lock", "-lock.json", "go.sum"];

/// Splits text into lowercase words, also within `snake_case` and `CamelCase` names.
fn split_words(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    for run in text.split(|c: char| !c.is_ascii_alphabetic()) {
        let is_upper = |at: usize| run.as_bytes().get(at).map(u8::is_ascii_uppercase);
        let mut start = 0;
        for at in 1..=run.len() {
            let next_to_lower = [at - 1, at + 1].map(is_upper).contains(&Some(false));
            if is_upper(at).is_none_or(|upper| upper && next_to_lower) {
                words.push(run[start..at].to_ascii_lowercase());
                start = at;
            }
        }
    }
    words
}

/// Removes the names that may occur in the file at `path` from one of its lines.
fn without_kept_names(path: &str, line: &str) -> String {
    let mut line = line.to_owned();
    for (name, prefixes) in KEPT {
        if !line.contains(name) {
            continue;
        }
        if prefixes.iter().any(|prefix| path.starts_with(prefix)) {
            line = line.replace(name, " ");
        } else if path.ends_with(".md") {
            let parts = line.split('`').enumerate();
            let parts = parts.map(|(at, part)| match at % 2 {
                0 => part.to_owned(),
                _ => part.replace(name, " "),
            });
            line = parts.collect::<Vec<_>>().join("`");
        }
    }
    line
}

/// The forbidden terms in a file. A phrase is also found across a line break.
fn violations(path: &str, text: &str) -> Vec<String> {
    let mut words = Vec::new();
    for (line, number) in text.lines().zip(1..) {
        // The vocabulary table of the contributor guide has to name the forbidden terms.
        if !(path == "CONTRIBUTING.md" && line.starts_with('|')) {
            let line = split_words(&without_kept_names(path, line));
            words.extend(line.into_iter().map(|word| (word, number)));
        }
    }
    let mut found = Vec::new();
    for (term, replacement) in FORBIDDEN {
        let parts: Vec<&str> = term.split(' ').collect();
        for window in words.windows(parts.len()) {
            let mut pairs = window.iter().zip(&parts);
            if pairs.all(|((word, _), part)| matches!(word.strip_prefix(part), Some("" | "s"))) {
                found.push(format!("{path}:{}: \"{term}\": use {replacement}", window[0].1));
            }
        }
    }
    found
}

/// Whether `.gitattributes` marks a file as generated. Supports wildcards within a pattern.
fn is_generated(path: &str, attributes: &str) -> bool {
    let mut patterns =
        attributes.lines().filter_map(|line| line.strip_suffix(" linguist-generated"));
    patterns.any(|pattern| {
        let mut parts = pattern.split('*');
        let rest = path.strip_prefix(parts.next().unwrap());
        rest.is_some_and(|rest| parts.all(|part| rest.contains(part)))
    })
}

#[test]
fn text_uses_standard_terms() {
    let attributes = read(".gitattributes");
    let checked = text_files().filter(|(path, _)| {
        path != file!()
            && !RECORDED.iter().any(|prefix| path.starts_with(prefix))
            && !LOCK_FILES.iter().any(|ending| path.ends_with(ending))
            && !is_generated(path, &attributes)
    });
    report(
        "use the standard term; add a public or serialized name to `KEPT` in tests/tidy/checks/vocabulary.rs",
        checked.flat_map(|(path, text)| violations(&path, &text)),
    );
}

#[test]
fn forbidden_terms_are_rejected_in_any_spelling() {
    for text in [
        "let heirs = 1;",
        "struct RPCAskerId;",
        "PATIENCE_MAX",
        "// is under\n// way",
        "\"Processor time\"",
    ] {
        assert_eq!(violations("a.rs", text).len(), 1, "{text}");
    }
    assert!(violations("a.rs", "their indices, the builder, a command").is_empty());
}

#[test]
fn exemptions_apply_only_where_listed() {
    assert!(violations("clients/rust/src/admin.rs", "pub struct Upkeep;").is_empty());
    assert_eq!(violations("raft/src/lib.rs", "pub struct Upkeep;").len(), 1);
    assert_eq!(violations("a.md", "`patience` is the patience").len(), 1);
    let guide = "## Vocabulary\n| heir | successor |\n\nRoll the dice.";
    assert_eq!(violations("CONTRIBUTING.md", guide), ["CONTRIBUTING.md:4: \"dice\": use RNG"]);
    let attributes = "a/*_pb2.py* linguist-generated";
    assert!(is_generated("a/kv_pb2.pyi", attributes) && !is_generated("a/kv.py", attributes));
}
