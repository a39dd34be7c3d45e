//! Implements story commands on a cluster with a fixed seed and no random faults: requests with their
//! receipts, partitions, crashes, and inspection of each node's state.
//!
//! The file format is in `story`.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_cluster::transport::Class;
use quorate_proto::internal as wire;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::causal::Dots;
use quorate_types::{Copies, Effect, Ladder, Level, NodeId, RangeId, chain, parse_duration};
use tokio::time::Instant;

use crate::node::{Process, node_id};
use crate::plan::{Family, Options, Plan};
use crate::request::format_level;
use crate::settings::{SETTINGS, Setting, Settings};
use crate::story_changes::change;
use crate::trace::Trace;
use crate::workload::Workload;
use crate::world::{SharedWorld, World};

/// Default request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum simulated time to wait for a condition.
const AWAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of log bytes shown.
const LOG_BYTES_MAX: u64 = 1 << 20;
const COMMANDS: &str = "cluster, put, get, delete, fill, cut, heal, lose, kill, power-cut, start, \
                        lead, split, merge, move, rebuild, elapse, await, nodes, holds, log, trace";

type Lines = Result<Vec<String>, String>;

/// The cluster on which a story runs.
pub(crate) struct StoryCluster {
    seed: u64,
    trace: Trace,
    world: Option<SharedWorld>,
    /// Revisions are timestamps, so they are shown as r1, r2, … in order of appearance.
    revisions: BTreeMap<u64, usize>,
    /// Number of trace lines that the `trace` command has already covered.
    shown: usize,
}

fn no_output() -> Lines {
    Ok(Vec::new())
}

fn nodes(text: &str) -> Result<Vec<usize>, String> {
    let node = |text: &str| {
        let number = text.trim().parse::<usize>().ok();
        let at = number.and_then(|number| number.checked_sub(1));
        at.ok_or_else(|| format!("invalid node `{text}`"))
    };
    text.split(',').map(node).collect()
}

fn list(nodes: &[u64]) -> String {
    let names: Vec<String> = nodes.iter().map(|node| format!("n{node}")).collect();
    names.join(" ")
}

fn consistency(text: &str, fence: bool) -> Result<v1::Consistency, String> {
    let ladder: Ladder = text.parse().map_err(|error| format!("{error}"))?;
    let rungs = ladder.rungs().iter().map(|rung| {
        let wire = match rung.level {
            Level::Linearizable => rung_of(v1::Level::Linearizable),
            Level::Stale => rung_of(v1::Level::Stale),
            Level::Session => rung_of(v1::Level::Session),
            Level::Bounded(staleness) => v1::Rung {
                staleness_max_ms: staleness.as_millis() as u32,
                ..rung_of(v1::Level::Bounded)
            },
            Level::Eventual { copies, strict, .. } => {
                let (copies, count) = match copies {
                    Copies::One => (v1::Copies::One, 0),
                    Copies::Quorum => (v1::Copies::Quorum, 0),
                    Copies::Local => (v1::Copies::Local, 0),
                    Copies::LocalQuorum => (v1::Copies::LocalQuorum, 0),
                    Copies::All => (v1::Copies::All, 0),
                    Copies::Count(count) => (v1::Copies::Count, u32::from(count)),
                };
                v1::Rung {
                    copies: copies as i32,
                    copies_count: count,
                    strict,
                    ..rung_of(v1::Level::Eventual)
                }
            }
        };
        v1::Rung { budget_ms: rung.budget.map_or(0, |budget| budget.as_millis() as u32), ..wire }
    });
    Ok(v1::Consistency { rungs: rungs.collect(), fence, ..v1::Consistency::default() })
}

fn rung_of(level: v1::Level) -> v1::Rung {
    v1::Rung { level: level as i32, ..v1::Rung::default() }
}

/// The parsed form of `put KEYSPACE KEY=VALUE at NODE [fenced] [within DURATION] LEVEL`.
struct RequestCommand<'a> {
    keyspace: &'a str,
    argument: &'a str,
    at: usize,
    timeout: Duration,
    consistency: v1::Consistency,
}

impl<'a> RequestCommand<'a> {
    fn parse(rest: &'a str) -> Result<RequestCommand<'a>, String> {
        let usage = "usage: KEYSPACE WHAT at NODE [fenced] [within DURATION] LEVEL";
        let (head, rest) = rest.split_once(" at ").ok_or(usage)?;
        let (keyspace, argument) = head.split_once(' ').ok_or(usage)?;
        let (at, rest) = rest.split_once(' ').ok_or(usage)?;
        let (fenced, rest) = match rest.strip_prefix("fenced ") {
            Some(rest) => (true, rest),
            None => (false, rest),
        };
        let (timeout, level) = match rest.strip_prefix("within ") {
            Some(rest) => {
                let (timeout, level) = rest.split_once(' ').ok_or(usage)?;
                (parse_duration(timeout).map_err(|error| chain(&error))?, level)
            }
            None => (REQUEST_TIMEOUT, rest),
        };
        Ok(RequestCommand {
            keyspace,
            argument,
            at: *nodes(at)?.first().ok_or(usage)?,
            timeout,
            consistency: consistency(level, fenced)?,
        })
    }
}

impl StoryCluster {
    pub(crate) fn new(seed: u64) -> StoryCluster {
        StoryCluster {
            seed,
            trace: Trace::new(true),
            world: None,
            revisions: BTreeMap::new(),
            shown: 0,
        }
    }

    pub(crate) fn end(&self) {
        if let Some(world) = &self.world {
            world.stop_all();
        }
    }

    /// Runs a command and returns its output lines.
    pub(crate) async fn perform(&mut self, command: &str) -> Lines {
        let (name, rest) = command.split_once(' ').unwrap_or((command, ""));
        match name {
            "cluster" => self.cluster(rest).await,
            "put" | "get" | "delete" => self.request(name, rest).await,
            "fill" => self.fill(rest).await,
            "cut" | "heal" | "lose" => self.links(name, rest),
            "kill" | "power-cut" | "start" => self.processes(name, rest).await,
            "lead" => self.lead(rest).await,
            "split" | "merge" | "move" | "rebuild" => change(&*self.world()?, name, rest).await,
            "elapse" => {
                let time = parse_duration(rest).map_err(|error| chain(&error))?;
                tokio::time::sleep(time).await;
                no_output()
            }
            "await" => self.await_condition(rest).await,
            "nodes" => self.nodes(rest).await,
            "holds" => self.holds(rest).await,
            "log" => self.log(rest),
            "trace" => self.show_trace(rest),
            _ => Err(format!("expected one of: {COMMANDS}")),
        }
    }

    fn world(&self) -> Result<SharedWorld, String> {
        self.world.clone().ok_or_else(|| "there is no cluster yet".to_owned())
    }

    /// `cluster nodes=3 keyspaces=mixed,registers [SETTING=N …]`
    async fn cluster(&mut self, rest: &str) -> Lines {
        let mut options = Options { family: Family::Calm, nodes: Some(3), ..Options::default() };
        for word in rest.split(' ') {
            match word.split_once('=') {
                Some(("nodes", number)) => {
                    options.nodes = number.parse().ok();
                }
                Some(("keyspaces", names)) => {
                    let named: Result<_, _> = names.split(',').map(Workload::from_name).collect();
                    options.workloads = named?;
                }
                _ => options.settings.push(Setting::parse(word)?),
            }
        }
        let plan = Plan::from_seed(self.seed, &options);
        let simplest = |settings, setting: &Setting| Settings::with_simplest(&settings, setting);
        let simplest = SETTINGS.iter().fold(plan.settings, simplest);
        let overrides = options.settings.iter();
        let plan = Plan {
            settings: overrides.fold(simplest, |settings, (one, value)| settings.with(one, *value)),
            ..plan
        };
        let world = World::start(plan, self.trace.clone()).await?;
        self.world = Some(world);
        no_output()
    }

    fn locate(&self, keyspace: &str) -> Result<(RangeId, Vec<usize>, u32), String> {
        let world = self.world()?;
        let process = world.all().find_map(|at| world.process(at));
        let catalog = process.ok_or("no node is running")?.raft.catalog();
        let keyspace = catalog.keyspace(keyspace).ok_or("keyspace not found")?;
        let (range, _) = keyspace.route(b"");
        let at = |node: &NodeId| (node.0 - 1) as usize;
        let mut primaries: Vec<usize> = range.replicas.iter().map(at).collect();
        primaries.sort_unstable();
        Ok((range.id, primaries, keyspace.id.0))
    }

    fn process(&self, at: usize) -> Result<Process, String> {
        let process = self.world()?.process(at);
        process.ok_or_else(|| format!("n{} is not running", node_id(at)))
    }

    fn revision(&mut self, revision: u64) -> String {
        let next = self.revisions.len() + 1;
        format!("r{}", self.revisions.entry(revision).or_insert(next))
    }

    async fn request(&mut self, name: &str, rest: &str) -> Lines {
        let command = RequestCommand::parse(rest)?;
        let (key, value) = command.argument.split_once('=').unwrap_or((command.argument, ""));
        let (keyspace, key) = (command.keyspace.to_owned(), key.to_owned().into_bytes().into());
        let consistency = Some(command.consistency);
        let request = match name {
            "get" => Request::Get(v1::GetRequest {
                keyspace,
                key,
                consistency,
                at_revision: 0,
                with_lease: false,
            }),
            "put" => Request::Put(v1::PutRequest {
                keyspace,
                key,
                value: value.to_owned().into_bytes().into(),
                consistency,
                ..v1::PutRequest::default()
            }),
            _ => Request::Delete(v1::DeleteRequest {
                keyspace,
                key,
                consistency,
                ..v1::DeleteRequest::default()
            }),
        };
        let process = self.process(command.at)?;
        let now = Instant::now();
        let context = quorate_gateway::Context::new(now, now + command.timeout);
        let line = match process.gateway.boxed().serve(request, context).await {
            Ok(Response::Get(got)) => {
                let entries = got.entry.into_iter().chain(got.siblings);
                let values: Vec<String> = entries
                    .map(|entry| String::from_utf8_lossy(&entry.value).into_owned())
                    .collect();
                let values =
                    if values.is_empty() { "nothing".to_owned() } else { values.join(" and ") };
                format!("{values}: {}", self.receipt(got.receipt))
            }
            Ok(Response::Put(done)) => format!("done: {}", self.receipt(done.receipt)),
            Ok(Response::Delete(done)) => format!("done: {}", self.receipt(done.receipt)),
            Ok(_) => "responded".to_owned(),
            Err(error) if error.effect() == Effect::None => format!("refused: {}", chain(&error)),
            Err(error) => format!("indeterminate: {}", chain(&error)),
        };
        Ok(vec![line])
    }

    /// Describes how a request was served.
    fn receipt(&mut self, receipt: Option<v1::Receipt>) -> String {
        let receipt = receipt.unwrap_or_default();
        let level = receipt.level.unwrap_or_default();
        let level = format_level(&v1::Rung { budget_ms: 0, ..level });
        let role = match receipt.role() {
            v1::Role::Leader => " as leader",
            v1::Role::Follower => " as follower",
            v1::Role::Primary => " as primary",
            v1::Role::StandIn => " as stand-in",
            v1::Role::Unspecified => "",
        };
        let mut text = format!("{level}, by n{}{role}", receipt.node);
        if !receipt.replicas.is_empty() {
            text += &format!(", with {}", list(&receipt.replicas));
        }
        if !receipt.stand_ins.is_empty() {
            text += &format!(", stand-ins {}", list(&receipt.stand_ins));
        }
        if receipt.revision > 0 {
            text += &format!(", revision {}", self.revision(receipt.revision));
        }
        if receipt.tentative {
            text += ", not yet in the log";
        }
        for failed in &receipt.failed {
            text += &format!("; earlier attempt: {failed}");
        }
        text
    }

    /// `fill KEYSPACE N at NODE LEVEL`: writes N keys.
    async fn fill(&mut self, rest: &str) -> Lines {
        let usage = "usage: KEYSPACE N at NODE LEVEL";
        let (keyspace, rest) = rest.split_once(' ').ok_or(usage)?;
        let (count, rest) = rest.split_once(' ').ok_or(usage)?;
        for number in 1..=count.parse::<u64>().map_err(|_| usage)? {
            let one = format!("{keyspace} k{number}={number} {rest}");
            let output = self.request("put", &one).await?;
            if output.iter().any(|line| !line.starts_with("done")) {
                return Ok(output);
            }
        }
        Ok(vec![format!("{count} keys written")])
    }

    /// `cut A,B | C`, `cut A -> B` (one way), `heal`, `lose A -> B`
    fn links(&mut self, name: &str, rest: &str) -> Lines {
        let network = self.world()?.network.clone();
        if name == "heal" {
            network.heal();
            return no_output();
        }
        let both = rest.split_once('|');
        let usage = "usage: A,B | C, or A -> B";
        let (left, right) = both.or_else(|| rest.split_once("->")).ok_or(usage)?;
        for one in nodes(left)? {
            for other in nodes(right)? {
                if name == "lose" {
                    for class in [Class::Consensus, Class::Bulk] {
                        network.lose_after(0, node_id(one), node_id(other), class);
                    }
                    continue;
                }
                network.block(node_id(one), node_id(other));
                if both.is_some() {
                    network.block(node_id(other), node_id(one));
                }
            }
        }
        no_output()
    }

    /// `kill 1,2`, `power-cut all`, `start all`
    async fn processes(&mut self, name: &str, rest: &str) -> Lines {
        let world = self.world()?;
        let named = match rest {
            "all" => world.all().collect(),
            rest => nodes(rest)?,
        };
        for at in named {
            match name {
                "kill" => world.kill(at),
                "power-cut" => world.cut_power(at),
                _ => world.restart(at).await,
            }
        }
        no_output()
    }

    /// `lead KEYSPACE NODE`: transfers leadership to the node.
    async fn lead(&mut self, rest: &str) -> Lines {
        let (keyspace, node) = rest.split_once(' ').ok_or("usage: KEYSPACE NODE")?;
        let (range, primaries, _) = self.locate(keyspace)?;
        let to = *nodes(node)?.first().ok_or("expected a node")?;
        let world = self.world()?;
        let leads = |at: usize| world.group(at, range).is_some_and(|group| group.is_leader());
        if leads(to) {
            return no_output();
        }
        let mut groups = primaries.iter().filter_map(|at| world.group(*at, range));
        let leader = groups.find(|group| group.is_leader()).ok_or("no leader")?;
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        leader.transfer_leadership(node_id(to), deadline).await.map_err(|error| chain(&error))?;
        world.eventually("the node becomes leader", AWAIT_TIMEOUT, || leads(to)).await?;
        no_output()
    }

    /// `await whole`, `await leader KEYSPACE among NODES`
    async fn await_condition(&mut self, rest: &str) -> Lines {
        let world = self.world()?;
        let words: Vec<&str> = rest.split(' ').collect();
        match words[..] {
            ["whole"] => {
                let converged = world.eventually("all replicas converge", AWAIT_TIMEOUT, || {
                    world.check_converged().is_ok()
                });
                match (converged.await, world.check_converged()) {
                    (Err(problem), Err(reason)) => Err(format!("{problem}: {reason}")),
                    (_, _) => no_output(),
                }
            }
            ["leader", keyspace, "among", among] => {
                let (range, _, _) = self.locate(keyspace)?;
                let among = nodes(among)?;
                let leader = || {
                    let mut groups = among.iter().filter_map(|at| world.group(*at, range));
                    groups.find(|group| group.is_leader()).and_then(|group| group.leader())
                };
                world
                    .eventually("a leader is elected", AWAIT_TIMEOUT, || leader().is_some())
                    .await?;
                let leader = leader().map_or(0, |node| node.0);
                Ok(vec![format!("n{leader} leads")])
            }
            _ => Err("usage: whole, or leader KEYSPACE among NODES".to_owned()),
        }
    }

    /// `nodes KEYSPACE`: shows each node's role, term, applied index, hints and overlay rows.
    async fn nodes(&mut self, keyspace: &str) -> Lines {
        let (range, primaries, _) = self.locate(keyspace)?;
        let world = self.world()?;
        let mut lines = Vec::new();
        for at in world.all() {
            let name = format!("n{}", node_id(at));
            let Ok(process) = self.process(at) else {
                lines.push(format!("{name}: not running"));
                continue;
            };
            let report = process.raft.local_report(false, keyspace).await;
            let report = report.replicas.iter().find(|one| one.range == range.0);
            let replica = report.and_then(|report| report.replica.clone());
            let mut text = match (&replica, primaries.contains(&at)) {
                (Some(replica), _) => format!(
                    "{name}: {} in term {}, applied index {}",
                    replica.role, replica.term, replica.applied
                ),
                (None, true) => format!("{name}: primary"),
                (None, false) => format!("{name}: no replica"),
            };
            let hints = process.eventual.hints().0;
            if hints > 0 {
                text += &format!(", {hints} hints");
            }
            let rows = process.eventual.report(range).map(|report| report.overlay_rows);
            if let Some(rows) = rows.ok().filter(|rows| *rows > 0) {
                text += &format!(", {rows} overlay rows");
            }
            lines.push(text);
        }
        Ok(lines)
    }

    /// `holds KEYSPACE KEY`: shows each node's local state of a key.
    async fn holds(&mut self, rest: &str) -> Lines {
        let (keyspace, key) = rest.split_once(' ').ok_or("usage: KEYSPACE KEY")?;
        let (range, primaries, number) = self.locate(keyspace)?;
        let world = self.world()?;
        let mut encoded = number.to_be_bytes().to_vec();
        encoded.extend(key.as_bytes());
        let encoded = bytes::Bytes::from(encoded);
        let mut lines = Vec::new();
        for at in world.all() {
            let name = format!("n{}", node_id(at));
            let Ok(process) = self.process(at) else {
                lines.push(format!("{name}: not running"));
                continue;
            };
            let mut parts = Vec::new();
            let group = process.raft.group(range);
            if let Some(group) = group.filter(|_| keyspace != Workload::Siblings.keyspace()) {
                let version = group.table().get(&encoded).map_err(|error| chain(&error))?;
                let live = quorate_raft::machine::live_values(&encoded, version);
                let live = live.map_err(|error| chain(&error))?;
                let live: Vec<String> = live
                    .iter()
                    .map(|(_, one)| String::from_utf8_lossy(&one.payload).into_owned())
                    .collect();
                let live = if live.is_empty() { "nothing".to_owned() } else { live.join(" and ") };
                parts.push(format!("committed: {live}"));
            }
            if keyspace != Workload::Registers.keyspace() && primaries.contains(&at) {
                parts
                    .push(format!("view: {}", self.eventual_view(&process, range, &encoded).await));
            }
            if !parts.is_empty() {
                lines.push(format!("{name}: {}", parts.join(", ")));
            }
        }
        Ok(lines)
    }

    async fn eventual_view(&self, process: &Process, range: RangeId, key: &bytes::Bytes) -> String {
        use wire::eventual_request::Request as Asks;
        use wire::eventual_response::Response as Answers;
        let fetch =
            wire::Fetch { key: key.clone(), wanted: Dots::new().to_bytes(), ..Default::default() };
        let request =
            wire::EventualRequest { request: Some(Asks::Fetch(fetch)), ..Default::default() };
        let me = process.raft.node_id();
        match process.eventual.handle(me, range, request).await.response {
            Some(Answers::Fetched(fetched)) => self.trace.state(&fetched.state),
            Some(Answers::Problem(problem)) => problem,
            _ => "nothing".to_owned(),
        }
    }

    /// `log KEYSPACE`: shows each node's log entries.
    fn log(&mut self, keyspace: &str) -> Lines {
        let (range, primaries, _) = self.locate(keyspace)?;
        let mut lines = Vec::new();
        for at in primaries {
            let name = format!("n{}", node_id(at));
            let Ok(process) = self.process(at) else {
                lines.push(format!("{name}: not running"));
                continue;
            };
            let log = process.raft.log().group(range.0);
            let (Some(first), Some(last)) = (log.first_index(), log.last()) else {
                lines.push(format!("{name}: nothing"));
                continue;
            };
            let entries = log.read(first..last.index + 1, LOG_BYTES_MAX);
            let entries = entries.map_err(|error| chain(&error))?;
            let entries = entries.into_iter().map(|entry| {
                let (term, index) = (entry.term, entry.index);
                let text = self.trace.entry(&wire::Entry { term, index, payload: entry.payload });
                format!("{index} (term {term}) {text}")
            });
            lines.push(format!("{name}: {}", entries.collect::<Vec<_>>().join(", ")));
        }
        Ok(lines)
    }

    /// `trace KEYSPACE [KEY]`: shows the relevant messages between nodes since the last `trace`.
    fn show_trace(&mut self, rest: &str) -> Lines {
        let (keyspace, key) = match rest.split_once(' ') {
            Some((keyspace, key)) => (keyspace, Some(format!("{keyspace}/{key}"))),
            None => (rest, None),
        };
        let (range, _, _) = self.locate(keyspace)?;
        let lines = self.trace.messages_since(self.shown, range.0, key);
        self.shown = self.trace.len();
        Ok(lines)
    }
}
