//! Tests of schema checks. Inputs that exhaust resources are in
//! `server/tests/nodes/cluster/fuzz/amplifiers.rs`.

use super::*;

fn options(schemas: &[(&str, &str)]) -> KeyspaceOptions {
    let schemas = schemas.iter();
    KeyspaceOptions {
        schemas: schemas
            .map(|(prefix, schema)| ((*prefix).to_owned(), (*schema).to_owned()))
            .collect(),
        ..KeyspaceOptions::default()
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(future)
}

fn check(options: &KeyspaceOptions, key: &str, value: &str, expected: Result<(), &str>) {
    let work = |checker: &mut Checker<'_>| checker.value("value", key.as_bytes(), value.as_bytes());
    let found = block_on(Schemas::default().check(options, Instant::now(), work));
    match (found, expected) {
        (Ok(()), Ok(())) => {}
        (Err(error), Err(fragment)) => {
            assert_eq!(error.reason(), Some(Reason::SchemaViolated));
            assert!(error.to_string().contains(fragment), "`{error}` lacks `{fragment}`");
        }
        (found, expected) => panic!("{key}={value}: {found:?}, not {expected:?}"),
    }
}

#[test]
fn values_are_checked_against_all_schemas_of_their_key() {
    let service = r#"{"type":"object","required":["port"],
        "properties":{"port":{"type":"integer","maximum":65535}}}"#;
    let with = options;
    let options = with(&[
        ("app/", service),
        ("app/short/", r#"{"maxProperties":1}"#),
        ("ports/", r#"{"type":"integer"}"#),
    ]);
    check(&options, "app/a", r#"{"port":80}"#, Ok(()));
    check(&options, "app/a", r#"{"port":70000}"#, Err("`app/`: /port: 70000"));
    check(&options, "app/a", "{}", Err("\"port\" is a required property"));
    check(&options, "app/a", "no json", Err("/: \"no json\" is not of type"));
    let two = r#"{"port":80,"x":1}"#;
    check(&options, "app/short/a", two, Err("`app/short/`"));
    check(&options, "ports/web", "80", Ok(()));
    check(&options, "ports/web", "eighty", Err("is not of type \"integer\""));
    check(&options, "other", "anything", Ok(()));
    check(&options, "app/a.yaml", "port: 80\n", Ok(()));
    check(&options, "app/a.yml", "port: x\n", Err("/port: \"x\" is not of type"));
    check(&options, "app/a.yaml", "port: 1\nb: [\n", Err("invalid YAML: line "));
    check(&options, "app/a.yaml", "a: 1\na: 2\n", Err("line 2"));
    let twice = r#"{"port":80,"port":70000}"#;
    check(&options, "app/a", twice, Err("duplicate key \"port\""));
    check(&options, "app/a", "\u{feff}{\"port\":80}", Ok(()));
    check(&options, "app/a.yaml", "\u{0}", Err("invalid YAML"));
    let all = with(&[("", r#"{"type":"integer"}"#)]);
    check(&all, "a", "x", Err("integer"));
    check(&all, ".quorate/config/x", "x", Ok(()));
}

#[test]
fn ambiguous_yaml_scalars_take_the_type_of_the_schema() {
    let schema = r#"{"type":"object","properties":{
        "land":{"type":"string","maxLength":2},"zip":{"type":"string"},"sha":{"type":"string"},
        "on":{"type":"boolean"},"port":{"type":"integer"},"rate":{"type":"number"},
        "either":{"anyOf":[{"type":"integer"},{"type":"null"}]}}}"#;
    let options = options(&[("", schema)]);
    let yaml = "land: NO\nzip: 01234\nsha: 12e7\non: yes\nport: 0080\nrate: 1e3\neither: 007\n";
    check(&options, "a.yaml", yaml, Ok(()));
    check(&options, "a.yaml", "zip: 12345\n", Err("/zip: 12345 is not of type"));
    check(&options, "a.yaml", "zip: 01234\nport: x\n", Err("/port: \"x\" is not"));
    check(&options, "a.yaml", "land: OFF\nport: 0080\n", Err("/land: \"OFF\" is longer"));
    check(&options, "a.yaml", "port: '0080'\n", Err("/port: \"0080\" is not"));
}

#[test]
fn invalid_schemas_are_rejected_and_nothing_is_fetched() {
    for (schema, fragment) in [
        ("{", "EOF"),
        (r#"{"type":"colour"}"#, "at /type"),
        (r#"{"pattern":"("}"#, "at /pattern"),
        (r#"{"$ref":"http://127.0.0.1:1/x.json"}"#, "127.0.0.1"),
        (r#"{"$ref":"file:///etc/hostname"}"#, "hostname"),
    ] {
        let error = block_on(Schemas::default().check_new(
            &options(&[("app/", schema)]),
            None,
            Instant::now(),
        ));
        let error = error.unwrap_err().to_string();
        assert!(error.contains("`app/`"), "{error}");
        assert!(error.contains(fragment), "`{error}` lacks `{fragment}`");
    }
}

#[test]
fn unique_items_compares_by_value() {
    let options = options(&[("", r#"{"uniqueItems":true}"#)]);
    let distinct = r#"[1,1.5,"1",[],[[]],[[],[]],{},{"a":1},null,false,0,
        9007199254740992,9007199254740993,1e300,2e300]"#;
    check(&options, "a", distinct, Ok(()));
    for equal in ["[1,1.0]", "[0,-0.0]", r#"[{"a":1,"b":[2]},{"b":[2.0],"a":1}]"#] {
        check(&options, "a", equal, Err("non-unique"));
    }
}

#[test]
fn patterns_match_long_strings_unless_that_is_too_expensive() {
    let check_pattern = |pattern: &str, length, expected| {
        let schema = serde_json::json!({ "pattern": pattern }).to_string();
        check(&options(&[("", &schema)]), "a", &"a".repeat(length), expected);
    };
    check_pattern("^[a-z]+$", 500_000, Ok(()));
    check_pattern(r"^[\s\S]{1,100000}$", 100_000, Ok(()));
    check_pattern(r"^(?!\s*$).+", 100_000, Ok(()));
    check_pattern("^((?!b).)*$", 10_000, Ok(()));
    check_pattern("^[0-9]+$", 3, Err(r#"/: "aaa" does not match "^[0-9]+$""#));
    check_pattern("^((?=.*a).)*$", 100_000, Err("too expensive"));
    check_pattern("a(a|b){1000}c", 500_000, Err("too expensive"));
}

#[test]
fn the_regex_format_is_checked_only_where_the_draft_asserts_it() {
    let draft7 = r#"{"$schema":"http://json-schema.org/draft-07/schema#","format":"regex"}"#;
    let options = options(&[("old", draft7), ("new", r#"{"format":"regex"}"#)]);
    check(&options, "old", "(a)", Ok(()));
    check(&options, "old", "(a", Err(r#"is not a "regex""#));
    check(&options, "old", &"a".repeat(40_000), Err("too expensive"));
    check(&options, "new", "(a", Ok(()));
}

#[test]
fn a_stored_schema_does_not_block_other_changes_of_its_keyspace() {
    let (schemas, options) = (Schemas::default(), options(&[("", r#"{"type":5}"#)]));
    block_on(schemas.check_new(&options, Some(&options), Instant::now())).unwrap();
    block_on(schemas.check_new(&options, None, Instant::now())).unwrap_err();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_check_stops_at_the_deadline_of_its_request() {
    let options = options(&[("", r#"{"items":{"type":"integer"}}"#)]);
    let (schemas, value) = (Schemas::default(), format!("[{}1]", "1,".repeat(20_000)));
    let work = |checker: &mut Checker<'_>| checker.value("value", b"a", value.as_bytes());
    let later = Instant::now() + std::time::Duration::from_secs(60);
    schemas.check(&options, later, work).await.unwrap();
    let late = schemas.check(&options, Instant::now(), work).await;
    assert_eq!(late.unwrap_err().reason(), Some(Reason::TimedOut));
}
