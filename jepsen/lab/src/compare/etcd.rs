//! etcd as a comparison target. Its members run in the same namespaces, and requests use the JSON
//! gateway on its client port.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_types::chain;
use quorate_workloads::number;
use serde_json::{Value as Json, json};
use tokio::process::Command;
use tokio::sync::{Mutex, MutexGuard};

use super::http::{Http, HttpError};
use super::options::ComparePlan;
use super::probe::{OperationKind, Probe, StalenessGuarantee, StoreKind};
use super::sample::CallOutcome;
use super::sides::Topology;
use super::target::{Call, CallResult, FinalReadLevel, Target};
use crate::error::LabError;
use crate::hosts::{Hosts, PeerPort};
use crate::node::Node;

/// Maximum time for a new cluster to start serving.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time after the heal for all members to serve and converge.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A command prefix (util-linux) that kills a member when its parent process exits.
pub(super) const KILL_ON_PARENT_EXIT: [&str; 3] = ["setpriv", "--pdeathsig", "KILL"];

/// The gateway paths that return the hash of all keys: for etcd 3.5 and later, and for older versions.
const HASH_PATHS: [&str; 2] = ["/v3/maintenance/hashkv", "/v3/maintenance/hash"];

/// The index of the serializable read among the probes.
const SERIALIZABLE_READ: usize = 1;

/// A running etcd cluster.
pub(crate) struct Etcd {
    hosts: Arc<dyn Hosts>,
    nodes: Vec<Mutex<Node>>,
    /// One client per node.
    clients: Vec<Http>,
    probes: Vec<Probe>,
    timeout: Duration,
    version: String,
}

/// A member's own ID and its leader's ID.
struct Status {
    member: String,
    leader: String,
}

impl Etcd {
    /// Starts all members, and waits until they serve.
    pub(crate) async fn start(plan: &ComparePlan) -> Result<Self, LabError> {
        let options = &plan.options;
        let hosts = plan.hosts.open(options.nodes, PeerPort::Shared).await?;
        let ids = 1..=options.nodes;
        let log = |id| options.dir.join(format!("node-{id}.log"));
        let mut etcd = Self {
            nodes: ids.clone().map(|id| Mutex::new(Node::new(id, log(id)))).collect(),
            clients: ids.map(|id| Http::new(hosts.http(id))).collect(),
            probes: vec![
                Probe::read("linearizable", StalenessGuarantee::Fresh),
                Probe::read("serializable", StalenessGuarantee::None),
                Probe::write("linearizable", Some(StoreKind::Strong)),
            ],
            hosts,
            timeout: options.timeout,
            version: String::new(),
        };
        match etcd.start_all(&plan.program, &options.dir.join("data")).await {
            Ok(version) => {
                etcd.version = version;
                Ok(etcd)
            }
            Err(error) => {
                etcd.close().await;
                Err(error)
            }
        }
    }

    async fn start_all(&self, program: &Path, data: &Path) -> Result<String, LabError> {
        std::fs::create_dir_all(data).map_err(|error| LabError::file(data, error))?;
        for id in self.ids() {
            let command = self.command(id, program, data.join(format!("node-{id}")));
            self.nodes[id - 1].lock().await.start(command)?;
        }
        self.wait_until_ready().await?;
        let version = self.clients[0].get("/version").await.unwrap_or_default();
        let version: Json = serde_json::from_str(&version).unwrap_or_default();
        Ok(version["etcdserver"].as_str().unwrap_or_default().to_owned())
    }

    fn ids(&self) -> Vec<usize> {
        (1..=self.nodes.len()).collect()
    }

    fn peer_url(&self, id: usize) -> String {
        format!("http://{}", self.hosts.listen(id))
    }

    fn command(&self, id: usize, program: &Path, dir: PathBuf) -> Command {
        let [wrapper, arguments @ ..] = KILL_ON_PARENT_EXIT;
        let mut command = self.hosts.command(id, Path::new(wrapper));
        command.args(arguments).arg(program);
        let (peer, client) = (self.peer_url(id), format!("http://{}", self.hosts.http(id)));
        let members = self.ids().into_iter();
        let members = members.map(|id| format!("node-{id}={}", self.peer_url(id)));
        let members: Vec<String> = members.collect();
        command.arg(format!("--name=node-{id}"));
        command.arg(format!("--data-dir={}", dir.display()));
        command.arg(format!("--listen-peer-urls={peer}"));
        command.arg(format!("--initial-advertise-peer-urls={peer}"));
        command.arg(format!("--listen-client-urls={client}"));
        command.arg(format!("--advertise-client-urls={client}"));
        command.arg(format!("--initial-cluster={}", members.join(",")));
        command.args(["--initial-cluster-state=new", "--initial-cluster-token=quorate-lab"]);
        command
    }

    async fn wait_until_ready(&self) -> Result<(), LabError> {
        let result = self.wait_until_serving(READY_TIMEOUT).await;
        result.map_err(|problems| LabError::NotReady {
            waited_seconds: READY_TIMEOUT.as_secs(),
            problem: problems.join("; "),
        })
    }

    /// Waits until each member accepts a put sent directly to it.
    async fn wait_until_serving(&self, timeout: Duration) -> Result<(), Vec<String>> {
        let deadline = Instant::now() + timeout;
        let waiting = self.ids().into_iter().map(async |id| {
            loop {
                let problem = match self.put(id, "lab/ready", "yes", REQUEST_TIMEOUT).await {
                    Ok(_) => return Ok(()),
                    Err(problem) => problem,
                };
                if Instant::now() >= deadline || !self.nodes[id - 1].lock().await.is_running() {
                    return Err(format!("member {id} does not serve: {problem}"));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        let served = futures::future::join_all(waiting).await;
        let problems: Vec<String> = served.into_iter().filter_map(Result::err).collect();
        if problems.is_empty() { Ok(()) } else { Err(problems) }
    }

    /// Sends a request to a member. Errors are returned as text.
    async fn request(
        &self,
        id: usize,
        path: &str,
        body: Json,
        timeout: Duration,
    ) -> Result<Json, String> {
        let response = tokio::time::timeout(timeout, self.clients[id - 1].post(path, &body)).await;
        match response {
            Ok(response) => response.map_err(|error| chain(&error)),
            Err(_) => Err("no answer in time".to_owned()),
        }
    }

    async fn put(
        &self,
        id: usize,
        key: &str,
        value: &str,
        timeout: Duration,
    ) -> Result<Json, String> {
        self.request(id, "/v3/kv/put", put_request(key, value), timeout).await
    }

    async fn status(&self, id: usize) -> Option<Status> {
        let path = "/v3/maintenance/status";
        let status = self.request(id, path, json!({}), REQUEST_TIMEOUT).await.ok()?;
        let text = |value: &Json| Some(value.as_str()?.to_owned());
        Some(Status {
            member: text(&status["header"]["member_id"])?,
            leader: text(&status["leader"])?,
        })
    }

    /// The hash of a member's data.
    async fn hash(&self, id: usize) -> Result<Json, String> {
        let mut problem = String::new();
        for path in HASH_PATHS {
            match self.request(id, path, json!({}), REQUEST_TIMEOUT).await {
                Ok(hash) => return Ok(hash),
                Err(other) => problem = other,
            }
        }
        Err(problem)
    }

    /// Checks that all members have the same revision and hash.
    async fn check_converged(&self) -> Result<(), String> {
        let mut hashes = Vec::new();
        for id in self.ids() {
            let hash = self.hash(id).await?;
            hashes.push((hash["header"]["revision"].clone(), hash["hash"].clone()));
        }
        if hashes.iter().all(|hash| *hash == hashes[0]) {
            Ok(())
        } else {
            Err(format!("members differ: {hashes:?}"))
        }
    }
}

fn put_request(key: &str, value: &str) -> Json {
    json!({"key": STANDARD.encode(key), "value": STANDARD.encode(value)})
}

fn range_request(key: &str, serializable: bool) -> Json {
    json!({"key": STANDARD.encode(key), "serializable": serializable})
}

/// Parses the values in a Range response as integers. A corrupt value becomes a number that no client writes.
fn values(response: &Json) -> Vec<i64> {
    let rows = response["kvs"].as_array().into_iter().flatten();
    let value = |row: &Json| STANDARD.decode(row["value"].as_str().unwrap_or_default());
    rows.map(|row| number(&value(row).unwrap_or_default())).collect()
}

/// Classifies a failed call. A rejected write may already have been proposed.
fn classify_error(error: &HttpError) -> CallResult {
    let (outcome, problem) = match error {
        HttpError::Status { body, .. } => {
            let body: Json = serde_json::from_str(body).unwrap_or_default();
            let message = body["message"].as_str().unwrap_or("error without a message");
            let timed_out = message.contains("timed out") || message.contains("deadline");
            (
                if timed_out { CallOutcome::NoResponse } else { CallOutcome::Refused },
                message.to_owned(),
            )
        }
        HttpError::NoResponse(_) | HttpError::Body(_) | HttpError::Request(_) => {
            (CallOutcome::NoResponse, chain(error))
        }
    };
    CallResult::failed(outcome, true, problem)
}

#[async_trait]
impl Target for Etcd {
    fn name(&self) -> String {
        format!("etcd {}", self.version).trim_end().to_owned()
    }

    fn probes(&self) -> &[Probe] {
        &self.probes
    }

    fn rungs(&self, _probe: usize) -> usize {
        1
    }

    fn remarks(&self) -> Vec<String> {
        vec![
            "One member per node. Requests use the JSON gateway on the client port, which adds a hop inside \
             the member, so latencies differ from those of gRPC clients."
                .to_owned(),
        ]
    }

    fn hosts(&self) -> &dyn Hosts {
        &*self.hosts
    }

    async fn standing(&self) -> Result<Topology, LabError> {
        let mut leader = None;
        for id in self.ids() {
            let status = self.status(id).await;
            if status.is_some_and(|status| status.member == status.leader) {
                leader = Some(id);
            }
        }
        Ok(Topology { nodes: self.ids(), primaries: self.ids(), leader })
    }

    async fn perform(&self, call: &Call) -> CallResult {
        let client = &self.clients[call.node - 1];
        let (path, body) = match (self.probes[call.probe].act, call.value) {
            (OperationKind::Write, Some(value)) => {
                ("/v3/kv/put", put_request(&call.key, &value.to_string()))
            }
            (OperationKind::Read, _) | (OperationKind::Write, None) => {
                let serializable = call.probe == SERIALIZABLE_READ;
                ("/v3/kv/range", range_request(&call.key, serializable))
            }
        };
        match tokio::time::timeout(self.timeout, client.post(path, &body)).await {
            Ok(Ok(response)) => CallResult::done(0, values(&response)),
            Ok(Err(error)) => classify_error(&error),
            Err(_) => {
                CallResult::failed(CallOutcome::NoResponse, true, "no answer in time".to_owned())
            }
        }
    }

    async fn last(
        &self,
        node: usize,
        key: &str,
        level: FinalReadLevel,
    ) -> Result<Vec<i64>, String> {
        let serializable = level == FinalReadLevel::Local;
        let body = range_request(key, serializable);
        let response = self.request(node, "/v3/kv/range", body, RECOVERY_TIMEOUT).await?;
        Ok(values(&response))
    }

    async fn repaired(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }

    async fn heal(&self) -> Result<(), LabError> {
        self.hosts.cut(&Default::default()).await
    }

    async fn recover(&self) -> Result<Duration, Vec<String>> {
        let begin = Instant::now();
        self.wait_until_serving(RECOVERY_TIMEOUT).await?;
        while let Err(problem) = self.check_converged().await {
            if begin.elapsed() > RECOVERY_TIMEOUT {
                return Err(vec![problem]);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(begin.elapsed())
    }

    async fn process(&self, node: usize) -> Option<MutexGuard<'_, Node>> {
        Some(self.nodes[node - 1].lock().await)
    }

    async fn close(&self) {
        for node in &self.nodes {
            // If the kill fails, the member dies when this process exits.
            let _ = node.lock().await.kill().await;
        }
        self.hosts.close().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_values_are_base64_encoded() {
        assert_eq!(put_request("own/2", "17"), json!({"key": "b3duLzI=", "value": "MTc="}));
        assert_eq!(range_request("a", true)["serializable"], true);
        let response =
            json!({"header": {}, "kvs": [{"key": "YQ==", "value": "MTc="}], "count": "1"});
        assert_eq!(values(&response), [17]);
        assert_eq!(values(&json!({"header": {}})), [0; 0]);
        assert_eq!(values(&json!({"kvs": [{"value": "eA=="}]})), [i64::MIN]);
    }

    #[test]
    fn rejections_are_distinguished_from_timeouts() {
        let check = |message: &str, expected| {
            let body = json!({"error": message, "code": 14, "message": message}).to_string();
            let response = classify_error(&HttpError::Status { status: 503, body });
            assert_eq!(response.outcome, expected, "{message}");
            assert!(response.may_apply);
        };
        check("etcdserver: no leader", CallOutcome::Refused);
        check("etcdserver: request timed out", CallOutcome::NoResponse);
    }
}
