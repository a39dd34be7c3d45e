//! The cheapest log, state machine and network that openraft accepts: no values, no disk and no encoding.

use std::collections::VecDeque;
use std::io;
use std::ops::RangeBounds;
use std::sync::{Arc, OnceLock};

use futures::{Stream, TryStreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::impls::{EmptyNode, leader_id_std};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::storage::{
    EntryResponder, IOFlushed, LogState, RaftLogReader, RaftLogStorage, RaftSnapshotBuilder,
    RaftStateMachine,
};
use openraft::type_config::alias::{
    AsyncRuntimeOf, EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use tracing_mutex::parkinglot::Mutex;

openraft::declare_raft_types!(
    /// Entries are numbers, and have no result. Channels and timers are those that Quorate uses.
    pub Types:
        D = u64,
        R = (),
        Node = EmptyNode,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = AsyncRuntimeOf<quorate_raft::testing::Consensus>,
);

pub type Raft = openraft::Raft<Types, Machine>;
type Snapshot = SnapshotOf<Types, ()>;

/// A log in memory. It is never truncated or purged, since there is one leader and no snapshot.
#[derive(Clone, Default)]
pub struct Log(Arc<Mutex<VecDeque<EntryOf<Types>>>>);

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64>>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        let entries = self.0.lock();
        let before_end = |entry: &&EntryOf<Types>| !range.contains(&entry.log_id.index);
        let found = entries.iter().rev().skip_while(before_end);
        let found = found.take_while(|entry| range.contains(&entry.log_id.index));
        let mut found = Vec::from_iter(found.cloned());
        found.reverse();
        Ok(found)
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(None)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        Ok(LogState::default())
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, _: &VoteOf<Types>) -> io::Result<()> {
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>>,
    {
        self.0.lock().extend(entries);
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, _: Option<LogIdOf<Types>>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn purge(&mut self, _: LogIdOf<Types>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// A state machine without state.
pub struct Machine;

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = ();
    type SnapshotBuilder = Machine;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        Ok(Default::default())
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((_, responder)) = entries.try_next().await? {
            responder.into_iter().for_each(|it| it.send(()));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Machine {
        Machine
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<Types>, (): ()) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(None)
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The replicas of one group, by ID. They are set once all exist.
#[derive(Clone, Default)]
pub struct Members(pub Arc<OnceLock<Vec<Raft>>>);

impl RaftNetworkFactory<Types> for Members {
    type Network = Link;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> Link {
        let members = self.0.get().expect("no replica campaigns before all exist");
        Link {
            target: members[target as usize].clone(),
            matched: None,
        }
    }
}

/// Calls another replica directly.
pub struct Link {
    target: Raft,
    /// The last entry that the target has acknowledged.
    matched: Option<LogIdOf<Types>>,
}

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = ();

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let last = request.entries.last().map(|entry| entry.log_id);
        // As in Quorate, a new commit index travels with the next entries.
        if last.is_none() && request.prev_log_id <= self.matched {
            return Ok(Ok(request.prev_log_id));
        }
        let response = self.target.append_entries(request).await;
        let response = response.map_err(|error| Unreachable::new(&error))?;
        if response.is_ok() {
            self.matched = last.or(self.matched);
        }
        Ok(response)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let response = self.target.vote(request).await;
        Ok(response.map_err(|error| Unreachable::new(&error))?)
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<Types>,
        _: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        Err(StreamingError::Closed(cancel.await))
    }
}
