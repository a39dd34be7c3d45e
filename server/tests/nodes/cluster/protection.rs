//! Schemas and secret marks while a node is cut off.

use quorate_gateway::GatewayError;
use quorate_gateway::request::secret_cipher::SecretKeys;
use quorate_proto::v1;
use quorate_raft::machine::live_values;
use quorate_server::admin::Administer;
use quorate_server::secret_sweep;
use quorate_types::sealed::key_id;
use quorate_types::{Effect, MISSING_NODES_METADATA};

use crate::cluster::world::{TestCluster, deadline, eventually, with_cluster};
use crate::requests::{Leveled, alter_keyspace, mixed, put};

const MARK: &str = ".quorate/secret/s/";

async fn set_schema(
    world: &TestCluster,
    node: usize,
    (prefix, schema): (&str, &str),
    no_wait: bool,
) -> Result<(), GatewayError> {
    let schemas = vec![v1::PrefixSchema { prefix: prefix.to_owned(), schema: schema.to_owned() }];
    let options = v1::KeyspaceOptions { schemas, ..v1::KeyspaceOptions::default() };
    let request = v1::AlterKeyspaceRequest { no_wait, ..alter_keyspace("ks", options) };
    world.gateways[node].admin().boxed().alter_keyspace(request, deadline()).await.map(drop)
}

/// Whether a replica has committed values of a key, and all of them are encrypted.
fn is_encrypted(world: &TestCluster, node: usize, key: &str) -> bool {
    let catalog = world.nodes[node].catalog();
    let (range, key) = catalog.keyspace("ks").unwrap().route(key.as_bytes());
    let version = world.nodes[node].group(range.id).unwrap().table().get(&key).unwrap();
    let values = live_values(&key, version).unwrap();
    !values.is_empty() && values.iter().all(|(_, value)| key_id(&value.payload).is_some())
}

#[test]
fn a_cut_off_node_is_named_and_its_plain_values_are_encrypted_later() {
    with_cluster(1, async |world| {
        for gateway in &world.gateways {
            let keys = SecretKeys::parse(b"0123456789abcdefghijklmnopqrstuvwxyz").unwrap();
            gateway.keyring().set_keys(keys);
            tokio::spawn(secret_sweep::run(gateway.downgrade()));
        }
        world.create("ks", mixed("siblings")).await;
        world.await_filled("ks").await;
        for key in ["s/early", "t/public"] {
            world.put(0, "ks", key, "old").await;
        }
        let (leader, [cut_off, _]) = world.followers("ks", "s/").await;
        world.isolate(cut_off);
        eventually("the meta range has a leader", || {
            world.leader_among(quorate_types::RangeId::META, &world.others(&[cut_off])).is_some()
        })
        .await;

        // A repeated mark changes nothing, and must still not succeed.
        for change in [("app/", "{}"), (MARK, "{}"), (MARK, "{}")] {
            let error = set_schema(&world, leader, change, false).await.unwrap_err();
            assert_eq!(error.effect(), Effect::Applied, "{error}");
            let missing = world.nodes[cut_off].node_id().to_string();
            assert_eq!(v1::Error::from(error).metadata[MISSING_NODES_METADATA], missing);
        }
        set_schema(&world, leader, ("other/", "{}"), true).await.unwrap();
        set_schema(&world, leader, ("app/", ""), false).await.unwrap();
        eventually("the earlier value is encrypted", || is_encrypted(&world, leader, "s/early"))
            .await;

        for value in ["first", "tulip"] {
            world.call(cut_off, put("ks", "s/late", value).at("eventual:one")).await;
        }
        world.network.heal();
        eventually("the late value is encrypted", || is_encrypted(&world, cut_off, "s/late")).await;
        assert_eq!(world.value(leader, "ks", "s/late").await.unwrap(), "tulip");
        assert!(!is_encrypted(&world, leader, "t/public"));
        set_schema(&world, leader, (MARK, "{}"), false).await.unwrap();
    });
}
