//! Each version of a key records its author, on every write path.

use quorate_proto::etcd::etcdserverpb as etcd;
use quorate_proto::v1;
use quorate_proto::v1::change_access_request::Change;
use quorate_proto::v1::kv_client::KvClient;

use crate::cluster::access::{AuthCluster, with_token};
use crate::requests::{Leveled, delete, get, hashed, history, op_put, put, txn};

/// Author and value of each version, the oldest first.
async fn versions(guarded: &AuthCluster, keyspace: &str, key: &str) -> Vec<String> {
    let request = history(keyspace, key);
    let mut kv = KvClient::new(guarded.channel().await);
    let history = kv.history(with_token(&guarded.root, request)).await.unwrap();
    let format_entry = |entry: v1::history_response::Entry| {
        format!("{}={}", entry.author, entry.version.unwrap().value.escape_ascii())
    };
    history.into_inner().entries.into_iter().rev().map(format_entry).collect()
}

#[test]
fn versions_record_their_author_on_every_write_path() {
    AuthCluster::run(76, async |guarded| {
        // Ranges have local and remote leaders, and some have no local replica.
        guarded.world.create("spread", hashed(8)).await;
        let keys: Vec<String> = (0..8).map(|number| format!("k{number}")).collect();
        let (ann, cem) = (&guarded.root, &guarded.user("cem", &["root"]).await);
        let mut kv = KvClient::new(guarded.channel().await);
        let puts = keys.iter().map(|key| op_put(key, "txn")).collect();
        kv.txn(with_token(cem, txn("spread", puts))).await.unwrap();
        for key in &keys {
            let delete = delete("spread", key);
            kv.delete(with_token(ann, delete)).await.unwrap();
            for (user, value, at) in [
                (cem, "eventual", "eventual:quorum,strict"),
                (ann, "ladder", "linearizable@3000 > eventual:quorum,strict"),
                (cem, "put", "linearizable"),
            ] {
                let put = put("spread", key, value).at(at);
                kv.put(with_token(user, put)).await.unwrap();
                // The fence commits this write before the next one starts.
                let fenced = get("spread", key).fenced(true);
                kv.get(with_token(user, fenced)).await.unwrap();
            }
        }
        let etcd_client =
            etcd::kv_client::KvClient::connect(format!("http://{}", guarded.etcd)).await;
        let put = etcd::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        etcd_client.unwrap().put(with_token(cem, put)).await.unwrap();

        guarded.change(Change::RemoveUser("cem".to_owned())).await;
        guarded.user("dora", &[]).await;
        for key in &keys {
            let expected = ["cem=txn", "ann=", "cem=eventual", "ann=ladder", "cem=put"];
            assert_eq!(versions(&guarded, "spread", key).await, expected, "{key}");
        }
        assert_eq!(versions(&guarded, "etcd", "k").await, ["cem=v"]);
    });
}
