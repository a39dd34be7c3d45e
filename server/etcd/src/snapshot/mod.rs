//! Exports an etcd keyspace in etcd's snapshot format. `etcdctl snapshot save` downloads it, and
//! `etcdutl snapshot restore` turns it into an etcd with the same keys, revisions and leases. If access
//! control is on, that etcd requires authentication too.
//!
//! etcd orders rows by revision, but ranges are read in key order. The rows are therefore spooled to one
//! temporary file, and the snapshot is built in a second. Both are unnamed files in the node's data
//! directory, or in the system's temporary directory if they might fill the node's disk.

mod access;
mod bolt;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;
use quorate_gateway::access::Principal;
use quorate_gateway::access::service::ADMIN;
use quorate_proto::etcd::etcdserverpb::SnapshotResponse;
use quorate_proto::etcd::mvccpb::KeyValue;
use quorate_proto::internal::{EtcdLease, EtcdLeaseLook};
use quorate_storage::disk::{Disk, RealDisk};
use sha2::{Digest, Sha256};
use tonic::Status;

use super::EtcdStore;
use super::maintenance::STORAGE_VERSION;
use super::pages::Pages;
use super::steps::StepDeadlines;
use super::streams::Sender;
use crate::admission::admit_etcd;
use access::{Rows, SavedAccess};
use bolt::BoltWriter;

/// Maximum number of snapshot bytes in one response message.
const PART_BYTES: usize = 64 << 10;
const MICROS_PER_SECOND: u64 = 1_000_000;

/// Rows spooled to a temporary file, with an index that uses 24 bytes of memory per row.
struct RowSpool {
    file: File,
    bytes: u64,
    rows: Vec<RowLocation>,
    /// The IDs of the leases that the rows are attached to.
    leases: BTreeSet<i64>,
}

#[derive(Clone, Copy)]
struct RowLocation {
    revision: i64,
    offset: u64,
    bytes: u32,
}

impl RowSpool {
    fn new(dir: &Path) -> io::Result<RowSpool> {
        Ok(RowSpool {
            file: tempfile::tempfile_in(dir)?,
            bytes: 0,
            rows: Vec::new(),
            leases: BTreeSet::new(),
        })
    }

    fn add(&mut self, rows: &[KeyValue]) -> io::Result<()> {
        let mut encoded = Vec::new();
        for row in rows {
            let before = encoded.len();
            row.encode(&mut encoded).map_err(io::Error::other)?;
            let bytes = u32::try_from(encoded.len() - before).map_err(io::Error::other)?;
            if row.lease != 0 {
                self.leases.insert(row.lease);
            }
            self.rows.push(RowLocation {
                revision: row.mod_revision,
                offset: self.bytes + before as u64,
                bytes,
            });
        }
        self.file.write_all(&encoded)?;
        self.bytes += encoded.len() as u64;
        Ok(())
    }

    /// Returns the rows in revision order, keyed as in etcd. Rows of one transaction get consecutive
    /// sub-revisions.
    fn by_revision(&mut self) -> impl Iterator<Item = io::Result<(Vec<u8>, Vec<u8>)>> {
        self.rows.sort_by_key(|location| location.revision);
        let mut last = (0, 0);
        let (rows, file) = (&self.rows, &self.file);
        rows.iter().map(move |location| {
            last = match last {
                (revision, count) if revision == location.revision => (revision, count + 1),
                _ => (location.revision, 0),
            };
            let mut row = vec![0; location.bytes as usize];
            file.read_exact_at(&mut row, location.offset)?;
            Ok((revision_key(last.0, last.1), row))
        })
    }
}

/// Encodes a revision as a key of etcd's `key` bucket.
fn revision_key(main: i64, sub: i64) -> Vec<u8> {
    [&main.to_be_bytes()[..], b"_", &sub.to_be_bytes()].concat()
}

/// etcd's `leasepb.Lease` message.
#[derive(Clone, Copy, PartialEq, Message)]
struct SavedLease {
    #[prost(int64, tag = "1")]
    id: i64,
    /// The granted TTL, in seconds.
    #[prost(int64, tag = "2")]
    ttl: i64,
    /// The remaining TTL, in seconds.
    #[prost(int64, tag = "3")]
    remaining: i64,
}

impl From<&EtcdLease> for SavedLease {
    fn from(lease: &EtcdLease) -> SavedLease {
        let seconds = |microseconds: u64| (microseconds / MICROS_PER_SECOND).max(1).cast_signed();
        SavedLease {
            id: lease.id.cast_signed(),
            ttl: seconds(lease.ttl),
            remaining: seconds(lease.remaining),
        }
    }
}

/// The state of the store other than its rows.
struct StoreState {
    revision: i64,
    term: u64,
    leases: Vec<EtcdLease>,
    access: SavedAccess,
}

/// Builds the snapshot. Returns the file, rewound to its start, and its length.
fn build_snapshot(
    dir: &Path,
    mut spool: RowSpool,
    mut state: StoreState,
) -> io::Result<(File, u64)> {
    // Leases are read after the rows, so a missing lease has ended since. Save it with a TTL of one second,
    // so that its keys expire soon after a restore.
    let known: BTreeSet<u64> = state.leases.iter().map(|lease| lease.id).collect();
    let used = spool.leases.iter().map(|id| id.cast_unsigned());
    let ended = used.filter(|id| !known.contains(id)).map(|id| EtcdLease {
        id,
        ttl: MICROS_PER_SECOND,
        remaining: MICROS_PER_SECOND,
        ..EtcdLease::default()
    });
    state.leases.extend(ended);
    state.leases.sort_by_key(|lease| lease.id);
    let mut writer = BoltWriter::new(tempfile::tempfile_in(dir)?)?;
    let keys = writer.bucket(spool.by_revision())?;
    let leases = writer.bucket(state.leases.iter().map(|lease| {
        let saved = SavedLease::from(lease);
        Ok((saved.id.to_be_bytes().to_vec(), saved.encode_to_vec()))
    }))?;
    // The snapshot has no history before this revision. Marking it as compacted also makes etcd continue from
    // this revision, even if the last change was a delete.
    let revision = revision_key(state.revision, 0);
    let voters = br#"{"voters":[1],"auto_leave":false}"#.to_vec();
    let index = state.revision.cast_unsigned().to_be_bytes().to_vec();
    let metadata = [
        ("confState", voters),
        ("consistent_index", index),
        ("finishedCompactRev", revision.clone()),
        ("scheduledCompactRev", revision),
        ("term", state.term.max(1).to_be_bytes().to_vec()),
    ];
    let metadata = metadata.into_iter();
    let meta =
        writer.bucket(metadata.map(|(name, value)| Ok((name.as_bytes().to_vec(), value))))?;
    let mut bucket = |rows: Rows| writer.bucket(rows.into_iter().map(Ok));
    let buckets = [
        ("auth", bucket(state.access.settings)?),
        ("authRoles", bucket(state.access.roles)?),
        ("authUsers", bucket(state.access.users)?),
        ("key", keys),
        ("lease", leases),
        ("meta", meta),
    ];
    let mut file = writer.finish(&buckets)?;
    let bytes = file.seek(SeekFrom::End(0))?;
    file.seek(SeekFrom::Start(0))?;
    Ok((file, bytes))
}

/// Sends the file followed by its SHA-256, as etcd does.
fn send(
    mut file: File,
    mut remaining_bytes: u64,
    parts: &Sender<SnapshotResponse>,
) -> io::Result<()> {
    let mut checksum = Sha256::new();
    while remaining_bytes > 0 {
        let mut blob =
            vec![0; PART_BYTES.min(usize::try_from(remaining_bytes).unwrap_or(PART_BYTES))];
        file.read_exact(&mut blob)?;
        checksum.update(&blob);
        remaining_bytes -= blob.len() as u64;
        // Report one extra remaining byte, because the checksum still follows.
        if parts.blocking_send(Ok(part(blob.into(), remaining_bytes + 1))).is_err() {
            return Ok(());
        }
    }
    // Ignore a send error: the client may have disconnected, and nothing is left to do.
    let _ = parts.blocking_send(Ok(part(checksum.finalize().to_vec().into(), 0)));
    Ok(())
}

fn part(blob: Bytes, remaining_bytes: u64) -> SnapshotResponse {
    SnapshotResponse { header: None, remaining_bytes, blob, version: STORAGE_VERSION.to_owned() }
}

/// Runs file I/O on a blocking thread.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await;
    let failed = |error: io::Error| {
        Status::unavailable(format!("etcdserver: failed to create snapshot: {error}"))
    };
    done.map_err(io::Error::other).and_then(|done| done).map_err(failed)
}

impl EtcdStore {
    /// The directory for a snapshot's two files.
    fn snapshot_dir(&self) -> PathBuf {
        let (node, temporary) = (self.gateway.node(), std::env::temp_dir());
        let bytes_max = 2 * (node.engine().used_bytes() + node.engine().backlog_bytes() as u64);
        let headroom = node.headroom_bytes(node.node_id());
        let is_usable = || {
            RealDisk.space(&temporary).is_some_and(|it| it.free_bytes > headroom)
                && tempfile::tempfile_in(&temporary).is_ok()
        };
        if headroom < bytes_max && is_usable() { temporary } else { node.dir().to_owned() }
    }

    /// Streams an etcd snapshot file with all rows at one revision, and the current leases and users.
    pub(super) async fn snapshot(
        self,
        principal: Principal,
        steps: StepDeadlines,
        parts: Sender<SnapshotResponse>,
    ) -> Result<(), Status> {
        let _admitted = admit_etcd(&self.gateway, 0, true)?;
        let dir = self.snapshot_dir();
        let spool_dir = dir.clone();
        let mut spool = run_blocking(move || RowSpool::new(&spool_dir)).await?;
        let mut pages = Pages::all(0, false);
        while let Some(page) = pages.next(&self, steps).await? {
            spool = run_blocking(move || spool.add(&page.response.kvs).map(|()| spool)).await?;
        }
        let (header, leases) = self.leases(EtcdLeaseLook::default(), steps.next()).await?;
        let catalog = self.gateway.node().catalog();
        let is_admin = self.gateway.authorizer().authorize_one(&principal, &ADMIN).is_ok();
        let access =
            SavedAccess::new(&catalog, &self.keyspace, is_admin || !catalog.access().is_enabled());
        let state = StoreState { access, revision: pages.revision, term: header.raft_term, leases };
        run_blocking(move || {
            let (file, bytes) = build_snapshot(&dir, spool, state)?;
            send(file, bytes, &parts)
        })
        .await
    }
}
