//! A node's TOML configuration file.

use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use quorate_documents::into_text;
use quorate_gateway::AuditPolicy;
use quorate_server::address::HostPort;
use quorate_server::allowlist::{AllowedHost, AllowedOrigin};
use quorate_server::server::PeerOptions;
use serde::de::Error;
use serde::{Deserialize, Deserializer};

use super::locality::{self, Locality};
use super::{ZONE_DEFAULT, parse_progress_interval};
use crate::cli::error::CliError;
use crate::cli::input;

/// Maximum size of a configuration file.
const CONFIG_MAX_BYTES: u64 = 1 << 20;

/// The contents of a configuration file.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct ServerFile {
    pub(super) id: Option<u64>,
    pub(super) dir: Option<PathBuf>,
    pub(super) listen: Option<HostPort>,
    pub(super) advertise: Option<HostPort>,
    pub(super) http_listen: Option<HostPort>,
    #[serde(default, deserialize_with = "list")]
    pub(super) http_allowed_hosts: Vec<AllowedHost>,
    #[serde(default, deserialize_with = "list")]
    pub(super) http_allowed_origins: Vec<AllowedOrigin>,
    pub(super) metrics_listen: Option<HostPort>,
    pub(super) etcd_listen: Option<HostPort>,
    pub(super) etcd_keyspace: Option<String>,
    #[serde(default, deserialize_with = "progress_interval")]
    pub(super) etcd_watch_progress_notify_interval: Option<Duration>,
    #[serde(default)]
    pub(super) peers: Vec<PeerEntry>,
    pub(super) locality: Option<Locality>,
    pub(super) region_bytes_per_second: Option<u64>,
    pub(super) zone: Option<String>,
    pub(super) weight: Option<u32>,
    pub(super) cluster: Option<String>,
    #[serde(default)]
    pub(super) join: bool,
    #[serde(default)]
    pub(super) insecure: bool,
    pub(super) certs_dir: Option<PathBuf>,
    pub(super) election_ms: Option<u64>,
    pub(super) phi_max: Option<f64>,
    pub(super) threads: Option<NonZeroU16>,
    pub(super) memory_max_bytes: Option<u64>,
    pub(super) engine_memory_max_bytes: Option<u64>,
    pub(super) disk_reserve: Option<u64>,
    pub(super) range_max_bytes: Option<u64>,
    pub(super) range_max_requests: Option<u64>,
    #[serde(default, deserialize_with = "duration")]
    pub(super) rebuild_after: Option<Duration>,
    pub(super) in_flight_max_bytes: Option<u64>,
    #[serde(default, deserialize_with = "duration")]
    pub(super) slow_request_threshold: Option<Duration>,
    #[serde(default, deserialize_with = "audit")]
    pub(super) audit: Option<AuditPolicy>,
    pub(super) secret_keys: Option<PathBuf>,
    pub(super) jwt_keys: Option<PathBuf>,
    pub(super) jwt_issuer: Option<String>,
    pub(super) jwt_audience: Option<String>,
    pub(super) jwt_user_claim: Option<String>,
}

/// An entry of the `peers` table.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct PeerEntry {
    id: u64,
    address: HostPort,
    #[serde(default, deserialize_with = "region")]
    region: String,
    zone: Option<String>,
    weight: Option<u32>,
}

impl From<PeerEntry> for PeerOptions {
    fn from(entry: PeerEntry) -> Self {
        Self {
            id: entry.id,
            address: entry.address,
            region: entry.region,
            zone: entry.zone.unwrap_or_else(|| ZONE_DEFAULT.to_owned()),
            weight: entry.weight.unwrap_or(1),
        }
    }
}

/// Parses an array of strings with the same rules as the flag's values.
fn list<'de, D: Deserializer<'de>, T: FromStr<Err = String>>(array: D) -> Result<Vec<T>, D::Error> {
    let items = Vec::<String>::deserialize(array)?;
    items.iter().map(|item| item.parse().map_err(D::Error::custom)).collect()
}

/// Parses a region name with the same rules as the flag.
fn region<'de, D: Deserializer<'de>>(text: D) -> Result<String, D::Error> {
    locality::region(&String::deserialize(text)?).map_err(D::Error::custom)
}

/// Parses a duration with the same syntax as in flags.
fn duration<'de, D: Deserializer<'de>>(text: D) -> Result<Option<Duration>, D::Error> {
    let duration = quorate_types::parse_duration(&String::deserialize(text)?);
    duration.map(Some).map_err(D::Error::custom)
}

/// Parses an audit policy with the same syntax as the flag.
fn audit<'de, D>(text: D) -> Result<Option<AuditPolicy>, D::Error>
where
    D: Deserializer<'de>,
{
    let policy = String::deserialize(text)?.parse();
    policy.map(Some).map_err(D::Error::custom)
}

/// Parses an interval with the same syntax as the flag.
fn progress_interval<'de, D>(text: D) -> Result<Option<Duration>, D::Error>
where
    D: Deserializer<'de>,
{
    let interval = parse_progress_interval(&String::deserialize(text)?);
    interval.map(Some).map_err(D::Error::custom)
}

/// Reads and parses a configuration file.
pub(super) fn read(path: &Path) -> Result<ServerFile, CliError> {
    let text = input::read_file(path, CONFIG_MAX_BYTES)?;
    let text = into_text(text).map_err(|error| {
        CliError::usage(
            format!("{}: {error}", path.display()),
            "the configuration file must be TOML",
        )
    })?;
    toml::from_str(&text).map_err(|error| {
        CliError::usage(
            format!("{}: {}", path.display(), error.to_string().trim_end()),
            "keys are the flag names without the leading dashes, for example `http-listen`",
        )
    })
}
