//! Within a crate, top-level modules refer only to the modules below them.
//!
//! The check follows `crate::` and `super::` paths, and re-exports of `lib.rs`, in non-test code.
//! It does not see method calls, but `impl_blocks` keeps methods in the module of their type.

use std::collections::BTreeMap;

use crate::repository::{report, rust_files};
use crate::tokens::{Token, group_length, starts_with, tokenize};

/// The top-level modules of each crate, lowest first. Modules not listed are unconstrained.
const LAYERS: [(&str, &[&str]); 5] = [
    ("raft", &["machine", "consensus", "group", "node"]),
    ("cluster", &["catalog", "transport"]),
    (
        "eventual",
        &[
            "quorum",
            "dependencies",
            "attempts",
            "replica",
            "wire",
            "options",
            "host",
            "transport",
            "request",
            "retries",
            "registry",
            "mixed",
            "coordinator",
            "anti_entropy",
            "succession",
            "node",
        ],
    ),
    (
        "gateway",
        &[
            "request",
            "planted_bugs",
            "metrics",
            "state",
            "keyring",
            "random",
            "expiry",
            "lifecycle",
            "catalog_changes",
            "routing",
            "health",
            "causality",
            "cache_scan",
            "strong",
            "eventual",
            "scan",
            "query",
            "operations",
            "secrets",
            "documents",
            "access",
            "background",
            "watch",
            "gateway",
            "server",
        ],
    ),
    (
        "server",
        &[
            "address",
            "http_client",
            "dev_network",
            "deadline",
            "monitoring",
            "backup",
            "links",
            "secret_rewrite",
            "secret_sweep",
            "admin",
            "grpc",
            "rollouts",
            "console",
            "api",
            "allowlist",
            "page_rules",
            "http",
            "start",
            "server",
        ],
    ),
];

/// The module path of a file, given relative to `src/`.
fn module_path(file: &str) -> Vec<&str> {
    let parts = file.trim_end_matches(".rs").split('/');
    parts.filter(|part| !["mod", "lib"].contains(part)).collect()
}

/// Separates a file into its non-test tokens and the names of its `#[cfg(test)]` modules.
fn without_tests(source: &str) -> (Vec<Token<'_>>, Vec<&str>) {
    let tokens = tokenize(source);
    let (mut rest, mut code, mut test_modules) = (&tokens[..], Vec::new(), Vec::new());
    while let Some(&first) = rest.first() {
        if !starts_with(rest, &["#", "[", "cfg", "(", "test", ")", "]"]) {
            code.push(first);
            rest = &rest[1..];
            continue;
        }
        // Skip to the end of the item, field or statement.
        while let Some(token) = rest.first().filter(|token| token.text != "}") {
            if token.text == "mod" {
                test_modules.push(rest[1].text);
            }
            rest = &rest[group_length(rest)..];
            if [";", ",", "{"].contains(&token.text) {
                break;
            }
        }
    }
    (code, test_modules)
}

/// The first segment of each path in a use tree or plain path.
fn first_segments<'a>(mut tree: &[Token<'a>]) -> Vec<Token<'a>> {
    if tree[0].text != "{" {
        return vec![tree[0]];
    }
    tree = &tree[1..group_length(tree) - 1];
    let (mut segments, mut starts_path) = (Vec::new(), true);
    while let Some(&token) = tree.first() {
        if starts_path {
            segments.push(token);
        }
        starts_path = token.text == ",";
        tree = &tree[group_length(tree)..];
    }
    segments
}

/// The items of the crate root that `code` refers to, from a module `depth` levels below the root.
fn root_references<'a>(code: &[Token<'a>], depth: usize) -> Vec<Token<'a>> {
    let to_root = ["super", "::"].repeat(depth);
    let mut references = Vec::new();
    for at in 0..code.len() {
        for prefix in [&["crate", "::"][..], &to_root] {
            if starts_with(&code[at..], prefix) {
                references.extend(first_segments(&code[at + prefix.len()..]));
            }
        }
    }
    references
}

/// Maps each name that `lib.rs` imports to the top-level module it comes from.
fn reexports(lib: &str) -> BTreeMap<&str, &str> {
    let tokens = tokenize(lib);
    let mut modules = BTreeMap::new();
    for statement in tokens.split(|token| token.text == ";") {
        let texts = statement.iter().map(|token| token.text);
        let path = texts.skip_while(|text| *text != "use").skip(1);
        let path: Vec<&str> = path.filter(|text| !["crate", "self"].contains(text)).collect();
        let Some(&module) = path.iter().find(|text| **text != "::") else {
            continue;
        };
        for (at, &name) in path.iter().enumerate() {
            if path.get(at + 1) != Some(&"::") {
                modules.insert(name, module);
            }
        }
    }
    modules
}

/// The upward references among `files`, whose keys are paths relative to `src/`.
fn violations(order: &[&str], files: &BTreeMap<String, String>) -> Vec<String> {
    let reexports = reexports(&files["lib.rs"]);
    let rank = |module: &str| order.iter().position(|name| *name == module);
    let (mut sources, mut test_modules) = (Vec::new(), Vec::new());
    for (file, text) in files {
        let (module, (code, tests)) = (module_path(file), without_tests(text));
        test_modules.extend(tests.iter().map(|name| [&module[..], &[*name]].concat()));
        sources.push((file, module, code));
    }
    let mut found = Vec::new();
    for (file, module, code) in sources {
        let is_test = test_modules.iter().any(|test| module.starts_with(test));
        let Some(own) = module.first().and_then(|top| rank(top)).filter(|_| !is_test) else {
            continue;
        };
        for Token { text, line } in root_references(&code, module.len()) {
            let used = rank(text).or_else(|| rank(reexports.get(text)?));
            if let Some(used) = used.filter(|used| *used > own) {
                found.push(format!("{file}:{line}: {} uses {}", order[own], order[used]));
            }
        }
    }
    found
}

#[test]
fn modules_use_only_lower_modules() {
    let mut offenders = Vec::new();
    for (name, order) in LAYERS {
        let src = format!("{name}/src/");
        let files: BTreeMap<String, String> = rust_files()
            .filter_map(|(path, text)| Some((path.strip_prefix(&src)?.to_owned(), text)))
            .collect();
        for module in order {
            let exists = files.keys().any(|file| module_path(file) == [*module]);
            assert!(exists, "{src} has no module `{module}`: update `LAYERS`");
        }
        let found = violations(order, &files).into_iter();
        offenders.extend(found.map(|violation| format!("{src}{violation}")));
    }
    report(
        "move the item to the lower module, or its user to the higher one; the order is `LAYERS` in \
         tests/tidy/checks/layers.rs",
        offenders,
    );
}

#[test]
fn upward_references_are_rejected_outside_tests() {
    let low = "use crate::high::A;
        use crate::{low::{b, high}, high::C};
        use super::high;
        fn f() -> crate::Exported {}
        // crate::high
        #[cfg(test)] mod tests;
        #[cfg(test)] mod more { use crate::high; }
        use crate::high::D;";
    let files = [
        ("lib.rs", "pub use high::{inner::Other, Exported};"),
        ("high.rs", "use crate::low;"),
        ("low/mod.rs", low),
        ("low/inner.rs", "use super::high;"),
        ("low/tests.rs", "use crate::high;"),
    ];
    let files = files.map(|(path, text)| (path.to_owned(), text.to_owned()));
    let expected = [1, 2, 3, 4, 8].map(|line| format!("low/mod.rs:{line}: low uses high"));
    assert_eq!(violations(&["low", "high"], &files.into()), expected);
}
