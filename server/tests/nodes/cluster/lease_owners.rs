//! A user cannot attach keys to another user's lease, renew it, or prevent its revocation, through either API.

use futures::stream;
use quorate_proto::v1;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::lease_client::LeaseClient;
use serde_json::{Value, json};
use tonic::Code;

use crate::cluster::access::{AuthCluster, role_grant, with_token};
use crate::cluster::cross_site::fetch;
use crate::requests::{batch, lease_grant, lease_revoke, op_put_leased};

/// Returns the tokens of two users of the prefix `a/` and one of the prefix `b/`.
async fn add_users(guarded: &AuthCluster) -> [String; 3] {
    for role in ["a", "b"] {
        let permissions = [v1::Permission::Read, v1::Permission::Write];
        let grant = role_grant(role, "*", &format!("{role}/"), &permissions);
        guarded.role(grant).await;
    }
    [
        guarded.user("owner", &["a"]).await,
        guarded.user("colleague", &["a"]).await,
        guarded.user("other", &["b"]).await,
    ]
}

#[test]
fn keys_of_other_users_cannot_be_attached_to_a_lease() {
    AuthCluster::run(84, async |guarded| {
        let users = add_users(&guarded).await;
        check_native_api(&guarded, &users).await;
        check_etcd_api(&guarded, &users).await;
    });
}

#[test]
fn renewing_a_lease_needs_the_permission_to_revoke_it() {
    AuthCluster::run(85, async |guarded| {
        let [owner, colleague, other] = &add_users(&guarded).await;
        let mut leases = LeaseClient::new(guarded.channel().await);
        for (id, token, key) in [(7, owner, "a/1"), (8, other, "b/1")] {
            leases.grant(with_token(token, lease_grant("default", id, 600_000))).await.unwrap();
            assert_eq!(guarded.put(token, key, id).await, Code::Ok);
        }
        let ttls = |response: v1::LeaseKeepAliveResponse| {
            Vec::from_iter(response.kept.iter().map(|kept| kept.ttl_ms))
        };
        // Lease 9 does not exist.
        for (token, ids, expected) in [
            (owner, vec![7, 9], Ok(vec![600_000, 0])),
            (colleague, vec![7, 9], Ok(vec![600_000, 0])),
            (&guarded.root, vec![7], Ok(vec![600_000])),
            (other, vec![8], Ok(vec![600_000])),
            (other, vec![7], Err(Code::PermissionDenied)),
            (other, vec![8, 7], Err(Code::PermissionDenied)),
        ] {
            let request = v1::LeaseKeepAliveRequest { keyspace: "default".to_owned(), ids };
            let unary = leases.renew(with_token(token, request.clone())).await;
            let unary = unary.map(|response| ttls(response.into_inner()));
            let streamed = match leases.keep_alive(with_token(token, stream::iter([request]))).await
            {
                Ok(responses) => responses.into_inner().message().await.map(|it| ttls(it.unwrap())),
                Err(status) => Err(status),
            };
            for result in [unary, streamed] {
                assert_eq!(result.map_err(|status| status.code()), expected);
            }
        }
    });
}

async fn check_native_api(guarded: &AuthCluster, [owner, colleague, other]: &[String; 3]) {
    let channel = guarded.channel().await;
    let (mut kv, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel));
    for (id, token) in [(7, owner), (8, &guarded.root)] {
        let grant = lease_grant("default", id, 600_000);
        leases.grant(with_token(token, grant)).await.unwrap();
    }
    assert_eq!(guarded.put(other, "b/1", 7).await, Code::PermissionDenied);
    let put = op_put_leased("b/1", "", 7);
    let batch = batch("default", vec![put.clone()]);
    let txn = v1::TxnRequest {
        keyspace: "default".to_owned(),
        otherwise: vec![put],
        ..Default::default()
    };
    let set = v1::CompareAndSetRequest {
        keyspace: "default".to_owned(),
        key: "b/1".into(),
        lease: 7,
        ..Default::default()
    };
    let refusals = [
        kv.batch(with_token(other, batch)).await.unwrap_err().code(),
        kv.txn(with_token(other, txn)).await.unwrap_err().code(),
        kv.compare_and_set(with_token(other, set)).await.unwrap_err().code(),
    ];
    assert_eq!(refusals, [Code::PermissionDenied; 3]);
    for (token, key, lease, expected) in [
        (owner, "a/1", 7, Code::Ok),
        (colleague, "a/2", 7, Code::Ok),
        (&guarded.root, "c", 7, Code::Ok),
        (owner, "a/3", 7, Code::Ok),
        (other, "b/1", 9, Code::NotFound),
        // An administrator's lease belongs with the keys that are attached first.
        (owner, "a/4", 8, Code::Ok),
        (other, "b/1", 8, Code::PermissionDenied),
    ] {
        assert_eq!(guarded.put(token, key, lease).await, expected, "{key}, lease {lease}");
    }
    let revoke = |token: &str| with_token(token, lease_revoke("default", 7));
    let refused = leases.revoke(revoke(colleague)).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    leases.revoke(revoke(owner)).await.unwrap();
}

async fn check_etcd_api(guarded: &AuthCluster, [owner, colleague, other]: &[String; 3]) {
    // In base64: `a/1`, `b/1` and `c`.
    let put = |key: &str| json!({"key": key, "lease": 7});
    let (a, b, c) = ("YS8x", "Yi8x", "Yw==");
    let nested = json!({"success": [{"request_txn": {"success": [{"request_put": put(b)}]}}]});
    let calls: [(&String, &str, Value, u16); 13] = [
        (owner, "lease/grant", json!({"ID": 7, "TTL": 600}), 200),
        (other, "kv/put", put(b), 403),
        (other, "kv/txn", nested, 403),
        (other, "lock/lock", json!({"name": b, "lease": 7}), 403),
        (other, "election/campaign", json!({"name": b, "lease": 7}), 403),
        (owner, "kv/put", put(a), 200),
        (colleague, "kv/put", put(a), 200),
        // After this read, the node's replica has the lease's keys.
        (colleague, "kv/range", json!({"key": a}), 200),
        (other, "lease/keepalive", json!({"ID": 7}), 403),
        (colleague, "lease/keepalive", json!({"ID": 7}), 200),
        (&guarded.root, "kv/put", put(c), 200),
        (colleague, "lease/revoke", json!({"ID": 7}), 403),
        (owner, "lease/revoke", json!({"ID": 7}), 200),
    ];
    for (token, path, body, status) in calls {
        let (target, token) =
            (format!("POST /v3/{path}"), format!("authorization: Bearer {token}"));
        let response = fetch(guarded.etcd, &target, &["host: x", &token], &body.to_string()).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{path} {body}: {response}");
    }
}
