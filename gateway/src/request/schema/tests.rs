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
    check(&options, "ports", "eighty", Err("is not of type \"integer\""));
    check(&options, "portside", "anything", Ok(()));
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

/// Checks a transaction under the document schema of `app/`. Keys and values are `KEY=VALUE`, separated by spaces,
/// and a write without `=` is a delete.
fn check_document(
    stacks: &[&str],
    schema: &str,
    stored: &str,
    writes: &str,
    expected: Result<(), &str>,
) {
    let layers = stacks.iter().map(|stack| stack.split(',').map(str::to_owned).collect()).collect();
    let text = DocumentSchema { layers, schema: schema.to_owned() }.encode();
    let options =
        options(&[(".quorate/document/app/", &text), (".quorate/secret/app/token", "{}")]);
    let parse = |entries: &str| -> documents::Writes {
        let entry = |entry: &str| match entry.split_once('=') {
            Some((key, value)) => (format!("app/{key}").into(), Some(value.to_owned().into())),
            None => (format!("app/{entry}").into(), None),
        };
        entries.split_whitespace().map(entry).collect()
    };
    let stored = parse(stored).into_iter().map(|(key, value)| (key, value.unwrap())).collect();
    let parsed = parse(writes);
    let affected =
        documents::Document::affected(&options, &Vec::from_iter(parsed.keys()), false).unwrap();
    let work = |checker: &mut Checker<'_>| {
        affected.iter().try_for_each(|document| checker.document(document, &stored, &parsed))
    };
    match (block_on(Schemas::default().check(&options, Instant::now(), work)), expected) {
        (Ok(()), Ok(())) => {}
        (Err(error), Err(end)) => {
            assert_eq!(error.reason(), Some(Reason::SchemaViolated));
            assert!(error.to_string().ends_with(end), "`{error}` does not end with `{end}`");
        }
        (found, expected) => panic!("{writes}: {found:?}, not {expected:?}"),
    }
}

#[test]
fn a_document_schema_sees_the_file_that_the_settings_came_from() {
    let schema = r#"{"type":"object","required":["name"],"additionalProperties":false,
        "if":{"properties":{"tls":{"const":true}},"required":["tls"]},"then":{"required":["cert"]},
        "properties":{"name":{"type":"string"},"tls":{"type":"boolean"},"cert":{},
          "token":{"type":"string","pattern":"^t"},"mode":{"enum":["1","2"]},"a/b":{"type":"integer"},
          "db":{"properties":{"pool":{"maximum":500},"mask":{"type":"integer"}}},
          "hosts":{"type":"array","items":{"type":"string"}},
          "notes":{"additionalProperties":{"type":"string"}},
          "pair":{"oneOf":[{"properties":{"a":{"type":"string"},"b":{"type":"integer"}}},
                           {"properties":{"a":{"type":"integer"},"b":{"type":"boolean"}}}]}}}"#;
    let check = |writes, expected| check_document(&[], schema, "name=shop", writes, expected);
    check(r#"db/pool=60 hosts=["a"] a/b=1"#, Ok(()));
    check("name=1.10 mode=2 tls=no db/mask=0x1F pair/a=1 pair/b=2", Ok(()));
    check("notes/team.example/owner=7", Ok(()));
    check("name=7 db/pool=5000", Err("db/pool: 5000 is greater than the maximum of 500"));
    check("hosts=[1]", Err(r#"hosts/0: 1 is not of type "string""#));
    check("tls=true", Err(r#""cert" is a required property"#));
    check("tls=yes", Err(r#""cert" is a required property"#));
    check("name", Err(r#""name" is a required property"#));
    check("nmae=x", Err("('nmae' was unexpected)"));
    // Neither a secret nor a value that the request did not write is quoted.
    check("token=hunter2", Err("`app/`: token: the value violates `pattern`"));
    let hidden = Err("`app/`: db/pool: the value violates `maximum`");
    check_document(&[], schema, "db/pool=5000", "name=shop", hidden);
}

#[test]
fn a_document_schema_checks_each_stack_that_a_write_changes() {
    let schema = r#"{"required":["host","pool"],"properties":{"pool":{"maximum":500},"tags":{"type":"object"}},
        "dependentRequired":{"tls":["cert"]}}"#;
    let check = |stored, writes, expected| {
        check_document(&["base,env/test", "base,env/prod"], schema, stored, writes, expected);
    };
    let all = "base/pool=5 base/tags={} env/test/host=t env/test/pool=1 env/prod/host=p";
    check(all, "base/pool=50 env/prod/tags/a=1 other/pool=5000", Ok(()));
    let in_production = "base,env/prod would not match the schema of `app/`: pool: 5000 is greater than the maximum of 500";
    check(all, "base/pool=5000", Err(in_production));
    check(all, "base/pool", Err(r#""pool" is a required property"#));
    check(all, "env/prod/host", Err(r#""host" is a required property"#));
    // An environment that is already invalid does not block another.
    check("base/pool=5 env/prod/pool=5000", "env/test/host=t", Ok(()));
    // A stack can be built a layer at a time, but its last layer must complete it.
    check("", "base/pool=5", Ok(()));
    check("base/pool=5", "base/pool=6", Ok(()));
    check("", "base/pool=5000", Err(r#"maximum of 500; "host" is a required property"#));
    check("base/pool=5", "env/prod/pool=6", Err(r#""host" is a required property"#));
    check("base/pool=5 base/host=b", "base/tls=1", Err(r#""cert" is a required property"#));
}

#[test]
fn a_document_schema_checks_both_a_key_and_the_settings_beneath_it() {
    let schema = r#"{"properties":{"db":{"type":"object","properties":{"pool":{"maximum":500}}},
        "tls":{"type":["null","string","object"],"maxLength":4,"properties":{"port":{"maximum":9}}}}}"#;
    let check = |stored, writes, expected| {
        check_document(&["base,prod"], schema, stored, writes, expected);
    };
    let too_large = Err("db/pool: 9999 is greater than the maximum of 500");
    for blank in ["base/db=", "base/db=null", "base/db={}", "prod/db="] {
        check(blank, "prod/db/pool=9999", too_large);
        check(blank, "base/db/pool=9999", too_large);
        check(blank, "prod/db/pool=5", Ok(()));
    }
    for parent in ["base/tls=null", "base/tls=auto"] {
        check(parent, "prod/tls/port=10", Err("tls/port: 10 is greater than the maximum of 9"));
        check(parent, "prod/tls/port=1", Ok(()));
    }
    check("base/db/pool=5", "prod/db=text", Err(r#"db: "text" is not of type "object""#));
    check("base/tls=auto base/tls/port/a=1", "prod/tls/port=10", Err("the maximum of 9"));
}
