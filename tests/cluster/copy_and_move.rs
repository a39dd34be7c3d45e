//! `quorate cp` and `mv`: which keys they take, and when they change nothing. `matrix` covers the states of values.

use quorate_client::{COPY_KEYS_MAX, Operation, Txn, WriteOptions};

use crate::harness::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_and_prefixes_are_copied_and_moved_as_a_whole() {
    let cluster = Cluster::start(1).await;
    cluster.expect(0, "delete ready").await;
    cluster.run_all(&["put a/x 1", "put a/y 2", "put ab 3", "put b/y old", "range split b"]).await;
    for (code, line, expected) in [
        (4, "mv a/ b/", "a/x=1 a/y=2 ab=3 b/y=old"),
        (3, "cp a b", "a/x=1 a/y=2 ab=3 b/y=old"),
        (2, "mv a/ a/ --force", "a/x=1 a/y=2 ab=3 b/y=old"),
        (2, "cp a/ .quorate/a/", "a/x=1 a/y=2 ab=3 b/y=old"),
        (0, "mv --prefix a b --force", "ab=3 b/x=1 b/y=2"),
        (0, "mv ab b/b/", "b/b/ab=3 b/x=1 b/y=2"),
        (0, "cp b/x b/ab", "b/ab=1 b/b/ab=3 b/x=1 b/y=2"),
        // The destination of `b/ab` is itself a source.
        (4, "cp b/ b/b/", "b/ab=1 b/b/ab=3 b/x=1 b/y=2"),
        (0, "mv b/ b/b/", "b/b/ab=1 b/b/b/ab=3 b/b/x=1 b/b/y=2"),
    ] {
        cluster.expect(code, line).await;
        let keys = cluster.expect(0, "scan").await.text();
        assert_eq!(keys.replace('\t', "=").replace('\n', " "), expected, "{line}");
    }

    let then = (0..=COPY_KEYS_MAX).map(|number| Operation::put(format!("many/{number}"), ""));
    let txn = Txn { then: then.collect(), ..Txn::default() };
    cluster.client().txn(txn, WriteOptions::default()).await.unwrap();
    cluster.expect_stderr(2, "mv many/ other/", "do not fit in one transaction").await;

    cluster.expect(0, "keyspace alter default --ttl 1h").await;
    cluster.expect_stderr(2, "cp b/b/x c", "never expires").await;
    assert_eq!(cluster.expect(0, "ls").await.text(), "b/\nmany/");
}
