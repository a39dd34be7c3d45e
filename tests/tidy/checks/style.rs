//! Rules for every source file: header, length, names and leftovers.

use std::collections::BTreeSet;
use std::path::Path;

use crate::repository::{lines_of, report, rust_files, text_files, words};

/// Maximum length of a source file. Aim for 250 lines.
const FILE_MAX_LINES: usize = 800;

#[test]
fn every_source_file_has_a_module_comment() {
    let offenders = rust_files().filter(|(_, text)| !text.starts_with("//! "));
    report(
        "start the file with a `//!` comment that states its purpose",
        offenders.map(|(path, _)| path),
    );
}

#[test]
fn no_source_file_is_too_long() {
    let long = rust_files().filter_map(|(path, text)| {
        let lines = text.lines().count();
        (lines > FILE_MAX_LINES).then(|| format!("{path}: {lines} lines"))
    });
    report(&format!("split the file: the cap is {FILE_MAX_LINES} lines"), long);
}

#[test]
fn deferred_work_has_an_issue() {
    // Spelled in parts, so that this file passes.
    let marks = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X")];
    report(
        "add the issue number, as in `(#12)`, or do it now",
        lines_of(rust_files(), |line| {
            let marked = words(line).any(|word| marks.contains(&word));
            marked && !line.contains("(#")
        }),
    );
}

#[test]
fn no_module_has_a_generic_name() {
    let names = ["util", "utils", "common", "helper", "helpers", "misc"];
    let generic = rust_files().map(|(path, _)| path).filter(|path| {
        let path = Path::new(path);
        path.components()
            .map(|part| Path::new(part.as_os_str()).with_extension(""))
            .any(|part| names.iter().any(|name| part == Path::new(name)))
    });
    report("name the module after its purpose", generic);
}

#[test]
fn integers_of_time_name_their_unit() {
    let kinds = ["TIMEOUT", "INTERVAL", "DELAY", "PAUSE", "AGE", "TTL"];
    let units = [
        "SECONDS",
        "MILLISECONDS",
        "MILLIS",
        "MS",
        "MICROSECONDS",
        "NANOSECONDS",
        "DIGITS",
        "ENTRIES",
        "BYTES",
        "TICKS",
        "BITS",
        // Ratios have no unit.
        "FACTOR",
        "PER",
    ];
    let integers = ["u8", "u16", "u32", "u64", "usize", "i32", "i64"];
    report(
        "put the unit last in the name, or make it a `Duration`",
        lines_of(rust_files(), |line| {
            let Some((_, rest)) = line.split_once("const ") else {
                return false;
            };
            let Some((name, rest)) = rest.split_once(": ") else {
                return false;
            };
            let is_integer = words(rest).next().is_some_and(|word| integers.contains(&word));
            let parts: BTreeSet<&str> = name.split('_').collect();
            is_integer
                && kinds.iter().any(|kind| parts.contains(kind))
                && !units.iter().any(|unit| parts.contains(unit))
        }),
    );
}

#[test]
fn no_text_depends_on_a_development_environment() {
    // Spelled in parts, so that this file passes.
    let words = [
        concat!("/wo", "rk/"),
        concat!("/ro", "ot/"),
        concat!("/ho", "me/"),
        concat!("assis", "tant"),
        concat!("language ", "model"),
        concat!("copi", "lot"),
        concat!("chat", "bot"),
    ];
    report(
        "remove the reference to a local path or tool",
        lines_of(text_files(), |line| {
            let line = line.to_lowercase();
            words.iter().any(|word| line.contains(word))
        }),
    );
}
