//! Runs the stories and compares their actual output with the expected output.
//!
//! `UPDATE_GOLDEN=1` writes the actual output to the story files instead.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::fs;
use std::path::{Path, PathBuf};

use quorate_simulate::{STORIES, play};

fn path(name: &str) -> PathBuf {
    let package =
        std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or(env!("CARGO_MANIFEST_DIR").into());
    Path::new(&package).join(format!("stories/{name}.txt"))
}

/// The first line in which two texts differ.
fn difference(expected: &str, actual: &str) -> String {
    let longest = expected.lines().count().max(actual.lines().count());
    let line = |text: &str, at: usize| text.lines().nth(at).unwrap_or("(nothing)").to_owned();
    let lines = (0..longest).map(|at| (at, line(expected, at), line(actual, at)));
    let mut differ = lines.filter(|(_, expected, actual)| expected != actual);
    let message = differ.next().map(|(at, expected, actual)| {
        format!("line {}\n  expected {expected}\n  actual   {actual}", at + 1)
    });
    message.unwrap_or_else(|| "line endings differ".to_owned())
}

#[test]
fn stories_match_expected_output() {
    let update = std::env::var_os("UPDATE_GOLDEN").is_some();
    let mut failures = Vec::new();
    for story in STORIES {
        let path = path(story.name);
        // Read the file at run time, so that editing a story needs no rebuild.
        let text = fs::read_to_string(&path).unwrap();
        match play(&text) {
            Ok(actual) if update => fs::write(&path, actual).unwrap(),
            Ok(actual) if actual == text => {}
            Ok(actual) => failures.push(format!("{}: {}", story.name, difference(&text, &actual))),
            Err(problem) => failures.push(format!("{}: {problem}", story.name)),
        }
    }
    let hint = "run `UPDATE_GOLDEN=1 cargo test --workspace --test simulate stories::` to accept the output";
    assert!(failures.is_empty(), "{}\n{hint}", failures.join("\n"));
}

#[test]
fn every_story_starts_with_a_description() {
    for story in STORIES {
        let comment = story.text.lines().take_while(|line| line.starts_with('#'));
        let words: Vec<&str> = comment.collect();
        let sentences = words.join(" ").matches(['.', ':']).count();
        assert!(sentences >= 3, "the description of {} is too short", story.name);
        assert!(story.text.contains("\n---\n"), "{} has no output", story.name);
    }
}
