//! The flag of commands that protect data, and succeed only once every node has their change.

use clap::Args;
use quorate_client::{Admin, Client};

/// The flag that skips the wait.
#[derive(Args, Debug)]
pub(super) struct AllNodesArgs {
    /// Succeed even if a node is down or cut off. Otherwise the change is made, but the command names the
    /// nodes that lack it and exits with code 6
    #[arg(long)]
    no_wait: bool,
}

impl AllNodesArgs {
    /// The API through which to make the change.
    pub(super) fn admin(&self, client: &Client) -> Admin {
        client.admin().wait_for_all_nodes(!self.no_wait)
    }
}
