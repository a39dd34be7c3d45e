//! Files as spreadsheets and other programs save them.

use super::*;

const CLEAN: &str = "id,name,zip,card,price,paid\n007,\"Zoë \"\"Z\"\"\nLee\",01234,18446744073709551615,1.50,TRUE\n8,,10115,1,2,false\n";

fn by_id() -> RecordOptions {
    RecordOptions { key_field: Some("id".to_owned()), ..RecordOptions::default() }
}

fn read(
    name: &str,
    content: impl AsRef<[u8]>,
    options: &RecordOptions,
) -> Result<Vec<ParsedLine>, String> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(name);
    std::fs::write(&path, content).unwrap();
    let records = open(&path.as_path().into(), options).map_err(|error| error.to_string())?.records;
    records.map(|it| it.parsed.map_err(|error| error.to_string())).collect()
}

fn pair(key: &str, value: &str) -> ParsedLine {
    plain(key.to_owned(), value.to_owned())
}

#[test]
fn saved_forms_of_a_table_give_the_same_records() {
    let expected = [
        pair(
            "007",
            r#"{"id":"007","name":"Zoë \"Z\"\nLee","zip":"01234","card":"18446744073709551615","price":1.50,"paid":true}"#,
        ),
        pair("8", r#"{"id":"8","name":null,"zip":"10115","card":"1","price":2,"paid":false}"#),
    ];
    for text in [
        CLEAN.trim().to_owned(),
        CLEAN.replace(',', ";"),
        CLEAN.replace(',', "\t"),
        CLEAN.replace(',', ", "),
        CLEAN.replace('\n', "\r\n"),
        CLEAN.replace('\n', "\r"),
        format!("\u{feff}{CLEAN}\n,,,,,\n"),
        format!("sep=,\nOrders, March\n\n{CLEAN}"),
    ] {
        assert_eq!(read("a.CSV", &text, &by_id()).unwrap(), expected, "{text}");
    }
    let wide: Vec<u8> =
        format!("\u{feff}{CLEAN}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(read("a.tsv", wide, &by_id()).unwrap(), expected);
}

#[test]
fn errors_name_the_line_and_the_cause() {
    for (name, content, expected) in [
        ("a.csv", &b"no,name\n1,a"[..], "--key-field"),
        ("a.csv", b"id,a\r\n1,x\r\n2,\"y\r\n3,z", "line 3: a quote is not closed"),
        ("a.csv", b"id,a\n1,\"x\n2,\"y\"", "line 2: text follows"),
        ("a.csv", b"id,a\n1,x,y", "cell 3 has no column name"),
        ("a.csv", b"id,a\n1", "1 cell(s)"),
        ("a.csv", b"id,a,a", "two columns"),
        ("a.csv", b"id,a\n,x", "is empty"),
        ("a.csv", b"id,a\nid,a", "repeats the header"),
        ("a.csv", b"id,a\n1.2E+17,x", "rounded"),
        ("a.csv", b"id,a\n1,caf\xe9", "not UTF-8"),
        ("a.csv", b"id;a\n1;1,5", "--decimal-separator"),
        ("a.csv", b"id;a\n1;1.234", "--decimal-separator"),
        ("a.ndjson", br#"{"ID":1}"#, "no field `id`"),
        ("a.ndjson", br#"{"id":null}"#, "a string or a number"),
        ("a.ndjson", br#"{"id":1,"id":2}"#, "duplicate"),
        ("a.ndjson", br#"[{"id":1}]"#, "object per line"),
    ] {
        let error = read(name, content, &by_id()).unwrap_err();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn options_resolve_ambiguous_numbers() {
    let options = RecordOptions {
        decimal_separator: Some(','),
        text_fields: vec!["b".to_owned()],
        ..by_id()
    };
    assert_eq!(
        read("a.csv", "id;a;b\n1;-1.234,5;1,2", &options).unwrap(),
        [pair("1", r#"{"id":1,"a":-1234.5,"b":"1,2"}"#)]
    );
}

#[test]
fn values_are_stored_as_written() {
    let (record, none) = (r#"{"z": 1.10, "id": 18446744073709551615}"#, RecordOptions::default());
    assert_eq!(
        read("a.ndjson", format!("\u{feff}{record}\r\n\r\n"), &by_id()).unwrap(),
        [pair("18446744073709551615", record)]
    );
    assert_eq!(
        read("a.jsonl", format!(r#"{{"key":"k","value":{record}}}"#), &none).unwrap(),
        [pair("k", record)]
    );
    assert_eq!(read("a.csv", "Value;Key\n1,5;k", &none).unwrap(), [pair("k", "1,5")]);
}

#[test]
fn titles_totals_and_amounts_are_reported() {
    let file = tempfile::NamedTempFile::with_suffix(".csv").unwrap();
    std::fs::write(&file, "Sales\nid,price\na,$5\nTotal,$5").unwrap();
    let notices = open(&file.path().into(), &by_id()).unwrap().notices.join("\n");
    for expected in ["above the header", "line 4 looks like", "stored as text"] {
        assert!(notices.contains(expected), "{notices}");
    }
}

#[test]
fn stray_quotes_do_not_merge_rows() {
    let quoting = |mode| RecordOptions { quoting: Some(mode), ..by_id() };
    for text in [
        "id\ta\n1\t\"x\n2\t24\"\n",
        "id\ta\tb\r\n1\t\"x\ty\r\n2\t24\"\tz",
        "id\t\"a\n1\t24\"\n2\tx",
        "id\n\"a\nb\"",
    ] {
        let error = read("a.tsv", text, &by_id()).unwrap_err();
        assert!(error.contains("--quoting off"), "{text}: {error}");
        assert_eq!(read("a.tsv", text, &quoting(Quoting::Off)).unwrap().len(), 2);
        assert_eq!(read("a.tsv", text, &quoting(Quoting::On)).unwrap().len(), 1);
    }
}

#[test]
fn escaped_quotes_need_the_option_that_the_error_names() {
    let options = RecordOptions { quoting: Some(Quoting::Backslash), ..by_id() };
    for (cell, json) in [
        (r#""a 5\" nail""#, r#""a 5\" nail""#),
        (r#""5\"""#, r#""5\"""#),
        (r#""\"C:\\\" \d""#, r#""\"C:\\\" \\d""#),
    ] {
        let text = format!("id,note\r\na,{cell}\r\n");
        let error = read("a.csv", &text, &by_id()).unwrap_err();
        assert!(error.ends_with("--quoting backslash"), "{cell}: {error}");
        let expected = pair("a", &format!(r#"{{"id":"a","note":{json}}}"#));
        assert_eq!(read("a.csv", &text, &options).unwrap(), [expected]);
    }
}

#[test]
fn key_of_a_record_may_be_a_nested_field() {
    let by = |field: &str| RecordOptions { key_field: Some(field.to_owned()), ..by_id() };
    let record = r#"{"_id":{"$oid":"01ab"},"a.b":"x","a":{"b":"y"}}"#;
    let error = read("a.json", record, &by("_id")).unwrap_err();
    assert!(error.ends_with("--key-field '_id.$oid'"), "{error}");
    assert_eq!(read("a.json", record, &by("_id.$oid")).unwrap(), [pair("01ab", record)]);
    assert_eq!(read("a.json", record, &by("a.b")).unwrap(), [pair("x", record)]);
}

#[test]
fn lines_in_utf_16_without_a_mark_are_refused_as_a_whole() {
    let units = r#"{"key":"k","value":"v"}"#.encode_utf16();
    let content = Vec::from_iter(units.flat_map(u16::to_le_bytes));
    let error = read("a.jsonl", content, &RecordOptions::default()).unwrap_err();
    assert!(error.starts_with("nothing was imported") && error.contains("UTF-16"), "{error}");
}
