//! etcd's users and roles map to the cluster's own. Needs no etcd; `commands` compares with a real one.

use serde_json::Value;

use super::servers::start_quorate;
use crate::harness::{READY_TIMEOUT, wait_until};
use crate::http::send;

#[tokio::test]
async fn etcd_auth_applies_to_all_nodes_and_native_clients() {
    let cluster = start_quorate(3).await;
    // Send each call to the next node: a change is visible on all nodes once it is acknowledged.
    let mut endpoints = cluster.etcd.iter().cycle();
    let mut call = async |token: &str, path: &str, body: &str, expected: &str| {
        let header = if token.is_empty() {
            "Accept: */*".to_owned()
        } else {
            format!("Authorization: {token}")
        };
        let (endpoint, line) = (endpoints.next().unwrap(), format!("POST /v3/{path}"));
        let response = send(endpoint, &line, &[&header], body).await;
        let text = response.whole().await.text();
        assert!(text.contains(expected), "{path} {body}: {text}");
        serde_json::from_str::<Value>(&text).unwrap()
    };
    let app = r#"{"name":"app","password":"p"}"#;
    for (path, body, expected) in [
        ("enable", "{}", "root user does not exist"),
        ("user/add", r#"{"name":"root"}"#, "header"),
        ("enable", "{}", "does not have root role"),
        ("user/grant", r#"{"user":"root","role":"root"}"#, "header"),
        ("enable", "{}", "locked out"),
        ("user/changepw", r#"{"name":"root","password":"p"}"#, "header"),
        ("user/add", app, "header"),
        ("user/add", app, "user name already exists"),
        ("role/add", r#"{"name":"a"}"#, "header"),
        ("role/grant", r#"{"name":"a","perm":{"permType":"READWRITE","key":"YQ=="}}"#, "header"),
        ("user/grant", r#"{"user":"app","role":"a"}"#, "header"),
        ("user/get", r#"{"name":"app"}"#, r#"["a"]"#),
        ("enable", "{}", "header"),
        ("user/list", "{}", "user name is empty"),
        ("authenticate", r#"{"name":"app","password":"x"}"#, "authentication failed"),
    ] {
        call("", &format!("auth/{path}"), body, expected).await;
    }
    let session = call("", "auth/authenticate", app, "token").await;
    let token = session["token"].as_str().unwrap();
    // The keys `a` and `ab`.
    call(token, "kv/put", r#"{"key":"YQ==","value":"YQ=="}"#, "header").await;
    call(token, "kv/put", r#"{"key":"YWI="}"#, "permission denied").await;
    let app = cluster.at(1).with_token(token);
    let history = app.run("history a --keyspace etcd --authors").await;
    assert!(history.stdout.ends_with(b"\tapp\ta\n"), "{history:?}");

    let root = call("", "auth/authenticate", r#"{"name":"root","password":"p"}"#, "token").await;
    // `dev kill` has no credentials. Changes wait for all nodes whether or not access control is enabled.
    call(root["token"].as_str().unwrap(), "auth/disable", "{}", "header").await;
    cluster.at(1).expect(0, "dev --dir data kill 3").await;
    let narrower = r#"{"name":"a","perm":{"permType":"READ","key":"YQ=="}}"#;
    wait_until("a narrower grant to name the missing node", READY_TIMEOUT, async || {
        let headers = ["Grpc-Timeout: 2S"];
        let response = send(&cluster.etcd[0], "POST /v3/auth/role/grant", &headers, narrower).await;
        response.whole().await.text().contains("node 3 did not confirm")
    })
    .await;
}
