//! Overlapping levels behave like one copy, `linearizable` receipts are true, and retries undo nothing.

mod ladders;
mod moves;
mod pairs;
mod parts;
mod retries;
mod sessions;

use std::time::Duration;

use quorate_cluster::version::CLUSTER_VERSION;
use quorate_gateway::GatewayError;
use quorate_proto::changes;
use quorate_proto::v1::{
    self, pipeline_request::Request, pipeline_response::Response, typed_value::Value,
};
use quorate_types::NodeId;
use quorate_types::causal::Update;
use tokio::time::sleep;

use crate::cluster::world::{TestCluster, eventually, get, level};

const LINEARIZABLE: &str = "linearizable";
const LADDER: &str = "linearizable@400 > eventual:one";
/// Long enough to detect a partition, or to converge after one.
const SETTLE: Duration = Duration::from_secs(6);

/// A keyspace of one range, and the roles of the four nodes.
struct Keyspace<'a> {
    world: &'a TestCluster,
    name: String,
    leader: usize,
    followers: [usize; 2],
    stand_in: usize,
}

/// The result of a write.
#[derive(Debug)]
struct Written {
    receipt: v1::Receipt,
    typed: Option<Value>,
}

impl Written {
    fn is_linearizable(&self) -> bool {
        self.receipt.level.unwrap().level() == v1::Level::Linearizable
    }
}

fn node_id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

fn put(value: &str) -> Update {
    Update::Put(value.to_owned().into())
}

/// The elements of a set, or the sum of a counter.
fn typed_texts(value: Value) -> Vec<String> {
    match value {
        Value::Counter(sum) => vec![sum.to_string()],
        Value::Set(set) => set.elements.iter().map(|it| text(it)).collect(),
        Value::Map(map) => panic!("{map:?}"),
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

impl<'a> Keyspace<'a> {
    async fn create(world: &'a TestCluster, mode: &str, conflict: &str) -> Keyspace<'a> {
        let is_raised = || {
            world
                .nodes
                .iter()
                .all(|node| node.catalog().cluster_version() == CLUSTER_VERSION)
        };
        eventually("the version is raised", is_raised).await;
        let name = format!("{mode}-{conflict}").replace('_', "-");
        let options = v1::KeyspaceOptions {
            mode: mode.to_owned(),
            conflict: conflict.to_owned(),
            ..Default::default()
        };
        world.create(&name, options).await;
        sleep(SETTLE).await;
        let leader = world.leader(&name, "k").await;
        let mut followers = world.replicas(&name, "k").0;
        let stand_in = (0..4).find(|node| !followers.contains(node)).unwrap();
        followers.retain(|node| *node != leader);
        Keyspace {
            world,
            name,
            leader,
            followers: followers.try_into().unwrap(),
            stand_in,
        }
    }

    /// Delays the messages that a node receives.
    fn delay_to(&self, node: usize, millis: u64) {
        for from in 0..4 {
            self.world.network.set_link_latency(
                node_id(from),
                node_id(node),
                Duration::from_millis(millis),
            );
        }
    }

    fn new_id(&self) -> v1::RequestId {
        let node = &self.world.nodes[0];
        v1::RequestId {
            client: node.random() | 1,
            sequence: 1,
            first_tried: node.now().0,
            retry_age_us: Some(0),
        }
    }

    async fn send(
        &self,
        node: usize,
        key: &str,
        update: Update,
        at: &str,
        id: v1::RequestId,
    ) -> Result<Written, GatewayError> {
        let (keyspace, key) = (self.name.clone(), key.to_owned().into());
        let (consistency, request_id) = (level(at), Some(id));
        let request = match update {
            Update::Put(value) => Request::Put(v1::PutRequest {
                keyspace,
                key,
                value,
                consistency,
                request_id,
                ..Default::default()
            }),
            Update::Delete => Request::Delete(v1::DeleteRequest {
                keyspace,
                key,
                consistency,
                request_id,
                ..Default::default()
            }),
            update => Request::Update(v1::UpdateRequest {
                keyspace,
                key,
                change: Some(changes::to_wire(update)),
                consistency,
                request_id,
                ..Default::default()
            }),
        };
        let (receipt, typed) = match self
            .world
            .request_with_timeout(node, Duration::from_secs(3), request)
            .await?
        {
            Response::Put(put) => (put.receipt, None),
            Response::Delete(delete) => (delete.receipt, None),
            Response::Update(update) => (update.receipt, update.typed.and_then(|it| it.value)),
            other => panic!("{other:?}"),
        };
        Ok(Written {
            receipt: receipt.unwrap(),
            typed,
        })
    }

    async fn write(&self, node: usize, key: &str, update: Update, at: &str) -> Written {
        self.send(node, key, update, at, self.new_id())
            .await
            .unwrap()
    }

    fn get_request(&self, key: &str, at: &str) -> v1::GetRequest {
        v1::GetRequest {
            consistency: level(at),
            ..get(&self.name, key)
        }
    }

    /// The values of a key, in the order of the response.
    async fn read(&self, node: usize, key: &str, at: &str) -> Vec<String> {
        let got = self.world.get(node, self.get_request(key, at)).await;
        match got.typed.and_then(|typed| typed.value) {
            Some(value) => typed_texts(value),
            None => got
                .entry
                .iter()
                .chain(&got.siblings)
                .map(|it| text(&it.value))
                .collect(),
        }
    }

    /// The values of a key once all replicas have converged.
    async fn settled(&self, key: &str) -> Vec<String> {
        self.world.network.heal();
        sleep(SETTLE).await;
        self.read(self.leader, key, "eventual:all").await
    }
}
