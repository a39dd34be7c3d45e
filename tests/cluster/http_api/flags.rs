//! OFREP with OpenFeature's providers for Python and Node.js, with and without a majority.

use serde_json::json;
use tokio::process::Command;

use super::Api;
use crate::cli::run_to_completion;
use crate::harness::{Cluster, READY_TIMEOUT, wait_until};
use crate::tools;

const BULK: &str = "POST /ofrep/v1/evaluate/flags";

#[tokio::test]
#[ignore = "needs curl, python and node"]
async fn providers_evaluate_flags_with_and_without_a_majority() {
    let python = tools::python("openfeature.contrib.provider.ofrep");
    let requirement = "Node.js with @openfeature/ofrep-provider in NODE_PATH";
    tools::require("node", &["-e", "require('@openfeature/ofrep-provider')"], requirement);
    let mut cluster = Cluster::start(3).await;
    let (api, client) = (Api::of(&mut cluster, 1), cluster.client());
    let empty = api.send(BULK, &[], b"").await.expect(200).echo("etag", "If-None-Match");
    cluster.expect(0, "range split flags/m").await;
    let staff = json!({"if": [{"attribute": "team", "values": ["staff"]}], "serve": "b"});
    for (name, mut flag) in [
        ("shop/pay", json!({"type": "boolean", "variants": {"a": true}})),
        ("limit", json!({"type": "number", "variants": {"a": 7}})),
        ("layout", json!({"type": "json", "variants": {"a": {"columns": 2}}})),
        (
            "theme",
            json!({"type": "string", "variants": {"a": "light", "b": "dark"}, "rules": [staff]}),
        ),
        (
            "split",
            json!({"type": "boolean", "variants": {"a": false, "b": true}, "rules": [{"split": {"b": 1}}]}),
        ),
        ("disabled", json!({"type": "boolean", "variants": {"a": true}, "enabled": false})),
        ("broken", json!({})),
    ] {
        flag["default"] = "a".into();
        client.put(format!("flags/{name}"), flag.to_string()).await.unwrap();
    }
    let tag = api.send(BULK, &[&empty], b"").await.expect(200).echo("etag", "If-None-Match");
    api.send(BULK, &[&tag], br#"{"context": {"team": "staff"}}"#).await.expect(200);
    for body in ["{", "[]", r#"{"targetingKey": "a"}"#, r#"{"context": {"targetingKey": 7}}"#] {
        let refused = api.send(BULK, &[], body.as_bytes()).await.expect(400);
        assert_eq!(refused.json()["errorCode"], "INVALID_CONTEXT");
    }
    let current = api.send(BULK, &["Quorate-Level: linearizable"], b"").await.expect(200).json();
    assert!(!current.to_string().contains("stale"), "{current}");
    let mut outdated = current;
    outdated["metadata"] = json!({"stale": true});
    for flag in outdated["flags"].as_array_mut().unwrap() {
        flag["metadata"] = json!({"stale": true});
    }
    wait_until("node 1 has all flags", READY_TIMEOUT, async || {
        let reply = api.send(BULK, &["Quorate-Level: stale"], b"\xef\xbb\xbf{}\r\n").await;
        reply.json() == outdated && reply.header("quorate-node") == Some("1")
    })
    .await;

    let run_providers = async || {
        for [program, flag, script] in [
            [&*python, "-c", include_str!("provider.py")],
            ["node", "-e", include_str!("provider.cjs")],
        ] {
            let mut command = Command::new(program);
            command.args([flag, script, &api.0]).env("no_proxy", "*");
            let output = run_to_completion(command, b"").await;
            assert_eq!(output.text(), "ok", "{}", output.stderr);
        }
    };
    run_providers().await;
    cluster.node(2).kill();
    cluster.node(3).kill();
    run_providers().await;
    // A provider that has cached the flags learns that they may be outdated.
    let stale = api.send(BULK, &[&tag], b"").await.expect(200);
    assert_eq!(stale.json(), outdated);
    let one = api.send(&format!("{BULK}/limit"), &[], b"").await.expect(200).json();
    assert_eq!((&one["value"], &one["metadata"]["stale"]), (&json!(7), &json!(true)));
    let unchanged = api.send(BULK, &[&stale.echo("etag", "If-None-Match")], b"").await.expect(304);
    assert_eq!(unchanged.header("quorate-level"), Some("stale"));
}
