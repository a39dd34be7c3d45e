//! `exec` and `render` keep their programs working through bad versions, restarts and the loss of the cluster.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;
use std::time::Duration;

use quorate_client::config::InstanceReport;
use tokio::process::Child;

use crate::harness::{Cluster, signal, wait_until};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Logs each start to `starts`. Version `bad` crashes.
const PROGRAM: &str = "echo $V >> starts; [ \"$V\" != bad ] && exec sleep 900";

/// Runs the words of `line`, and then `script` as one argument. Standard error is appended to `errors`.
fn spawn(cluster: &Cluster, line: &str, script: &str) -> Child {
    let errors = fs::File::options().create(true).append(true).open(cluster.dir().join("errors"));
    let mut command = cluster.command(&Vec::from_iter(line.split(' ')));
    command.arg(script).current_dir(cluster.dir());
    command.stdout(Stdio::null()).stderr(errors.unwrap()).spawn().unwrap()
}

async fn stop(mut child: Child) {
    signal(child.id().unwrap(), "TERM");
    assert!(child.wait().await.unwrap().success());
}

/// The file's lines, separated by spaces.
fn read(cluster: &Cluster, name: &str) -> String {
    let text = fs::read_to_string(cluster.dir().join(name)).unwrap_or_default();
    text.trim_end().replace('\n', " ")
}

fn write(cluster: &Cluster, name: &str, text: &str) {
    let path = crate::files::write(cluster.dir(), name, text);
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

async fn wait_for(cluster: &Cluster, name: &str, text: &str) {
    wait_until(&format!("{text:?} in {name}"), TIMEOUT, async || {
        read(cluster, name).contains(text)
    })
    .await;
}

async fn wait_for_reports(
    cluster: &Cluster,
    count: usize,
    is_expected: impl Fn(&InstanceReport) -> bool,
) {
    let config = cluster.client().config("app").unwrap();
    wait_until("the reports", TIMEOUT, async || {
        let status = config.status().await;
        status.is_ok_and(|it| {
            it.instances.values().filter(|report| is_expected(report)).count() == count
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_outlast_the_cluster_until_it_is_restored() {
    let mut cluster = Cluster::start(1).await;
    let dir = cluster.dir().display().to_string();
    cluster.expect(0, "put app/v saved").await;
    cluster.expect(0, &format!("backup create {dir}/backup")).await;
    cluster.expect(0, "put app/v lost").await;
    cluster.expect(0, "put app/added 1").await;
    write(&cluster, "t.j2", "{{ get('app/v', 'none') }}");
    let exec = spawn(&cluster, "exec --prefix app --cache cache --restart -- sh -c", PROGRAM);
    let render = spawn(&cluster, "render t.j2 out --prefix app/ --on-change", "true");
    wait_for_reports(&cluster, 2, |report| report.healthy).await;

    let node = cluster.node(1);
    node.kill();
    fs::remove_dir_all(&node.dir).unwrap();
    node.start();
    wait_for_reports(&cluster, 2, |report| report.detail.contains("restore")).await;
    wait_for(&cluster, "errors", "was replaced").await;
    assert_eq!(read(&cluster, "out"), "lost");
    let from_copy = format!("exec --prefix app --cache {dir}/cache -- printenv V");
    assert_eq!(cluster.expect(0, &from_copy).await.text(), "lost");
    cluster.expect_stderr(0, "exec --prefix other -- true", "is empty").await;
    let _without_copy = spawn(&cluster, "exec --prefix app -- sh -c", "echo $V > late");
    wait_for(&cluster, "errors", "until its keyspace is restored").await;

    cluster.expect(0, &format!("backup restore {dir}/backup")).await;
    wait_for(&cluster, "starts", "lost saved").await;
    wait_for(&cluster, "out", "saved").await;
    wait_for(&cluster, "late", "saved").await;
    cluster.client().delete("app/v").await.unwrap();
    wait_for(&cluster, "out", "none").await;
    tokio::join!(stop(exec), stop(render));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_returns_to_the_last_version_that_worked() {
    let cluster = Cluster::start(1).await;
    write(&cluster, "check", "[ $V != hung ] || sleep 900");
    let line = "exec --prefix app --cache cache --restart --health-check ./check --health-timeout 2s -- sh -c";
    cluster.expect(0, "put app/v good").await;
    let exec = spawn(&cluster, line, PROGRAM);
    wait_for_reports(&cluster, 1, |report| report.healthy).await;
    cluster.expect(0, "put app/v hung").await;
    wait_for(&cluster, "starts", "good hung good").await;
    wait_for_reports(&cluster, 1, |report| report.detail.contains("health check")).await;
    stop(exec).await;

    cluster.expect(0, "put app/v bad").await;
    let exec = spawn(&cluster, line, PROGRAM);
    wait_for(&cluster, "starts", "good bad good").await;
    cluster.expect(0, "put app/v fixed").await;
    wait_for(&cluster, "starts", "bad good fixed").await;
    stop(exec).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn instances_take_turns_to_restart() {
    let cluster = Cluster::start(1).await;
    cluster.expect(0, "put app/v old").await;
    // Logs the first check of each instance, whose process ID is the argument.
    write(
        &cluster,
        "check",
        "[ $V = old ] || [ -e ready-$1 ] || { touch ready-$1; echo ready >> starts; }",
    );
    let line = "exec --prefix app --restart --health-check ./check\t$PPID -- sh -c";
    let fleet = [(); 3].map(|()| spawn(&cluster, line, PROGRAM));
    wait_for_reports(&cluster, 3, |report| report.healthy).await;
    cluster.expect(0, "put app/v new").await;
    wait_for(&cluster, "starts", "new ready new ready new ready").await;
    futures::future::join_all(fleet.map(stop)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rendered_files_are_checked_debounced_and_restored() {
    let cluster = Cluster::start(1).await;
    let (client, out) = (cluster.client(), cluster.dir().join("out"));
    client.put("app/base/v", "bad").await.unwrap();
    write(&cluster, "t.j2", "{{ get('app/v') }}\n");
    write(&cluster, "check", "! grep -q bad \"$1\"");
    let line = "render t.j2 out --prefix app --layers base --check ./check\t{}";
    let (cli, words) = (cluster.cli().in_dir(cluster.dir()), Vec::from_iter(line.split(' ')));
    cli.expect_stderr(1, &words, "the check failed").await;
    cli.expect_stderr(2, "render t.j2 out --check true", "needs {}").await;
    assert!(!out.exists());

    client.put("app/base/v", "first").await.unwrap();
    let render = spawn(&cluster, &format!("{line} --debounce 3s --on-change"), "cat out >> loads");
    wait_for_reports(&cluster, 1, |report| report.healthy && report.layers == ["base"]).await;
    for number in 1..=40 {
        client.put("app/base/v", format!("v{number}")).await.unwrap();
    }
    wait_for(&cluster, "loads", "v40").await;
    let loads = read(&cluster, "loads");
    assert!(loads.matches('v').count() <= 2, "{loads}");

    client.put("app/base/v", "bad").await.unwrap();
    wait_for_reports(&cluster, 1, |report| report.detail.contains("check")).await;
    assert_eq!((read(&cluster, "out"), read(&cluster, "loads")), ("v40".to_owned(), loads));
    fs::remove_file(&out).unwrap();
    wait_for(&cluster, "out", "v40").await;
    stop(render).await;
    let names = fs::read_dir(cluster.dir()).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().starts_with(".check")).count(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_reloads_are_remembered_and_reverted() {
    let cluster = Cluster::start(1).await;
    cluster.expect(0, "put app/v good").await;
    write(&cluster, "t.j2", "{{ get('app/v') }}\n");
    let line = "render t.j2 out --prefix app/ --cache cache --on-change-timeout 2s --on-change";
    let render = spawn(&cluster, line, "false");
    wait_for(&cluster, "errors", "exit code 1").await;
    stop(render).await;
    let render = spawn(&cluster, line, "cat out >> loads; grep -q good out || sleep 900");
    wait_for_reports(&cluster, 1, |report| report.healthy && report.uses == ["v"]).await;
    cluster.expect(0, "put app/v hung").await;
    wait_for(&cluster, "loads", "good hung good").await;
    wait_for_reports(&cluster, 1, |report| report.detail.contains("timed out")).await;
    stop(render).await;

    cluster.client().delete("app/v").await.unwrap();
    let mut once = spawn(&cluster, "render --prefix app/ --cache cache t.j2", "fresh");
    assert!(once.wait().await.unwrap().success());
    assert_eq!(read(&cluster, "fresh"), "good");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn layers_are_merged_and_exposed_secrets_cause_a_warning() {
    let keys = tempfile::NamedTempFile::new().unwrap();
    fs::write(&keys, format!("{}=\n", "A".repeat(43))).unwrap();
    let cluster =
        Cluster::start_with(1, &[format!("--secret-keys={}", keys.path().display())]).await;
    for line in [
        "config secret mark app/env/prod/",
        "put app/base/v public",
        "put app/base/w 1",
        "put app/env/prod/v private",
    ] {
        cluster.expect(0, line).await;
    }
    let exec = "exec --prefix app --layers base,env/prod,none --pristine -- /usr/bin/env";
    assert_eq!(cluster.expect(0, exec).await.text(), "V=private\nW=1");
    write(&cluster, "t.j2", "{{ get('app/v') }}");
    write(&cluster, "out", "");
    for (options, expected, warns) in [
        ("env/prod,base", "public", false),
        ("base,env/prod", "private", true),
        ("base,env/prod --mode 0640", "private", false),
    ] {
        let dir = cluster.dir().display();
        let line = format!("render {dir}/t.j2 {dir}/out --prefix app --layers {options}");
        let done = cluster.expect(0, &line).await;
        assert_eq!(done.stderr.contains("--mode"), warns, "{done:?}");
        assert_eq!(read(&cluster, "out"), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_writes_each_configuration_at_once() {
    let cluster = Cluster::start(1).await;
    let (dir, metadata) = (cluster.dir().display(), ".quorate/config/prefix");
    let names = Vec::from_iter((100..700).map(|index| format!("k{index}=1")));
    write(&cluster, "app.env", &names.join("\n"));
    for line in [
        format!("config apply app {dir}/app.env"),
        format!("put {metadata}/app/instance/restart/0 held"),
        format!("export --to {dir}/all.jsonl"),
        format!("export app/ --to {dir}/values"),
        "keyspace create new".to_owned(),
        "range split app/k400 --keyspace new".to_owned(),
        format!("import {dir}/all.jsonl --keyspace new"),
        // This prefix has no steps, but an instance.
        format!("put {metadata}/web/instance/a {{}} --keyspace new"),
        format!("import {dir}/values --prefix web/ --keyspace new"),
    ] {
        cluster.expect(0, &line).await;
    }
    let client = cluster.client().keyspace("new").unwrap();
    let revision =
        async |key: &str| client.get(key.to_owned()).await.unwrap().entry.map(|it| it.revision);
    let first = revision("app/k100").await.unwrap();
    assert_eq!(revision("app/k699").await, Some(first));
    assert!(revision(&format!("{metadata}/app/head")).await > Some(first));
    assert_eq!(revision(&format!("{metadata}/app/instance/restart/0")).await, None);
    assert_eq!(revision("web/k100").await.unwrap(), revision("web/k699").await.unwrap());
}
