//! Staged rollouts on real processes. This file has the fleet of `exec` instances that the tests share.

mod console;
mod faults;
mod lifecycle;
mod scope;

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use quorate_client::config::{Config, ConfigStatus, RolloutState};
use tokio::process::Child;

use crate::cli::{Cli, CommandOutput};
use crate::files::write;
use crate::harness::{Cluster, retry, wait_until};

const TIMEOUT: Duration = Duration::from_secs(120);
/// Logs each start to the file `$0`. Version `bad` crashes once the file `crash` exists.
const PROGRAM: &str = r#"echo $VERSION >> "$0"
[ $VERSION = bad ] || exec sleep 900
until [ -e crash ]; do sleep 0.1; done; exit 3"#;

/// Instances of `quorate exec --restart` that follow `app/`.
struct Fleet {
    dir: PathBuf,
    config: Config,
    instances: Vec<Child>,
}

impl Fleet {
    /// Applies version `old`, and waits until `count` instances run it.
    async fn start(cluster: &Cluster, count: usize) -> Fleet {
        apply(cluster, 0, "version: old\nsame: 1\nremoved: 1", "--yes").await;
        let config = cluster.client().config("app").unwrap();
        let mut fleet = Fleet { dir: cluster.dir().to_owned(), config, instances: Vec::new() };
        for _ in 0..count {
            fleet.add(&cluster.cli()).await;
        }
        fleet.wait_for_step(1, count).await;
        fleet
    }

    async fn add(&mut self, cli: &Cli) {
        let log = self.log(self.instances.len());
        let mut command = cli.command("exec --prefix app --restart -- sh -c");
        command.arg(PROGRAM).arg(&log).current_dir(&self.dir);
        self.instances.push(command.stdin(Stdio::null()).spawn().unwrap());
        wait_until("the program to start", TIMEOUT, async || log.exists()).await;
    }

    fn log(&self, index: usize) -> PathBuf {
        self.dir.join(format!("starts-{index}"))
    }

    /// The number of instances whose program was started with exactly these versions.
    fn count(&self, versions: &str) -> usize {
        let logs = (0..self.instances.len())
            .map(|index| std::fs::read_to_string(self.log(index)).unwrap());
        logs.filter(|log| log.lines().eq(versions.split(' '))).count()
    }

    async fn wait_for_starts(&self, versions: &str, count: usize) {
        wait_until(versions, TIMEOUT, async || self.count(versions) == count).await;
    }

    fn crash_bad_version(&self) {
        std::fs::write(self.dir.join("crash"), "").unwrap();
    }

    /// Waits until exactly `count` instances report, all healthy and on `step`.
    async fn wait_for_step(&self, step: u64, count: usize) {
        wait_for_status(&self.config, |status| {
            let mut reports = status.instances.values();
            reports.len() == count
                && reports.all(|it| it.healthy && it.step == step && it.rollout == 0)
        })
        .await;
    }
}

async fn wait_for_status(config: &Config, is_expected: impl Fn(&ConfigStatus) -> bool) {
    wait_until("the expected status", TIMEOUT, async || {
        config.status().await.is_ok_and(|it| is_expected(&it))
    })
    .await;
}

/// Waits until the rollout is in `state`, and returns its summary.
async fn wait_for_state(config: &Config, state: RolloutState) -> String {
    retry(&format!("state {state:?}"), TIMEOUT, async || {
        let rollout = config.rollout().await.ok().flatten().ok_or("no rollout")?;
        assert!(rollout.is_running() || rollout.state == state, "{rollout}");
        (rollout.state == state).then(|| rollout.to_string()).ok_or("another state")
    })
    .await
}

/// Applies a YAML document to `app/`, and checks the exit code.
async fn apply(cluster: &Cluster, code: i32, document: &str, options: &str) -> CommandOutput {
    let path = write(cluster.dir(), "app.yaml", document);
    let line = format!("config apply app {path} {options}");
    cluster.expect(code, &line).await
}
