//! Under `last_write_wins`, the values that a newer one hides do not reappear when it expires.

use std::time::Duration;

use quorate_proto::v1;

use crate::mixed::requests::{ALL, WriteContext};
use crate::mixed::run::assert_no_violations;
use crate::mixed::world::Settings;
use crate::requests::{LINEARIZABLE, Leveled, get, in_mode, lease_grant, new_keyspace, put};

const TTL: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(5);

#[test]
fn the_loser_expires_with_the_winner_in_both_stores() {
    assert_no_violations(1, Settings::with_conflict("last_write_wins"), |world| async move {
        let options =
            v1::KeyspaceOptions { conflict: "last_write_wins".to_owned(), ..in_mode("eventual") };
        world.create_keyspace(new_keyspace("plain", options)).await.unwrap();
        let (mixed, ttl_ms) = (world.keyspace(), TTL.as_millis() as u64);
        let lease = world.request(0, TIMEOUT, lease_grant(mixed, 0, ttl_ms)).await.unwrap().id;
        let cases = [
            ("plain", "a", ALL, ttl_ms, 0),
            (mixed, "b", ALL, ttl_ms, 0),
            (mixed, "c", LINEARIZABLE, ttl_ms, 0),
            (mixed, "d", LINEARIZABLE, 0, lease),
        ];
        let blind_put = async |request: v1::PutRequest| {
            world.request(0, TIMEOUT, WriteContext::empty().attach(request)).await.unwrap();
        };
        let read = async |keyspace, key| {
            world.request(1, TIMEOUT, get(keyspace, key).at(ALL)).await.unwrap()
        };
        for (keyspace, key, level, ttl_ms, lease) in cases {
            blind_put(put(keyspace, key, "full").at(ALL)).await;
            blind_put(v1::PutRequest { ttl_ms, lease, ..put(keyspace, key, "trial").at(level) })
                .await;
            let got = read(keyspace, key).await;
            assert_eq!(got.entry.unwrap().value, "trial", "{key}");
            assert_eq!(got.read_at != 0, ttl_ms != 0, "{key}");
        }
        tokio::time::sleep(TTL).await;
        // First hidden, and then removed.
        for _ in 0..20 {
            for (keyspace, key, ..) in &cases[..3] {
                assert_eq!(read(keyspace, key).await.entry, None, "{key}");
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        for key in ["b", "c", "d"] {
            world.expect_values(key, &[]).await;
        }
    });
}
