//! A session's write replaces the values of its key that the session has seen, and no others.

use bytes::Bytes;
use quorate_types::Reason;

use super::*;
use crate::requests::{NEW_SESSION, ONE};

struct Session<'a> {
    keyspace: &'a Keyspace<'a>,
    token: Bytes,
    best_available: bool,
}

impl<'a> Session<'a> {
    fn new(keyspace: &'a Keyspace<'a>) -> Self {
        Session { keyspace, token: NEW_SESSION, best_available: false }
    }

    fn prepare<R: Leveled>(&self, request: R, at: &str) -> R {
        let request = request.at(at).in_session(&self.token);
        request.best_available(self.best_available)
    }

    async fn get(&mut self, node: usize, key: &str, at: &str) {
        let request = self.prepare(get(&self.keyspace.name, key), at);
        let got = self.keyspace.world.call(node, request).await;
        self.token = got.receipt.unwrap().session_token;
    }

    async fn put(&mut self, node: usize, key: &str, at: &str) -> Result<v1::Receipt, GatewayError> {
        let request = self.prepare(requests::put(&self.keyspace.name, key, "session"), at);
        let world = self.keyspace.world;
        let response = world.request_with_timeout(node, SETTLE, request).await?;
        let receipt = response.receipt.unwrap();
        self.token = receipt.session_token.clone();
        Ok(receipt)
    }
}

/// Runs a test for each pair of levels, with the first node on one side of a partition and the second on the other.
fn across_a_partition(test: impl AsyncFn(&Keyspace<'_>, (usize, &str), (usize, &str))) {
    let test = &test;
    for (first, second) in
        [(ONE, ONE), (LINEARIZABLE, ONE), (LINEARIZABLE, LADDER), (ONE, LINEARIZABLE)]
    {
        with_cluster(31, |world| async move {
            let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
            let mut nodes = [keyspace.leader, keyspace.followers[0]];
            world.isolate(nodes[1]);
            sleep(SETTLE).await;
            if second == LINEARIZABLE {
                nodes.reverse();
            }
            println!("{first}, then {second}");
            test(&keyspace, (nodes[0], first), (nodes[1], second)).await;
        });
    }
}

#[test]
fn using_one_key_does_not_replace_unseen_values_of_another() {
    across_a_partition(async |keyspace, (here, first), (there, second)| {
        let mut session = Session::new(keyspace);
        session.get(here, "changed", first).await;
        for key in ["changed", "unread", "read"] {
            keyspace.write(here, key, put("other"), first).await;
        }
        // The context of a read then covers all three writes.
        sleep(SETTLE).await;
        session.get(here, "read", first).await;
        session.put(here, "own", first).await.unwrap();
        for key in ["changed", "unread", "read", "own"] {
            session.put(there, key, second).await.unwrap();
        }
        for (key, count) in [("changed", 2), ("unread", 2), ("read", 1), ("own", 1)] {
            let values = keyspace.settled(key).await;
            assert!(
                values.len() == count && values.contains(&"session".to_owned()),
                "{key}: {values:?}"
            );
        }
    });
}

#[test]
fn a_write_waits_for_reads_whose_keys_the_token_has_forgotten() {
    across_a_partition(async |keyspace, (here, first), (there, second)| {
        let mut session = Session::new(keyspace);
        keyspace.write(here, "0", put("other"), first).await;
        keyspace.write(here, "39", put("other"), first).await;
        sleep(SETTLE).await;
        for key in 0..40 {
            session.get(here, &key.to_string(), first).await;
        }
        assert!(session.token.len() < 1_000, "{} bytes", session.token.len());
        let error = session.put(there, "0", second).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::NotCaughtUp), "{error}");
        session.put(there, "39", second).await.unwrap();

        session.best_available = true;
        assert_ne!(session.put(there, "0", second).await.unwrap().session_missing, "");
        assert_eq!(keyspace.settled("0").await, ["session", "other"]);
    });
}
