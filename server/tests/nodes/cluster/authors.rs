//! Each version of a key records its author, on every write path.

use quorate_proto::etcd::etcdserverpb as etcd;
use quorate_proto::v1::change_access_request::Change;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::{self, operation};

use crate::cluster::access::{AuthCluster, with_token};
use crate::cluster::world::{get, hashed, level};

/// Author and value of each version, the oldest first.
async fn history(guarded: &AuthCluster, keyspace: &str, key: &str) -> Vec<String> {
    let request = v1::HistoryRequest {
        keyspace: keyspace.to_owned(),
        key: key.to_owned().into(),
        ..Default::default()
    };
    let mut kv = KvClient::new(guarded.channel().await);
    let history = kv
        .history(with_token(&guarded.root, request))
        .await
        .unwrap();
    let format_entry = |entry: v1::history_response::Entry| {
        format!(
            "{}={}",
            entry.author,
            entry.version.unwrap().value.escape_ascii()
        )
    };
    history
        .into_inner()
        .entries
        .into_iter()
        .rev()
        .map(format_entry)
        .collect()
}

#[test]
fn versions_record_their_author_on_every_write_path() {
    AuthCluster::run(76, async |guarded| {
        // Ranges have local and remote leaders, and some have no local replica.
        guarded.world.create("spread", hashed(8)).await;
        let keys: Vec<String> = (0..8).map(|number| format!("k{number}")).collect();
        let (ann, cem) = (&guarded.root, &guarded.user("cem", &["root"]).await);
        let mut kv = KvClient::new(guarded.channel().await);
        let put = |key: &String| v1::Operation {
            operation: Some(operation::Operation::Put(operation::Put {
                key: key.clone().into(),
                value: "txn".into(),
                ..Default::default()
            })),
        };
        let txn = v1::TxnRequest {
            keyspace: "spread".to_owned(),
            then: keys.iter().map(put).collect(),
            ..Default::default()
        };
        kv.txn(with_token(cem, txn)).await.unwrap();
        for key in &keys {
            let delete = v1::DeleteRequest {
                keyspace: "spread".to_owned(),
                key: key.clone().into(),
                ..Default::default()
            };
            kv.delete(with_token(ann, delete)).await.unwrap();
            for (user, value, at) in [
                (cem, "eventual", "eventual:one"),
                (ann, "ladder", "linearizable@3000 > eventual:one"),
                (cem, "put", "linearizable"),
            ] {
                let mut consistency = level(at).unwrap();
                for rung in consistency.rungs.iter_mut().filter(|rung| rung.copies != 0) {
                    (rung.copies, rung.strict) = (v1::Copies::Quorum.into(), true);
                }
                let put = v1::PutRequest {
                    keyspace: "spread".to_owned(),
                    key: key.clone().into(),
                    value: value.into(),
                    consistency: Some(consistency),
                    ..Default::default()
                };
                kv.put(with_token(user, put)).await.unwrap();
                // The fence commits this write before the next one starts.
                let fence = Some(v1::Consistency {
                    fence: true,
                    ..Default::default()
                });
                kv.get(with_token(
                    user,
                    v1::GetRequest {
                        consistency: fence,
                        ..get("spread", key)
                    },
                ))
                .await
                .unwrap();
            }
        }
        let etcd_client =
            etcd::kv_client::KvClient::connect(format!("http://{}", guarded.etcd)).await;
        let put = etcd::PutRequest {
            key: "k".into(),
            value: "v".into(),
            ..Default::default()
        };
        etcd_client
            .unwrap()
            .put(with_token(cem, put))
            .await
            .unwrap();

        guarded.change(Change::RemoveUser("cem".to_owned())).await;
        guarded.user("dora", &[]).await;
        for key in &keys {
            let expected = ["cem=txn", "ann=", "cem=eventual", "ann=ladder", "cem=put"];
            assert_eq!(history(&guarded, "spread", key).await, expected, "{key}");
        }
        assert_eq!(history(&guarded, "etcd", "k").await, ["cem=v"]);
    });
}
