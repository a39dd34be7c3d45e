//! Keys and watches over HTTP, with splits, siblings, invalid input, browsers and permissions.

use serde_json::json;

use super::Api;
use crate::harness::{Cluster, READY_TIMEOUT, wait_until};

#[tokio::test]
#[ignore = "needs curl"]
async fn values_round_trip_and_invalid_requests_change_nothing() {
    let mut cluster = Cluster::start(1).await;
    let api = Api::of(&mut cluster, 1);
    let value = b"<script>\xff\0\r\n";
    let written =
        api.put("a%20b+%FF//c.html?ttl=1h", &["Content-Type: text/html"], value).await.expect(204);
    let got = api.get("/v1/kv/a%20b%2B%ff%2F/c.html").await.expect(200);
    assert_eq!(got.body, value);
    assert_eq!(got.header("etag"), written.header("etag"));
    assert_eq!(got.header("content-type"), Some("application/octet-stream"));
    assert_eq!(got.header("x-content-type-options"), Some("nosniff"));
    let listed = api.get("/v1/kv?prefix=a+b").await.json();
    assert_eq!(listed["entries"][0]["value_base64"], "PHNjcmlwdD7/AA0K");
    assert!(listed["entries"][0]["expires_at"].is_u64());

    let kept = api.put("k", &["Quorate-Session: new"], b"kept").await.expect(204);
    for (status, line, header) in [
        (400, "PUT /v1/kv/", ""),
        (400, "DELETE /v1/kv/", ""),
        (400, "PUT /v1/kv/k?keyspce=other", ""),
        (400, "PUT /v1/kv/k?keyspace=default&keyspace=other", ""),
        (404, "PUT /v1/kv/k?keyspace=other", ""),
        (400, "PUT /v1/kv/k?level=strongest", ""),
        (400, "PUT /v1/kv/k?ttl=0s", ""),
        (400, "PUT /v1/kv/k?timeout=9h", ""),
        (400, "PUT /v1/kv/k", "If-Match;"),
        (400, "PUT /v1/kv/k", "If-None-Match: \"1\""),
        (412, "PUT /v1/kv/k", "If-None-Match: *"),
        (412, "PUT /v1/kv/absent", "If-Match: *"),
        (400, "DELETE /v1/kv/k", "If-Match: \"0\""),
        (412, "DELETE /v1/kv/k", "If-Match: \"1\""),
        (413, "PUT /v1/kv/k", "Content-Length: 99999999999"),
        (415, "PUT /v1/kv/k", "Content-Encoding: gzip"),
        (405, "POST /v1/kv/k", ""),
        (400, "GET /v1/kv?page=!", ""),
        (400, "GET /v1/config/", ""),
        (400, "GET /v1/watch", "Last-Event-ID: 1234"),
        (403, "PUT /v1/kv/k", "Origin: http://other.example"),
        (403, "POST /ofrep/v1/evaluate/flags", "Origin: null"),
        (403, "GET /v1/kv/k", "Sec-Fetch-Site: cross-site"),
        (403, "GET /v1/kv/k", "Host: rebound.example"),
    ] {
        let headers = Vec::from_iter(header.lines());
        let refused = api.send(line, &headers, b"").await.expect(status);
        assert_eq!(refused.json()["effect"], "none", "{line}");
    }
    api.put("k", &["Host: rebound.example", "Origin: http://rebound.example"], b"")
        .await
        .expect(403);
    api.put("k", &[], &vec![0; (1 << 20) + 1]).await.expect(413);
    let session = kept.echo("quorate-session", "Quorate-Session");
    assert_eq!(api.send("GET /v1/kv/k?level=session", &[&session], b"").await.text(), "kept");
    api.send("DELETE /v1/kv/k", &[&kept.echo("etag", "If-Match")], b"").await.expect(204);
    api.get("/v1/kv/k").await.expect(404);

    let key = "s?level=eventual:one";
    for value in [b"1", b"2"] {
        api.put(key, &["Quorate-Context;"], value).await.expect(204);
    }
    let first = api.get(&format!("/v1/kv/{key}")).await;
    assert_eq!(first.header("quorate-siblings"), Some("1"));
    assert_eq!(first.header("quorate-context"), None);
    let all = api.get(&format!("/v1/kv/{key}&format=json")).await;
    assert_eq!(all.json()["siblings"].as_array().unwrap().len(), 1);
    api.put(key, &[&all.echo("quorate-context", "Quorate-Context")], b"3").await.expect(204);
    let resolved = api.get(&format!("/v1/kv/{key}")).await;
    assert_eq!((&*resolved.text(), resolved.header("quorate-siblings")), ("3", None));

    cluster.expect(0, "keyspace create hits --conflict counter").await;
    cluster.expect(0, "incr page --keyspace hits").await;
    let got = api.get("/v1/kv/page?keyspace=hits&level=eventual:one").await.json();
    let listed = api.get("/v1/kv?keyspace=hits&level=eventual:one").await.json();
    for entry in [&got, &listed["entries"][0]] {
        assert_eq!((entry["counter"].as_i64(), entry["value"].as_str()), (Some(1), Some("1")));
    }
}

#[tokio::test]
#[ignore = "needs curl"]
async fn watches_and_lists_continue_at_another_node_after_a_split() {
    let mut cluster = Cluster::start(3).await;
    let (first, second) = (Api::of(&mut cluster, 1), Api::of(&mut cluster, 2));
    let client = cluster.client();
    let mut events = first.watch("prefix=app/", &[]).await;
    let forged = "\n\nevent: failure\ndata: {}\n\n";
    client.put("app/base/log", forged).await.unwrap();
    assert_eq!(events.next("message").await["changes"][0]["value"], forged);
    let resume = format!("Last-Event-ID: {}", events.last_id);
    let before = second.get("/v1/config/app").await.echo("etag", "If-None-Match");

    cluster.expect(0, "range split app/m").await;
    client.put("app/prod/log", "warn").await.unwrap();
    let page = first.get("/v1/kv?prefix=app/&limit=1").await.expect(200).json();
    let next = format!("/v1/kv?prefix=app/&limit=1&page={}", page["next_page"].as_str().unwrap());
    assert_eq!(second.get(&next).await.json()["entries"][0]["value"], "warn");
    second.send("GET /v1/config/app", &[&before], b"").await.expect(200);
    assert_eq!(second.get("/v1/config/app?layers=base,prod").await.json(), json!({"log": "warn"}));
    let misspelt = second.get("/v1/config/app?layers=base,prdo").await;
    assert_eq!(misspelt.header("quorate-empty-layers"), Some("prdo"));

    assert!(cluster.node(1).terminate().await.success(), "an open watch must not block a shutdown");
    let mut events = second.watch("prefix=app/", &[&resume]).await;
    assert_eq!(events.next("message").await["changes"][0]["value"], "warn");
    let mut per_range = second.watch("prefix=app/&per_range=true", &[]).await;
    client.delete("app/base/log").await.unwrap();
    for events in [&mut events, &mut per_range] {
        assert_eq!(events.next("message").await["changes"][0]["type"], "delete");
    }
}

#[tokio::test]
#[ignore = "needs curl"]
async fn permissions_and_audit_apply() {
    let mut cluster = Cluster::start_with(1, &["--audit=writes".to_owned()]).await;
    let api = Api::of(&mut cluster, 1);
    for line in [
        "role add app",
        "role grant app read,write --prefix app/",
        "user add ann --role app",
        "user add root --role root",
    ] {
        cluster.expect(0, line).await;
    }
    let root = cluster.expect(0, "token create root").await.text();
    let ann =
        format!("Authorization: Bearer {}", cluster.expect(0, "token create ann").await.text());
    let root = cluster.cli().with_token(&root);
    root.expect(0, "auth enable").await;

    for line in [
        "GET /v1/kv/other",
        "PUT /v1/kv/other",
        "DELETE /v1/kv/other",
        "GET /v1/kv",
        "GET /v1/watch",
        "GET /v1/config/other",
        "POST /ofrep/v1/evaluate/flags",
        "POST /ofrep/v1/evaluate/flags/a",
    ] {
        api.send(line, &[], b"").await.expect(401);
        api.send(line, &[&ann], b"").await.expect(403);
    }
    api.put("app/audited", &[&ann], b"1").await.expect(204);
    api.send("GET /v1/config/app", &[&ann, "Host: any.example"], b"").await.expect(200);
    let mut events = api.watch("prefix=app/", &[&ann]).await;
    root.expect(0, "role revoke app read,write --prefix app/").await;
    assert_eq!(events.next("failure").await["reason"], "PERMISSION_DENIED");

    let audit = cluster.node(1).dir.join("audit");
    wait_until("the write is audited", READY_TIMEOUT, async || {
        std::fs::read_dir(&audit).unwrap().any(|file| {
            let text = std::fs::read_to_string(file.unwrap().path()).unwrap_or_default();
            text.lines()
                .any(|line| line.contains("app/audited") && line.contains(r#""user":"ann""#))
        })
    })
    .await;
}
