//! Watches the certificates of a running node: reloads changed files, logs the result, and exports expiry
//! times.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate_gateway::WeakGateway;
use quorate_tls::{Credentials, LoadedCertificate};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::MissedTickBehavior;

use crate::address::HostPort;

/// The target of this module's log events. Operators' log filters name it, so it must not change.
const LOG_TARGET: &str = "quorate::certificates::watch";
/// Polling interval of the files. SIGHUP triggers an immediate reload.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Certificate expiry in Unix seconds, per file. For a file with several certificates, the earliest.
const EXPIRY_METRIC: &str = "quorate_certificate_expiry_timestamp_seconds";

/// Warns if the node's certificate does not cover its advertised host.
pub fn check_host(credentials: &Credentials, advertised: &HostPort) {
    if !advertised.is_wildcard() && !credentials.is_valid_for(&advertised.host()) {
        let host = advertised.host();
        tracing::warn!(
            target: LOG_TARGET, "the node certificate is not valid for the advertised host {host}; create one for all hosts with \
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
    let mut exported = export_expiries(&credentials, Vec::new());
    let weak = Arc::downgrade(&credentials);
    tokio::spawn(async move {
        let mut changes = credentials.changes();
        drop(credentials);
        let mut hangup = hangup;
        let mut interval = tokio::time::interval(POLL_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_problem = String::new();
        loop {
            let is_sighup = tokio::select! {
                _ = interval.tick() => false,
                _ = hangup.recv() => true,
            };
            let Some(credentials) = weak.upgrade() else {
                return;
            };
            let to_refresh = credentials.clone();
            let refreshed = tokio::task::spawn_blocking(move || to_refresh.refresh()).await;
            let problem = match refreshed {
                Ok(Err(error)) => format!("{error}; {}", error.hint()),
                Ok(Ok(_)) | Err(_) => String::new(),
            };
            // Log a repeated error only after SIGHUP.
            if !problem.is_empty() && (is_sighup || problem != last_problem) {
                tracing::error!(
                    target: LOG_TARGET, "failed to reload certificates, keeping the previous ones: {problem}"
                );
            }
            last_problem = problem;
            // A new connection may have triggered the reload first.
            if changes.has_changed().unwrap_or(false) {
                changes.mark_unchanged();
                exported = export_expiries(&credentials, exported);
                tracing::info!(target: LOG_TARGET, ends = ?expiries(&credentials.installed()), "reloaded certificates");
            } else if is_sighup && last_problem.is_empty() {
                tracing::info!(target: LOG_TARGET, "SIGHUP: certificates are unchanged");
            }
        }
    });
    Ok(())
}

/// Keeps the alarm about an expired certificate up to date, until the gateway is dropped.
pub(crate) async fn report_expiry(credentials: Arc<Credentials>, gateway: WeakGateway) {
    while let Some(gateway) = gateway.upgrade() {
        let problem = credentials.expired().map(|it| {
            let (file, end) = (it.file, it.certificate.expiry_text());
            format!(
                "the certificate in {file} expired at {end}, so new connections fail; replace it"
            )
        });
        gateway.node().set_certificate_problem(problem);
        drop(gateway);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Exports the expiry of each file in use, and returns their names. The series of `previous` files that are
/// no longer in use become NaN, which matches no alert.
fn export_expiries(credentials: &Credentials, previous: Vec<String>) -> Vec<String> {
    let expiries = earliest_expiries(&credentials.installed());
    for file in previous.into_iter().filter(|file| !expiries.contains_key(file)) {
        metrics::gauge!(EXPIRY_METRIC, "file" => file).set(f64::NAN);
    }
    for (file, (seconds, _)) in &expiries {
        metrics::gauge!(EXPIRY_METRIC, "file" => file.clone()).set(*seconds as f64);
    }
    expiries.into_keys().collect()
}

/// The earliest expiry per file, formatted for logs.
fn expiries(installed: &[LoadedCertificate]) -> BTreeMap<String, String> {
    let expiries = earliest_expiries(installed).into_iter();
    expiries.map(|(file, (_, expiry))| (file, expiry)).collect()
}

fn earliest_expiries(installed: &[LoadedCertificate]) -> BTreeMap<String, (i64, String)> {
    let mut expiries = BTreeMap::new();
    for LoadedCertificate { file, certificate } in installed {
        let expiry = (certificate.not_after, certificate.expiry_text());
        let first = expiries.entry(file.clone()).or_insert_with(|| expiry.clone());
        if expiry.0 < first.0 {
            *first = expiry;
        }
    }
    expiries
}
