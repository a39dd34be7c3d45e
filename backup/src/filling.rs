//! Bulk loading of a keyspace in numbered batches. The keyspace rejects clients until
//! the load finishes.

use std::collections::BTreeMap;

use prost::Message;
use quorate_client::Admin;
use quorate_proto::v1::{self, SavedKeyspace, SavedLease, SavedPage, SavedRow};
use quorate_types::{KeyspaceOptions, Mode, Reason};

use crate::cluster::{options_of, patiently};
use crate::{BackupError, Observer};

/// Maximum size of a batch. A single larger row is still accepted.
const PORTION_BYTES_MAX: usize = 1 << 20;
/// Maximum rows or leases in a batch. A replica applies each batch in one step.
const PORTION_ROWS_MAX: usize = 4096;

/// A keyspace that is being loaded.
pub(crate) struct Filling<'a> {
    admin: &'a Admin,
    observer: &'a dyn Observer,
    keyspace: v1::KeyspaceRef,
    options: KeyspaceOptions,
    /// Maps an author's number in the source, minus one, to its number in the target cluster.
    authors: Vec<u32>,
    /// For `eventual` keyspaces, the number of values loaded so far in each hash partition.
    values: BTreeMap<Option<u16>, u64>,
    portion: SavedPage,
    portion_bytes: usize,
    sent: u64,
    /// Leases are sent last, so that their TTLs start when the load ends.
    pub(crate) leases: BTreeMap<u64, SavedLease>,
    /// The request that will finish the load.
    pub(crate) end: v1::EndRestoreRequest,
}

/// Caps a keyspace's replication factor at the number of nodes.
pub(crate) fn fit(keyspace: &mut SavedKeyspace, nodes: u32, observer: &dyn Observer) {
    if let Some(options) = keyspace
        .options
        .as_mut()
        .filter(|options| options.replication > nodes)
    {
        observer.remark(&format!(
            "keyspace {} gets {nodes} of its {} replicas: the cluster has too few nodes",
            keyspace.name, options.replication
        ));
        options.replication = nodes;
    }
}

async fn begin(
    admin: &Admin,
    keyspace: &SavedKeyspace,
    authors: &[String],
    dry_run: bool,
) -> Result<v1::BeginRestoreResponse, BackupError> {
    let name = keyspace.name.clone();
    let request = v1::BeginRestoreRequest {
        keyspace: Some(keyspace.clone()),
        authors: authors.to_vec(),
        dry_run,
    };
    match patiently(&format!("create keyspace {name}"), || {
        admin.begin_restore(request.clone())
    })
    .await
    {
        Err(error) if error.reason() == Some(Reason::KeyspaceExists) => {
            Err(BackupError::Exists { name })
        }
        begun => begun,
    }
}

/// Fails if a keyspace with this name has keys. Changes nothing.
pub(crate) async fn check_free(admin: &Admin, keyspace: &SavedKeyspace) -> Result<(), BackupError> {
    begin(admin, keyspace, &[], true).await.map(drop)
}

/// Adds a catalog's users and roles, and returns the number of new users.
pub(crate) async fn add_users(
    admin: &Admin,
    catalog: &v1::SavedCatalog,
    check_rights: bool,
) -> Result<u32, BackupError> {
    let Some(users) = catalog.users.clone().filter(|users| !users.is_empty()) else {
        return Ok(0);
    };
    let request = v1::RestoreUsersRequest {
        users,
        check_rights,
    };
    Ok(
        patiently("restore the users", || admin.restore_users(request.clone()))
            .await?
            .users,
    )
}

impl<'a> Filling<'a> {
    /// Creates the keyspace. `authors` lists the names that the author numbers in the rows refer
    /// to.
    pub(crate) async fn begin(
        admin: &'a Admin,
        saved: &SavedKeyspace,
        authors: &[String],
        observer: &'a dyn Observer,
    ) -> Result<Filling<'a>, BackupError> {
        let options = options_of(saved)?;
        let v1::BeginRestoreResponse {
            incarnation,
            authors,
        } = begin(admin, saved, authors, false).await?;
        let keyspace = v1::KeyspaceRef {
            name: saved.name.clone(),
            incarnation,
        };
        Ok(Filling {
            end: v1::EndRestoreRequest {
                keyspace: Some(keyspace.clone()),
                split: saved.split.clone(),
                ..v1::EndRestoreRequest::default()
            },
            admin,
            observer,
            keyspace,
            options,
            authors,
            values: BTreeMap::new(),
            portion: SavedPage::default(),
            portion_bytes: 0,
            sent: 0,
            leases: BTreeMap::new(),
        })
    }

    /// Appends the contents of a page.
    pub(crate) async fn add_page(&mut self, page: SavedPage) -> Result<(), BackupError> {
        self.end.floor = self.end.floor.max(page.floor);
        self.end.etcd_revision = self.end.etcd_revision.max(page.etcd_revision);
        for lease in page.leases {
            match lease.ended {
                0 => self.leases.insert(lease.id, lease),
                _ => self.leases.remove(&lease.id),
            };
        }
        if page.sweep.is_some() {
            self.flush().await?;
            self.portion.sweep = page.sweep;
        }
        for row in page.rows {
            self.add(row).await?;
        }
        Ok(())
    }

    /// Appends the next version of a key.
    pub(crate) async fn add(&mut self, mut row: SavedRow) -> Result<(), BackupError> {
        for author in row
            .values
            .iter_mut()
            .map(|value| &mut value.author)
            .chain([&mut row.author])
        {
            *author = author
                .checked_sub(1)
                .and_then(|at| self.authors.get(at as usize).copied())
                .unwrap_or(0);
        }
        if self.options.mode == Mode::Eventual {
            let count = self
                .values
                .entry(self.options.partitioning.bucket_of(&row.key))
                .or_default();
            row.values_before = *count;
            *count += row.values.len() as u64;
        }
        let bytes = row.encoded_len();
        if self.portion_bytes + bytes > PORTION_BYTES_MAX
            || self.portion.rows.len() >= PORTION_ROWS_MAX
        {
            self.flush().await?;
        }
        self.end.through = self.end.through.max(row.revision);
        self.portion_bytes += bytes;
        self.portion.rows.push(row);
        Ok(())
    }

    /// Returns once the cluster has all rows so far.
    pub(crate) async fn flush(&mut self) -> Result<(), BackupError> {
        let page = std::mem::take(&mut self.portion);
        if page == SavedPage::default() {
            return Ok(());
        }
        self.sent += 1;
        let rows = page.rows.len() as u64;
        let request = v1::LoadRowsRequest {
            keyspace: Some(self.keyspace.clone()),
            number: self.sent,
            page: Some(page),
        };
        patiently(&format!("load keyspace {}", self.keyspace.name), || {
            self.admin.load_rows(request.clone())
        })
        .await?;
        self.observer
            .advanced(rows, std::mem::take(&mut self.portion_bytes) as u64);
        Ok(())
    }

    /// Skips the revisions that the source may have issued after `as_of`, so that none is reused.
    /// Assumes at most one etcd revision per microsecond.
    pub(crate) fn skip_lost_revisions(&mut self, as_of: u64, now: u64) {
        self.end.through = self.end.through.max(as_of);
        self.end.etcd_revision += now.saturating_sub(as_of).cast_signed();
    }

    /// Opens the keyspace to clients.
    pub(crate) async fn finish(mut self) -> Result<(), BackupError> {
        self.flush().await?;
        let leases: Vec<SavedLease> = self.leases.values().copied().collect();
        for some in leases.chunks(PORTION_ROWS_MAX) {
            self.portion.leases = some.to_vec();
            self.flush().await?;
        }
        patiently(&format!("open keyspace {}", self.keyspace.name), || {
            self.admin.end_restore(self.end.clone())
        })
        .await
        .map(drop)
    }
}
