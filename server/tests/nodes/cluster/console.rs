//! The console shows a user with limited permissions no more data than gRPC does, and its changes are safe.

use quorate_client::{Client, ClientOptions};
use quorate_cluster::environment::{Clock, SystemClock};
use quorate_proto::v1;
use quorate_proto::v1::change_access_request::Change;
use serde_json::{Value, json};
use tonic::Code;

use crate::cluster::access::{AuthCluster, role_grant};
use crate::cluster::cross_site;
use crate::cluster::world::deadline;
use crate::requests::{Leveled, get, lease_grant, put};
use crate::tasks::retry;

/// Returns the HTTP status and the JSON body of a console endpoint.
async fn fetch(guarded: &AuthCluster, page: &str, token: &str) -> (u16, Value) {
    let verb = if page.starts_with("do/") { "POST" } else { "GET" };
    let token = format!("authorization: Bearer {token}");
    let headers = ["quorate-console: 1", "host: x", &token];
    let target = format!("{verb} /console/data/{page}");
    let response = cross_site::fetch(guarded.http, &target, &headers, "").await;
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, serde_json::from_str(body).unwrap_or_default())
}

#[test]
fn a_user_sees_only_granted_keys_and_their_counts() {
    AuthCluster::run(76, async |guarded| {
        assert_eq!(guarded.put(&guarded.root, "own/k", 0).await, Code::Ok);
        assert_eq!(guarded.put(&guarded.root, "other", 0).await, Code::Ok);
        let limited_user = &*guarded.limited_user;
        for (page, expected) in [
            ("keys?keyspace=default&prefix=own%2F", 200),
            ("keys?keyspace=default&prefix=o", 403),
            ("keys?keyspace=default", 403),
            ("key?keyspace=default&key=own%2Fk", 200),
            ("key?keyspace=default&key=other", 403),
        ] {
            assert_eq!(fetch(&guarded, page, limited_user).await.0, expected, "{page}");
        }
        let (_, found) = fetch(&guarded, "key?keyspace=default&key=own%2Fk", limited_user).await;
        assert_eq!(found["got"]["values"][0]["value"]["text"], "v", "{found}");
        let (_, ranges) = fetch(&guarded, "ranges", limited_user).await;
        assert_eq!(ranges["ranges"], Value::Array(Vec::new()));
        let (_, all) = fetch(&guarded, "ranges", &guarded.root).await;
        assert!(all["ranges"].as_array().unwrap().len() > 2, "{all}");
        let (_, keyspaces) = fetch(&guarded, "keyspaces", limited_user).await;
        assert_eq!(keyspaces["keyspaces"].as_array().unwrap().len(), 1);
        let (_, cluster) = fetch(&guarded, "cluster", limited_user).await;
        assert_eq!(cluster["served"]["ranges"], 1, "{cluster}");
    });
}

#[test]
fn a_rollback_needs_write_permission_and_a_current_preview() {
    AuthCluster::run(77, async |mut guarded| {
        guarded.change(Change::Enable(false)).await;
        // The client library puts the real time in its request IDs.
        let ahead = SystemClock.now().0 - guarded.world.clocks[0].now().0;
        for clock in &guarded.world.clocks {
            clock.set_offset(i64::try_from(ahead).unwrap());
        }
        // The earlier tokens have now expired.
        guarded.root = guarded.user("ada", &["root"]).await;
        guarded.limited_user = guarded.user("ben", &["own"]).await;
        guarded.change(Change::Enable(true)).await;
        let options =
            ClientOptions { endpoints: vec![guarded.grpc.to_string()], ..ClientOptions::default() };
        let client = Client::connect(options).unwrap().with_access_token(&guarded.root).unwrap();
        for (prefix, value) in [("own", "1"), ("own", "2"), ("own-not/a b", "1"), ("", "1")] {
            let config = client.config(prefix).unwrap();
            let plan = config.plan([("k".into(), value.into())].into(), false).await.unwrap();
            config.apply(&plan, "ann", "").await.unwrap();
        }
        let last = client.config("own").unwrap().steps(1).await.unwrap().remove(0);
        assert_eq!((&*last.author, last.stated_author.as_deref()), ("ada", Some("ann")));
        let (_, listed) = fetch(&guarded, "prefixes", &guarded.root).await;
        assert_eq!(listed["prefixes"], json!(["", "own-not/a b/", "own/"]));
        let limited_user = &*guarded.limited_user;
        assert_eq!(fetch(&guarded, "prefixes", limited_user).await.1["prefixes"], json!(["own/"]));
        let (_, last) = fetch(&guarded, "steps?prefix=own", limited_user).await;
        assert_eq!(last["changes"]["list"][0]["lines"], json!([["gone", "1"], ["new", "2"]]));
        let rollback_path = async |token: &str| {
            let (_, shown) = fetch(&guarded, "steps?prefix=own&step=1&back=1", token).await;
            format!(
                "do/roll-back?prefix=own&step=1&seen={}",
                shown["back"]["seen"].as_str().unwrap()
            )
        };

        let reads = role_grant("reads", "default", "", &[v1::Permission::Read]);
        guarded.role(reads).await;
        let reader = guarded.user("reader", &["reads"]).await;
        for (token, may_write) in [(&*reader, false), (limited_user, true)] {
            assert_eq!(fetch(&guarded, "status?prefix=own", token).await.1["may_write"], may_write);
        }
        let seen = rollback_path(&reader).await;
        assert_eq!(fetch(&guarded, &seen, &reader).await.0, 403);

        client.put("own/k", "3").await.unwrap();
        assert_eq!(fetch(&guarded, &seen, limited_user).await.0, 409);
        assert_eq!(fetch(&guarded, &rollback_path(limited_user).await, limited_user).await.0, 200);
        assert_eq!(client.get("own/k").await.unwrap().entry.unwrap().value, "1");
        assert_eq!(client.config("own").unwrap().steps(1).await.unwrap()[0].author, "ben");
        assert_eq!(fetch(&guarded, "do/switch?key=own%2Fk&seen=1", limited_user).await.0, 409);
        assert_eq!(fetch(&guarded, "do/resolve?key=own%2Fk", limited_user).await.0, 409);
    });
}

#[test]
fn a_picked_value_keeps_its_expiry_and_its_lease() {
    AuthCluster::run(78, async |guarded| {
        let world = &guarded.world;
        world.call(0, lease_grant("default", 9, 600_000)).await;
        world
            .call(0, v1::PutRequest { lease: 9, ttl_ms: 600_000, ..put("default", "k", "a") })
            .await;
        let stray =
            v1::PutRequest { context: Some(Default::default()), ..put("default", "k", "b") };
        world.call(0, stray.at("eventual:all")).await;
        let read = v1::GetRequest { with_lease: true, ..get("default", "k") };
        let read = read.at("linearizable,fenced");
        let before = world.call(0, read.clone()).await;
        let (stray, leased) = (before.entry.unwrap(), &before.siblings[0]);
        let path = format!("do/resolve?key=k&seen={0},{1}&pick={1}", stray.dot, leased.dot);
        assert_eq!(fetch(&guarded, &path, &guarded.root).await.0, 200);
        let after = world.call(0, read).await;
        assert_eq!((after.siblings.len(), after.lease), (0, 9));
        assert_eq!(after.entry.unwrap().expires_at, leased.expires_at);
    });
}

#[test]
fn resolving_without_a_level_needs_a_majority() {
    AuthCluster::run(79, async |guarded| {
        let world = &guarded.world;
        for value in ["a", "b"] {
            let sibling =
                v1::PutRequest { context: Some(Default::default()), ..put("default", "k", value) };
            world.call(0, sibling.at("eventual:all")).await;
        }
        let read = get("default", "k").at("eventual:all");
        let before = world.call(0, read.clone()).await;
        let (first, second) = (before.entry.unwrap().dot, &before.siblings[0].dot);
        let path = format!("do/resolve?key=k&seen={first},{second}&pick={first}");
        // Node 1 keeps one replica, which is enough for an eventual write.
        let replicas = world.nodes[0].catalog().replicas(world.range_of("default", "k")).to_vec();
        let mut others = Vec::from_iter(replicas.iter().map(|it| it.0 as usize - 1));
        others.retain(|it| *it != 0);
        others.iter().take(2).for_each(|it| world.isolate(*it));
        assert_ne!(fetch(&guarded, &path, &guarded.root).await.0, 200);
        world.network.heal();
        let after = retry(deadline(), 100, async || world.request(0, read.clone()).await).await;
        assert_eq!(after.unwrap().siblings.len(), 1);
    });
}
