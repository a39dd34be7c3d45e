//! Requests that end without an ordinary response still get their audit lines, on all three ports.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::v1;
use quorate_proto::v1::access_client::AccessClient;
use quorate_proto::v1::change_access_request::{AddUser, Change};
use quorate_proto::v1::kv_client::KvClient;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::cluster::access::{AuditLog, AuthCluster, with_token};
use crate::cluster::cross_site::{fetch, send};
use crate::cluster::world::eventually;
use crate::requests::put;

fn enable_audit(guarded: &AuthCluster, policy: &str) -> Arc<AuditLog> {
    let log = Arc::new(AuditLog::default());
    guarded.world.gateways[0].authorizer().enable_audit(policy.parse().unwrap(), log.clone());
    log
}

/// Waits for a line with the given user, call, first permission and result.
async fn expect_line(log: &AuditLog, expected: Value) {
    let matches = |line: &Value| {
        json!([line["user"], line["call"], line["needs"][0], line["result"]]) == expected
    };
    eventually(&expected.to_string(), || log.0.lock().unwrap().iter().any(matches)).await;
}

#[test]
fn cancelled_changes_are_audited() {
    AuthCluster::run(82, async |guarded| {
        let log = enable_audit(&guarded, "writes");
        let channel = guarded.channel().await;
        // Without a majority, the requests are still in progress when their clients leave.
        guarded.world.isolate(0);
        let put = put("default", "k", "");
        let change = Some(Change::AddUser(AddUser {
            name: "second".to_owned(),
            roles: vec!["root".to_owned()],
        }));
        let (mut kv, mut access) = (KvClient::new(channel.clone()), AccessClient::new(channel));
        let token = format!("authorization: Bearer {}", guarded.root);
        let headers = ["host: x", &token];
        let requests = async {
            tokio::join!(
                kv.put(with_token(&guarded.root, put)),
                access.change_access(with_token(
                    &guarded.root,
                    v1::ChangeAccessRequest { change, no_wait: false }
                )),
                fetch(guarded.etcd, "POST /v3/kv/put", &headers, r#"{"key":"YQ=="}"#),
            )
        };
        // The node shares this thread, so each pause lets it take a step, however busy the machine is.
        let delivered = async {
            for _ in 0..50 {
                sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            _ = requests => panic!("the requests completed without a majority"),
            () = delivered => {}
        }
        for (call, need) in [
            ("put", "write default: key `k`"),
            ("quorate.v1.Access/ChangeAccess", "admin everything"),
            ("etcdserverpb.KV/Put", "write etcd: key `a`"),
        ] {
            expect_line(&log, json!(["ann", call, need, "CANCELLED"])).await;
        }
    });
}

#[test]
fn streams_and_pages_are_audited() {
    AuthCluster::run(83, async |guarded| {
        let leaving = guarded.user("leaving", &["root"]).await;
        let log = enable_audit(&guarded, "all");
        let [root, bob, leaving_user] = [&guarded.root, &guarded.limited_user, &leaving]
            .map(|token| format!("authorization: Bearer {token}"));
        let (watch, create) = ("etcdserverpb.Watch/Watch", r#"{"create_request":{"key":"YQ=="}}"#);
        let _allowed =
            send(guarded.etcd, "POST /v3/watch", &["host: x", &leaving_user], create).await;
        expect_line(&log, json!(["leaving", watch, "read etcd: key `a`", "OK"])).await;
        let _denied = send(guarded.etcd, "POST /v3/watch", &["host: x", &bob], create).await;
        expect_line(&log, json!(["bob", watch, "read etcd: key `a`", "PERMISSION_DENIED"])).await;

        // A user who removes itself is still named, and so is the stream that this ends.
        let change = Some(Change::RemoveUser("leaving".to_owned()));
        let request = with_token(&leaving, v1::ChangeAccessRequest { change, no_wait: false });
        AccessClient::new(guarded.channel().await).change_access(request).await.unwrap();
        expect_line(
            &log,
            json!(["leaving", "quorate.v1.Access/ChangeAccess", "admin everything", "OK"]),
        )
        .await;
        expect_line(&log, json!(["leaving", watch, "user", "UNAUTHENTICATED"])).await;

        fetch(guarded.etcd, "POST /v3/lease/keepalive", &["host: x", &bob], r#"{"ID":1}"#).await;
        expect_line(
            &log,
            json!(["bob", "etcdserverpb.Lease/LeaseKeepAlive", "write etcd", "PERMISSION_DENIED"]),
        )
        .await;
        fetch(guarded.etcd, "POST /v3/cluster/member/list", &["host: x", &bob], "").await;
        expect_line(&log, json!(["bob", "etcdserverpb.Cluster/MemberList", "user", "OK"])).await;

        let (wrong, other_site) = ("authorization: Bearer wrong", "sec-fetch-site: cross-site");
        for (address, call, headers, user, need, result) in [
            (
                guarded.http,
                "GET /console/data/key",
                vec![wrong],
                None,
                Some("user"),
                "UNAUTHENTICATED",
            ),
            (
                guarded.http,
                "GET /debug/ranges",
                vec![&*bob],
                Some("bob"),
                Some("read everything"),
                "PERMISSION_DENIED",
            ),
            (
                guarded.http,
                "GET /debug/ranges",
                vec![&*root],
                Some("ann"),
                Some("read everything"),
                "OK",
            ),
            (
                guarded.http,
                "POST /console/data/do/switch",
                vec![&*root],
                Some("ann"),
                Some("user"),
                "PERMISSION_DENIED",
            ),
            (guarded.etcd, "GET /metrics", vec![wrong], None, Some("user"), "UNAUTHENTICATED"),
            (guarded.etcd, "POST /v3/kv/put", vec![other_site], None, None, "PERMISSION_DENIED"),
        ] {
            fetch(address, call, &[vec!["host: x"], headers].concat(), "").await;
            expect_line(&log, json!([user, call, need, result])).await;
        }
    });
}
