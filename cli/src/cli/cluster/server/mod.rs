//! `quorate server`: the options of one node, from flags and from a TOML file.
//!
//! Flags win over the file. What a node does with its options is in `quorate_server::server`.

mod check;
mod file;
mod locality;

use std::io::IsTerminal;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::Args;
use quorate_etcd::{ETCD_KEYSPACE_DEFAULT, PROGRESS_INTERVAL_DEFAULT, PROGRESS_INTERVAL_MIN};
use quorate_gateway::{AuditPolicy, JwtOptions};
use quorate_server::address::HostPort;
use quorate_server::allowlist::{AllowedHost, AllowedOrigin, Allowlist};
use quorate_server::jwt_keys::{self, JwtSource};
use quorate_server::memory::{MEMORY_MIN_BYTES, MemoryBudgets};
use quorate_server::server::{PeerOptions, ServerOptions};
use quorate_types::memory::MemoryLimit;
use quorate_types::{chain, format_duration, parse_duration};
use tracing_subscriber::EnvFilter;

use self::check::check;
use self::file::ServerFile;
use self::locality::Locality;
use crate::cli::error::CliError;

/// Default zone of a node.
pub const ZONE_DEFAULT: &str = "default";
/// The zone that the platform reports. Kubernetes leaves it empty if it does not know the zone.
const ZONE_VARIABLE: &str = "QUORATE_ZONE";
/// Default cluster name.
pub const CLUSTER_DEFAULT: &str = "quorate";
const LISTEN_DEFAULT: &str = "127.0.0.1:7450";
const ELECTION_DEFAULT_MS: u64 = 300;
const SLOW_REQUEST_THRESHOLD_DEFAULT: Duration = Duration::from_secs(1);

/// Shown by `quorate server --help`.
pub const EXAMPLE: &str = "Example:
  quorate server --id 1 --dir node-1 --listen 127.0.0.1:7450 \\
    --peer 2=127.0.0.1:7452 --peer 3=127.0.0.1:7454
  quorate server --config node-1.toml

QUORATE_LOG sets the log level: error, warn, info or debug. Levels can be set per module, for
example info,quorate_raft=debug.";

/// Log filter used if `QUORATE_LOG` is unset. openraft warns about every undelivered message of every range,
/// and two of its modules log an error when a replica is stopped. Both happen in every move.
const LOG_DEFAULT: &str = "info,openraft=error,openraft::core::heartbeat=off,openraft::raft=off";
const LOG_VARIABLE: &str = "QUORATE_LOG";

/// Flags of `quorate server`.
#[derive(Args, Clone, Debug, Default)]
pub struct ServerArgs {
    /// TOML configuration file, with keys named like the flags; flags take precedence
    #[arg(long, value_name = "FILE.toml")]
    pub config: Option<PathBuf>,
    /// Unique ID of this node, 1 or higher; never reuse an ID
    #[arg(long, value_name = "N")]
    pub id: Option<u64>,
    /// Derive the ID from a name: its trailing number plus one (3 for quorate-2). The --peer with this ID is
    /// ignored, so that all nodes can use the same options
    #[arg(long, value_name = "NAME", value_parser = parse_numbered_name, conflicts_with = "id")]
    pub id_from_name: Option<u64>,
    /// Path to the data directory
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Address to listen on for gRPC traffic from clients and peers [default: 127.0.0.1:7450]
    #[arg(long, value_name = "HOST:PORT")]
    pub listen: Option<HostPort>,
    /// gRPC address to advertise to peers and clients [default: same as --listen]
    #[arg(long, value_name = "HOST:PORT", env = "QUORATE_ADVERTISE")]
    pub advertise: Option<HostPort>,
    /// Address to listen on for the HTTP API, which reads and writes all keys, and for the console, metrics and
    /// health checks [default: the gRPC port plus one]
    #[arg(long, value_name = "HOST:PORT")]
    pub http_listen: Option<HostPort>,
    /// Other host names of the HTTP port, such as a proxy's; needed only without TLS and access control
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub http_allowed_hosts: Vec<AllowedHost>,
    /// Web sites whose pages may evaluate flags and read keys, such as `https://app.example`
    #[arg(long, value_name = "ORIGIN,...", value_delimiter = ',')]
    pub http_allowed_origins: Vec<AllowedOrigin>,
    /// Address to listen on for metrics and health checks only, without TLS or authentication [default: none]
    #[arg(long, value_name = "HOST:PORT")]
    pub metrics_listen: Option<HostPort>,
    /// Address to listen on for etcd clients, which are served one keyspace [default: none]
    #[arg(long, value_name = "HOST:PORT")]
    pub etcd_listen: Option<HostPort>,
    /// Keyspace served to etcd clients; create it with `keyspace create NAME --api etcd` [default: etcd]
    #[arg(long, value_name = "NAME")]
    pub etcd_keyspace: Option<String>,
    /// Interval between progress notifications on idle etcd watches that request them [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = parse_progress_interval)]
    pub etcd_watch_progress_notify_interval: Option<Duration>,
    /// Another node of the cluster; may be repeated
    #[arg(long = "peer", value_name = "ID=HOST:PORT[,region=R][,zone=Z][,weight=W]", value_parser = parse_peer)]
    pub peers: Vec<PeerOptions>,
    /// Dial a node through a relay instead of at its advertised address; may be repeated
    #[arg(long = "detour", value_name = "ID=HOST:PORT", value_parser = parse_detour, hide = true)]
    pub detours: Vec<(u64, HostPort)>,
    /// Directory of the `quorate dev` cluster whose partitions and delays this node applies
    #[arg(long, value_name = "DIR", hide = true)]
    pub dev_cluster: Option<PathBuf>,
    /// File with an offset in milliseconds to apply to this node's clock (for tests)
    #[arg(long, value_name = "FILE", hide = true)]
    pub clock_offset_file: Option<PathBuf>,
    /// File that lists disk faults to inject, one per line: `sync-ms N`, `full`, `sync-error`,
    /// `write-back PERCENT`. Counters are written next to it, and unsynced data is lost when the process is
    /// killed (for tests)
    #[arg(long, value_name = "FILE", hide = true)]
    pub disk_fault_file: Option<PathBuf>,
    /// Log entries that each range retains for lagging followers; those further behind get a snapshot
    #[arg(long, value_name = "N", hide = true)]
    pub kept_entries: Option<u64>,
    /// Enable a planted bug (for tests that must detect it)
    #[arg(long, value_name = "NAME", env = "QUORATE_PLANT", hide = true)]
    #[arg(value_parser = quorate_types::planted::Bug::named)]
    pub plant: Option<quorate_types::planted::Bug>,
    /// Region and zone of this node, used to spread replicas and to route requests to nearby nodes
    #[arg(long, value_name = "region=R[,zone=Z]", env = "QUORATE_LOCALITY")]
    pub locality: Option<Locality>,
    /// Rate limit for snapshots, repair and hinted handoff to other regions [default: 16 MiB]
    #[arg(long, value_name = "BYTES", value_parser = crate::cli::size::parse::<u64>)]
    pub region_bytes_per_second: Option<u64>,
    /// Failure domain of this node [default: the zone in --locality, or QUORATE_ZONE, or "default"]
    #[arg(long, value_name = "ZONE")]
    pub zone: Option<String>,
    /// This node's share of the ring, relative to other nodes [default: 1]
    #[arg(long, value_name = "W")]
    pub weight: Option<u32>,
    /// Cluster name; a node rejects data from a different cluster [default: quorate]
    #[arg(long, value_name = "NAME")]
    pub cluster: Option<String>,
    /// Join the peers' existing cluster instead of bootstrapping a new one with them
    #[arg(long)]
    pub join: bool,
    /// Directory with this node's certificate, copied from the global `--certs-dir` flag
    #[arg(skip)]
    pub certs_dir: Option<PathBuf>,
    /// Allow listening on non-loopback addresses without certificates
    #[arg(long)]
    pub insecure: bool,
    /// Shut down gracefully when standard input is closed
    #[arg(long)]
    pub stdin_watch: bool,
    /// Election timeout: milliseconds without a leader before a follower campaigns [default: 300]
    #[arg(long, value_name = "MS")]
    pub election_ms: Option<u64>,
    /// Failure detector threshold above which a silent node is considered down; higher values detect failures
    /// later, with fewer false positives [default: 8]
    #[arg(long, value_name = "PHI")]
    pub phi_max: Option<f64>,
    /// Memory that this node may use. Below 1 GiB, its buffers and caches shrink in proportion [default: the limit of its
    /// container or service]
    #[arg(long, value_name = "BYTES", value_parser = crate::cli::size::parse::<u64>)]
    pub memory_max_bytes: Option<u64>,
    /// The configuration file, once it has been read. It may be a pipe.
    #[arg(skip)]
    file: Arc<OnceLock<Result<ServerFile, CliError>>>,
    /// Threads that serve requests. Fewer take less CPU time under a light load, but lower the peak throughput [default:
    /// the number of CPUs]
    #[arg(long, value_name = "N", value_parser = parse_threads)]
    pub threads: Option<NonZeroU16>,
    /// Memory limit for the storage engine's tables [default: an eighth of the memory, at most 128 MiB]
    #[arg(long, value_name = "BYTES", value_parser = crate::cli::size::parse::<u64>)]
    pub engine_memory_max_bytes: Option<u64>,
    /// Free disk space below which the node takes no new data [default: a tenth of the disk, at most 1 GiB]
    #[arg(long, value_name = "BYTES", value_parser = crate::cli::size::parse::<u64>)]
    pub disk_reserve: Option<u64>,
    /// Size above which a range is split, in keyspaces with `--split auto` [default: 256 MiB]
    #[arg(long, value_name = "BYTES", env = "QUORATE_RANGE_MAX_BYTES", value_parser = crate::cli::size::parse::<u64>)]
    pub range_max_bytes: Option<u64>,
    /// Requests per second above which a range is split, in keyspaces with `--split auto` [default: 2500]
    #[arg(long, value_name = "N")]
    pub range_max_requests: Option<u64>,
    /// Rebuild a node's replicas on the other nodes once it has been unreachable this long; 0 disables [default: 10m]
    #[arg(long, value_name = "DURATION", env = "QUORATE_REBUILD_AFTER", value_parser = parse_duration)]
    pub rebuild_after: Option<Duration>,
    /// Maximum total size of in-flight requests; above it, clients are told to retry [default: a sixteenth of the memory,
    /// at most 64 MiB]
    #[arg(long, value_name = "BYTES", value_parser = crate::cli::size::parse::<u64>)]
    pub in_flight_max_bytes: Option<u64>,
    /// Log requests that take longer than this, with their level, route and timings; 0 disables it [default: 1s]
    #[arg(long, value_name = "DURATION", env = "QUORATE_SLOW_REQUEST_THRESHOLD", value_parser = parse_duration)]
    pub slow_request_threshold: Option<Duration>,
    /// Operations to record in the audit log in DIR/audit: off, admin, writes or all. Can be set per keyspace
    /// or prefix, for example `admin,orders=writes,orders/pay/=all` [default: off]
    #[arg(long, value_name = "LEVEL[,KEYSPACE[/PREFIX]=LEVEL…]")]
    pub audit: Option<AuditPolicy>,
    /// File with the keys that encrypt secrets, one per line, the current one first. Must be the same on all
    /// nodes, and outside the data directory
    #[arg(long, value_name = "FILE", env = "QUORATE_SECRET_KEYS")]
    pub secret_keys: Option<PathBuf>,
    /// Accept JWTs as access tokens, verified with the issuer's public keys in this JSON Web Key Set
    #[arg(long, value_name = "FILE")]
    pub jwt_keys: Option<PathBuf>,
    /// Required `iss` claim of a JWT
    #[arg(long, value_name = "ISSUER")]
    pub jwt_issuer: Option<String>,
    /// Audience that the `aud` claim of a JWT must contain [default: quorate]
    #[arg(long, value_name = "AUDIENCE")]
    pub jwt_audience: Option<String>,
    /// JWT claim that holds the user name [default: sub]
    #[arg(long, value_name = "CLAIM")]
    pub jwt_user_claim: Option<String>,
    /// Format of the log, which is written to standard error
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    pub log_format: LogFormat,
}

/// Format of a node's log output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Runs one node until it is asked to shut down.
///
/// # Errors
///
/// [`CliError`] if the options are invalid, or the node fails to start or fails while running.
pub async fn run(args: ServerArgs) -> Result<(), CliError> {
    if let Some(bug) = args.plant {
        quorate_types::planted::plant_in_process(bug.into());
    }
    let format = args.log_format;
    let options = args.resolve()?;
    reexec_without_huge_pages();
    log_to_stderr(format)?;
    quorate_timers::align_rounds();
    quorate_server::server::run(options).await?;
    Ok(())
}

/// Controls transparent huge pages. The allocator reads it at process start.
const HUGE_PAGES_VARIABLE: &str = "MIMALLOC_ALLOW_THP";

/// Re-executes this process, keeping its PID, with huge pages disabled in the allocator. With huge pages an
/// idle node uses 80 MB instead of 47, and 2 MB per range. The allocator can only be configured through the
/// environment, before it starts. Does nothing if the variable is already set.
fn reexec_without_huge_pages() {
    if std::env::var_os(HUGE_PAGES_VARIABLE).is_some() {
        return;
    }
    let Ok(program) = std::env::current_exe() else {
        return;
    };
    let mut command = std::process::Command::new(program);
    command.args(std::env::args_os().skip(1)).env(HUGE_PAGES_VARIABLE, "0");
    // `exec` returns only on failure, in which case the node runs with the current settings.
    let error = std::os::unix::process::CommandExt::exec(&mut command);
    drop(error);
}

/// The log filter from the environment, or else `default`.
pub(in crate::cli) fn log_filter(default: &str) -> Result<EnvFilter, CliError> {
    let directives = std::env::var(LOG_VARIABLE).unwrap_or_else(|_| default.to_owned());
    EnvFilter::try_new(&directives).map_err(|error| {
        CliError::usage(
            format!("{LOG_VARIABLE}={directives}: {error}"),
            "for example `info` or `info,quorate_raft=debug`",
        )
    })
}

fn log_to_stderr(format: LogFormat) -> Result<(), CliError> {
    let builder = tracing_subscriber::fmt()
        .with_env_filter(log_filter(LOG_DEFAULT)?)
        .with_ansi(std::io::stderr().is_terminal())
        // Internal errors would be printed to standard error, which panics if the write fails.
        .log_internal_errors(false)
        .with_writer(std::io::stderr);
    match format {
        LogFormat::Text => builder.init(),
        LogFormat::Json => builder.json().init(),
    }
    Ok(())
}

fn parse_threads(text: &str) -> Result<NonZeroU16, &'static str> {
    text.parse().map_err(|_| "must be a number from 1 to 65535")
}

impl ServerArgs {
    /// The number of worker threads, if it is set. [`ServerArgs::resolve`] reports an invalid configuration file.
    pub(crate) fn threads(&self) -> Option<NonZeroU16> {
        self.threads.or_else(|| self.file.get_or_init(|| self.read_file()).as_ref().ok()?.threads)
    }

    fn read_file(&self) -> Result<ServerFile, CliError> {
        self.config.as_deref().map_or_else(|| Ok(ServerFile::default()), file::read)
    }

    /// Merges the flags with the configuration file and validates the result, before the node opens anything.
    ///
    /// # Errors
    ///
    /// [`CliError`] that names the invalid option and the expected value.
    pub fn resolve(mut self) -> Result<ServerOptions, CliError> {
        let file = Arc::get_mut(&mut self.file).and_then(OnceLock::take);
        let file = file.unwrap_or_else(|| self.read_file())?;
        let listen = self
            .listen
            .or(file.listen)
            .unwrap_or_else(|| LISTEN_DEFAULT.parse().expect("the default address is valid"));
        let mut peers = if self.peers.is_empty() {
            file.peers.into_iter().map(PeerOptions::from).collect()
        } else {
            self.peers
        };
        if let Some(id) = self.id_from_name {
            peers.retain(|peer| peer.id != id);
        }
        let id = self.id_from_name.or(self.id).or(file.id);
        let (locality, file_locality) =
            (self.locality.unwrap_or_default(), file.locality.unwrap_or_default());
        let options = ServerOptions {
            id: id.ok_or_else(|| missing_flag_error("--id"))?,
            dir: self.dir.or(file.dir).ok_or_else(|| missing_flag_error("--dir"))?,
            http_listen: match self.http_listen.or(file.http_listen) {
                Some(address) => address,
                None => next_port(&listen)?,
            },
            http_allowlist: Allowlist {
                hosts: flag_or_file(self.http_allowed_hosts, file.http_allowed_hosts),
                origins: flag_or_file(self.http_allowed_origins, file.http_allowed_origins),
            },
            metrics_listen: self.metrics_listen.or(file.metrics_listen),
            advertise: self.advertise.or(file.advertise),
            listen,
            etcd_listen: self.etcd_listen.or(file.etcd_listen),
            etcd_keyspace: self
                .etcd_keyspace
                .or(file.etcd_keyspace)
                .unwrap_or_else(|| ETCD_KEYSPACE_DEFAULT.to_owned()),
            etcd_progress_interval: self
                .etcd_watch_progress_notify_interval
                .or(file.etcd_watch_progress_notify_interval)
                .unwrap_or(PROGRESS_INTERVAL_DEFAULT),
            peers,
            detours: self.detours,
            dev_cluster: self.dev_cluster,
            clock_offset_file: self.clock_offset_file,
            disk_fault_file: self.disk_fault_file,
            kept_entries: self.kept_entries,
            region: if locality.region.is_empty() { file_locality.region } else { locality.region },
            region_bytes_per_second: self
                .region_bytes_per_second
                .or(file.region_bytes_per_second)
                .unwrap_or(quorate_cluster::distances::REGION_BYTES_PER_SECOND_DEFAULT),
            zone: self
                .zone
                .or(locality.zone)
                .or(file.zone)
                .or(file_locality.zone)
                .or_else(|| std::env::var(ZONE_VARIABLE).ok().filter(|zone| !zone.is_empty()))
                .unwrap_or_else(|| ZONE_DEFAULT.to_owned()),
            weight: self.weight.or(file.weight).unwrap_or(1),
            cluster: self.cluster.or(file.cluster).unwrap_or_else(|| CLUSTER_DEFAULT.to_owned()),
            join: self.join || file.join,
            insecure: self.insecure || file.insecure,
            certs_dir: self.certs_dir.or(file.certs_dir),
            stdin_watch: self.stdin_watch,
            election_ms: self.election_ms.or(file.election_ms).unwrap_or(ELECTION_DEFAULT_MS),
            phi_max: self
                .phi_max
                .or(file.phi_max)
                .unwrap_or(quorate_cluster::failure_detector::PHI_MAX_DEFAULT),
            disk_reserve_bytes: self.disk_reserve.or(file.disk_reserve),
            memory: memory_budgets(
                self.memory_max_bytes.or(file.memory_max_bytes),
                self.engine_memory_max_bytes.or(file.engine_memory_max_bytes),
                self.in_flight_max_bytes.or(file.in_flight_max_bytes),
            )?,
            range_max_bytes: self
                .range_max_bytes
                .or(file.range_max_bytes)
                .unwrap_or(quorate_raft::RANGE_MAX_BYTES_DEFAULT),
            range_max_requests: self
                .range_max_requests
                .or(file.range_max_requests)
                .unwrap_or(quorate_raft::RANGE_MAX_REQUESTS_DEFAULT),
            rebuild_after: self
                .rebuild_after
                .or(file.rebuild_after)
                .unwrap_or(quorate_raft::REBUILD_AFTER_DEFAULT),
            slow_request_threshold: self
                .slow_request_threshold
                .or(file.slow_request_threshold)
                .unwrap_or(SLOW_REQUEST_THRESHOLD_DEFAULT),
            audit: self.audit.or(file.audit).unwrap_or_default(),
            secret_keys: self.secret_keys.or(file.secret_keys),
            jwt: jwt_source(
                self.jwt_keys.or(file.jwt_keys),
                self.jwt_issuer.or(file.jwt_issuer),
                self.jwt_audience.or(file.jwt_audience),
                self.jwt_user_claim.or(file.jwt_user_claim),
            )?,
        };
        check(&options)?;
        Ok(options)
    }
}

/// The budgets for a limit, except for those that are given.
fn memory_budgets(
    limit_bytes: Option<u64>,
    engine_bytes: Option<u64>,
    request_bytes: Option<u64>,
) -> Result<MemoryBudgets, CliError> {
    if let Some(bytes) = limit_bytes.filter(|bytes| *bytes < MEMORY_MIN_BYTES) {
        let hint = format!("the minimum is {}MiB", MEMORY_MIN_BYTES >> 20);
        return Err(CliError::usage(format!("--memory-max-bytes {bytes} is too low"), hint));
    }
    let derived = MemoryBudgets::new(limit_bytes);
    if derived.limit != MemoryLimit::default() {
        quorate_allocator::return_memory_promptly();
    }
    let size = |bytes| usize::try_from(bytes).unwrap_or(usize::MAX);
    Ok(MemoryBudgets {
        engine_bytes: engine_bytes.map_or(derived.engine_bytes, size),
        request_bytes: request_bytes.map_or(derived.request_bytes, size),
        ..derived
    })
}

fn flag_or_file<T>(flag: Vec<T>, file: Vec<T>) -> Vec<T> {
    if flag.is_empty() { file } else { flag }
}

fn jwt_source(
    file: Option<PathBuf>,
    issuer: Option<String>,
    audience: Option<String>,
    user_claim: Option<String>,
) -> Result<Option<JwtSource>, CliError> {
    const HINT: &str = "for example `--jwt-keys jwks.json --jwt-issuer https://issuer.example`";
    let (file, issuer) = match (file, issuer) {
        (Some(file), Some(issuer)) => (file, issuer),
        (None, None) if audience.is_none() && user_claim.is_none() => return Ok(None),
        _ => {
            return Err(CliError::usage("JWTs need both --jwt-keys and --jwt-issuer", HINT));
        }
    };
    if let Err(error) = jwt_keys::read(&file) {
        let problem = format!("--jwt-keys {}: {}", file.display(), chain(&error));
        return Err(CliError::usage(problem, HINT));
    }
    let options = JwtOptions {
        issuer,
        audience: audience.unwrap_or_else(|| "quorate".to_owned()),
        user_claim: user_claim.unwrap_or_else(|| "sub".to_owned()),
    };
    Ok(Some(JwtSource { file, options }))
}

fn missing_flag_error(flag: &str) -> CliError {
    CliError::usage(
        format!("{flag} is missing"),
        "try `quorate server --id 1 --dir DIR --listen 127.0.0.1:7450`, or `--config FILE.toml`",
    )
}

fn next_port(listen: &HostPort) -> Result<HostPort, CliError> {
    if listen.port() == 0 {
        return Ok(listen.clone());
    }
    let port = listen.port().checked_add(1).ok_or_else(|| {
        CliError::usage(
            format!("no port after {listen} is available for HTTP"),
            "set the address with --http-listen",
        )
    })?;
    Ok(listen.with_port(port))
}

/// Derives a node ID from a name that ends in a zero-based ordinal, as Kubernetes pod names do.
fn parse_numbered_name(name: &str) -> Result<u64, String> {
    let stem = name.trim_end_matches(|end: char| end.is_ascii_digit());
    let number: Option<u64> = name[stem.len()..].parse().ok();
    let id = number.and_then(|number| number.checked_add(1));
    id.ok_or_else(|| "expected a name that ends in a number, such as quorate-0".to_owned())
}

/// Parses `2=127.0.0.1:7452,zone=b,weight=2`.
fn parse_peer(text: &str) -> Result<PeerOptions, String> {
    const EXPECTED: &str = "expected ID=HOST:PORT[,region=REGION][,zone=ZONE][,weight=N]";
    let mut parts = text.split(',');
    let (id, address) = parts.next().and_then(|first| first.split_once('=')).ok_or(EXPECTED)?;
    let mut peer = PeerOptions {
        id: id.parse().map_err(|_| format!("invalid node ID `{id}`; {EXPECTED}"))?,
        address: address.parse().map_err(|problem| format!("{problem}; {EXPECTED}"))?,
        region: String::new(),
        zone: ZONE_DEFAULT.to_owned(),
        weight: 1,
    };
    for part in parts {
        match part.split_once('=') {
            Some(("region", name)) => peer.region = locality::region(name)?,
            Some(("zone", zone)) if !zone.is_empty() => zone.clone_into(&mut peer.zone),
            Some(("weight", weight)) => {
                peer.weight =
                    weight.parse().map_err(|_| format!("invalid weight `{weight}`; {EXPECTED}"))?;
            }
            _ => return Err(format!("unknown setting `{part}`; {EXPECTED}")),
        }
    }
    Ok(peer)
}

/// Parses `5s`.
fn parse_progress_interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text).map_err(|error| error.to_string())?;
    if interval < PROGRESS_INTERVAL_MIN {
        Err(format!("the minimum is {}", format_duration(PROGRESS_INTERVAL_MIN)))
    } else {
        Ok(interval)
    }
}

/// Parses `2=127.0.0.1:9002`.
fn parse_detour(text: &str) -> Result<(u64, HostPort), String> {
    let peer = parse_peer(text)?;
    Ok((peer.id, peer.address))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn args() -> ServerArgs {
        ServerArgs { id: Some(1), dir: Some(PathBuf::from("data")), ..ServerArgs::default() }
    }

    #[test]
    fn peers_parse_with_zone_and_weight() {
        let peer = parse_peer("2=127.0.0.1:7452,zone=b,weight=3").unwrap();
        assert_eq!((peer.id, peer.zone.as_str(), peer.weight), (2, "b", 3));
        for invalid in ["2", "x=127.0.0.1:1", "2=host", "2=127.0.0.1:1,colour=red"] {
            assert!(parse_peer(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn id_from_name_removes_self_from_peers() {
        let mut node = args();
        node.id = None;
        node.id_from_name = Some(parse_numbered_name("quorate-1").unwrap());
        let all = ["1=q-0:7450", "2=q-1:7450", "3=q-2:7450"];
        node.peers = all.map(|peer| parse_peer(peer).unwrap()).to_vec();
        let options = node.resolve().unwrap();
        let peers: Vec<u64> = options.peers.iter().map(|peer| peer.id).collect();
        assert_eq!((options.id, peers), (2, vec![1, 3]));
        assert_eq!(parse_numbered_name("db9-10"), Ok(11));
        for invalid in ["", "quorate", "0-quorate", "q-18446744073709551615"] {
            assert!(parse_numbered_name(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn node_ids_have_32_bits() {
        let mut node = args();
        node.id = Some(u64::from(u32::MAX));
        node.clone().resolve().unwrap();
        node.id = Some(1 << 32);
        assert_eq!(node.resolve().unwrap_err().exit().code(), 2);
    }

    #[test]
    fn http_is_the_next_port_and_loopback_is_the_default() {
        let options = args().resolve().unwrap();
        assert_eq!(options.listen.to_string(), "127.0.0.1:7450");
        assert_eq!(options.http_listen.to_string(), "127.0.0.1:7451");
    }

    #[test]
    fn non_loopback_address_requires_insecure() {
        let mut open = args();
        open.listen = Some("0.0.0.0:7450".parse().unwrap());
        let error = open.clone().resolve().unwrap_err();
        assert!(error.hint().unwrap().contains("--insecure"));
        assert_eq!(error.exit().code(), 2);
        open.insecure = true;
        open.resolve().unwrap();
    }

    #[test]
    fn wildcard_listen_requires_advertise() {
        let mut node = args();
        node.insecure = true;
        node.listen = Some("0.0.0.0:7450".parse().unwrap());
        node.peers = vec![parse_peer("2=node-2:7450").unwrap()];
        let error = node.clone().resolve().unwrap_err();
        assert!(error.hint().unwrap().contains("--advertise"), "{error}");
        assert_eq!(error.exit().code(), 2);
        for (advertised, is_valid) in
            [("[::]:7450", false), ("node-1:0", false), ("node-1:1", true)]
        {
            node.advertise = Some(advertised.parse().unwrap());
            assert_eq!(node.clone().resolve().is_ok(), is_valid, "{advertised}");
        }
    }

    #[test]
    fn peers_have_names_and_ipv6_addresses() {
        for address in ["node-2.example:7450", "[fd00::2]:7450", "localhost:1"] {
            let peer = parse_peer(&format!("2={address},zone=b")).unwrap();
            assert_eq!(peer.address.to_string(), address);
        }
        let refused = parse_peer("2=fd00::2:7450").unwrap_err();
        assert!(refused.contains("brackets"), "{refused}");
    }

    #[test]
    fn node_ids_are_unique_and_nonzero() {
        let mut twice = args();
        twice.peers = vec![parse_peer("1=127.0.0.1:7452").unwrap()];
        assert!(twice.resolve().unwrap_err().to_string().contains("given twice"));
        let mut zero = args();
        zero.id = Some(0);
        assert!(zero.resolve().is_err());
    }

    #[test]
    fn flags_win_over_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.toml");
        std::fs::write(
            &path,
            "id = 7\ndir = \"elsewhere\"\nhttp-listen = \"127.0.0.1:9000\"\n\
             [[peers]]\nid = 2\naddress = \"127.0.0.1:7452\"\n",
        )
        .unwrap();
        let options =
            ServerArgs { config: Some(path.clone()), id: Some(3), ..ServerArgs::default() }
                .resolve()
                .unwrap();
        assert_eq!(
            (options.id, options.dir.to_str(), options.peers.len()),
            (3, Some("elsewhere"), 1)
        );
        std::fs::write(&path, "etcd-watch-progress-notify-interval = \"50ms\"").unwrap();
        let too_short = ServerArgs { config: Some(path.clone()), ..args() };
        let error = too_short.resolve().unwrap_err().to_string();
        assert!(error.contains("the minimum is 100ms"), "{error}");
        std::fs::write(&path, "etcd-watch-progress-notify-interval = \"5s\"").unwrap();
        let valid = ServerArgs { config: Some(path.clone()), ..args() };
        let options = valid.resolve().unwrap();
        assert_eq!(options.etcd_progress_interval, Duration::from_secs(5));
        std::fs::write(&path, "idd = 7").unwrap();
        let error =
            ServerArgs { config: Some(path), ..ServerArgs::default() }.resolve().unwrap_err();
        assert!(error.to_string().contains("idd"), "{error}");
    }
}
