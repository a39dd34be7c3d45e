//! The files and headings that documents refer to exist, and so do the pages that source files name.

use crate::repository::{files, lines_of, read, relative, report, root, text_files};

/// Extensions by which a word is recognized as the name of a source file.
const SOURCE_EXTENSIONS: [&str; 6] = ["rs", "proto", "py", "go", "ts", "sh"];

/// The line and text of each broken reference in the document at `path`.
///
/// Fenced code blocks are skipped, because examples name the reader's files.
fn broken_references(path: &str, text: &str, paths: &[String]) -> Vec<(usize, String)> {
    let mut broken = Vec::new();
    let mut fenced = false;
    for (line, number) in text.lines().zip(1..) {
        fenced ^= line.trim_start().starts_with("```");
        if fenced {
            continue;
        }
        let links = link_targets(line).filter(|target| !link_exists(path, target, paths));
        let names = source_names(line).filter(|name| !source_exists(name, paths));
        broken.extend(links.chain(names).map(|text| (number, text.to_owned())));
    }
    broken
}

/// The relative targets of inline links and link definitions.
fn link_targets(line: &str) -> impl Iterator<Item = &str> {
    let definition = line.strip_prefix('[').and_then(|rest| rest.split_once("]: "));
    let prose = line.split('`').step_by(2);
    prose
        .flat_map(|part| part.split("](").skip(1))
        .chain(definition.map(|(_, target)| target))
        .filter_map(|rest| rest.split([')', ' ']).next())
        .filter(|target| !target.is_empty() && !target.contains(':'))
}

/// Whether a link in `document` leads to a file or directory.
fn link_exists(document: &str, target: &str, paths: &[String]) -> bool {
    let mut parts: Vec<&str> = document.split('/').collect();
    parts.pop();
    for part in target.split('#').next().unwrap().split('/') {
        match part {
            "" | "." => {}
            ".." if parts.is_empty() => return false,
            ".." => parts.truncate(parts.len() - 1),
            name => parts.push(name),
        }
    }
    paths.iter().any(|path| {
        let leading = path.split('/').take(parts.len());
        leading.eq(parts.iter().copied())
    })
}

/// The source file names in code spans. Patterns, absolute paths and URLs are skipped.
fn source_names(line: &str) -> impl Iterator<Item = &str> {
    let spans = line.split('`').skip(1).step_by(2);
    spans
        .flat_map(|span| span.split([' ', ':']))
        .filter(|word| !word.starts_with('/') && !word.contains(['*', '{', '}', '<', '$', '…']))
        .filter(|word| {
            word.rsplit_once('.').is_some_and(|(stem, extension)| {
                !stem.is_empty() && SOURCE_EXTENSIONS.contains(&extension)
            })
        })
}

/// Whether some path ends with `name`, which may omit leading directories.
fn source_exists(name: &str, paths: &[String]) -> bool {
    let name = name.trim_start_matches("../").trim_start_matches("./");
    let suffix = format!("/{name}");
    paths.iter().any(|path| path == name || path.ends_with(&suffix))
}

#[test]
fn documents_refer_to_existing_files() {
    let paths: Vec<String> = files().map(|path| relative(&path)).collect();
    let mut offenders = Vec::new();
    for (path, text) in text_files().filter(|(path, _)| path.ends_with(".md")) {
        let broken = broken_references(&path, &text, &paths).into_iter();
        offenders.extend(broken.map(|(line, name)| format!("{path}:{line}: {name}")));
    }
    report(
        "no such file: use its current path (see `git log --follow`), or remove the reference",
        offenders,
    );
}

#[test]
fn missing_files_and_broken_links_are_rejected() {
    let paths = ["README.md", "docs/a.md", "raft/src/log.rs"].map(String::from);
    let text = "[a](../README.md#top) [b](../raft/) [c](https://example.com) `src/log.rs:7` `*.rs`\n\
                [`d`](README.md) `og.rs` `node/log.rs`\n\
                [e]: gone.md\n\
                ```\n`example.rs`\n```";
    let broken = broken_references("docs/a.md", text, &paths);
    let expected = [(2, "README.md"), (2, "og.rs"), (2, "node/log.rs"), (3, "gone.md")];
    assert_eq!(broken, expected.map(|(line, name)| (line, name.to_owned())));
}

/// The anchors that code hosts give to a document's headings.
fn anchors(text: &str) -> Vec<String> {
    let prose = text.split("\n```").step_by(2).flat_map(str::lines);
    let headings = prose.filter(|line| line.starts_with('#'));
    headings
        .map(|line| {
            let mut title = line.trim_start_matches('#').trim().to_lowercase();
            title.retain(|c| c.is_alphanumeric() || " -_".contains(c));
            title.replace(' ', "-")
        })
        .collect()
}

#[test]
fn anchors_omit_punctuation_and_code_blocks() {
    let text = "# etcd's `v3` API\n```\n# a comment\n```\n## Set-up";
    assert_eq!(anchors(text), ["etcds-v3-api", "set-up"]);
}

#[test]
fn links_lead_to_existing_headings() {
    let mut offenders = Vec::new();
    for (path, text) in text_files().filter(|(path, _)| path.ends_with(".md")) {
        let own = anchors(&text);
        let dir = path.rsplit_once('/').map_or(".", |parts| parts.0);
        for target in text.lines().flat_map(link_targets) {
            let exists = match target.split_once('#') {
                None => true,
                Some(("", anchor)) => own.iter().any(|it| it == anchor),
                Some((page, anchor)) => {
                    anchors(&read(&format!("{dir}/{page}"))).contains(&anchor.to_owned())
                }
            };
            if !exists {
                offenders.push(format!("{path}: {target}"));
            }
        }
    }
    report("no such heading", offenders);
}

#[test]
fn source_files_name_existing_pages() {
    let sources = text_files()
        .filter(|(path, _)| path != file!() && !path.starts_with("tests/compat/release-"));
    let offenders = lines_of(sources, |line| {
        line.contains("docs/")
            && line
                .split(|c: char| !c.is_alphanumeric() && !"/.-_".contains(c))
                .map(|word| word.trim_end_matches('.'))
                .filter(|word| word.starts_with("docs/") && word.ends_with(".md"))
                .any(|page| !root().join(page).exists())
    });
    report("no such page", offenders);
}
