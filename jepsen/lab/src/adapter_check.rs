//! Checks an adapter step by step on a healthy cluster, with calls whose responses are known.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::future::join_all;
use quorate_types::chain;
use serde_json::{Value as Json, json};

use crate::cluster::{Cluster, POLL_INTERVAL};
use crate::error::{LabError, unless_stopped};
use crate::foreign::{ClientPool, ForeignStore, NO_CAS_HINT, Response, UNWRITTEN_KEY};
use crate::hosts::HostsKind;
use crate::logs::{self, CLIENT_LOG};
use crate::run::{prepare_output_dir, write_files};
use crate::workload::WorkloadKind;

/// Maximum time for a node to serve, in addition to the declared failover time.
const READY_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time for a read to see a write. A client may also crash for this long while its node starts.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// The options of a check.
#[derive(Debug)]
pub struct AdapterCheck {
    /// The adapter to check.
    pub store: ForeignStore,
    /// The workloads to check in addition to `register`.
    pub workloads: Vec<WorkloadKind>,
    /// The number of nodes, from 1 to 9.
    pub nodes: usize,
    /// How nodes are hosted; `None` uses namespaces if available, otherwise proxies.
    pub hosts: Option<HostsKind>,
    /// The directory for the logs.
    pub dir: PathBuf,
}

/// The step at which a check ended.
#[derive(Debug)]
pub struct StepFailure {
    /// The step's name.
    pub step: String,
    /// What went wrong, followed by the adapter's last output.
    pub problem: String,
}

/// A call and its correct response.
struct Exchange {
    f: &'static str,
    value: Json,
    expected: Response,
}

fn ok(f: &'static str, value: Json, result: Json) -> Exchange {
    Exchange { f, value, expected: Response::Ok(result) }
}

fn read(result: Json) -> Exchange {
    ok("read", Json::Null, result)
}

fn update(f: &'static str, value: Json) -> Exchange {
    ok(f, value, Json::Null)
}

fn rejected(f: &'static str, value: Json) -> Exchange {
    Exchange { f, value, expected: Response::Fail(None) }
}

/// The calls that follow the script of `register`, unless the store has no compare-and-set.
fn cas_script() -> Vec<Exchange> {
    vec![update("cas", json!([2, 3])), rejected("cas", json!([2, 4])), read(json!(3))]
}

fn script(workload: WorkloadKind) -> Result<Vec<Exchange>, LabError> {
    let transfer = |amount: i64| json!({"from": 0, "to": 1, "amount": amount});
    Ok(match workload {
        WorkloadKind::Register => vec![
            update("write", json!(1)),
            read(json!(1)),
            update("write", json!(2)),
            read(json!(2)),
        ],
        WorkloadKind::Set => {
            vec![update("add", json!(1)), update("add", json!(2)), read(json!([1, 2]))]
        }
        WorkloadKind::Counter => {
            vec![update("add", json!(2)), update("add", json!(3)), read(json!(5))]
        }
        WorkloadKind::Append => vec![
            ok("txn", json!([["append", 99, 1]]), json!([["append", 99, 1]])),
            ok(
                "txn",
                json!([["append", 99, 2], ["r", 99, null]]),
                json!([["append", 99, 2], ["r", 99, [1, 2]]]),
            ),
        ],
        WorkloadKind::Bank => vec![
            update("init", json!({"0": 10, "1": 10})),
            update("transfer", transfer(3)),
            rejected("transfer", transfer(8)),
            read(json!({"0": 7, "1": 13})),
        ],
        other => {
            let message = format!("the workload {} is not supported by adapters", other.name());
            return Err(LabError::refused(message, "use register, set, counter, append or bank"));
        }
    })
}

/// A response as the client writes it.
fn as_line(response: &Response) -> String {
    match response {
        Response::Ok(value) => json!({"type": "ok", "value": value}).to_string(),
        Response::Fail(None) => json!({"type": "fail"}).to_string(),
        Response::Fail(Some(error)) => json!({"type": "fail", "error": error}).to_string(),
        Response::Info(problem) => format!("an unknown outcome: {problem}"),
    }
}

impl AdapterCheck {
    /// Runs the steps until one fails, and returns that one. Calls `on_passed` with the name of each other step.
    ///
    /// # Errors
    ///
    /// An option is invalid, the lab itself fails, or `stop` completes. No process is left running.
    pub async fn run(
        &self,
        mut on_passed: impl FnMut(&str),
        stop: impl Future<Output = ()>,
    ) -> Result<Option<StepFailure>, LabError> {
        let others = self.workloads.iter().copied().filter(|it| *it != WorkloadKind::Register);
        let scripts =
            [WorkloadKind::Register].into_iter().chain(others).map(|it| Ok((it, script(it)?)));
        let scripts: Vec<_> = scripts.collect::<Result<_, LabError>>()?;
        let hosts = HostsKind::choose(self.hosts, &[]).await?;
        prepare_output_dir(&self.dir, CLIENT_LOG)?;
        let cluster = Cluster::foreign(hosts, self.nodes, &self.dir, &self.store).await?;
        let mut steps = Steps { options: self, cluster: &cluster, on_passed: &mut on_passed };
        let failure = unless_stopped(async { Ok(steps.run(&scripts).await.err()) }, stop).await;
        cluster.close().await;
        write_files(&self.dir, &[], false)?;
        failure
    }
}

struct Steps<'a> {
    options: &'a AdapterCheck,
    cluster: &'a Cluster,
    on_passed: &'a mut dyn FnMut(&str),
}

impl Steps<'_> {
    async fn run(&mut self, scripts: &[(WorkloadKind, Vec<Exchange>)]) -> Result<(), StepFailure> {
        let (cluster, store) = (self.cluster, &self.options.store);
        self.record("start the nodes, and read an unwritten key at each", self.start().await)?;
        let monitor = cluster.monitor().expect("the store is not Quorate");
        // These clients have yet to start, and a poll for the leader would not wait for that.
        join_all(cluster.ids().into_iter().map(|node| monitor.probe(node))).await;
        // Not every store accepts writes at its other nodes.
        let leader = monitor.leader().await;
        if leader.is_none() {
            let client = self.client(store, WorkloadKind::Register, 1);
            let nodes: Vec<Json> = cluster.ids().into_iter().map(Json::from).collect();
            if let Response::Ok(value) = client.call("leader", UNWRITTEN_KEY, Json::Null).await
                && !value.is_null()
                && !nodes.contains(&value)
            {
                let problem =
                    format!("expected a node number from 1 to {}, got {value}", nodes.len());
                return self.record("leader", Err(problem));
            }
        }
        let home = leader.unwrap_or(1);
        let mut key = 0;
        for (workload, script) in scripts {
            let client = self.client(store, *workload, home);
            key += 1;
            self.play(&client, *workload, key, script).await?;
            if *workload != WorkloadKind::Register {
                continue;
            }
            // The condition fails, so this changes nothing.
            if client.call("cas", key, json!([1, 4])).await.is_unsupported() {
                self.record("register: no cas, so runs only read and write", Ok(()))?;
            } else {
                self.play(&client, *workload, key, &cas_script()).await?;
            }
        }
        let reads = (0..store.manifest.reads.len()).map(|level| store.at(level, 0));
        for levels in reads.chain((1..store.manifest.writes.len()).map(|level| store.at(0, level)))
        {
            key += 1;
            let [read, write] = levels.level_names();
            let result = self.replicate(&levels, key, home).await;
            self.record(
                &format!("write at level {write}, and read at level {read} on each node"),
                result,
            )?;
        }
        let found = leader
            .map_or("none, so leader faults and comparisons cannot run".to_owned(), |node| {
                format!("node {node}")
            });
        self.record(&format!("leader: {found}"), Ok(()))?;
        let follower = home % self.options.nodes + 1;
        self.record(&format!("kill and restart node {follower}"), self.restart(follower).await)?;
        self.record("write again", monitor.wait_until_connected().await)
    }

    async fn play(
        &mut self,
        client: &ClientPool,
        workload: WorkloadKind,
        key: i64,
        script: &[Exchange],
    ) -> Result<(), StepFailure> {
        for exchange in script {
            let result = self.exchange(client, key, exchange, READ_TIMEOUT).await;
            let step = format!("{}: {} {}", workload.name(), exchange.f, exchange.value);
            self.record(step.trim_end_matches(" null"), result)?;
        }
        Ok(())
    }

    fn record(&mut self, step: &str, result: Result<(), String>) -> Result<(), StepFailure> {
        result.map_err(|problem| StepFailure {
            step: step.to_owned(),
            problem: problem + &logs::tail(&self.options.dir, CLIENT_LOG),
        })?;
        (self.on_passed)(step);
        Ok(())
    }

    fn client(&self, store: &ForeignStore, workload: WorkloadKind, node: usize) -> ClientPool {
        let endpoints = self.cluster.endpoints();
        ClientPool::new(
            store.client_config(workload, &endpoints[node - 1], &endpoints, &self.options.dir),
            1,
        )
    }

    /// Starts the nodes that do not run, and waits until all serve.
    async fn start(&self) -> Result<(), String> {
        let store = &self.options.store;
        for node in self.cluster.ids() {
            self.cluster.start_node(node).await.map_err(|error| chain(&error))?;
        }
        self.read_everywhere(
            store,
            UNWRITTEN_KEY,
            Json::Null,
            READY_TIMEOUT + store.manifest.failover,
        )
        .await
    }

    async fn restart(&self, node: usize) -> Result<(), String> {
        self.cluster.node(node).await.kill().await.map_err(|error| chain(&error))?;
        self.start().await
    }

    async fn replicate(&self, store: &ForeignStore, key: i64, home: usize) -> Result<(), String> {
        let client = self.client(store, WorkloadKind::Register, home);
        self.exchange(&client, key, &update("write", json!(7)), READ_TIMEOUT).await?;
        self.read_everywhere(store, key, json!(7), READ_TIMEOUT).await
    }

    async fn read_everywhere(
        &self,
        store: &ForeignStore,
        key: i64,
        value: Json,
        timeout: Duration,
    ) -> Result<(), String> {
        for node in self.cluster.ids() {
            let client = self.client(store, WorkloadKind::Register, node);
            let result = self.exchange(&client, key, &read(value.clone()), timeout).await;
            result.map_err(|problem| {
                let mut log = logs::tail(&self.options.dir, &format!("node-{node}.log"));
                // The report of an exit already quotes it.
                if problem.ends_with(&log) {
                    log.clear();
                }
                format!("calling node {node}: {problem}{log}")
            })?;
        }
        Ok(())
    }

    /// Makes a call. A read is repeated for up to `timeout`, because it may be stale.
    async fn exchange(
        &self,
        client: &ClientPool,
        key: i64,
        exchange: &Exchange,
        timeout: Duration,
    ) -> Result<(), String> {
        let (Exchange { f, value, expected }, begin) = (exchange, Instant::now());
        loop {
            let failures = client.failures();
            let mut response = client.call(f, key, value.clone()).await;
            for node in self.cluster.ids() {
                if !self.cluster.node(node).await.is_running() {
                    let log = logs::tail(&self.options.dir, &format!("node-{node}.log"));
                    return Err(format!(
                        "the command of node {node} exited, but must run until it is killed{log}"
                    ));
                }
            }
            match (*f, &mut response) {
                ("read", Response::Ok(Json::Array(elements))) => elements.sort_by_key(Json::as_i64),
                ("read" | "txn", _) => {}
                (_, Response::Ok(ignored)) => *ignored = Json::Null,
                _ => {}
            }
            if response == *expected {
                return Ok(());
            }
            let may_be_starting =
                client.failures() == failures && !matches!(response, Response::Ok(_));
            let timeout = if may_be_starting { timeout } else { READ_TIMEOUT };
            if *f != "read" || begin.elapsed() > timeout {
                let call = json!({"f": f, "key": key, "value": value});
                let hint = if *f == "cas" { format!("; {NO_CAS_HINT}") } else { String::new() };
                let (expected, got) = (as_line(expected), as_line(&response));
                return Err(format!("sent {call}, expected {expected}, got {got}{hint}"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
