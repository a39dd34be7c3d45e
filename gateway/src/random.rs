//! Random bytes from the node's source of randomness.

use quorate_raft::RaftNode;

/// Returns random bytes from the node's source of randomness.
pub(crate) fn random_bytes<const COUNT: usize>(node: &RaftNode) -> [u8; COUNT] {
    let mut bytes = [0; COUNT];
    for part in bytes.chunks_mut(size_of::<u64>()) {
        part.copy_from_slice(&node.random().to_be_bytes()[..part.len()]);
    }
    bytes
}
