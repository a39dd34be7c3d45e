//! Settings files: several YAML documents, JSON with comments, `.properties` and `.env`.

use proptest::proptest;
use quorate_documents::{Form, SettingsForm, check_syntax, line};

fn form(name: &str) -> SettingsForm {
    SettingsForm::of_name(name.as_bytes()).expect("a known format")
}

/// Checks the settings as JSON, or the start of the error, with both kinds of line endings.
#[track_caller]
fn check(name: &str, text: &str, expected: &str) {
    for text in [text.to_owned(), text.replace('\n', "\r\n")] {
        let found =
            form(name).parse(&text).map_or_else(|error| error.to_string(), |node| line(&node));
        assert!(found.starts_with(expected), "{text:?}: {found}");
    }
}

#[test]
fn yaml_documents_merge_unless_they_conflict() {
    check("a.yaml", "---\n---\na: 1\n---\n# end\n", r#"{"a":1}"#);
    check("a.yml", "a: {b: 1}\nv: 1\n---\na: {c: 2}\nv: 1\n", r#"{"a":{"b":1,"c":2},"v":1}"#);
    check(
        "a.yaml",
        "a:\n  b: 1\n---\nb: [a, b]\na:\n  c: b\n  b: 2\n",
        r#"line 7, column 1: "a/b" has"#,
    );
    check("a.yaml", "a: 1\n---\n- b\n", "line 3, column 1: expected a map");
}

#[test]
fn omitted_yaml_values_are_empty() {
    check(
        "a.yaml",
        "a:\nnull: ~\nc:\n  d: # none\ne: null\nf:",
        r#"{"a":"","c":{"d":""},"e":null,"f":"","null":null}"#,
    );
}

#[test]
fn json_may_have_comments_and_trailing_commas() {
    let text = "// é\n{\"a\": \"//x\\\",]\", /* \" */ \"b\": [1, /**/ ],\n}";
    check("a.JSONC", text, r#"{"a":"//x\",]","b":[1]}"#);
    check("a.json", "/*\n*/ {\"a\": [,]}", "line 2");
    check("a.json", "{}\n/*/", "line 2");
    assert!(check_syntax(text, Form::Json).is_ok());
    assert!(check_syntax("[1,]", Form::Json).is_err());
}

#[test]
fn properties_follow_the_java_syntax() {
    let name = "a.properties";
    check(
        name,
        "# c \\\n a.b = 1\n! c\na:2 \nc 3#\nd\n",
        r#"{"a":"2 ","a.b":"1","c":"3#","d":""}"#,
    );
    check(
        name,
        "a\\ \\=b==x,\\\n   y\\\\\nc=\\u00e9\\uD83D\\uDE00\\t",
        r#"{"a =b":"=x,y\\","c":"é😀\t"}"#,
    );
    check(name, "a=1\na=1\na=2", "line 3, column 1: duplicate key");
    check(name, "\na=C:\\users", "line 2, column 1: invalid");
}

#[test]
fn env_files_have_quotes_comments_and_references() {
    check(
        ".env",
        "# c\nexport A = x y # c\nB=a#b=5$\nC= # c\n",
        r#"{"A":"x y","B":"a#b=5$","C":""}"#,
    );
    check(
        "prod.env",
        "A='$x\\'\nB=\"${A}\n\\n\\\"\\$y\" # c",
        r#"{"A":"$x\\","B":"$x\\\n\n\"$y"}"#,
    );
    for invalid in
        ["B=${HOME}", "B=pa$word", "B=$(id)", "B", "B=\"x", "B='x'y", "A=2", "=1", "B C=1"]
    {
        check(".env.local", &format!("A='\n'\n{invalid}\n"), "line 3,");
    }
    let doubling: String = (0..64).map(|n| format!("A{}=${{A{n}}}${{A{n}}}\n", n + 1)).collect();
    check(".env", &format!("A0=x\n{doubling}"), "line 21, column 1: references expand");
}

#[test]
fn entries_are_located() {
    for (name, text) in [
        ("a.yaml", "b: 1\na:\n  b: 2\n"),
        ("a.json", "{\"b\":1, // a\n\t\"a\":{\n\t\t\"b\":2}}"),
        ("a.toml", "b = 1\n[a]\nb = 2\n"),
    ] {
        assert_eq!(form(name).line_of(text, &["a".into(), "b".into()]), Some(3), "{name}");
    }
}

proptest! {
    #[test]
    fn arbitrary_text_does_not_panic(text in r#"[aué=:#$'"\\/*,{}\[\] \n\r-]{0,24}"#) {
        for name in [".env", ".properties", ".json", ".yaml"] {
            let _ = form(name).parse(&text);
            let _ = form(name).parse(&format!("a={text}"));
        }
    }
}
