//! A type's methods are in the directory that declares the type, so that no type collects the work of
//! several layers. Implementations of traits may be anywhere.

use std::collections::BTreeMap;

use crate::repository::{report, rust_files};
use crate::tokens::{Token, tokenize};

/// Types that still have methods elsewhere, with the directory of those methods. Do not add any.
const EXCEPTIONS: &[(&str, &str)] = &[
    ("Cached", "clients/rust/src/config/"),
    ("Client", "clients/rust/src/"),
    ("EtcdStore", "server/etcd/src/snapshot/"),
    ("Cluster", "jepsen/lab/src/nemesis/"),
    ("World", "jepsen/simulate/src/receipts/"),
    ("SharedState", "raft/src/group/"),
];

/// The type of an inherent `impl` block, given the tokens after `impl`.
fn implemented_type<'a>(header: &[Token<'a>]) -> Option<Token<'a>> {
    let (mut depth, mut previous, mut name) = (0, "", None);
    for token in header {
        match token.text {
            "<" => depth += 1,
            ">" if previous != "-" => depth -= 1,
            "{" | "where" => break,
            "for" if depth == 0 => return None,
            _ if depth == 0 => name = Some(*token),
            _ => {}
        }
        previous = token.text;
    }
    name
}

fn directory(path: &str) -> &str {
    &path[..path.rfind('/').map_or(0, |slash| slash + 1)]
}

/// Whether `path` may have methods of a type that is declared in `home`. Subdirectories count, except for the
/// unrelated ones of `src/`, which would be the whole crate.
fn is_at_home(path: &str, home: &str) -> bool {
    if directory(home).ends_with("src/") {
        directory(path) == directory(home) || path.starts_with(&home.replace(".rs", "/"))
    } else {
        path.starts_with(directory(home))
    }
}

/// The file and type of each block outside its type's directory. Types that macros generate are skipped.
fn misplaced_blocks(files: &[(String, String)]) -> Vec<(&str, Token<'_>)> {
    let (mut homes, mut blocks) = (BTreeMap::<_, Vec<&str>>::new(), Vec::new());
    for (path, text) in files {
        let tokens = tokenize(text);
        for (at, pair) in tokens.windows(2).enumerate() {
            let starts_item = at == 0 || ["{", "}", ";", "]"].contains(&tokens[at - 1].text);
            match pair[0].text {
                "struct" | "enum" => {
                    let key = (path.split('/').next(), pair[1].text);
                    homes.entry(key).or_default().push(path);
                }
                "impl" if starts_item => {
                    blocks.extend(implemented_type(&tokens[at + 1..]).map(|it| (&path[..], it)));
                }
                _ => {}
            }
        }
    }
    blocks.retain(|(path, name)| {
        let homes = homes.get(&(path.split('/').next(), name.text));
        homes.is_some_and(|homes| !homes.iter().any(|home| is_at_home(path, home)))
    });
    blocks
}

#[test]
fn methods_are_in_the_directory_of_their_type() {
    let files: Vec<_> = rust_files().collect();
    let mut blocks = misplaced_blocks(&files);
    let mut offenders = Vec::new();
    for (excepted, within) in EXCEPTIONS {
        let count = blocks.len();
        blocks.retain(|(path, name)| name.text != *excepted || !path.starts_with(within));
        if blocks.len() == count {
            offenders.push(format!("{within}: remove `{excepted}` from `EXCEPTIONS`"));
        }
    }
    for (path, Token { text, line }) in blocks {
        offenders.push(format!("{path}:{line}: impl {text}"));
    }
    report(
        "move the methods to their type's directory, or give them a struct of their own",
        offenders,
    );
}

#[test]
fn only_inherent_blocks_in_other_directories_are_rejected() {
    let elsewhere = "impl Top {}
        impl<F: Fn() -> u8> low::Low<F> where F: Send {}
        impl Clone for Top {}
        fn f() -> impl Top {}";
    let files = [
        ("a/src/top.rs", "struct Top; impl Top {}"),
        ("a/src/top/part.rs", "impl Top {}"),
        ("a/src/low/mod.rs", "enum Low<F> {}"),
        ("a/src/low/deep/part.rs", "impl<F> Low<F> {}"),
        ("a/src/other/mod.rs", elsewhere),
    ];
    let files = files.map(|(path, text)| (path.to_owned(), text.to_owned()));
    let found = misplaced_blocks(&files).into_iter();
    let found: Vec<_> = found.map(|(path, name)| (path, name.line)).collect();
    assert_eq!(found, [1, 2].map(|line| ("a/src/other/mod.rs", line)));
}
