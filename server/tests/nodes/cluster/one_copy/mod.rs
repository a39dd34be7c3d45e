//! Overlapping levels behave like one copy, `linearizable` receipts are true, and retries undo nothing.

mod costs;
mod effects;
mod ladders;
mod log_first;
mod moves;
mod pairs;
mod parts;
mod removals;
mod replica_counts;
mod retries;
mod sessions;

use std::time::Duration;

use quorate_gateway::GatewayError;
use quorate_proto::v1::{self, pipeline_response::Response, typed_value::Value};
use quorate_simulate::node_id;
use quorate_types::causal::Update;
use quorate_types::planted::{Bug, Bugs, plant_in_thread};
use tokio::time::sleep;

use crate::cluster::world::{TestCluster, eventually, with_cluster};
use crate::requests;
use crate::requests::{Call, LINEARIZABLE, Leveled, Retryable, get, text, with_policy};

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

/// Checks that a scenario returns `expected`, and something else with `bug`.
fn check(bug: Bug, expected: &[&str], scenario: impl AsyncFn(&Keyspace<'_>) -> Vec<String>) {
    for bugs in [Bugs::default(), bug.into()] {
        plant_in_thread(bugs);
        with_cluster(51, async |world| {
            let found = scenario(&Keyspace::create(&world, "mixed", "siblings").await).await;
            assert_eq!(found == expected, !bugs.has(bug), "{found:?}");
        });
    }
    plant_in_thread(Bugs::default());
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

impl<'a> Keyspace<'a> {
    async fn create(world: &'a TestCluster, mode: &str, conflict: &str) -> Keyspace<'a> {
        let name = format!("{mode}-{conflict}").replace('_', "-");
        world.create(&name, with_policy(mode, conflict)).await;
        sleep(SETTLE).await;
        let (leader, followers) = world.followers(&name, "k").await;
        let stand_in = world.stand_in(&name, "k");
        Keyspace { world, name, leader, followers, stand_in }
    }

    /// Delays the messages from one node to another.
    fn delay(&self, from: usize, to: usize, millis: u64) {
        let (network, latency) = (&self.world.network, Duration::from_millis(millis));
        network.set_link_latency(node_id(from), node_id(to), latency);
    }

    /// Delays the messages that a node receives.
    fn delay_to(&self, node: usize, millis: u64) {
        (0..4).for_each(|from| self.delay(from, node, millis));
    }

    fn new_id(&self) -> v1::RequestId {
        let node = &self.world.nodes[0];
        v1::RequestId {
            client: node.random() | 1,
            sequence: 1,
            first_tried: node.now().0,
            retry_age_us: Some(0),
            clock: v1::ClientClock::Unspecified.into(),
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
        let name = &self.name;
        let request = match update {
            Update::Put(value) => {
                let request = requests::put(name, key, "").at(at).with_id(id);
                v1::PutRequest { value, ..request }.untyped()
            }
            Update::Delete => requests::delete(name, key).at(at).with_id(id).untyped(),
            update => {
                let request = requests::update(name, key, update);
                request.at(at).with_id(id).untyped()
            }
        };
        let within = Duration::from_secs(3);
        let served = self.world.request_with_timeout(node, within, request);
        let (receipt, typed) = match served.await? {
            Response::Put(put) => (put.receipt, None),
            Response::Delete(delete) => (delete.receipt, None),
            Response::Update(update) => (update.receipt, update.typed.and_then(|it| it.value)),
            other => panic!("{other:?}"),
        };
        Ok(Written { receipt: receipt.unwrap(), typed })
    }

    async fn write(&self, node: usize, key: &str, update: Update, at: &str) -> Written {
        self.send(node, key, update, at, self.new_id()).await.unwrap()
    }

    fn get_request(&self, key: &str, at: &str) -> v1::GetRequest {
        get(&self.name, key).at(at)
    }

    /// The values of a key, in the order of the response.
    async fn read(&self, node: usize, key: &str, at: &str) -> Vec<String> {
        let got = self.world.call(node, self.get_request(key, at)).await;
        match got.typed.and_then(|typed| typed.value) {
            Some(value) => typed_texts(value),
            None => got.entry.iter().chain(&got.siblings).map(|it| text(&it.value)).collect(),
        }
    }

    /// The values of a key once all replicas have converged.
    async fn settled(&self, key: &str) -> Vec<String> {
        self.world.network.heal();
        sleep(SETTLE).await;
        self.read(self.leader, key, "eventual:all").await
    }
}
