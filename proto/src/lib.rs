//! The wire and log messages of Quorate: generated code, and conversions to the types of
//! `quorate-types`. No logic lives here.

pub mod changes;
mod codec;
mod generated;
mod keys;
pub mod options;
pub mod query;
mod requests;
pub mod saved;

pub use codec::SmallBufferCodec;
pub use generated::quorate::{internal::v1 as internal, v1};
pub use generated::rpcs::Rpc;

/// etcd's v3 API.
pub mod etcd {
    pub use crate::generated::{etcdserverpb, mvccpb, v3electionpb, v3lockpb};
}

/// Encoded descriptors of etcd's v3 API, for reflection and for JSON.
pub const ETCD_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/etcd_v3.bin"));

/// Encoded descriptors of the public API (`quorate.v1`), for server reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/quorate_v1.bin"));

/// The start of [`v1::WatchPosition::key`] in a position that lists its key intervals, and therefore depends on
/// no other position. No encoded key starts with these bytes.
pub const SELF_CONTAINED_POSITION_PREFIX: &[u8] = b"\xff\xff\xff\xff\x01";
