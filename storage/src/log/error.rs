//! Node log errors. Retrying on the same open log does not help, unless the variant says otherwise.

use std::io;

/// An error of the node log.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// A disk operation failed. After a failed write or sync the log rejects all further writes,
    /// because the state on disk is unknown.
    #[error("failed to {action}")]
    Disk {
        /// The operation that failed.
        action: &'static str,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// Durable data is corrupt. Nothing was modified.
    #[error("the log is corrupt in segment {segment} at byte {offset}: {detail}")]
    Corrupt {
        /// The segment's number.
        segment: u64,
        /// The file offset at which the corruption was detected.
        offset: u64,
        /// A description of the corruption.
        detail: &'static str,
    },
    /// The directory belongs to another node or cluster. Nothing was modified.
    #[error(
        "the log belongs to node {found_node} of cluster {found_cluster}, \
         not to node {node} of cluster {cluster}"
    )]
    Identity {
        /// The node that wrote the log.
        found_node: u64,
        /// The cluster it was written in, in hexadecimal.
        found_cluster: String,
        /// The node that opens it.
        node: u64,
        /// The cluster of the node that opens it, in hexadecimal.
        cluster: String,
    },
    /// The log has a format version that this binary does not support. Nothing was modified.
    #[error(
        "the log has unsupported format version {found}; this build supports up to {supported}"
    )]
    Version {
        /// The version on disk.
        found: u32,
        /// The newest supported version.
        supported: u32,
    },
    /// The directory is locked by another open log, in this or another process.
    #[error("the log directory is in use")]
    InUse,
    /// The log was closed before the request was durable.
    #[error("the log is closed")]
    Closed,
    /// An entry exceeds the size limit. Nothing was modified.
    #[error("an entry of {bytes} bytes is over the log's limit of {bytes_max}")]
    EntryTooLarge {
        /// The payload size in bytes.
        bytes: u64,
        /// The maximum payload size in bytes.
        bytes_max: u64,
    },
    /// The appended entries are not consecutive with the group's last entry. Nothing was modified.
    #[error("entry {index} does not follow the last entry of group {group}, which is {last:?}")]
    NotConsecutive {
        /// The group's ID.
        group: u64,
        /// The out-of-order index.
        index: u64,
        /// The index that it should have followed.
        last: Option<u64>,
    },
    /// The entry has already been purged.
    #[error("entry {index} of group {group} is purged")]
    Purged {
        /// The group's ID.
        group: u64,
        /// The first requested index.
        index: u64,
    },
}

impl LogError {
    /// Returns a `map_err` adapter for disk calls.
    pub(super) fn disk(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Disk { action, source }
    }
}
