//! The backup commands, from an operator's point of view.

use std::path::Path;
use std::time::Duration;

use quorate_proto::v1;

use super::start_empty_cluster;
use crate::cli::CommandOutput;
use crate::files::read_tree;
use crate::harness::{Cluster, READY_TIMEOUT, wait_until};

/// Commands that create state other than plain keys, each paired with a command that displays it.
const METADATA_COMMANDS: [(&str, &str); 9] = [
    (
        "keyspace create short --mode strong --ttl 1h --quota 100000 --split never",
        "keyspace show short -o json",
    ),
    ("config apply web DIR/80.json", "scan web"),
    ("config apply web DIR/81.json", "config history web -o json"),
    ("flag set beta true", "flag get beta"),
    // Written before the schema, which would reject it.
    ("put app/old whatever", "history app/old"),
    ("config schema set app DIR/schema.json", "config schema show -o json"),
    ("config quota set web --max-keys 50", "config quota show -o json"),
    ("role create readers", "role list"),
    ("user create ada --role readers", "user list"),
];

async fn show_metadata(cluster: &Cluster) -> Vec<String> {
    let mut outputs = Vec::new();
    for (_, line) in METADATA_COMMANDS {
        let output = cluster.expect(0, line).await;
        outputs.push(if line.starts_with("keyspace") {
            without_ids(&output)
        } else {
            output.text()
        });
    }
    outputs
}

fn without_ids(keyspace: &CommandOutput) -> String {
    let mut options = keyspace.json();
    options.as_object_mut().unwrap().retain(|name, _| name != "id" && name != "ranges");
    options.to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_recovers_metadata_and_rejects_old_tokens() {
    let work = tempfile::tempdir().unwrap();
    let dir = work.path().to_str().unwrap();
    for (name, text) in
        [("80", r#"{"port": 80}"#), ("81", r#"{"port": 81}"#), ("schema", r#"{"type": "integer"}"#)]
    {
        std::fs::write(format!("{dir}/{name}.json"), text).unwrap();
    }
    let cluster = start_empty_cluster(1).await;
    for (line, _) in METADATA_COMMANDS {
        cluster.expect(0, &line.replace("DIR", dir)).await;
    }
    cluster.expect(0, &format!("put k v --level eventual:one --token {dir}/token")).await;
    cluster.expect(0, &format!("get k --level eventual:one --context-file {dir}/context")).await;
    cluster.expect(0, &format!("backup create {dir}")).await;
    let before = show_metadata(&cluster).await;
    let lost_revision = cluster.client().put("ghost", "").await.unwrap().revision;
    drop(cluster);

    let other = start_empty_cluster(1).await;
    other.expect(0, &format!("backup restore {dir} --dry-run")).await;
    other.expect(3, "keyspace show short").await;
    other.expect(0, &format!("backup restore {dir}")).await;
    wait_until("the restored state to match", READY_TIMEOUT, async || {
        show_metadata(&other).await == before
    })
    .await;
    other.expect(0, "config rollback web -y").await;
    other
        .expect_stderr(
            2,
            &format!("get k --level session --token {dir}/token"),
            "predates a restore",
        )
        .await;
    other
        .expect_stderr(
            2,
            &format!("put k v --level eventual:one --context-file {dir}/context"),
            "predates a restore",
        )
        .await;
    other.expect_stderr(1, &format!("watch --from {lost_revision} --limit 1"), "collected").await;
    other.expect(3, "get ghost").await;
    let new = other.client().put("new", "").await.unwrap().revision;
    assert!(new > lost_revision);
    other.expect(0, &format!("watch --from {new} --limit 1")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_keeps_existing_data_and_redoes_interrupted_restore() {
    let cluster = start_empty_cluster(1).await;
    let dir = cluster.dir().join("backups").display().to_string();
    for key in ["a/1", "a/2", "b"] {
        cluster.expect(0, &format!("put {key} old")).await;
    }
    cluster.expect(0, &format!("backup create {dir}")).await;
    cluster.expect(0, "put a/1 new").await;
    cluster.expect_stderr(4, &format!("backup restore {dir}"), "--keyspace default=NEW").await;
    assert_eq!(cluster.expect(0, "get a/1").await.text(), "new");
    cluster
        .expect_stderr(
            3,
            &format!("backup restore {dir} --at -1h"),
            "the nearest restore point is --at",
        )
        .await;

    let options = Some(v1::KeyspaceOptions { replication: 1, ..Default::default() });
    let keyspace = Some(v1::SavedKeyspace {
        name: "copy".into(),
        origin: "killed".into(),
        options,
        ..Default::default()
    });
    cluster
        .client()
        .admin()
        .begin_restore(v1::BeginRestoreRequest { keyspace, ..Default::default() })
        .await
        .unwrap();
    cluster.expect_stderr(5, "put k v --keyspace copy --timeout 1s", "is being restored").await;
    cluster
        .expect_stderr(6, &format!("backup create {dir}-2"), "not included: keyspace copy")
        .await;
    let restore = format!("backup restore {dir} --keyspace default=copy --prefix a/");
    let preview = cluster.expect(0, &format!("{restore} --dry-run")).await;
    assert!(preview.text().contains("interrupted restore: 2 key(s)"), "{preview:?}");
    cluster.expect(0, &restore).await;
    assert_eq!(cluster.expect(0, "scan --keyspace copy").await.text(), "a/1\told\na/2\told");
    cluster.expect(4, &restore).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_backup_is_reported_and_not_restored() {
    let cluster = start_empty_cluster(1).await;
    let dir = cluster.dir().join("backups").display().to_string();
    for key in ["a", "b"] {
        cluster.client().put(key, vec![7; 100_000]).await.unwrap();
        cluster.expect(0, &format!("backup create {dir}")).await;
    }
    let saved = read_tree(&dir);
    assert_eq!(saved.len(), 4);
    for (name, bytes) in saved {
        let path = Path::new(&dir).join(name);
        let mut changed = bytes.clone();
        changed[bytes.len() / 2] ^= 1;
        std::fs::write(&path, changed).unwrap();
        let expected = format!("{} is corrupt", path.file_name().unwrap().display());
        cluster.expect_stderr(7, &format!("backup verify {dir}"), &expected).await;
        cluster
            .expect_stderr(7, &format!("backup restore {dir} --keyspace default=copy"), &expected)
            .await;
        std::fs::write(&path, bytes).unwrap();
    }
    cluster.expect(3, "keyspace show copy").await;

    let newest = cluster.expect(0, &format!("backup create {dir} --full -o json")).await.json();
    for (age, left) in [("1h", 6), ("0s --dry-run", 6), ("0s", 2)] {
        cluster.expect(0, &format!("backup expire {dir} --older-than {age}")).await;
        assert_eq!(read_tree(&dir).len(), left);
    }
    assert_eq!(
        cluster.expect(0, &format!("backup verify {dir} -o json")).await.json()["good"][0],
        newest["id"]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_backup_resumes_without_keyspace_history() {
    const KEYS: u8 = 20;
    let cluster = start_empty_cluster(1).await;
    cluster.expect(0, "keyspace alter default --history 0").await;
    let (dir, client) = (cluster.dir().join("backups").display().to_string(), cluster.client());
    for key in 0..KEYS {
        client.put(vec![key], vec![key; 1 << 20]).await.unwrap();
    }
    let mut slow = cluster.command(&["backup", "create", &dir, "--rate", "3"]);
    let mut slow = slow.spawn().unwrap();
    let has_draft = || {
        walkdir::WalkDir::new(&dir).into_iter().flatten().any(|entry| entry.file_name() == "draft")
    };
    wait_until("a draft", Duration::from_secs(60), async || has_draft()).await;
    slow.kill().await.unwrap();
    cluster.expect(3, &format!("backup describe {dir}")).await;
    client.delete(vec![KEYS - 1]).await.unwrap();
    cluster.expect_stderr(0, &format!("backup create {dir}"), "resuming interrupted backup").await;
    let stored: usize = read_tree(&dir).values().map(Vec::len).sum();
    assert_eq!(stored >> 20, usize::from(KEYS), "each value must be stored once");
    let preview = cluster
        .expect(0, &format!("backup restore {dir} --keyspace default=copy --dry-run -o json"))
        .await;
    assert_eq!(preview.json()["keyspaces"][0]["keys"], KEYS - 1);
}
