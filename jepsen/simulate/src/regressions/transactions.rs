//! Scripts of transactions over several ranges.

use super::*;

/// Splits the keyspace at key 5.
async fn split(world: &Cluster) {
    world.request_split(world.any_process().unwrap(), world.keyspace(), encode_key(5)).await;
    let is_split =
        || world.range_count(world.keyspace()) == 2 && world.check_changes_complete().is_ok();
    world.until("the range is split", is_split).await;
    sleep(DETECTION_TIME).await;
}

/// A transaction that writes keys 0 and 9.
fn put_in_both_ranges(world: &Cluster) -> Request {
    let put = |key| {
        let (key, value) = (encode_key(key), encode_key(1));
        let put = v1::operation::Put { key, value, ..Default::default() };
        v1::Operation { operation: Some(v1::operation::Operation::Put(put)) }
    };
    let (keyspace, then) = (world.keyspace().to_owned(), vec![put(0), put(9)]);
    Request::Txn(v1::TxnRequest { keyspace, then, ..Default::default() })
}

/// A range that is about to end refuses reservations. The transaction proposed its own again and again, and meanwhile
/// kept other writes of its keys waiting (`raft/src/group/reservations.rs`).
#[test]
fn transaction_waits_for_a_merge_without_blocking_its_keys() {
    script(plan(3, Workload::Registers), async |world| {
        split(&world).await;
        let ranges = [0, 9].map(|key| world.locate(key).0);
        let leaders = ranges.map(|range| world.leader(range).unwrap());
        // The merge waits for this follower, until it is aborted.
        let has_hold = |body: &Body| appends(body, |it| matches!(it, command::Operation::Hold(_)));
        world.network.lose_matching(node_id(world.others(&leaders)[0]), has_hold, TIMEOUT);

        let transact = async {
            sleep(DETECTION_TIME / 4).await;
            world.serve(leaders[1], TIMEOUT, put_in_both_ranges(&world)).await.unwrap();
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

/// A prepared transaction commits below the revisions of later writes to other keys. A receipt must account for that if
/// its read has one of the transaction's keys (`gateway/src/strong/read_point.rs`).
#[test]
fn stale_reads_report_no_revision_of_a_transaction_that_they_lack() {
    script(plan(3, Workload::Registers), async |world| {
        split(&world).await;
        let (keyspace, consistency) = (world.keyspace().to_owned(), Level::Stale.to_proto());
        let batch = |keys: &[_]| {
            let get = |key| v1::operation::Operation::Get(v1::operation::Get { key });
            let get = |key: &_| v1::Operation { operation: Some(get(encode_key(*key))) };
            Request::Batch(v1::BatchRequest {
                keyspace: keyspace.clone(),
                operations: keys.iter().map(get).collect(),
                consistency: consistency.clone(),
                request_id: None,
            })
        };
        // Returns whether each kind of read has found `key`, with its receipt, and the revision of `other`.
        let read = async |node, key, other| {
            let history = Request::History(v1::HistoryRequest {
                keyspace: keyspace.clone(),
                key: encode_key(key),
                consistency: consistency.clone(),
                ..Default::default()
            });
            let scan = Request::Scan(v1::ScanRequest {
                keyspace: keyspace.clone(),
                prefix: encode_key(key),
                consistency: consistency.clone(),
                ..Default::default()
            });
            let requests = [history, scan, batch(&[key, other]), batch(&[other])];
            let responses = join_all(requests.map(|it| world.serve(node, TIMEOUT, it))).await;
            let [
                Ok(Response::History(history)),
                Ok(Response::Scan(scan)),
                Ok(Response::Batch(both)),
                Ok(Response::Batch(unreserved)),
            ] = &responses[..]
            else {
                panic!("a stale read has failed: {responses:?}");
            };
            let revision = |it: &v1::OperationResult| it.entry.as_ref().map_or(0, |it| it.revision);
            let claimed = unreserved.receipt.as_ref().unwrap().revision;
            assert!(revision(&unreserved.results[0]) <= claimed, "{unreserved:?}");
            let reads = [
                ("history", !history.entries.is_empty(), history.receipt.clone().unwrap()),
                ("scan", !scan.entries.is_empty(), scan.receipt.clone().unwrap()),
                ("batch", both.results[0].entry.is_some(), both.receipt.clone().unwrap()),
            ];
            (reads, revision(&both.results[1]))
        };
        let write_and_read = async |(delay_ms, (key, other))| {
            sleep(Duration::from_millis(delay_ms)).await;
            let leader = world.leader(world.locate(key).0).unwrap();
            tokio::join!(world.put(leader, other, 1), read(leader, key, other)).1
        };
        let steps = (0..40).flat_map(|delay_ms| [(0, 1), (9, 8)].map(|keys| (delay_ms, keys)));
        let (txn, results) = tokio::join!(
            world.serve(0, TIMEOUT, put_in_both_ranges(&world)),
            join_all(steps.map(write_and_read)),
        );
        let Ok(Response::Txn(txn)) = txn else { panic!("{txn:?}") };

        let mut is_overtaken = false;
        for (reads, other_revision) in results {
            for (kind, is_found, receipt) in reads {
                assert!(is_found || receipt.revision < txn.revision, "{kind}: {receipt:?}");
                is_overtaken |= !is_found && other_revision > txn.revision;
            }
        }
        assert!(is_overtaken, "no later write was applied before the transaction");
    });
}
