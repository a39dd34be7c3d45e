//! A user who exceeds a rate limit is rejected on both ports, and other users are not. The limits are so
//! low that a user does not recover during a test.

use std::time::Duration;

use quorate_proto::etcd::etcdserverpb as etcd;
use quorate_proto::v1::access_client::AccessClient;
use quorate_proto::v1::change_access_request::{Change, SetLimits};
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::watch_client::WatchClient;
use quorate_proto::v1::{self, UserLimits};
use tonic::Code;

use crate::cluster::access::{AuthCluster, with_token};
use crate::requests::{batch, get, op_get};

async fn limit(guarded: &AuthCluster, user: &str, requests: u64, bytes: u64) {
    let limits = Some(UserLimits {
        requests_per_second: Some(requests),
        bytes_per_second: Some(bytes),
        ..Default::default()
    });
    guarded.change(Change::SetLimits(SetLimits { user: user.to_owned(), limits })).await;
}

#[test]
fn rate_limits_affect_only_their_user() {
    AuthCluster::run(77, async |guarded| {
        let mut kv = KvClient::new(guarded.channel().await);
        let etcd_client =
            etcd::kv_client::KvClient::connect(format!("http://{}", guarded.etcd)).await;
        let mut etcd_client = etcd_client.unwrap();
        let large = "v".repeat(100_000);
        guarded.world.put(0, "default", "large", &large).await;
        let put =
            etcd::PutRequest { key: "large".into(), value: large.into(), ..Default::default() };
        let range = etcd::RangeRequest { key: "large".into(), ..Default::default() };
        for case in ["batch", "get", "etcd-put", "etcd-range"] {
            let token = &guarded.user(case, &["root"]).await;
            let (requests, bytes) = if case == "batch" { (2, 0) } else { (0, 100) };
            limit(&guarded, case, requests, bytes).await;
            match case {
                "batch" => {
                    let batch = batch("default", vec![op_get("k"); 1000]);
                    kv.batch(with_token(token, batch)).await.unwrap();
                }
                "get" => drop(kv.get(with_token(token, get("default", "large"))).await.unwrap()),
                "etcd-put" => drop(etcd_client.put(with_token(token, put.clone())).await.unwrap()),
                _ => drop(etcd_client.range(with_token(token, range.clone())).await.unwrap()),
            }
            let refused = kv.get(with_token(token, get("default", "k"))).await.unwrap_err();
            assert_eq!(refused.code(), Code::ResourceExhausted, "{case}");
            assert!(refused.message().contains("quorate user limit"), "{refused}");
            let refused = etcd_client.range(with_token(token, range.clone())).await.unwrap_err();
            assert_eq!(refused.message(), "etcdserver: too many requests");
            assert_eq!(guarded.put(&guarded.limited_user, "own/k", 0).await, Code::Ok);
            limit(&guarded, case, 0, 0).await;
            assert_eq!(guarded.put(token, "k", 0).await, Code::Ok);
        }
    });
}

#[test]
fn a_watch_pauses_at_the_byte_limit_of_its_user() {
    AuthCluster::run(78, async |guarded| {
        limit(&guarded, "bob", 0, 1000).await;
        let watch = v1::WatchRequest {
            keyspace: "default".to_owned(),
            prefix: "own/".into(),
            ..Default::default()
        };
        let mut client = WatchClient::new(guarded.channel().await);
        let mut events =
            client.watch(with_token(&guarded.limited_user, watch)).await.unwrap().into_inner();
        events.message().await.unwrap().unwrap();
        guarded.world.put(0, "default", "own/k", &"v".repeat(500_000)).await;
        while events.message().await.unwrap().unwrap().events.is_empty() {}
        guarded.world.put(0, "default", "own/k", "next").await;
        let next = tokio::time::timeout(Duration::from_millis(500), events.message());
        assert!(next.await.is_err());
    });
}

#[test]
fn unauthenticated_requests_have_a_small_size_limit() {
    AuthCluster::run(79, async |guarded| {
        let login = v1::LoginRequest { user: "u".repeat(20_000), password: "p".to_owned() };
        let refused = AccessClient::new(guarded.channel().await).login(login).await.unwrap_err();
        assert!(refused.message().contains("at most 16384 bytes"), "{refused}");
    });
}
