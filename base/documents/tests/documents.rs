//! Parsing, errors and round trips of YAML, TOML and JSON documents.

#![allow(clippy::unwrap_used)]

use proptest::prelude::*;
use quorate_documents::{
    DocumentError, Form, Node, Readings, line, parse, parse_all_yaml, write, write_like,
};
use serde_json::json;

#[track_caller]
fn check(text: &str, form: Form, expected: Result<&str, &str>) {
    let found = parse(text, form).map(|document| line(&document));
    match (found, expected) {
        (Ok(found), Ok(expected)) => assert_eq!(found, expected, "{text}"),
        (Err(error), Err(words)) => {
            let error = error.to_string();
            assert!(error.starts_with(words), "`{error}`, not `{words}`");
        }
        (found, expected) => panic!("{text}: {found:?}, not {expected:?}"),
    }
}

#[test]
fn scalars_keep_their_source_text() {
    let yaml = |text, expected| check(text, Form::Yaml, Ok(expected));
    yaml(
        "[01234, 0640, NO, y, 1:20, 0o17, 2024_01, 2024-02-29, 1.2.3]",
        r#"["01234","0640","NO","y","1:20","0o17","2024_01","2024-02-29","1.2.3"]"#,
    );
    yaml(
        "[1.20, 1e10, 100000000000000000000000000001, -0, 1.0, +12, .5, 0x1F, .inf]",
        r#"[1.20,1e10,100000000000000000000000000001,-0,1.0,12,0.5,31,".inf"]"#,
    );
    yaml("[True, ~, null]", "[true,null,null]");
    yaml("[!!str 12, !!int \"12\", ! 12, !!binary aGk=]", r#"["12",12,"12","hi"]"#);
    check(
        "a = 1_000\nb = 1.20\nc = 1e10\nd = 2024-02-29 10:00:00Z\ne = 100000000000000000001\n",
        Form::Toml,
        Ok(r#"{"a":1000,"b":1.20,"c":1e10,"d":"2024-02-29 10:00:00Z","e":100000000000000000001}"#),
    );
    check(
        r#" { "b" : [ 1.20 , -0 , 1E+400 , "\u00e9\"" ] , "a" : { } , "c" : [ ] } "#,
        Form::Json,
        Ok(r#"{"a":{},"b":[1.20,-0,1E+400,"é\""],"c":[]}"#),
    );
}

#[test]
fn anchors_and_merge_keys_are_followed() {
    check(
        "base: &b {x: 1, y: 2}\none:\n  <<: *b\n  y: 3\ntwo:\n  <<: [*b, {z: 4}]\nk: *b\n",
        Form::Yaml,
        Ok(
            r#"{"base":{"x":1,"y":2},"k":{"x":1,"y":2},"one":{"x":1,"y":3},"two":{"x":1,"y":2,"z":4}}"#,
        ),
    );
    check("a: &a [*a]\n", Form::Yaml, Err("line 1"));
    check("a: *b\n", Form::Yaml, Err("line 1"));
    let mut bomb = "a: &a [x,x,x,x,x,x,x,x,x]\n".to_owned();
    for (name, of) in "bcdefghi".chars().zip("abcdefgh".chars()) {
        let uses = vec![format!("*{of}"); 9].join(",");
        bomb.push_str(&format!("{name}: &{name} [{uses}]\n"));
    }
    check(&bomb, Form::Yaml, Err("line 5"));
}

#[test]
fn errors_report_their_position() {
    for (text, form, expected) in [
        ("a: 1\nb: [1,\n", Form::Yaml, "line "),
        (
            "a: 1\n\tb: 2\n",
            Form::Yaml,
            "line 1, column 4: while scanning a plain scalar, found a tab",
        ),
        ("a: 1\na: 2\n", Form::Yaml, "line 2, column 1: duplicate key \"a\""),
        ("a: 1\n---\nb: 2\n", Form::Yaml, "line 2, column 1: a second document"),
        ("a: 1\n? [1]\n: 2\n", Form::Yaml, "line 2, column 3: a key must be a string"),
        ("a = 1\nb = = 2\n", Form::Toml, "line 2, column 5"),
        ("a = 1\na = 2\n", Form::Toml, "line 2, column 1"),
        ("{\"a\": 1,\n \"a\": 2}", Form::Json, "line 2, column 2: duplicate key \"a\""),
        ("{\"a\": 1,\n", Form::Json, "line 2, column 0: EOF"),
        ("{\"a\": 01}", Form::Json, "line 1, column 8"),
        ("[\"\\ud800\"]", Form::Json, "line 1, column 2: an escape"),
    ] {
        check(text, form, Err(expected));
    }
    for form in [Form::Yaml, Form::Json] {
        check(&"[".repeat(100_000), form, Err("line 1"));
        check(&format!("{}{}", "[".repeat(200), "]".repeat(200)), form, Err("line 1"));
    }
    assert_eq!(parse_all_yaml("a: 1\n---\nb: 2\n").unwrap().len(), 2);
}

#[test]
fn a_document_is_written_as_it_was_read() {
    let yaml = "zip: 01234\nland: NO\nquoted: \"NO\"\nsha: 12e7\nhex: 0x1F\nbig: .inf\nurl: http://a:80/?b#c\n\
                secret: !secret db\nday: 2024-02-29\nup: true\ndeep:\n  \"a.b/c\": 1.20\n  list: [01, \"a, b\", {x: ~}]\n  none: {}\n";
    let document = parse(yaml, Form::Yaml).unwrap();
    let written = write(&document, Form::Yaml).unwrap();
    assert_eq!(parse(&written, Form::Yaml).unwrap(), document, "{written}");
    for line in yaml.lines().take(10) {
        assert!(written.lines().any(|one| one == line), "{line}: {written}");
    }
    let toml = "day = 2024-02-29\nf = 1.20\ninf = inf\n\n[[list]]\na = 1\n\n[[list]]\na = \"\\u007f\"\n\n[x.\"y z\"]\ne = 1e10\n";
    let document = parse(toml, Form::Toml).unwrap();
    let written = write(&document, Form::Toml).unwrap();
    assert_eq!(parse(&written, Form::Toml).unwrap(), document, "{written}");
    assert!(
        written.starts_with("day = 2024-02-29\nf = 1.20\ninf = inf\n\n[[list]]\na = 1\n"),
        "{written}"
    );
    // Format-specific scalars are converted to the other formats.
    assert_eq!(
        write(&parse("a: .inf\nb: 0x1F\nc: +1\n", Form::Yaml).unwrap(), Form::Toml).unwrap(),
        "a = inf\nb = 0x1F\nc = 1\n"
    );
    assert_eq!(
        write(&parse("a = nan\nb = 2024-02-29\n", Form::Toml).unwrap(), Form::Yaml).unwrap(),
        "a: .nan\nb: 2024-02-29\n"
    );
    let none = parse("{\"a\": null}", Form::Json).unwrap();
    let refused = write(&none, Form::Toml).unwrap_err().to_string();
    assert!(refused.starts_with("the document cannot be written as TOML"), "{refused}");
    assert_eq!(write(&none, Form::Json).unwrap(), "{\n  \"a\": null\n}\n");
}

#[test]
fn unchanged_entries_keep_their_lines() {
    let (ours, theirs) = (
        "# The first.\non: push # ours\na: 'x'\nlist:\n  - 01 # one\n\n# Below.\nb: 1",
        "a: y\non: push\nb: 1\nlist: [01]\nnew: \"z\"\n",
    );
    let merged = parse("{on: push, a: y, list: [01], b: 2, new: z}", Form::Yaml).unwrap();
    assert_eq!(
        write_like(&merged, Form::Yaml, &[ours, theirs]).unwrap(),
        "# The first.\non: push # ours\na: y\nlist:\n  - 01 # one\n\n# Below.\nb: 2\nnew: \"z\"\n"
    );
    // Entries are rewritten if their anchor was removed or the source is not a block mapping.
    let merged = parse("b: {x: 1}\n", Form::Yaml).unwrap();
    let anchors = "a: &a {x: 1}\nb: *a\n";
    for texts in [&[anchors][..], &["{b: {x: 1}}"], &["- a"], &[]] {
        assert_eq!(write_like(&merged, Form::Yaml, texts).unwrap(), "b:\n  x: 1\n");
    }
}

#[test]
fn schemas_see_both_readings() {
    let document = parse("a: [NO, 0080, 12e7, 1.5]\nb/c: '0'\n", Form::Yaml).unwrap();
    let readings = Readings::of(&document);
    assert_eq!(readings.value, json!({"a": ["NO", "0080", 12e7, 1.5], "b/c": "0"}));
    let other = json!({"a": [false, 80, "12e7", 1.5], "b/c": "0"});
    assert_eq!(readings.other, Some(other));
    assert_eq!(Readings::of(&Node::text("NO")).other, None);
}

fn problem_of(text: &str, form: Form) -> Option<String> {
    match parse(text, form) {
        Ok(_) => None,
        Err(DocumentError::Syntax { problem, .. }) => Some(problem),
        Err(error) => Some(error.to_string()),
    }
}

#[test]
fn depth_is_limited_after_aliases_and_merge_keys_are_expanded() {
    let nested = |depth, inner| format!("{}{inner}{}", "[".repeat(depth), "]".repeat(depth));
    let aliased = |depth| format!("a: &a {}\nb: {}\n", nested(100, "1"), nested(depth, "*a"));
    assert_eq!(problem_of(&aliased(26), Form::Yaml), None);
    let merged = format!("a: &a {{x: !tag {}}}\nb: {}\n", nested(100, "1"), nested(26, "{<<: *a}"));
    for text in [aliased(27), merged] {
        let problem = problem_of(&text, Form::Yaml);
        assert_eq!(problem.as_deref(), Some("the document is nested too deeply"));
    }
}

#[test]
fn expansion_of_aliases_is_proportional_to_the_text() {
    let copies = |count| {
        let (list, aliases) = ("1,".repeat(1000), "*a,".repeat(count));
        format!("a: &a [{list}]\nb: [{aliases}]\n")
    };
    assert_eq!(problem_of(&copies(100), Form::Yaml), None);
    let problem = problem_of(&copies(200), Form::Yaml);
    assert_eq!(problem.as_deref(), Some("aliases expand beyond the size limit"));
    let tagged = format!("%TAG !e! tag:{}\n--- !e!a 1", "x".repeat(300));
    let problem = problem_of(&tagged, Form::Yaml);
    assert_eq!(problem.as_deref(), Some("a tag prefix exceeds 256 bytes"));
}

#[test]
fn depth_of_toml_counts_dotted_keys_within_inline_tables() {
    let nested = |tables| {
        let key = ["a"; 70].join(".");
        let open = format!("{key} = {{").repeat(tables);
        format!("{open}b = 1{}\n", "}".repeat(tables))
    };
    assert_eq!(problem_of(&nested(1), Form::Toml), None);
    for tables in [2, 78] {
        let problem = problem_of(&nested(tables), Form::Toml);
        assert_eq!(problem.as_deref(), Some("the document is nested too deeply"));
        // A later error must not drop the deep table recursively either.
        assert!(problem_of(&(nested(tables) + "a = 2"), Form::Toml).is_some());
    }
}

#[test]
fn a_very_long_hexadecimal_number_is_read_as_text() {
    let read = |text: &str| Readings::of(&parse(text, Form::Yaml).unwrap()).value;
    assert_eq!(read(&format!("0x{}", "f".repeat(1024))), json!(f64::MAX));
    let long = format!("0x{}", "f".repeat(1025));
    assert_eq!(read(&long), json!(long));
}

proptest! {
    #[test]
    fn parsed_documents_round_trip(
        text in "[aNOoÉ019:_.+x\"'{}\\[\\],&*!~<|>#eE \n=-]{0,24}",
    ) {
        for form in [Form::Yaml, Form::Toml, Form::Json] {
            let Ok(document) = parse(&text, form) else { continue };
            let _ = Readings::of(&document);
            if let Ok(written) = write(&document, form) {
                prop_assert_eq!(line(&parse(&written, form).unwrap()), line(&document));
            }
        }
    }
}
