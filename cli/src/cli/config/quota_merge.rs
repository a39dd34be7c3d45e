//! Waits for the merges that a cluster of version 9 starts when a keyspace with several ranges gets a quota.

use std::time::Duration;

use quorate_client::Client;
use quorate_cluster::version::ONE_COPY_VERSION;
use quorate_proto::v1;
use quorate_types::Splitting;
use tokio::time::{Instant, sleep};

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::output::Output;

/// Maximum time to wait for the number of ranges to fall.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Given a keyspace that just got a quota, returns it once it has the single range that enforces the quota.
/// From cluster version 10 on, any number of ranges enforce it.
///
/// # Errors
/// The merges make no progress, or the cluster does not respond.
pub(in crate::cli) async fn await_single_range(
    client: &Client,
    output: &mut Output,
    mut keyspace: v1::Keyspace,
) -> Result<v1::Keyspace, CliError> {
    let (mut reported, mut since) = (0, Instant::now());
    while keyspace.split == Splitting::Auto.as_str() && keyspace.ranges.len() > 1 {
        if client.admin().status().await?.cluster_version >= ONE_COPY_VERSION.0 {
            break;
        }
        let ranges = keyspace.ranges.len();
        if ranges != reported {
            output.notice(&format!("merging {ranges} ranges: a quota requires a single range"));
            (reported, since) = (ranges, Instant::now());
        }
        if since.elapsed() > PROGRESS_TIMEOUT {
            return Err(CliError::refused(
                Exit::Unknown,
                format!("the quota is saved, but is not enforced until {ranges} ranges are merged"),
                "merges need all nodes: check `quorate status`, and repeat the command to keep waiting",
            ));
        }
        sleep(POLL_INTERVAL).await;
        match client.admin().keyspace(&keyspace.name).await? {
            Some(current) => keyspace = current,
            None => break,
        }
    }
    Ok(keyspace)
}
