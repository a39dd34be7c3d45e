//! Gives each node a network namespace, all on one bridge. The kernel drops packets on blocked links.
//!
//! Every name includes this process's ID. The next run removes the leftovers of a dead run, which it
//! recognizes by an ID that no longer exists. It touches nothing else.

use std::collections::BTreeSet;
use std::fmt::{Display, Formatter};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use async_trait::async_trait;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::sync::Mutex;

use super::{Hosts, Link, LinkFault, LinkFaults};
use crate::error::LabError;

const NAMESPACE_PREFIX: &str = "quorate-lab-";
const LINK_PREFIX: &str = "qlab";
/// Fixed ports, which are always free inside a namespace.
const GRPC_PORT: u16 = 7450;
const HTTP_PORT: u16 = 7451;
/// The last byte of the bridge's address, which is the clients' source address.
const BRIDGE_HOST: u8 = 254;
/// Maximum number of /24 networks to try.
const NETWORKS_TRIED_MAX: u32 = 64;
const TABLE: &str = "inet quorate_lab";
/// Held while namespaces are created.
static SETUP_LOCK: Mutex<()> = Mutex::const_new(());

/// The namespaces of one run.
pub(super) struct Netns {
    run_id: RunId,
    nodes: usize,
    network: [u8; 3],
    /// The links that are currently blocked.
    blocked_links: Mutex<BTreeSet<Link>>,
    link_faults: Mutex<LinkFaults>,
    /// Packets dropped by rules that have since been removed.
    dropped: AtomicU64,
    degraded: AtomicU64,
    is_closed: AtomicBool,
}

/// The two kinds of rules. Each has its own chain, so that their counters are separate.
#[derive(Clone, Copy)]
enum Chain {
    Cut,
    Strain,
}

impl Chain {
    const fn name(self) -> &'static str {
        match self {
            Self::Cut => "cut",
            Self::Strain => "strain",
        }
    }
}

/// The burst size of a bandwidth limit, in milliseconds of traffic.
const BURST_MS: u64 = 250;
/// The minimum burst size, which still lets a whole packet through.
const BURST_MIN_BYTES: u64 = 4 << 10;

/// Checks whether this machine supports network namespaces.
///
/// # Errors
///
/// Returns a description of the missing requirement.
pub async fn preflight() -> Result<(), String> {
    if !cfg!(target_os = "linux") {
        return Err("this system is not Linux".to_owned());
    }
    if !rustix::process::geteuid().is_root() {
        return Err("root privileges are required".to_owned());
    }
    for (program, argument, package) in [("ip", "-V", "iproute2"), ("nft", "-v", "nftables")] {
        if run(program, &[argument], "").await.is_err() {
            return Err(format!("`{program}` was not found (package {package})"));
        }
    }
    let _one_at_a_time = SETUP_LOCK.lock().await;
    let name = format!("{NAMESPACE_PREFIX}{}-try", std::process::id());
    let created = ip(&["netns", "add", &name]).await;
    let result = match created {
        Err(error) => Err(kernel_error("network namespaces", &error)),
        Ok(_) => in_namespace(&name, &["nft", "-f", "-"], &base_rules())
            .await
            .map(|_| ())
            .map_err(|error| kernel_error("packet filters", &error)),
    };
    // This fails harmlessly if the namespace was not created.
    let _ = ip(&["netns", "del", &name]).await;
    result
}

fn kernel_error(subject: &str, error: &LabError) -> String {
    format!("the kernel does not allow {subject}: {error}")
}

fn base_rules() -> String {
    let chain = |chain: Chain, priority| {
        let name = chain.name();
        format!(" chain {name} {{\n  type filter hook input priority {priority};\n }}\n")
    };
    let chains = chain(Chain::Cut, 0) + &chain(Chain::Strain, 1);
    format!("table {TABLE} {{\n{chains}}}\n")
}

/// The unique part of a cluster's namespace and link names. Link names are limited to 15 characters.
#[derive(Clone, Copy, Debug)]
struct RunId {
    process: u32,
    letter: char,
}

impl RunId {
    fn next() -> RunId {
        static OPENED: AtomicU8 = AtomicU8::new(0);
        RunId {
            process: std::process::id(),
            letter: char::from(b'a' + OPENED.fetch_add(1, Ordering::Relaxed) % 26),
        }
    }
}

impl Display for RunId {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}", self.process, self.letter)
    }
}

impl Netns {
    /// Creates a namespace for each node.
    pub(super) async fn open(nodes: usize) -> Result<Self, LabError> {
        // Two concurrent calls would pick the same free network.
        let _one_at_a_time = SETUP_LOCK.lock().await;
        remove_leftovers().await;
        let run_id = RunId::next();
        let hosts = Self {
            run_id,
            nodes,
            network: free_network(run_id.process).await?,
            blocked_links: Mutex::default(),
            link_faults: Mutex::default(),
            dropped: AtomicU64::new(0),
            degraded: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
        };
        hosts.build().await?;
        Ok(hosts)
    }

    /// The arguments of the `ip` commands that remove everything. They may fail: an object may not exist, and
    /// the next run removes any leftovers.
    fn removals(&self) -> Vec<[String; 3]> {
        let remove = |kind: &str, name| [kind.to_owned(), "del".to_owned(), name];
        // Delete the link explicitly, because a namespace and its link outlive the namespace's name.
        let nodes = (1..=self.nodes).flat_map(|node| {
            [remove("link", self.link(node)), remove("netns", self.namespace(node))]
        });
        nodes.chain([remove("link", self.bridge())]).collect()
    }

    async fn build(&self) -> Result<(), LabError> {
        let bridge = self.bridge();
        let address = format!("{}/24", self.address(BRIDGE_HOST));
        ip(&["link", "add", &bridge, "type", "bridge"]).await?;
        ip(&["addr", "add", &address, "dev", &bridge]).await?;
        ip(&["link", "set", &bridge, "up"]).await?;
        for node in 1..=self.nodes {
            let (name, link) = (self.namespace(node), self.link(node));
            let address = format!("{}/24", self.node_address(node));
            ip(&["netns", "add", &name]).await?;
            ip(&["link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &name])
                .await?;
            ip(&["link", "set", &link, "master", &bridge, "up"]).await?;
            ip(&["-n", &name, "addr", "add", &address, "dev", "eth0"]).await?;
            ip(&["-n", &name, "link", "set", "eth0", "up"]).await?;
            ip(&["-n", &name, "link", "set", "lo", "up"]).await?;
            in_namespace(&name, &["nft", "-f", "-"], &base_rules()).await?;
        }
        Ok(())
    }

    fn bridge(&self) -> String {
        format!("{LINK_PREFIX}{}b", self.run_id)
    }

    fn link(&self, node: usize) -> String {
        format!("{LINK_PREFIX}{}n{node}", self.run_id)
    }

    fn namespace(&self, node: usize) -> String {
        format!("{NAMESPACE_PREFIX}{}-{node}", self.run_id)
    }

    fn address(&self, host: u8) -> Ipv4Addr {
        let [a, b, c] = self.network;
        Ipv4Addr::new(a, b, c, host)
    }

    fn node_address(&self, node: usize) -> Ipv4Addr {
        self.address(u8::try_from(node).expect("the node count is small"))
    }

    /// Counts the packets that matched the rules of a chain in a node's namespace.
    async fn matched_packets(&self, node: usize, chain: Chain) -> Result<u64, LabError> {
        let list = ["nft", "list", "chain", "inet", "quorate_lab", chain.name()];
        let text = in_namespace(&self.namespace(node), &list, "").await?;
        let words: Vec<&str> = text.split_whitespace().collect();
        let counted = words.windows(2).filter(|pair| pair[0] == "packets");
        Ok(counted.filter_map(|pair| pair[1].parse::<u64>().ok()).sum())
    }

    /// Replaces the rules of a chain in a namespace. Each rule is a source node and a verdict for its
    /// packets.
    async fn set_rules(
        &self,
        to: usize,
        chain: Chain,
        verdicts: &[(usize, String)],
    ) -> Result<(), LabError> {
        let name = chain.name();
        let mut rules = format!("flush chain {TABLE} {name}\n");
        for (from, verdict) in verdicts {
            let address = self.node_address(*from);
            rules += &format!("add rule {TABLE} {name} ip saddr {address} {verdict}\n");
        }
        in_namespace(&self.namespace(to), &["nft", "-f", "-"], &rules).await.map(|_| ())
    }
}

/// The nftables verdicts for a degraded link. This kind of host does not support delays.
fn verdicts(from: usize, strain: &LinkFault) -> Vec<(usize, String)> {
    let mut verdicts = Vec::new();
    if strain.resets {
        verdicts.push("meta l4proto tcp counter reject with tcp reset".to_owned());
    }
    if strain.loss_percent > 0 {
        let percent = strain.loss_percent;
        verdicts.push(format!("numgen random mod 100 < {percent} counter drop"));
    }
    if let Some(rate) = strain.bytes_per_second {
        let burst = (rate * BURST_MS / 1000).max(BURST_MIN_BYTES);
        verdicts
            .push(format!("limit rate over {rate} bytes/second burst {burst} bytes counter drop"));
    }
    verdicts.into_iter().map(|verdict| (from, verdict)).collect()
}

fn faults_towards(link_faults: &LinkFaults, to: usize) -> Vec<(Link, LinkFault)> {
    let at = link_faults.iter().filter(|(link, _)| link.to == to);
    at.map(|(link, strain)| (*link, *strain)).collect()
}

fn blocked_senders(blocked_links: &BTreeSet<Link>, to: usize) -> Vec<usize> {
    let receivers = blocked_links.iter().filter(|cut| cut.to == to);
    receivers.map(|cut| cut.from).collect()
}

#[async_trait]
impl Hosts for Netns {
    fn listen(&self, node: usize) -> SocketAddr {
        (self.node_address(node), GRPC_PORT).into()
    }

    fn http(&self, node: usize) -> SocketAddr {
        (self.node_address(node), HTTP_PORT).into()
    }

    fn peer_address(&self, link: Link, index: usize) -> SocketAddr {
        let offset = u16::try_from(index).expect("a node has few ports");
        (self.node_address(link.to), HTTP_PORT + offset).into()
    }

    fn detour(&self, _from: usize, _to: usize) -> Option<SocketAddr> {
        None
    }

    fn command(&self, node: usize, program: &Path) -> Command {
        let mut command = Command::new("ip");
        // `ip` execs the program, so the process ID is the node's.
        command.args(["netns", "exec", &self.namespace(node)]);
        command.arg(program);
        command
    }

    async fn cut(&self, wanted: &BTreeSet<Link>) -> Result<(), LabError> {
        let mut blocked_links = self.blocked_links.lock().await;
        for to in 1..=self.nodes {
            let (before, after) =
                (blocked_senders(&blocked_links, to), blocked_senders(wanted, to));
            if before == after {
                continue;
            }
            if !before.is_empty() {
                // Flushing the rules also discards their counters.
                let dropped = self.matched_packets(to, Chain::Cut).await?;
                self.dropped.fetch_add(dropped, Ordering::Relaxed);
            }
            let drops = after.iter().map(|from| (*from, "counter drop".to_owned()));
            self.set_rules(to, Chain::Cut, &drops.collect::<Vec<_>>()).await?;
            blocked_links.retain(|cut| cut.to != to);
            blocked_links.extend(wanted.iter().filter(|cut| cut.to == to));
        }
        Ok(())
    }

    async fn held(&self) -> Result<u64, LabError> {
        let blocked_links = self.blocked_links.lock().await;
        let mut held = self.dropped.load(Ordering::Relaxed);
        let receivers: BTreeSet<usize> = blocked_links.iter().map(|cut| cut.to).collect();
        for to in receivers {
            held += self.matched_packets(to, Chain::Cut).await?;
        }
        Ok(held)
    }

    async fn strain(&self, wanted: &LinkFaults) -> Result<(), LabError> {
        let mut link_faults = self.link_faults.lock().await;
        for to in 1..=self.nodes {
            let (before, after) = (faults_towards(&link_faults, to), faults_towards(wanted, to));
            if before == after {
                continue;
            }
            if !before.is_empty() {
                let strained = self.matched_packets(to, Chain::Strain).await?;
                self.degraded.fetch_add(strained, Ordering::Relaxed);
            }
            let verdicts = after.iter().flat_map(|(link, strain)| verdicts(link.from, strain));
            self.set_rules(to, Chain::Strain, &verdicts.collect::<Vec<_>>()).await?;
            link_faults.retain(|link, _| link.to != to);
            link_faults.extend(after);
        }
        Ok(())
    }

    async fn strained(&self) -> Result<u64, LabError> {
        let link_faults = self.link_faults.lock().await;
        let mut strained = self.degraded.load(Ordering::Relaxed);
        let receivers: BTreeSet<usize> = link_faults.keys().map(|link| link.to).collect();
        for to in receivers {
            strained += self.matched_packets(to, Chain::Strain).await?;
        }
        Ok(strained)
    }

    async fn on_their_way(&self) -> Result<u64, LabError> {
        let mut bytes = 0;
        for node in 1..=self.nodes {
            let table = ["cat", "/proc/net/tcp"];
            let table = in_namespace(&self.namespace(node), &table, "").await?;
            bytes += table.lines().skip(1).filter_map(unacknowledged).sum::<u64>();
        }
        Ok(bytes)
    }

    async fn close(&self) {
        for [kind, verb, name] in self.removals() {
            let _ = ip(&[&kind, &verb, &name]).await;
        }
        self.is_closed.store(true, Ordering::Relaxed);
    }
}

/// Cleans up after a start that failed or was interrupted.
impl Drop for Netns {
    fn drop(&mut self) {
        if !self.is_closed.load(Ordering::Relaxed) {
            for arguments in self.removals() {
                let _ = Command::new("ip").args(arguments).process_group(0).as_std_mut().output();
            }
        }
    }
}

/// Parses the unacknowledged bytes (`tx_queue`, see proc(5)) from a line of the kernel's TCP socket
/// table, if the socket is retransmitting or probing. A healthy one counts as empty: with heartbeats and delayed
/// ACKs, some socket nearly always has a few bytes.
fn unacknowledged(line: &str) -> Option<u64> {
    const PROBE_TIMER: &str = "04:";
    let mut fields = line.split_whitespace().skip(4);
    let (queues, timer, retransmits) = (fields.next()?, fields.next()?, fields.next()?);
    let is_stalled =
        timer.starts_with(PROBE_TIMER) || u64::from_str_radix(retransmits, 16).ok()? > 0;
    let bytes = u64::from_str_radix(queues.split_once(':')?.0, 16).ok()?;
    Some(if is_stalled { bytes } else { 0 })
}

/// Removes the namespaces and bridges of processes that no longer exist.
async fn remove_leftovers() {
    // If listing fails, skip the cleanup; the setup that follows will report the error.
    let names = ip(&["netns", "list"]).await.unwrap_or_default();
    for name in names.lines().filter_map(|line| line.split(' ').next()) {
        if let Some(rest) = name.strip_prefix(NAMESPACE_PREFIX)
            && is_owner_dead(rest)
        {
            let _ = ip(&["netns", "del", name]).await;
        }
    }
    let links = ip(&["-o", "link", "show", "type", "bridge"]).await;
    for line in links.unwrap_or_default().lines() {
        let name = line.split(": ").nth(1).unwrap_or_default();
        if let Some(rest) = name.strip_prefix(LINK_PREFIX)
            && is_owner_dead(rest)
        {
            let _ = ip(&["link", "del", name]).await;
        }
    }
}

/// Whether the process whose ID starts `rest` no longer exists.
fn is_owner_dead(rest: &str) -> bool {
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    !digits.is_empty() && !Path::new("/proc").join(digits).exists()
}

/// Finds a /24 network that contains none of this machine's addresses.
async fn free_network(run_id: u32) -> Result<[u8; 3], LabError> {
    let taken = ip(&["-4", "-o", "addr", "show"]).await?;
    let candidates = (0..NETWORKS_TRIED_MAX).map(|step| {
        let number = run_id.wrapping_add(step.wrapping_mul(7919));
        let third = u8::try_from(number % 256).expect("the value is below 256");
        let second = u8::try_from(64 + number / 256 % 128).expect("the value is below 256");
        [10, second, third]
    });
    let free = |[a, b, c]: &[u8; 3]| !taken.contains(&format!(" {a}.{b}.{c}."));
    let mut candidates = candidates.filter(free);
    candidates.next().ok_or_else(|| {
        let subject = "all candidate subnets are in use on this machine";
        LabError::refused(subject, "try --hosts proxy")
    })
}

async fn ip(arguments: &[&str]) -> Result<String, LabError> {
    run("ip", arguments, "").await
}

async fn in_namespace(name: &str, command: &[&str], input: &str) -> Result<String, LabError> {
    let arguments = [&["netns", "exec", name], command].concat();
    run("ip", &arguments, input).await
}

/// Runs a program to completion and returns its standard output.
async fn run(program: &str, arguments: &[&str], input: &str) -> Result<String, LabError> {
    let failed = |problem: String| LabError::Command {
        command: format!("{program} {}", arguments.join(" ")),
        problem,
    };
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        // Ctrl-C must not abort a command that cleans up.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| failed(error.to_string()))?;
    if let Some(mut stdin) = child.stdin.take() {
        // If the program does not read its input, its own error output explains why.
        let _ = stdin.write_all(input.as_bytes()).await;
    }
    let output = child.wait_with_output().await;
    let output = output.map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        let problem = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(failed(format!("{}: {problem}", output.status)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_unacknowledged_bytes() {
        let of = |fields: &str| {
            unacknowledged(&format!("   1: 0A400A01:1D1A 0A400A02:9C40 {fields}  0 0 7 2"))
        };
        assert_eq!(of("01 000000A3:00000000 01:00000019 00000004"), Some(0xa3));
        assert_eq!(of("01 000000A3:00000000 04:00000019 00000000"), Some(0xa3));
        assert_eq!(of("01 0000002A:00000000 01:00000014 00000000"), Some(0));
        assert_eq!(of("01 00000000:00000011 01:00000019 00000004"), Some(0));
        assert_eq!(of("0A 00000000:00000000 00:00000000 00000000"), Some(0));
        assert_eq!(unacknowledged("  sl  local_address"), None);
    }

    #[test]
    fn only_dead_processes_have_leftovers() {
        let own = std::process::id().to_string();
        assert!(!is_owner_dead(&format!("{own}-1")));
        assert!(is_owner_dead("4194999-1"), "above every process id");
        assert!(!is_owner_dead("other"));
    }

    #[test]
    fn blocked_links_are_grouped_by_receiver() {
        let blocked_links = BTreeSet::from([Link { from: 1, to: 2 }, Link { from: 3, to: 2 }]);
        assert_eq!(blocked_senders(&blocked_links, 2), [1, 3]);
        assert_eq!(blocked_senders(&blocked_links, 1), [0; 0]);
    }
}
