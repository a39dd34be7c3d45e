//! Staged rollouts on real processes. This file has the fleet of `exec` instances that the tests share.

mod console;
mod faults;
mod lifecycle;
mod scope;

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use quorate_client::config::{Config, ConfigStatus, RolloutState};
use tokio::process::{Child, Command};

use crate::harness::{Cluster, CommandOutput, wait_until};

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
        let mut fleet = Fleet {
            dir: cluster.dir().to_owned(),
            config,
            instances: Vec::new(),
        };
        for _ in 0..count {
            fleet.add(cluster.command()).await;
        }
        fleet.wait_for_step(1, count).await;
        fleet
    }

    async fn add(&mut self, mut command: Command) {
        let log = self.log(self.instances.len());
        command
            .args("exec --prefix app --restart -- sh -c".split(' '))
            .arg(PROGRAM)
            .arg(&log);
        self.instances.push(
            command
                .current_dir(&self.dir)
                .stdin(Stdio::null())
                .spawn()
                .unwrap(),
        );
        wait_until("the program to start", TIMEOUT, async || log.exists()).await;
    }

    fn log(&self, index: usize) -> PathBuf {
        self.dir.join(format!("starts-{index}"))
    }

    /// The number of instances whose program was started with exactly these versions.
    fn count(&self, versions: &str) -> usize {
        let logs = (0..self.instances.len())
            .map(|index| std::fs::read_to_string(self.log(index)).unwrap());
        logs.filter(|log| log.lines().eq(versions.split(' ')))
            .count()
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
    let mut summary = String::new();
    wait_until(&format!("state {state:?}"), TIMEOUT, async || {
        let Ok(Some(rollout)) = config.rollout().await else {
            return false;
        };
        assert!(rollout.is_running() || rollout.state == state, "{rollout}");
        summary = rollout.to_string();
        rollout.state == state
    })
    .await;
    summary
}

/// Applies a YAML document to `app/`, and checks the exit code.
async fn apply(cluster: &Cluster, code: i32, document: &str, options: &str) -> CommandOutput {
    let path = cluster.dir().join("app.yaml");
    std::fs::write(&path, document).unwrap();
    cluster
        .expect_line(
            code,
            &format!("config apply app {} {options}", path.display()),
        )
        .await
}
