//! The link between the eventual store and the Raft log of a `mixed` range: proposals ([`RaftLogs`]), fences
//! (`fence`), and absorbing eventual writes into the log (`absorb`).

pub(crate) mod absorb;
mod absorb_parts;
pub(crate) mod fence;
mod leader_clocks;
pub(crate) mod log_steps;
pub(crate) mod propose;

use std::sync::Arc;

use crate::attempts::Attempts;
use crate::host::Host;
use crate::mixed::leader_clocks::LeaderClocks;
use crate::transport::Transport;

pub(crate) use self::leader_clocks::LogAttempt;

/// Proposes to the logs of `mixed` ranges through their leaders, and waits for those logs.
pub(crate) struct RaftLogs {
    pub(crate) host: Arc<Host>,
    pub(crate) transport: Arc<Transport>,
    attempts: Arc<Attempts>,
    leader_clocks: LeaderClocks,
}

impl RaftLogs {
    pub(crate) fn new(
        host: Arc<Host>,
        transport: Arc<Transport>,
        attempts: Arc<Attempts>,
    ) -> RaftLogs {
        RaftLogs { host, transport, attempts, leader_clocks: LeaderClocks::new() }
    }
}
