//! Raises the process's limit of open files, and divides it between storage and the ports.
//!
//! A node that cannot open a WAL segment has to stop, so connections must never take all file descriptors.

use quorate_gateway::ConnectionLimits;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The soft limits to try. macOS rejects high ones, although it reports no hard limit.
const SOFT_LIMITS: [u64; 3] = [1 << 20, 24_576, 10_240];
/// A quarter of the limit is kept for files and outgoing connections, within these bounds.
const INTERNAL_FILES_MIN: usize = 96;
const INTERNAL_FILES_MAX: usize = 1024;
/// A port gets this many connections even if the limit is too low for them.
const PORT_FILES_MIN: usize = 16;

/// The file descriptors that have not been assigned to a port yet.
#[derive(Debug)]
pub(crate) struct FileBudget {
    files: usize,
    ports: usize,
}

impl FileBudget {
    /// Raises the soft limit as far as allowed, and returns the budget for a number of ports.
    pub(crate) fn for_process(ports: usize) -> FileBudget {
        FileBudget::new(usize::try_from(raise_limit()).unwrap_or(usize::MAX), ports)
    }

    fn new(limit: usize, ports: usize) -> FileBudget {
        let internal = (limit / 4).clamp(INTERNAL_FILES_MIN, INTERNAL_FILES_MAX);
        FileBudget { files: limit.saturating_sub(internal), ports }
    }

    /// Assigns a port what it wants, or else an equal share of the rest. This is max-min fair if the ports
    /// that want less come first.
    pub(crate) fn take(&mut self, wanted: ConnectionLimits) -> ConnectionLimits {
        let share = (self.files / self.ports.max(1)).max(PORT_FILES_MIN).min(wanted.total());
        self.files = self.files.saturating_sub(share);
        self.ports = self.ports.saturating_sub(1);
        let reserved = wanted.reserved.min(share / 5);
        ConnectionLimits { clients: share - reserved, reserved }
    }
}

/// Returns the new soft limit.
fn raise_limit() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let before = current.unwrap_or(u64::MAX);
    for limit in SOFT_LIMITS.map(|limit| limit.min(maximum.unwrap_or(u64::MAX))) {
        let current = Some(limit);
        if limit > before && setrlimit(Resource::Nofile, Rlimit { current, maximum }).is_ok() {
            return limit;
        }
    }
    before
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_share_what_storage_leaves() {
        let large = ConnectionLimits { clients: 12_000, reserved: 256 };
        for (limit, expected) in [
            (256, [80, 80]),
            (1024, [384, 384]),
            (16_384, [4352, 11_008]),
            (usize::MAX, [4352, 12_256]),
        ] {
            let mut budget = FileBudget::new(limit, 2);
            let limits = [ConnectionLimits::GRPC, large].map(|wanted| budget.take(wanted));
            assert_eq!(limits.map(ConnectionLimits::total), expected);
            assert!(limits.iter().all(|port| port.reserved >= 16));
        }
    }
}
