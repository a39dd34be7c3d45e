//! Lets faults and clients wait for a step of a snapshot transfer, a split or a merge. These steps take milliseconds, so
//! independently timed events rarely coincide with them.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use quorate_proto::internal::{Command, command::Operation, envelope::Body};
use tokio::sync::broadcast;
use tokio::time::timeout;

use crate::message::PAYLOAD_COMMAND;

/// The milestones that a waiting task can fall behind by.
const BACKLOG_MAX: usize = 64;

/// A message that has just been sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Milestone {
    /// The chunk of a snapshot with this number.
    SnapshotChunk(u64),
    /// The first copy of the entry that holds a range's log for a merge.
    Hold,
    /// The first copy of the entry that ends a range.
    End,
}

/// The milestones of a cluster, each with the indexes of its sender and receiver.
pub(crate) struct Milestones {
    sent: broadcast::Sender<(Milestone, usize, usize)>,
    /// The index and payload of each entry that has been announced.
    entries: Mutex<BTreeSet<(u64, Bytes)>>,
}

impl Milestones {
    pub(crate) fn new() -> Milestones {
        Milestones { sent: broadcast::Sender::new(BACKLOG_MAX), entries: Mutex::default() }
    }

    /// Announces the milestones in a message.
    pub(crate) fn observe(&self, from: usize, to: usize, body: &Body) {
        // It fails if no task waits.
        let announce = |milestone| _ = self.sent.send((milestone, from, to));
        match body {
            Body::Snapshot(chunk) => announce(Milestone::SnapshotChunk(chunk.number)),
            Body::Append(append) if self.sent.receiver_count() > 0 => {
                for entry in &append.entries {
                    if let Some(milestone) = milestone_of(&entry.payload)
                        && self.entries.lock().insert((entry.index, entry.payload.clone()))
                    {
                        announce(milestone);
                    }
                }
            }
            _ => {}
        }
    }

    /// Waits at most `time` for a milestone that `is_awaited` accepts. Returns its sender and receiver.
    pub(crate) async fn wait(
        &self,
        time: Duration,
        is_awaited: impl Fn(Milestone) -> bool,
    ) -> Option<(usize, usize)> {
        let mut milestones = self.sent.subscribe();
        let next = async {
            loop {
                if let Ok((milestone, from, to)) = milestones.recv().await
                    && is_awaited(milestone)
                {
                    return (from, to);
                }
            }
        };
        timeout(time, next).await.ok()
    }
}

fn milestone_of(payload: &Bytes) -> Option<Milestone> {
    payload.first().filter(|it| **it == PAYLOAD_COMMAND)?;
    match Command::decode(payload.slice(1..)).ok()?.operation? {
        Operation::Hold(hold) if !hold.lifts => Some(Milestone::Hold),
        Operation::End(_) => Some(Milestone::End),
        _ => None,
    }
}
