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
fn line_ends_in_toml_strings_are_line_feeds() {
    check("a.toml", "m = \"\"\"\na\nb\"\"\"\n", r#"{"m":"a\nb"}"#);
    check("a.toml", "m = '''\na\nb'''\n", r#"{"m":"a\nb"}"#);
    check("a.toml", r#"m = "a\r\nb""#, r#"{"m":"a\r\nb"}"#);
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

#[test]
fn an_edit_keeps_the_text_of_all_other_settings() {
    // Each file is edited to the settings of its expected text.
    for (name, before, after) in [
        ("a.yaml", "# top\né: 'x' # why\nb:\nc: 1 # n\n", "# top\né: 'x' # why\nb:\nc: 2 # n\n"),
        ("a.yaml", "a:\nb: # none\nc:\n", "a: 1\nb: x # none\nc:\n"),
        (
            "a.yaml",
            "a:\n    b: 1\n    c: 2\n\nd: 3",
            "a:\n    b: 1\n    e: 4\n\nd: 3\nf:\n  g: 5\n",
        ),
        ("a.yaml", "a: 1\r\nb:\r\n", "a: 1\r\nb:\r\nc: 2\r\n"),
        ("a.yaml", "a:\n  - 1 # one\n  - 2\n", "a:\n  - 1 # one\n  - 3\n"),
        ("a.yaml", "a:\n- 1\nb: [1] # c\n", "a:\n- 1\n- 2\nb: [1, 2] # c\n"),
        ("a.yaml", "a: {b: 1, c: 2, d: 3} # e\n", "a: {c: 2, f: 4} # e\n"),
        ("a.yaml", "a: |\n  x\n  y\n\nb: !s p\n", "a: z\n\nb: !s q\n"),
        ("a.yaml", "a: &x 1\nb: *x\n", "a: &x 2\nb: 1\n"),
        ("a.yaml", "a: &x\n  b: 1\nc:\n  <<: *x\n", "a: &x\n  b: 1\nc:\n  <<: *x\n  b: 2\n"),
        ("a.yaml", "a: 1\n---\nb: 2\n", "a: 3\n---\nb: 2\n"),
        (
            "a.json",
            "{\n\t\"a\": 1, // c\n\t\"b\": 2\n}",
            "{\n\t\"a\": 3, // c\n\t\"b\": 2,\n\t\"d\": 4\n}",
        ),
        ("a.toml", "a = 1_0 # c\n[t]\nb = 1\nc = 2\n", "a = 1_0 # c\nd = 4\n[t]\nb = 3\n"),
        ("a.toml", "a = 1\n[t]\nb = 1\n[u]\nc = { d = 1 }\n", "a = 1\n[u]\nc = { d = 2 }\n"),
        (".env", "# c\nexport A=1 # d\nB=${A}\nC=2\n", "# c\nexport A=2 # d\nB=1\nD=3\n"),
        ("a.properties", "! c\nb : 1\na = 2\n", "! c\nb : 3\na = 2\nc=4\n"),
    ] {
        let form = SettingsForm::of_name(name.as_bytes()).unwrap();
        let edited = form.edit(before, &form.parse(after).unwrap());
        assert_eq!(edited.as_deref(), Some(after), "{before}");
    }
}

#[test]
fn a_blank_setting_is_written_blank() {
    let text = "a:\n  b:\nc: \"\"\n";
    let document = SettingsForm::of_name(b"a.yaml").unwrap().parse(text).unwrap();
    assert_eq!(quorate_documents::write(&document, Form::Yaml).unwrap(), text);
}
