//! Validation of a node's options before any file or port is opened.

use quorate_cluster::failure_detector::PHI_MAX_BOUNDS;
use quorate_server::server::ServerOptions;
use quorate_types::limits::NODE_WEIGHT_MAX;

use crate::cli::error::{CliError, EXPOSED_HINT};

const REGION_BYTES_PER_SECOND_MIN: u64 = 256 << 10;

/// Rejects options that cannot work, or that are unsafe without explicit consent.
pub(super) fn check(options: &ServerOptions) -> Result<(), CliError> {
    check_identity(options)?;
    if let Some(file) = &options.secret_keys {
        quorate_server::secret_keys::check(file, &options.dir).map_err(|error| {
            CliError::usage(format!("--secret-keys {}: {error}", file.display()), "")
        })?;
    }
    let listeners = [
        ("--listen", Some(&options.listen)),
        ("--http-listen", Some(&options.http_listen)),
        ("--etcd-listen", options.etcd_listen.as_ref()),
    ];
    for (flag, address) in listeners {
        // Host names are checked after resolution, when the listener is bound.
        if let Some(address) = address.filter(|address| address.is_outside_loopback())
            && !options.may_be_exposed()
        {
            return Err(CliError::usage(
                format!("{flag} {address} is outside loopback, and this node has no certificate"),
                EXPOSED_HINT,
            ));
        }
    }
    check_advertised(options)?;
    if options.region_bytes_per_second < REGION_BYTES_PER_SECOND_MIN {
        return Err(CliError::usage(
            format!(
                "--region-bytes-per-second {} is too low for snapshots to arrive in time",
                options.region_bytes_per_second
            ),
            format!("the minimum is {REGION_BYTES_PER_SECOND_MIN}"),
        ));
    }
    if !PHI_MAX_BOUNDS.contains(&options.phi_max) {
        let (low, high) = (PHI_MAX_BOUNDS.start(), PHI_MAX_BOUNDS.end());
        return Err(CliError::usage(
            format!("--phi-max {} is out of range", options.phi_max),
            format!("use a value from {low} to {high}"),
        ));
    }
    if options.listen == options.http_listen && options.listen.port() != 0 {
        return Err(CliError::usage(
            format!("--listen and --http-listen are both {}", options.listen),
            "omit --http-listen to use the port after the gRPC port",
        ));
    }
    Ok(())
}

/// Checks that other nodes have an address to dial.
fn check_advertised(options: &ServerOptions) -> Result<(), CliError> {
    const HINT: &str = "add --advertise HOST:PORT, the name or address at which the other nodes \
                        reach this one";
    let listen = &options.listen;
    match &options.advertise {
        Some(address) if address.is_wildcard() || address.port() == 0 => Err(CliError::usage(
            format!("--advertise {address} is not an address that other nodes can dial"),
            HINT,
        )),
        None if listen.is_wildcard() && !options.peers.is_empty() => Err(CliError::usage(
            format!("--listen {listen} is a wildcard address, which other nodes cannot dial"),
            HINT,
        )),
        Some(_) | None => Ok(()),
    }
}

fn check_identity(options: &ServerOptions) -> Result<(), CliError> {
    let ids = || std::iter::once(options.id).chain(options.peers.iter().map(|peer| peer.id));
    if ids().any(|id| id == 0) {
        return Err(CliError::usage("invalid node ID 0", "node IDs start at 1"));
    }
    // A replica ID has the node ID in its low 32 bits and a counter in the high bits.
    if let Some(id) = ids().find(|id| u32::try_from(*id).is_err()) {
        return Err(CliError::usage(
            format!("invalid node ID {id}"),
            format!("the maximum node ID is {}", u32::MAX),
        ));
    }
    let mut sorted_ids: Vec<u64> = ids().collect();
    sorted_ids.sort_unstable();
    if let Some(pair) = sorted_ids.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(CliError::usage(
            format!("node ID {} is given twice", pair[0]),
            "list only the other nodes with --peer, each with a unique ID",
        ));
    }
    let weights =
        std::iter::once(options.weight).chain(options.peers.iter().map(|peer| peer.weight));
    for weight in weights {
        if weight == 0 || weight > NODE_WEIGHT_MAX {
            return Err(CliError::usage(
                format!("invalid weight {weight}"),
                format!("use a weight from 1 to {NODE_WEIGHT_MAX}"),
            ));
        }
    }
    if options.join && options.peers.is_empty() {
        return Err(CliError::usage(
            "--join needs at least one --peer of the cluster",
            "try `--join --peer 1=127.0.0.1:7450`",
        ));
    }
    Ok(())
}
