//! Watches the certificates of a running node: reloads changed files, logs the result, and exports expiry
//! times.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate_tls::{Credentials, Installed};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::MissedTickBehavior;

use crate::address::HostPort;

/// The target of this module's log events. Operators' log filters name it, so it must not change.
const LOG_TARGET: &str = "quorate::certificates::watch";
/// Polling interval of the files. SIGHUP triggers an immediate reload.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Certificate expiry in Unix seconds, per file. For a file with several certificates, the earliest.
const ENDS_METRIC: &str = "quorate_certificate_expiry_timestamp_seconds";

/// Warns if the node's certificate does not cover its advertised host.
pub fn check_host(credentials: &Credentials, reached_at: &HostPort) {
    if !reached_at.is_wildcard() && !credentials.are_for(&reached_at.host()) {
        let host = reached_at.host();
        tracing::warn!(
            target: LOG_TARGET, "node.crt is not valid for the advertised host {host}; create one for all hosts with \
             `quorate cert create-node HOST…`"
        );
    }
}

/// Reloads changed certificates for as long as the node runs.
///
/// # Errors
///
/// Fails if the SIGHUP handler cannot be installed.
pub fn start(credentials: Arc<Credentials>) -> io::Result<()> {
    let hangup = signal(SignalKind::hangup())?;
    tell_ends(&credentials);
    let weak = Arc::downgrade(&credentials);
    tokio::spawn(async move {
        let mut changes = credentials.changes();
        drop(credentials);
        let mut hangup = hangup;
        let mut interval = tokio::time::interval(LOOK_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut told = String::new();
        loop {
            let is_asked = tokio::select! {
                _ = interval.tick() => false,
                _ = hangup.recv() => true,
            };
            let Some(credentials) = weak.upgrade() else {
                return;
            };
            let looking = credentials.clone();
            let looked = tokio::task::spawn_blocking(move || looking.refresh()).await;
            let problem = match looked {
                Ok(Err(error)) => format!("{error}; {}", error.hint()),
                Ok(Ok(_)) | Err(_) => String::new(),
            };
            // Log a repeated error only after SIGHUP.
            if !problem.is_empty() && (is_asked || problem != told) {
                tracing::error!(
                    target: LOG_TARGET, "failed to reload certificates, keeping the previous ones: {problem}"
                );
            }
            told = problem;
            // A new connection may have triggered the reload first.
            if changes.has_changed().unwrap_or(false) {
                changes.mark_unchanged();
                tell_ends(&credentials);
                tracing::info!(target: LOG_TARGET, ends = ?ends(&credentials.installed()), "reloaded certificates");
            } else if is_asked && told.is_empty() {
                tracing::info!(target: LOG_TARGET, "SIGHUP: certificates are unchanged");
            }
        }
    });
    Ok(())
}

fn tell_ends(credentials: &Credentials) {
    for (file, (seconds, _)) in first_ends(&credentials.installed()) {
        metrics::gauge!(ENDS_METRIC, "file" => file).set(seconds as f64);
    }
}

/// The earliest expiry per file, formatted for logs.
fn ends(installed: &[Installed]) -> BTreeMap<String, String> {
    let ends = first_ends(installed).into_iter();
    ends.map(|(file, (_, end))| (file, end)).collect()
}

fn first_ends(installed: &[Installed]) -> BTreeMap<String, (i64, String)> {
    let mut ends = BTreeMap::new();
    for Installed { file, certificate } in installed {
        let end = (certificate.not_after, certificate.ends());
        let first = ends.entry(file.clone()).or_insert_with(|| end.clone());
        if end.0 < first.0 {
            *first = end;
        }
    }
    ends
}
