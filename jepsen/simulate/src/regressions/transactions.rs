//! Scripts of transactions over several ranges.

use super::*;

/// A range that is about to end refuses reservations. The transaction proposed its own again and again, and meanwhile
/// kept other writes of its keys waiting (`raft/src/group/reservations.rs`).
#[test]
fn transaction_waits_for_a_merge_without_blocking_its_keys() {
    script(plan(3, Workload::Registers), async |world| {
        world.request_split(world.any_process().unwrap(), world.keyspace(), encode_key(5)).await;
        let is_split =
            || world.range_count(world.keyspace()) == 2 && world.check_changes_complete().is_ok();
        world.until("the range is split", is_split).await;
        sleep(DETECTION_TIME).await;
        let ranges = [0, 9].map(|key| world.locate(key).0);
        let leaders = ranges.map(|range| world.leader(range).unwrap());
        // The merge waits for this follower, until it is aborted.
        let has_hold = |body: &Body| appends(body, |it| matches!(it, command::Operation::Hold(_)));
        world.network.lose_matching(node_id(world.others(&leaders)[0]), has_hold, TIMEOUT);

        let put = |key| {
            let (key, value) = (encode_key(key), encode_key(1));
            let put = v1::operation::Put { key, value, ..Default::default() };
            v1::Operation { operation: Some(v1::operation::Operation::Put(put)) }
        };
        let (keyspace, then) = (world.keyspace().to_owned(), vec![put(0), put(9)]);
        let txn = Request::Txn(v1::TxnRequest { keyspace, then, ..Default::default() });
        let transact = async {
            sleep(DETECTION_TIME / 4).await;
            world.serve(leaders[1], TIMEOUT, txn).await.unwrap();
            Instant::now()
        };
        let write = async {
            let index = || world.group(leaders[0], ranges[0]).unwrap().applied().index;
            let before = index();
            sleep(DETECTION_TIME / 2).await;
            let started = Instant::now();
            world.put(leaders[0], 0, 2).await;
            assert!(started.elapsed() < DETECTION_TIME / 20, "{:?}", started.elapsed());
            assert!(index() - before < 20, "{} entries", index() - before);
            Instant::now()
        };
        let (_, committed_at, written_at) = tokio::join!(world.begin_merge(0, 0), transact, write);
        assert!(written_at < committed_at, "the merge has not delayed the transaction");
    });
}
