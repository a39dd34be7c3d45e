//! Replication from a fixed leader to two followers. Everything is processed in order, so messages carry counts
//! instead of IDs.

use std::collections::VecDeque;
use std::io;
use std::sync::mpsc::Sender;

use bytes::Bytes;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;

use crate::network::{Message, Network};
use crate::store::Store;

/// The size of the cluster.
pub const NODES: usize = 3;
const LEADER: usize = 0;

/// An input of a replica.
pub enum Event {
    /// A client's encoded put, and the channel that reports its commit.
    Put(Vec<u8>, oneshot::Sender<()>),
    /// The local log has synced this many more batches.
    Synced(usize),
    /// A message from the node with this number.
    Received(usize, Message),
}

/// The state of one node.
pub struct Replica {
    node: usize,
    /// The maximum number of uncommitted batches.
    window: usize,
    log: Sender<Bytes>,
    store: Store,
    network: Network,
    /// The local clients that wait for a commit, oldest first.
    waiting: VecDeque<oneshot::Sender<()>>,
    /// The puts that were not replicated or forwarded yet, and how many of them each node received.
    pending: (Vec<u8>, [usize; NODES]),
    /// On the leader, the same counts for each uncommitted batch.
    uncommitted: VecDeque<[usize; NODES]>,
    /// On the leader, the batches that each node has synced. On a follower, those it has not reported yet.
    synced: [usize; NODES],
    committed: usize,
}

impl Replica {
    /// Creates a replica with an empty log.
    pub fn new(
        node: usize,
        window: usize,
        log: Sender<Bytes>,
        store: Store,
        network: Network,
    ) -> Replica {
        Replica {
            node,
            window,
            log,
            store,
            network,
            waiting: VecDeque::new(),
            pending: Default::default(),
            uncommitted: VecDeque::new(),
            synced: [0; NODES],
            committed: 0,
        }
    }

    /// Processes events until a send, the log or the store fails.
    pub async fn run(mut self, mut received: UnboundedReceiver<Event>) -> io::Result<()> {
        self.network.await_peers().await;
        let mut events = Vec::new();
        while received.recv_many(&mut events, usize::MAX).await > 0 {
            events.drain(..).try_for_each(|event| self.handle(event))?;
            if self.node == LEADER {
                self.replicate()?;
            } else {
                self.report()?;
            }
        }
        Ok(())
    }

    fn handle(&mut self, event: Event) -> io::Result<()> {
        match event {
            Event::Put(put, committed) => {
                self.waiting.push_back(committed);
                self.pending.0.extend(put);
                self.pending.1[self.node] += 1;
            }
            Event::Synced(batches) => self.synced[self.node] += batches,
            Event::Received(LEADER, message) => {
                self.respond(message.completed);
                self.append(message.payload)?;
            }
            Event::Received(follower, message) => {
                self.synced[follower] += message.completed;
                self.pending.0.extend_from_slice(&message.payload);
                self.pending.1[follower] += message.forwarded;
            }
        }
        Ok(())
    }

    /// Writes a batch to the log, and applies it while the log syncs.
    fn append(&mut self, batch: Bytes) -> io::Result<()> {
        if batch.is_empty() {
            return Ok(());
        }
        self.log.send(batch.clone()).map_err(io::Error::other)?;
        self.store.apply(batch)
    }

    fn respond(&mut self, puts: usize) {
        for committed in self.waiting.drain(..puts) {
            // The client may have disconnected.
            let _ = committed.send(());
        }
    }

    /// The leader commits the batches that a majority has synced, and starts the next one.
    fn replicate(&mut self) -> io::Result<()> {
        let mut synced = self.synced;
        synced.sort_unstable();
        let majority = synced[NODES / 2];
        let batches = majority - std::mem::replace(&mut self.committed, majority);
        let committed: Vec<_> = self.uncommitted.drain(..batches).collect();
        let puts_of = |node: usize| committed.iter().map(|counts| counts[node]).sum();
        let mut batch = Vec::new();
        if self.uncommitted.len() < self.window && !self.pending.0.is_empty() {
            let counts;
            (batch, counts) = std::mem::take(&mut self.pending);
            self.uncommitted.push_back(counts);
        }
        let batch = Bytes::from(batch);
        for follower in LEADER + 1..NODES {
            let message = Message {
                completed: puts_of(follower),
                forwarded: 0,
                payload: batch.clone(),
            };
            self.network.send(follower, message)?;
        }
        self.respond(puts_of(LEADER));
        self.append(batch)
    }

    /// A follower forwards its puts, and acknowledges the batches that it has synced.
    fn report(&mut self) -> io::Result<()> {
        let (payload, counts) = std::mem::take(&mut self.pending);
        let message = Message {
            completed: std::mem::take(&mut self.synced[self.node]),
            forwarded: counts[self.node],
            payload: payload.into(),
        };
        self.network.send(LEADER, message)
    }
}
