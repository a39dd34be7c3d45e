//! Small inputs whose structure multiplies the work of a parser or validator: aliases, nesting,
//! references and repeated names. Each test runs under limits on memory and CPU time.

use quorate_documents::{Form, Readings, line, parse, write};
use quorate_gateway::GatewayError;
use quorate_server::admin::Administer;
use quorate_types::Reason;
use quorate_types::rng::SeededRng;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::capped::capped;
use super::{assert_no_panic, each_seed, pick};
use crate::cluster::world::{TIMEOUT, TestCluster, with_cluster};
use crate::requests::{new_keyspace, put, strong};

const DOCUMENT_ROUNDS: usize = 30;
const SCHEMA_ROUNDS: usize = 12;

fn nested(open: &str, inner: &str, close: &str, depth: usize) -> String {
    format!("{}{inner}{}", open.repeat(depth), close.repeat(depth))
}

/// YAML in which each anchor nests several aliases of the previous one.
fn alias_chain(first: &str, anchors: usize, aliases: usize, depth: usize) -> String {
    let mut text = format!("a0: &a0 {first}\n");
    for anchor in 1..anchors {
        let inner = vec![format!("*a{}", anchor - 1); aliases].join(",");
        text += &format!("a{anchor}: &a{anchor} {}\n", nested("[", &inner, "]", depth));
    }
    text
}

fn random_document(rng: &mut SeededRng, form: Form) -> String {
    let count = *pick(rng, &[2, 9, 60, 2_000]);
    let depth = *pick(rng, &[1, 2, 70, 120]);
    let name = "n".repeat(*pick(rng, &[1, 900, 100_000]));
    let scalar = match rng.below(4) {
        0 => format!("0x{}", "f".repeat(*pick(rng, &[1_000, 300_000]))),
        1 => format!("\"{name}\""),
        _ => (*pick(rng, &["1", "no", "1e999999999", "{}"])).to_owned(),
    };
    match (form, rng.below(5)) {
        (Form::Json, 0 | 1) => nested("{\"a\":[", &scalar, "]}", depth * count),
        (Form::Json, _) => format!("{{\"{name}\":[{}1]}}", "[{}],".repeat(count)),
        (Form::Toml, 0..=2) => {
            let key = vec!["a"; depth].join(".");
            format!("[{key}]\nb = {}", nested(&format!("{{{key} = "), &scalar, "}", count.min(78)))
        }
        (Form::Toml, _) => format!("{name} = [{}{{}}]", "{a = {}},".repeat(count)),
        (Form::Yaml, 0 | 1) => alias_chain(&scalar, count.min(60), *pick(rng, &[1, 2, 9]), depth),
        (Form::Yaml, 2) => {
            let merge =
                |n| format!("m{}: &m{} {{<<: [*m{n}, *m{n}], k{n}: [*m{n}]}}\n", n + 1, n + 1);
            format!("m0: &m0 {{k: {scalar}}}\n") + &(0..count).map(merge).collect::<String>()
        }
        (Form::Yaml, 3) => format!("? {name}\n: [{}]\n", "no,".repeat(count * 10)),
        (Form::Yaml, _) => format!("%TAG !e! tag:{name}\n--- [{}]", "!e!a 1,".repeat(count)),
    }
}

#[test]
fn documents() {
    let use_document = |text: &str, form| {
        if let Ok(document) = parse(text, form) {
            assert_eq!(document.clone(), document);
            drop((Readings::of(&document), line(&document)));
            drop([Form::Yaml, Form::Toml].map(|form| write(&document, form)));
        }
    };
    capped(|| {
        use_document(&alias_chain("1", 60, 1, 120), Form::Yaml);
        use_document(
            &format!("? {}\n: [{}]\n", "n".repeat(100_000), "no,".repeat(20_000)),
            Form::Yaml,
        );
        each_seed(|seed| {
            let mut rng = SeededRng::new(seed);
            for round in 0..DOCUMENT_ROUNDS {
                let form = *pick(&mut rng, &[Form::Yaml, Form::Yaml, Form::Toml, Form::Json]);
                let text = random_document(&mut rng, form);
                println!("round {round}: {} bytes of {form:?}", text.len());
                use_document(&text, form);
            }
        });
    });
}

/// Creates a keyspace all of whose keys have one schema.
async fn create(world: &TestCluster, name: &str, schema: &Value) -> Result<(), GatewayError> {
    let mut options = strong("ordered");
    options.schemas.push(Default::default());
    options.schemas[0].schema = schema.to_string();
    let request = new_keyspace(name, options);
    let deadline = Instant::now() + TIMEOUT;
    world.gateways[0].admin().create_keyspace(request, deadline).await?;
    world.await_keyspace(name).await.unwrap();
    Ok(())
}

/// Puts a value, and returns the message if the schema refuses it.
async fn refusal(world: &TestCluster, keyspace: &str, key: &str, value: &str) -> Option<String> {
    let error = world.request(0, put(keyspace, key, value)).await.err()?;
    assert_eq!(error.reason(), Some(Reason::SchemaViolated), "{error}");
    Some(error.to_string())
}

/// A schema of definitions, each of which `link` makes from a reference to the next one.
fn definition_chain(length: usize, last: Value, mut link: impl FnMut(Value) -> Value) -> Value {
    let reference = |index: usize| json!({ "$ref": format!("#/$defs/{index}") });
    let definitions = (0..length).map(|index| (index.to_string(), link(reference(index + 1))));
    let definitions: Map<_, _> = definitions.chain([(length.to_string(), last)]).collect();
    json!({ "$ref": "#/$defs/0", "$defs": definitions })
}

#[test]
fn recursive_schemas_accept_valid_values_and_refuse_others() {
    let operator = |name| {
        let properties =
            json!({"op": {"const": name}, "args": {"type": "array", "items": {"$ref": "#"}}});
        json!({"type": "object", "properties": properties})
    };
    let rules =
        json!({"anyOf": [{"type": "integer"}, operator("and"), operator("or"), operator("not")]});
    let rule = |depth, leaf| nested(r#"{"op":"not","args":["#, leaf, "]}", depth);
    capped(|| {
        with_cluster(1, |world| async move {
            create(&world, "rules", &rules).await.unwrap();
            let wide = format!(r#"{{"op":"or","args":[{}]}}"#, vec![rule(4, "1"); 500].join(","));
            for valid in [rule(3, "1"), rule(63, "1"), wide] {
                assert_eq!(refusal(&world, "rules", "a", &valid).await, None);
            }
            for (key, depth, expected) in [
                ("a", 3, "is not valid under any of the schemas"),
                ("a", 16, "does not match the schema"),
                ("a.yaml", 63, "does not match the schema"),
            ] {
                let leaf = if key == "a" { "\"x\"" } else { "no" };
                let message = refusal(&world, "rules", key, &rule(depth, leaf)).await.unwrap();
                assert!(message.contains(expected), "{message}");
            }
            let message = refusal(&world, "rules", "a.yaml", &alias_chain("1", 60, 1, 120)).await;
            assert!(message.unwrap().contains("nested too deeply"));
        });
    });
}

#[test]
fn schemas_that_expand_without_bound_are_refused() {
    let twice = |keyword: &'static str| move |next| json!({ keyword: [next, next] });
    let unevaluated = |next| {
        let inner = json!({"allOf": [next, next], "unevaluatedProperties": false});
        json!({"additionalProperties": inner})
    };
    let resource = |name: String, level: usize| {
        let next = ["a", "b"].map(|name| json!({ "$ref": format!("{name}{}", level + 1) }));
        let items = if level < 20 { json!({ "allOf": next }) } else { json!(true) };
        // The examples make the compiler reach its limit after fewer copies.
        let resource = json!({"$id": name, "items": items, "examples": vec![0; 700]});
        (name, resource)
    };
    let resources =
        (0..=20).flat_map(|level| ["a", "b"].map(|name| resource(format!("{name}{level}"), level)));
    let scopes = json!({"$ref": "a0", "$defs": resources.collect::<Map<_, _>>()});
    let patterns: Vec<_> =
        (100..200).map(|n| json!({ "pattern": format!(r"\p{{L}}{{{n}}}x") })).collect();
    let long_names =
        json!({"properties": {"n".repeat(30_000): {"allOf": vec![json!({}); 10_000]}}});
    let schemas = [
        (definition_chain(60, json!(true), twice("allOf")), "references expand"),
        (definition_chain(60, json!(false), twice("anyOf")), "references expand"),
        (definition_chain(1_500, json!(true), |next| next), "chain of more than"),
        (definition_chain(40, json!(true), unevaluated), "too large"),
        (scopes, "too large"),
        (long_names, "too large"),
        (json!({ "allOf": patterns }), "its patterns need"),
    ];
    capped(|| {
        with_cluster(1, |world| async move {
            for (schema, expected) in schemas {
                println!("expecting: {expected}");
                let error = create(&world, "refused", &schema).await.unwrap_err();
                assert_eq!(error.reason(), Some(Reason::FieldInvalid));
                assert!(error.to_string().contains(expected), "{error}");
            }
        });
    });
}

#[test]
fn expensive_values_end_with_a_verdict() {
    let twice_per_level = |next| json!({"items": {"allOf": [next, next]}});
    let long_cycle = definition_chain(
        250,
        json!({"items": {"$ref": "#"}}),
        |next| json!({"anyOf": [false, next]}),
    );
    // The items differ, but the validator's own hash is the same for all of them.
    let colliding = (0..8_000_u64).map(|n| {
        (0..13)
            .map(|bit| if n >> bit & 1 == 1 { "[[]]" } else { "[]" })
            .collect::<Vec<_>>()
            .join(",")
    });
    let colliding = format!("[[{}]]", colliding.collect::<Vec<_>>().join("],["));
    let long_paths = format!("{{\"{}\":[{}1]}}", "n".repeat(200_000), "1,".repeat(20_000));
    let cases = [
        (
            definition_chain(60, json!(true), twice_per_level),
            nested("[", "1", "]", 60),
            Some("too many steps"),
        ),
        (long_cycle, nested("[", "1", "]", 126), Some("recurses too deeply")),
        (json!({"allOf": [{"$ref": "#"}, {"$ref": "#"}]}), "1".to_owned(), None),
        (json!({"uniqueItems": true}), colliding, None),
        (json!({"multipleOf": 1e-300}), "1e999999999".to_owned(), None),
        (
            json!({"additionalProperties": {"items": {"type": "string"}}}),
            long_paths,
            Some("does not match the schema"),
        ),
        (json!({"not": {"pattern": r"^(a|aa)+\1b"}}), "a".repeat(60), Some("too expensive")),
    ];
    capped(|| {
        with_cluster(1, |world| async move {
            for (index, (schema, value, expected)) in cases.into_iter().enumerate() {
                let name = format!("case{index}");
                println!("{name}");
                create(&world, &name, &schema).await.unwrap();
                match (refusal(&world, &name, "a", &value).await, expected) {
                    (Some(message), Some(expected)) => {
                        assert!(message.contains(expected), "{message}")
                    }
                    (found, expected) => assert_eq!(found.as_deref(), expected),
                }
            }
        });
    });
}

fn random_schema(rng: &mut SeededRng) -> Value {
    let length = *pick(rng, &[1, 4, 10, 40]);
    let last = [json!(true), json!(false), json!({"type": "integer"}), json!({"$ref": "#"})];
    definition_chain(length, pick(rng, &last).clone(), |next| {
        let back = json!({ "$ref": format!("#/$defs/{}", rng.below(length as u64)) });
        let other = if rng.percent(20) { back } else { next.clone() };
        let applicator = *pick(rng, &["allOf", "anyOf", "oneOf"]);
        let both = json!({ applicator: [next, other] });
        match rng.below(8) {
            0 => both,
            1 => json!({"if": next, "then": other, "else": {"not": other}}),
            2 => json!({"items": both, "contains": next}),
            3 => json!({"additionalProperties": both, "propertyNames": {"pattern": "^a+$"}}),
            4 => json!({"allOf": [both], "unevaluatedProperties": other}),
            5 => json!({"prefixItems": [next], "unevaluatedItems": both}),
            _ => json!({"items": both, "additionalProperties": both}),
        }
    })
}

#[test]
fn schemas() {
    let play = |seed| {
        with_cluster(seed, |world| async move {
            let mut rng = SeededRng::new(seed);
            for round in 0..SCHEMA_ROUNDS {
                let (name, schema) = (format!("round{round}"), random_schema(&mut rng));
                println!("{name}: {schema}");
                if let Err(error) = create(&world, &name, &schema).await {
                    assert_eq!(error.reason(), Some(Reason::FieldInvalid), "{error}");
                    continue;
                }
                for (open, close) in [("[", "]"), ("{\"a\":", "}"), ("[1,{\"a\":", "}]")] {
                    let (leaf, depth) = (*pick(&mut rng, &["1", "no"]), *pick(&mut rng, &[3, 60]));
                    refusal(&world, &name, "a.yaml", &nested(open, leaf, close, depth)).await;
                }
                assert_no_panic(&schema);
            }
        });
    };
    capped(|| each_seed(play));
}
