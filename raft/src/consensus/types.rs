//! The types that Quorate gives to openraft, and conversions to the wire and to the log.
//!
//! Nothing outside this crate names an openraft type.

use std::fmt;
use std::io;

use bytes::Bytes;
use openraft::entry::RaftEntry;
use openraft::impls::{EmptyNode, leader_id_std};
use openraft::raft::responder::Responder;
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, OptionalSend, RaftTypeConfig};
use prost::Message;
use quorate_proto::internal as wire;
use quorate_storage::log as disk;
use serde::{Deserialize, Serialize};

use crate::consensus::runtime::QuorateRuntime;
use crate::machine::Applied;

/// Quorate's openraft type configuration: numeric IDs, one leader per term, and commands as opaque bytes that
/// the state machine decodes.
#[derive(Debug, Clone, Copy, Default, Eq, PartialEq, Ord, PartialOrd)]
pub struct Consensus;

// Implemented without openraft's macro, which cannot set the responder.
impl RaftTypeConfig for Consensus {
    type D = CommandBytes;
    type R = Reply;
    type NodeId = u64;
    type Node = EmptyNode;
    type Term = u64;
    type LeaderId = leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, EmptyNode>;
    type Payload = EntryPayload<Self::D, Membership>;
    type Entry = openraft::Entry<<Self::LeaderId as RaftLeaderId>::Committed, Self::Payload>;
    type AsyncRuntime = QuorateRuntime;
    type Responder<T>
        = OneshotResponder<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

/// Sends a result to the waiting task, if it is still waiting.
pub struct OneshotResponder<T>(pub(crate) tokio::sync::oneshot::Sender<T>);

impl<T: OptionalSend + 'static> Responder<Consensus, T> for OneshotResponder<T> {
    fn on_complete(self, result: T) {
        // The waiter may have timed out.
        let _ = self.0.send(result);
    }
}

/// The result of a proposal.
pub(crate) type ProposalResult = openraft::raft::ClientWriteResult<Consensus>;

/// The first byte of a log payload identifies its type.
const PAYLOAD_BLANK: u8 = 0;
const PAYLOAD_COMMAND: u8 = 1;
const PAYLOAD_MEMBERSHIP: u8 = 2;

/// An encoded command, prefixed with its payload type. The proposer encodes it once; the log, replication and
/// apply share the buffer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandBytes(Bytes);

impl CommandBytes {
    /// Encodes a command.
    pub fn encode(command: &wire::Command) -> CommandBytes {
        let mut buffer = Vec::with_capacity(1 + command.encoded_len());
        buffer.push(PAYLOAD_COMMAND);
        command.encode(&mut buffer).expect("encoding into a Vec cannot run out of space");
        CommandBytes(buffer.into())
    }

    /// Takes the place of a command that stays in the log until it is applied.
    pub(crate) const DEFERRED: CommandBytes = CommandBytes(Bytes::new());

    /// Size of the entry's payload, in bytes.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Decodes the command. Keys and values are slices of this buffer.
    pub fn decode(&self) -> Result<wire::Command, prost::DecodeError> {
        wire::Command::decode(self.0.slice(1..))
    }
}

impl fmt::Display for CommandBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} bytes", self.0.len())
    }
}

/// The result of applying an entry.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Reply {
    /// Never serialized: it goes to the proposer in the same process. `None` for blank and membership
    /// entries.
    #[serde(skip)]
    pub applied: Option<Box<Applied>>,
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.applied.is_some() { "applied" } else { "nothing" })
    }
}

pub(crate) type LogId = openraft::type_config::alias::LogIdOf<Consensus>;
pub(crate) type Vote = <Consensus as RaftTypeConfig>::Vote;
pub(crate) type Entry = <Consensus as RaftTypeConfig>::Entry;
pub(crate) type Membership = openraft::Membership<u64, EmptyNode>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Consensus>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Consensus>;

pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new_term_index(term, index)
}

pub(crate) fn log_id_term(id: &LogId) -> u64 {
    *id.leader_id
}

pub(crate) fn log_id_to_wire(id: &LogId) -> wire::LogId {
    wire::LogId { term: log_id_term(id), index: id.index }
}

pub(crate) fn log_id_from_wire(id: &wire::LogId) -> LogId {
    log_id(id.term, id.index)
}

pub(crate) fn log_id_to_disk(id: &LogId) -> disk::LogId {
    disk::LogId { term: log_id_term(id), index: id.index }
}

pub(crate) fn log_id_from_disk(id: disk::LogId) -> LogId {
    log_id(id.term, id.index)
}

pub(crate) fn vote_to_wire(vote: &Vote) -> wire::Vote {
    wire::Vote {
        term: vote.leader_id.term,
        node: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

pub(crate) fn vote_from_wire(vote: &wire::Vote) -> Vote {
    make_vote(vote.term, vote.node, vote.committed)
}

pub(crate) fn vote_to_disk(vote: &Vote) -> disk::Vote {
    disk::Vote {
        term: vote.leader_id.term,
        node: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

pub(crate) fn vote_from_disk(vote: disk::Vote) -> Vote {
    make_vote(vote.term, vote.node, vote.committed)
}

fn make_vote(term: u64, node: u64, committed: bool) -> Vote {
    if committed { Vote::new_committed(term, node) } else { Vote::new(term, node) }
}

pub(crate) fn membership_to_wire(stored: &StoredMembership) -> wire::Membership {
    let (term, index) = stored.log_id().as_ref().map_or((0, 0), |id| (log_id_term(id), id.index));
    let configuration = plain_membership_to_wire(stored.membership());
    wire::Membership { term, index, present: stored.log_id().is_some(), ..configuration }
}

fn plain_membership_to_wire(membership: &Membership) -> wire::Membership {
    let voters = membership
        .get_joint_config()
        .iter()
        .map(|set| wire::VoterSet { nodes: set.iter().copied().collect() });
    wire::Membership {
        voters: voters.collect(),
        learners: membership.non_write_voter_ids().collect(),
        ..wire::Membership::default()
    }
}

pub(crate) fn membership_from_wire(wire: &wire::Membership) -> StoredMembership {
    let id = wire.present.then(|| log_id(wire.term, wire.index));
    StoredMembership::new(id, plain_membership_from_wire(wire))
}

fn plain_membership_from_wire(wire: &wire::Membership) -> Membership {
    let configuration: Vec<_> =
        wire.voters.iter().map(|set| set.nodes.iter().copied().collect()).collect();
    if configuration.is_empty() {
        return Membership::default();
    }
    let learners = wire.learners.iter().map(|id| (*id, EmptyNode::new()));
    Membership::new_with_defaults(configuration, learners.map(|(id, _)| id))
}

/// Encodes an entry's payload for the log and the wire.
pub(crate) fn encode_payload(entry: &Entry) -> Bytes {
    match &entry.payload {
        EntryPayload::Blank => Bytes::from_static(&[PAYLOAD_BLANK]),
        EntryPayload::Normal(command) => command.0.clone(),
        EntryPayload::Membership(membership) => {
            let mut buffer = vec![PAYLOAD_MEMBERSHIP];
            plain_membership_to_wire(membership)
                .encode(&mut buffer)
                .expect("encoding into a Vec cannot run out of space");
            buffer.into()
        }
    }
}

/// The inverse of [`encode_payload`].
pub(crate) fn decode_entry(term: u64, index: u64, payload: Bytes) -> Result<Entry, io::Error> {
    let id = log_id(term, index);
    let invalid = |message: &str| io::Error::new(io::ErrorKind::InvalidData, message.to_string());
    let payload = match payload.first() {
        Some(&PAYLOAD_BLANK) => EntryPayload::Blank,
        Some(&PAYLOAD_COMMAND) => EntryPayload::Normal(CommandBytes(payload)),
        Some(&PAYLOAD_MEMBERSHIP) => {
            let wire = wire::Membership::decode(payload.slice(1..))
                .map_err(|_| invalid("failed to decode membership entry"))?;
            EntryPayload::Membership(plain_membership_from_wire(&wire))
        }
        Some(_) | None => return Err(invalid("unknown log entry type")),
    };
    Ok(Entry::new(id, payload))
}
