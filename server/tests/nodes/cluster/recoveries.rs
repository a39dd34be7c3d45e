//! A recovery from a replica that has missed a transaction ends or names all that the loss has made untrue.

use std::time::Duration;

use quorate_proto::v1;
use quorate_proto::v1::index::State;
use quorate_server::admin::Administer;
use quorate_types::Reason;
use tokio::time::sleep;

use crate::cluster::indexes::{build, by_town, in_town};
use crate::cluster::world::{TestCluster, deadline, eventually, run_simulated};
use crate::requests::{get, op_delete, op_put, scan, strong, txn};

const KEYSPACE: &str = "users";
const NODES: usize = 5;
/// The time for a write to reach all replicas, and for nodes to notice a partition.
const SETTLE_TIME: Duration = Duration::from_secs(5);

#[test]
fn recovery_names_divided_transactions_checks_indexes_and_refuses_past_reads() {
    run_simulated(async {
        let world = TestCluster::with_nodes(7, Default::default(), NODES).await;
        world.create(KEYSPACE, strong("hash(8)")).await;
        build(&world, KEYSPACE, v1::Index { unique: true, ..by_town() }).await;
        let replicas = world.replicas(KEYSPACE, "ada").0;
        let (survivor, lost) = (replicas[0], &replicas[1..]);
        let keeps_majority = |key: &String| {
            let replicas = world.replicas(KEYSPACE, key).0;
            !lost.iter().all(|node| replicas.contains(node))
        };
        let other = (0..100).map(|number| format!("zoe{number}")).find(keeps_majority).unwrap();
        let intact = world.put(survivor, KEYSPACE, "ada", &in_town("x")).await.revision;
        sleep(SETTLE_TIME).await;

        world.isolate(survivor);
        sleep(SETTLE_TIME).await;
        let moving = txn(KEYSPACE, vec![op_delete("ada"), op_put(&other, &in_town("x"))]);
        let moved = world.call(lost[0], moving).await.revision;
        sleep(SETTLE_TIME).await;
        world.network.heal();
        world.partition(lost, &world.others(lost));
        sleep(SETTLE_TIME * 2).await;

        let recover = async |confirm| {
            let request = v1::RecoverRangesRequest { ranges: Vec::new(), confirm };
            let admin = world.gateways[survivor].admin().boxed();
            admin.recover_ranges(&request, deadline()).await.unwrap().ranges
        };
        let ranges = recover(false).await;
        let range = ranges.iter().find(|it| it.range == world.range_of(KEYSPACE, "ada").0).unwrap();
        let keys = vec!["ada".into(), other.into()];
        assert_eq!(
            range.partial_transactions,
            [v1::CrossRangeTransaction { revision: moved, keys }]
        );
        assert_eq!(range.transactions_unknown_through, 0);
        assert_eq!(range.unique_indexes, ["by-town"]);
        recover(true).await;

        eventually("the index has found the duplicate", || {
            let catalog = world.nodes[survivor].catalog();
            catalog.keyspace(KEYSPACE).unwrap().indexes[0].descriptor.state() == State::Failed
        })
        .await;
        let get_at = |at_revision| v1::GetRequest { at_revision, ..get(KEYSPACE, "ada") };
        assert!(world.call(survivor, get_at(intact)).await.found);
        let error = world.request(survivor, get_at(moved)).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::RevisionCollected), "{error}");
        let scan_at = v1::ScanRequest { at_revision: moved, ..scan(KEYSPACE, "") };
        let error = world.request(survivor, scan_at).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::RevisionCollected), "{error}");
    });
}
