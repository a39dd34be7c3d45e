//! Data directories and backups written by past releases return the same answers today, and their replicas agree.
//!
//! `backup-conflicts.tar.gz` is a backup with two passes of another cluster, made by release 2 after:
//!
//! ```text
//! link create l ENDPOINT --keyspace carts
//! keyspace create orders --mode strong                  # gets the incarnation of the link's state
//! keyspace create events --mode strong --split auto --together /
//! keyspace alter events --quota 1GB
//! keyspace create users --mode strong
//! index create mail --on value --unique --prefix user/ --keyspace users
//! keyspace alter users --history 0
//! keyspace create cache --mode eventual --quota 1kB
//! ```

use super::archives::{Archive, Servers, wait_for_addresses, wait_for_agreement};
use super::cases;
use crate::etcd::servers::{start_in, start_quorate};

async fn check_dev(archive: Archive) {
    let cluster = start_in(archive.unpack(), 3).await;
    let cli = cluster.env("ETCD", cluster.etcd[0].trim_start_matches("http://"));
    wait_for_addresses(&cli, &cluster.endpoints).await;
    archive.check_answers(&cli).await;
    wait_for_agreement(&cli).await;
}

cases! {
    dev_opens_release_1_stopped => check_dev(Archive(1, "stopped"));
    #[ignore = "slow"] dev_opens_release_1_killed => check_dev(Archive(1, "killed"));
    #[ignore = "slow"] dev_opens_release_1_lagging => check_dev(Archive(1, "lagging"));
    #[ignore = "slow"] dev_opens_release_2_stopped => check_dev(Archive(2, "stopped"));
    dev_opens_release_2_killed => check_dev(Archive(2, "killed"));
    #[ignore = "slow"] dev_opens_release_2_lagging => check_dev(Archive(2, "lagging"));
    #[ignore = "slow"] dev_opens_release_3_stopped => check_dev(Archive(3, "stopped"));
    #[ignore = "slow"] dev_opens_release_3_killed => check_dev(Archive(3, "killed"));
    #[ignore = "slow"] dev_opens_release_3_lagging => check_dev(Archive(3, "lagging"));
    #[ignore = "slow"] dev_opens_release_4_stopped => check_dev(Archive(4, "stopped"));
    #[ignore = "slow"] dev_opens_release_4_killed => check_dev(Archive(4, "killed"));
    #[ignore = "slow"] dev_opens_release_4_lagging => check_dev(Archive(4, "lagging"));
    #[ignore = "extended: real time"] dev_opens_release_5_stopped => check_dev(Archive(5, "stopped"));
    #[ignore = "slow"] dev_opens_release_5_killed => check_dev(Archive(5, "killed"));
    #[ignore = "slow"] dev_opens_release_5_lagging => check_dev(Archive(5, "lagging"));
    #[ignore = "slow"] dev_opens_release_6_stopped => check_dev(Archive(6, "stopped"));
    dev_opens_release_6_killed => check_dev(Archive(6, "killed"));
    #[ignore = "slow"] dev_opens_release_6_lagging => check_dev(Archive(6, "lagging"));
    #[ignore = "extended: real time"] dev_opens_release_6_unfinished => check_dev(Archive(6, "unfinished"));
}

async fn check_servers(archive: Archive) {
    let mut servers = Servers::unpack(archive);
    servers.add_all(&[]);
    servers.check().await;
}

// The tests of `clients` open `lagging` and `unfinished` in faster tiers, with the clocks set back.
cases! {
    #[ignore = "slow"] servers_open_release_1_stopped => check_servers(Archive(1, "stopped"));
    servers_open_release_1_killed => check_servers(Archive(1, "killed"));
    #[ignore = "slow"] servers_open_release_1_lagging => check_servers(Archive(1, "lagging"));
    #[ignore = "slow"] servers_open_release_2_stopped => check_servers(Archive(2, "stopped"));
    #[ignore = "slow"] servers_open_release_2_killed => check_servers(Archive(2, "killed"));
    #[ignore = "slow"] servers_open_release_2_lagging => check_servers(Archive(2, "lagging"));
    #[ignore = "slow"] servers_open_release_3_stopped => check_servers(Archive(3, "stopped"));
    #[ignore = "extended: real time"] servers_open_release_3_killed => check_servers(Archive(3, "killed"));
    #[ignore = "slow"] servers_open_release_3_lagging => check_servers(Archive(3, "lagging"));
    #[ignore = "slow"] servers_open_release_4_stopped => check_servers(Archive(4, "stopped"));
    #[ignore = "extended: real time"] servers_open_release_4_killed => check_servers(Archive(4, "killed"));
    #[ignore = "slow"] servers_open_release_4_lagging => check_servers(Archive(4, "lagging"));
    #[ignore = "slow"] servers_open_release_5_stopped => check_servers(Archive(5, "stopped"));
    servers_open_release_5_killed => check_servers(Archive(5, "killed"));
    #[ignore = "slow"] servers_open_release_5_lagging => check_servers(Archive(5, "lagging"));
    #[ignore = "slow"] servers_open_release_6_stopped => check_servers(Archive(6, "stopped"));
    #[ignore = "slow"] servers_open_release_6_killed => check_servers(Archive(6, "killed"));
    #[ignore = "slow"] servers_open_release_6_lagging => check_servers(Archive(6, "lagging"));
    #[ignore = "slow"] servers_open_release_6_unfinished => check_servers(Archive(6, "unfinished"));
}

async fn check_backup(archive: Archive) {
    let cluster = start_in(archive.unpack(), 3).await;
    cluster.expect(0, "backup restore backup").await;
    archive.check_answers(&cluster).await;
}

cases! {
    restores_release_2_backup => check_backup(Archive(2, "backup"));
    #[ignore = "extended: real time"] restores_release_3_backup => check_backup(Archive(3, "backup"));
    #[ignore = "slow"] restores_release_4_backup => check_backup(Archive(4, "backup"));
    #[ignore = "extended: real time"] restores_release_5_backup => check_backup(Archive(5, "backup"));
    restores_release_6_backup => check_backup(Archive(6, "backup"));
}

#[tokio::test]
async fn a_backup_of_release_2_with_conflicting_options_and_incarnations_is_restored() {
    let (backup, cluster) = (Archive(2, "backup-conflicts").unpack(), start_quorate(3).await);
    let cli = cluster.in_dir(backup.path());
    for (code, line) in [(7, "backup verify backup"), (0, "backup restore backup")] {
        let said = cli.expect(code, line).await.stderr;
        assert!(said.contains("mixed") && said.contains("orders"), "{said}");
    }
    for (keyspace, expected) in [
        ("orders", "key/1\tpaid\norder/2\tpaid\norder/3\tpaid"),
        ("carts", "cart/1\tpen"),
        ("events", "e\t1"),
        ("users", "user/ada\tmail"),
        ("cache", "c\t1"),
    ] {
        let scanned = cli.expect(0, &format!("scan --keyspace {keyspace}")).await;
        assert_eq!(scanned.text(), expected);
    }
    let events = cli.expect(0, "keyspace show events -o json").await.json();
    assert_eq!(events["split"], "auto");
    assert_eq!(events["together"], "/");
    assert_eq!(events["quota_bytes"], 1_000_000_000);
    cli.expect(4, "put user/eve mail --keyspace users").await;
    let indexes = cli.expect(0, "index list --keyspace users").await.text();
    assert!(indexes.contains("ready"), "{indexes}");
}
