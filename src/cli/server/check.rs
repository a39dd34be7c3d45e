//! What can be said about a node's options before anything is opened.

use quorate_cluster::failure_detector::PHI_MAX_BOUNDS;
use quorate_types::limits::NODE_WEIGHT_MAX;

use crate::cli::error::{CliError, EXPOSED_HINT};
use crate::server::ServerOptions;

const REGION_BYTES_PER_SECOND_MIN: u64 = 256 << 10;

/// Refuses what cannot work, or what the user should know first.
pub(super) fn check(options: &ServerOptions) -> Result<(), CliError> {
    check_identity(options)?;
    let listens = [
        ("--listen", Some(&options.listen)),
        ("--http-listen", Some(&options.http_listen)),
        ("--etcd-listen", options.etcd_listen.as_ref()),
    ];
    for (flag, address) in listens {
        // What a name stands for is judged when it is listened on.
        if let Some(address) = address.filter(|address| address.is_outside_loopback())
            && !options.may_be_exposed()
        {
            return Err(CliError::usage(
                format!("{flag} {address} lies outside loopback, and this node has no certificate"),
                EXPOSED_HINT,
            ));
        }
    }
    check_advertised(options)?;
    if options.region_bytes_per_second < REGION_BYTES_PER_SECOND_MIN {
        return Err(CliError::usage(
            format!(
                "with --region-bytes-per-second {} no snapshot would arrive in time",
                options.region_bytes_per_second
            ),
            format!("the least is {REGION_BYTES_PER_SECOND_MIN}"),
        ));
    }
    if !PHI_MAX_BOUNDS.contains(&options.phi_max) {
        let (low, high) = (PHI_MAX_BOUNDS.start(), PHI_MAX_BOUNDS.end());
        return Err(CliError::usage(
            format!("--phi-max {} is no threshold", options.phi_max),
            format!("it goes from {low} to {high}"),
        ));
    }
    if options.listen == options.http_listen && options.listen.port() != 0 {
        return Err(CliError::usage(
            format!("--listen and --http-listen are both {}", options.listen),
            "leave --http-listen away, and it is the next port",
        ));
    }
    Ok(())
}

/// Other nodes need an address to dial.
fn check_advertised(options: &ServerOptions) -> Result<(), CliError> {
    const HINT: &str = "add --advertise HOST:PORT, the name or address at which the other nodes \
                        reach this one";
    let listen = &options.listen;
    match &options.advertise {
        Some(address) if address.is_wildcard() || address.port() == 0 => Err(CliError::usage(
            format!("--advertise {address} is nothing that others could dial"),
            HINT,
        )),
        None if listen.is_wildcard() && !options.peers.is_empty() => Err(CliError::usage(
            format!("--listen {listen} does not say where the other nodes find this one"),
            HINT,
        )),
        Some(_) | None => Ok(()),
    }
}

fn check_identity(options: &ServerOptions) -> Result<(), CliError> {
    let ids = || std::iter::once(options.id).chain(options.peers.iter().map(|peer| peer.id));
    if ids().any(|id| id == 0) {
        return Err(CliError::usage("0 is no node id", "ids begin at 1"));
    }
    // A replica's number is its node's id with a counter above it.
    if let Some(id) = ids().find(|id| u32::try_from(*id).is_err()) {
        return Err(CliError::usage(
            format!("{id} is no node id"),
            format!("ids go up to {}", u32::MAX),
        ));
    }
    let mut seen: Vec<u64> = ids().collect();
    seen.sort_unstable();
    if let Some(pair) = seen.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(CliError::usage(
            format!("node id {} is given twice", pair[0]),
            "--peer names the other nodes, each with an id of its own",
        ));
    }
    let weights =
        std::iter::once(options.weight).chain(options.peers.iter().map(|peer| peer.weight));
    for weight in weights {
        if weight == 0 || weight > NODE_WEIGHT_MAX {
            return Err(CliError::usage(
                format!("{weight} is no weight"),
                format!("weights go from 1 to {NODE_WEIGHT_MAX}"),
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
