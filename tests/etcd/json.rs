//! Sends the same HTTP requests to the JSON gateways of etcd and Quorate, and compares the responses.
//!
//! Masked: server-assigned cluster, member and lease IDs, Raft terms, and the text of JSON parse
//! errors. For calls that return sizes, hashes or members, only the status is compared.

use serde_json::{Value, json};

/// Which parts of a response are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    /// The status, the content type and all fields.
    Whole,
    /// Status and the error's code.
    Error,
    /// Only the HTTP status.
    Status,
    /// Like `Whole`, line by line.
    Lines,
}

use Comparison::{Error, Lines, Status, Whole};

use super::servers::{ETCD_3_5, start_etcd, start_quorate};
use crate::http::{Response, post, send, send_open, wait_for_response};

/// `a` is `YQ==`, `b` is `Yg==`, `k` is `aw==`, `1` is `MQ==`.
const CALLS: &[(&str, &str, Comparison)] = &[
    ("kv/put", r#"{"key":"YQ==","value":"MQ=="}"#, Whole),
    ("kv/put", r#"{"key":"YQ","value":"MQ","prevKv":true}"#, Whole),
    ("kv/put", r#"{"key":"Yg==","prev_kv":true,"unknown":{"x":[1]}}"#, Whole),
    ("kv/put", r#"{"key":"_-8=","value":"/+8="}"#, Whole),
    ("kv/put", r#"{"key":"YQ==","ignore_value":true,"value":"MQ=="}"#, Whole),
    ("kv/put", r#"{"value":"MQ=="}"#, Whole),
    ("kv/put", r#"{"key":"YQ==","lease":"77"}"#, Whole),
    ("kv/range", r#"{"key":"YQ=="}"#, Whole),
    ("kv/range", r#"{"key":"YQ=="} {"key":"Yg=="} and more"#, Whole),
    ("kv/range", r#"{"key":"AA==","range_end":"AA=="}"#, Whole),
    (
        "kv/range",
        r#"{"key":"AA==","rangeEnd":"AA==","limit":1,"sort_order":"DESCEND","sortTarget":"VERSION"}"#,
        Whole,
    ),
    (
        "kv/range",
        r#"{"key":"AA==","range_end":"AA==","limit":"1","keys_only":true,"serializable":true}"#,
        Whole,
    ),
    ("kv/range", r#"{"key":"AA==","range_end":"AA==","count_only":true}"#, Whole),
    ("kv/range", r#"{"key":"YQ==","revision":"2","sort_order":"NO","key_only":null}"#, Whole),
    ("kv/range", r#"{"key":"YQ==","revision":2e0}"#, Whole),
    ("kv/range", r#"{"key":"YQ==","revision":900}"#, Whole),
    ("kv/range", r#"{"key":"bm9uZQ=="}"#, Whole),
    ("kv/range", r#"{"key":"YQ==","sort_order":17}"#, Whole),
    ("kv/range", "", Whole),
    ("kv/range", "{}", Whole),
    ("kv/range", r#"{"key":null}"#, Whole),
    ("kv/range", r#"{"key":"YQ==""#, Whole),
    ("kv/range", r#"{"key":"*"}"#, Error),
    ("kv/range", r#"{"key":"Zg==="}"#, Error),
    ("kv/range", r#"{"key":5}"#, Error),
    ("kv/range", r#"{"key":"YQ==","limit":"x"}"#, Error),
    ("kv/range", r#"{"key":"YQ==","limit":1.5}"#, Error),
    ("kv/range", r#"{"key":"YQ==","serializable":"true"}"#, Error),
    ("kv/range", r#"{"key":"YQ==",}"#, Error),
    ("kv/range", "[]", Error),
    ("kv/range", "null", Error),
    ("kv/range", "garbage", Error),
    (
        "kv/txn",
        r#"{"compare":[{"target":"VALUE","key":"YQ==","result":"EQUAL","value":"MQ=="},
            {"target":"MOD","key":"YQ==","mod_revision":0,"result":"GREATER"}],
            "success":[{"request_put":{"key":"dA==","value":""}},{"requestRange":{"key":"YQ=="}},
            {"request_delete_range":{"key":"bm9uZQ=="}}],"failure":[]}"#,
        Whole,
    ),
    (
        "kv/txn",
        r#"{"compare":[{"target":"CREATE","key":"YQ==","createRevision":"0"}],
            "failure":[{"request_range":{"key":"bm9uZQ=="}}]}"#,
        Whole,
    ),
    (
        "kv/txn",
        r#"{"success":[{"request_put":{"key":"dA=="}},{"request_put":{"key":"dA=="}}]}"#,
        Whole,
    ),
    (
        "kv/txn",
        r#"{"success":[{"request_put":{"key":"dA=="},"request_range":{"key":"dA=="}}]}"#,
        Error,
    ),
    ("kv/deleterange", r#"{"key":"dA==","prev_kv":true}"#, Whole),
    ("kv/deleterange", r#"{"key":"dA=="}"#, Whole),
    ("watch", r#"{"create_request":{"key":"YQ==","start_revision":"-5"}}"#, Lines),
    ("watch", r#"{"create_request":{"key":"YQ==","start_revision":"2","prev_kv":true}}"#, Lines),
    ("kv/compaction", r#"{"revision":"3","physical":true}"#, Whole),
    ("kv/compaction", r#"{"revision":"3"}"#, Whole),
    ("kv/compaction", r#"{"revision":"900"}"#, Whole),
    ("kv/range", r#"{"key":"YQ==","revision":"2"}"#, Whole),
    ("lease/grant", r#"{"ID":"99","TTL":"600"}"#, Whole),
    ("lease/grant", r#"{"ID":"99","TTL":"600"}"#, Whole),
    ("lease/grant", r#"{"TTL":"9000000001"}"#, Whole),
    ("kv/put", r#"{"key":"aw==","lease":99}"#, Whole),
    ("lease/keepalive", r#"{"ID":"99"}"#, Lines),
    ("lease/keepalive", r#"{"ID":"99"}{"ID":"98"}"#, Lines),
    ("lease/timetolive", r#"{"ID":"97","keys":true}"#, Whole),
    ("kv/lease/timetolive", r#"{"ID":"97"}"#, Whole),
    ("lease/leases", "", Whole),
    ("kv/lease/leases", "{}", Whole),
    ("election/leader", r#"{"name":"ZQ=="}"#, Whole),
    ("election/campaign", r#"{"name":"ZQ==","value":"MQ==","lease":"99"}"#, Whole),
    ("election/leader", r#"{"name":"ZQ=="}"#, Whole),
    ("election/observe", r#"{"name":"ZQ=="}"#, Lines),
    ("election/observe", r#"{"name":5}"#, Error),
    ("election/proclaim", "{}", Whole),
    ("election/resign", "{}", Whole),
    ("lock/lock", r#"{"name":"bA==","lease":99}"#, Whole),
    ("lock/unlock", r#"{"key":"bC82Mw=="}"#, Whole),
    ("lock/lock", r#"{"name":"bA==","lease":98}"#, Whole),
    ("kv/lease/revoke", r#"{"ID":"99"}"#, Whole),
    ("lease/revoke", r#"{"ID":"99"}"#, Whole),
    ("maintenance/alarm", "{}", Whole),
    ("maintenance/alarm", r#"{"action":"ACTIVATE"}"#, Whole),
    ("maintenance/alarm", r#"{"action":"ACTIVATE","memberID":"7","alarm":"NOSPACE"}"#, Whole),
    ("maintenance/alarm", r#"{"action":"ACTIVATE","memberID":"7","alarm":"NOSPACE"}"#, Whole),
    ("maintenance/alarm", r#"{"alarm":"CORRUPT"}"#, Whole),
    ("kv/put", r#"{"key":"YQ==","value":"MQ=="}"#, Whole),
    ("kv/put", "{}", Whole),
    ("lease/grant", r#"{"ID":"77","TTL":"600"}"#, Whole),
    ("kv/txn", r#"{"success":[{"request_put":{"key":"YQ=="}}]}"#, Whole),
    ("kv/txn", r#"{"success":[{"request_delete_range":{"key":"YQ=="}}]}"#, Whole),
    ("kv/deleterange", r#"{"key":"Yg=="}"#, Whole),
    ("maintenance/alarm", r#"{"action":"ACTIVATE","memberID":"8","alarm":"CORRUPT"}"#, Whole),
    ("kv/put", r#"{"key":"YQ==","value":"MQ=="}"#, Whole),
    ("kv/deleterange", r#"{"key":"Yg=="}"#, Whole),
    ("kv/range", r#"{"key":"YQ=="}"#, Whole),
    ("kv/txn", r#"{"success":[{"request_range":{"key":"YQ=="}}]}"#, Whole),
    ("maintenance/alarm", r#"{"action":"DEACTIVATE","memberID":"8","alarm":"CORRUPT"}"#, Whole),
    ("maintenance/alarm", r#"{"action":"DEACTIVATE","memberID":"9","alarm":"NOSPACE"}"#, Whole),
    ("maintenance/alarm", r#"{"action":"DEACTIVATE","memberID":"7","alarm":"NOSPACE"}"#, Whole),
    ("maintenance/alarm", "{}", Whole),
    ("kv/put", r#"{"key":"YQ==","value":"MQ=="}"#, Whole),
    ("auth/authenticate", r#"{"name":"u","password":"p"}"#, Whole),
    ("maintenance/status", "{}", Status),
    ("maintenance/hash", "{}", Status),
    ("maintenance/hashkv", "{}", Status),
    ("maintenance/defragment", "{}", Status),
    ("maintenance/snapshot", "{}", Status),
    ("cluster/member/list", r#"{"linearizable":true}"#, Status),
    ("auth/status", "{}", Whole),
    ("kv/nothing", "{}", Whole),
    ("kv/range/", r#"{"key":"YQ=="}"#, Whole),
    ("", "{}", Whole),
];

/// Requests that are not API calls, or are malformed ones.
const PAGES: &[(&str, Comparison)] = &[
    ("GET /v3/kv/range", Whole),
    ("PUT /v3/kv/range", Whole),
    ("POST /v3/lease/leases?query=1", Whole),
    ("GET /health", Whole),
    ("GET /health?serializable=true", Whole),
    ("POST /health", Whole),
    ("GET /livez", Whole),
    ("GET /livez?verbose", Whole),
    ("GET /livez/serializable_read", Whole),
    ("GET /readyz", Whole),
    ("GET /readyz/linearizable_read?verbose", Whole),
    ("GET /readyz/none", Whole),
    ("GET /version", Status),
    ("POST /version", Whole),
    ("GET /", Whole),
    ("POST /nothing", Whole),
];

/// Waits for a store that has just been started.
async fn wait_ready(endpoint: &str) -> &str {
    wait_for_response(endpoint, "GET /health", "HTTP/1.1 200").await;
    endpoint
}

fn masked(value: Value) -> Value {
    match value {
        Value::Object(fields) => fields
            .into_iter()
            .map(|(name, value)| match &name[..] {
                "cluster_id" | "member_id" | "raft_term" => (name, Value::from("MASKED")),
                _ => (name, masked(value)),
            })
            .collect(),
        Value::Array(values) => values.into_iter().map(masked).collect(),
        value => value,
    }
}

/// Parses and masks JSON. Returns any other text as a string.
fn parse_masked(text: &str) -> Value {
    serde_json::from_str(text).map_or_else(|_| Value::from(text), masked)
}

/// Extracts the parts of a response that are compared.
async fn comparable_parts(mut response: Response, kind: Comparison) -> Value {
    let status = response.status;
    // Only finite responses are read to the end.
    let body = match kind {
        Lines => response.lines(1).await.iter().map(|line| parse_masked(line)).collect(),
        Status => return Value::from(status),
        Error => parse_masked(&response.whole().await.text())["code"].clone(),
        Whole => {
            let reply = response.whole().await;
            json!([reply.header("content-type"), parse_masked(&reply.text())])
        }
    };
    json!([status, body])
}

#[tokio::test]
#[ignore = "slow; needs etcd 3.5"]
async fn json_gateway_matches_etcd() {
    let (etcd, quorate) = (start_etcd(ETCD_3_5).await, start_quorate(3).await);
    let sides = [wait_ready(&etcd.endpoint).await, wait_ready(&quorate.etcd[0]).await];
    let calls = CALLS.iter().map(|(path, body, kind)| (format!("POST /v3/{path}"), *body, *kind));
    let pages = PAGES.iter().map(|(head, kind)| (head.to_string(), "", *kind));
    let mut differences = 0;
    for (head, body, kind) in calls.chain(pages) {
        let ask = async |side| comparable_parts(send(side, &head, &[], body).await, kind).await;
        let (expected, actual) = (ask(sides[0]).await, ask(sides[1]).await);
        if expected != actual {
            differences += 1;
            eprintln!("DIFFERENT: {head} {body}\netcd: {expected}\nQuorate: {actual}\n");
        }
    }
    let total = CALLS.len() + PAGES.len();
    assert_eq!(differences, 0, "of {total} requests, see above");
    eprintln!("{total} requests, no difference");
}

/// Returns a watch's responses during writes. Also creates and cancels a second watch on the stream.
async fn watch_with_open_body(endpoint: &str) -> Vec<Value> {
    let first = r#"{"create_request":{"key":"dw==","prev_kv":true}}"#;
    let (body, mut response) = send_open(endpoint, "POST /v3/watch", first).await;
    assert_eq!(response.status, 200);
    let mut responses = response.lines(1).await;
    for call in ["put", "put", "deleterange"] {
        let path = format!("/v3/kv/{call}");
        post(endpoint, &path, r#"{"key":"dw=="}"#).await.expect(200);
        responses.extend(response.lines(1).await);
    }
    body.send("\n{\"createRequest\":");
    body.send(r#"{"key":"dw==","watch_id":7}}"#);
    responses.extend(response.lines(1).await);
    body.send(r#"{"cancel_request":{"watch_id":"7"}}"#);
    responses.extend(response.lines(1).await);
    responses.iter().map(|line| parse_masked(line)).collect()
}

/// Returns the responses of a watch that keeps listening after its request body has ended.
async fn watch_with_closed_body(endpoint: &str) -> Vec<Value> {
    let only = r#"{"create_request":{"key":"bw=="}}"#;
    let mut response = send(endpoint, "POST /v3/watch", &[], only).await;
    let mut responses = response.lines(1).await;
    for _ in 0..2 {
        post(endpoint, "/v3/kv/put", r#"{"key":"bw=="}"#).await.expect(200);
        responses.extend(response.lines(1).await);
    }
    responses.iter().map(|line| parse_masked(line)).collect()
}

/// Returns the response to a call that exceeds the client's deadline.
async fn call_past_deadline(endpoint: &str) -> Value {
    let name = |lease: u8| format!(r#"{{"name":"bGF0ZQ==","lease":{lease}}}"#);
    for lease in [71, 72] {
        let grant = format!(r#"{{"ID":{lease},"TTL":600}}"#);
        post(endpoint, "/v3/lease/grant", &grant).await.expect(200);
    }
    post(endpoint, "/v3/lock/lock", &name(71)).await.expect(200);
    let timeout = ["Grpc-Timeout: 300m"];
    let response = send(endpoint, "POST /v3/lock/lock", &timeout, &name(72)).await;
    comparable_parts(response, Whole).await
}

#[tokio::test]
async fn json_watches_stream_lines_and_calls_time_out() {
    let quorate = start_quorate(3).await;
    let actual = watch_with_open_body(wait_ready(&quorate.etcd[0]).await).await;
    assert_eq!(actual.len(), 6, "{actual:#?}");
    assert_eq!(actual[3]["result"]["events"][0]["type"], "DELETE", "{actual:#?}");
    let responses = watch_with_closed_body(&quorate.etcd[0]).await;
    assert_eq!(responses.len(), 3, "{responses:#?}");
    let bad = post(&quorate.etcd[0], "/v3/watch", "{\"create").await;
    let text = bad.expect(400).text();
    assert_eq!(text, "{\"error\":{\"code\":3,\"message\":\"unexpected EOF\"}}\n");
    let timed_out = call_past_deadline(&quorate.etcd[0]).await;
    assert_eq!((&timed_out[0], &timed_out[1][1]["code"]), (&504.into(), &4.into()));
}

#[tokio::test]
#[ignore = "slow; needs etcd 3.5"]
async fn json_watches_and_timeouts_match_etcd() {
    let etcd = start_etcd(ETCD_3_5).await;
    let quorate = start_quorate(3).await;
    let mut actual = watch_with_open_body(wait_ready(&quorate.etcd[0]).await).await;
    actual.extend(watch_with_closed_body(&quorate.etcd[0]).await);
    let mut expected = watch_with_open_body(wait_ready(&etcd.endpoint).await).await;
    expected.extend(watch_with_closed_body(&etcd.endpoint).await);
    assert_eq!(actual, expected);
    assert_eq!(
        call_past_deadline(&quorate.etcd[0]).await,
        call_past_deadline(&etcd.endpoint).await
    );
}
