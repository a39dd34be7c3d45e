//! A keyspace that is closed to clients while rows come into it, in numbered portions.

use std::collections::BTreeMap;

use prost::Message;
use quorate_client::Admin;
use quorate_proto::v1::{self, SavedKeyspace, SavedLease, SavedPage, SavedRow};
use quorate_types::{KeyspaceOptions, Mode, Reason};

use crate::cluster::{options_of, patiently};
use crate::{BackupError, Observer};

/// A portion has no more, but that one row always fits.
const PORTION_BYTES_MAX: usize = 1 << 20;
/// The same in rows, and in leases: a replica applies a portion in one go.
const PORTION_ROWS_MAX: usize = 4096;

/// One such keyspace.
pub(crate) struct Filling<'a> {
    admin: &'a Admin,
    observer: &'a dyn Observer,
    keyspace: v1::KeyspaceRef,
    options: KeyspaceOptions,
    /// By an author's number in the source, less one.
    authors: Vec<u32>,
    /// Values so far in each bucket, where there is no log.
    values: BTreeMap<Option<u16>, u64>,
    portion: SavedPage,
    portion_bytes: usize,
    sent: u64,
    /// They come last, so that their time begins then.
    pub(crate) leases: BTreeMap<u64, SavedLease>,
    /// How it will end.
    pub(crate) end: v1::EndRestoreRequest,
}

/// Gives a keyspace no more copies than there are nodes.
pub(crate) fn fit(keyspace: &mut SavedKeyspace, nodes: u32, observer: &dyn Observer) {
    if let Some(options) = keyspace
        .options
        .as_mut()
        .filter(|options| options.replication > nodes)
    {
        observer.remark(&format!(
            "keyspace {} gets {nodes} of its {} copies: there are no more nodes",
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
    match patiently(&format!("make keyspace {name}"), || {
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

/// Refuses a name whose keyspace has keys, and changes nothing.
pub(crate) async fn check_free(admin: &Admin, keyspace: &SavedKeyspace) -> Result<(), BackupError> {
    begin(admin, keyspace, &[], true).await.map(drop)
}

/// Adds a catalog's users and roles, and says how many users were new.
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
    /// Makes the keyspace. `authors`: whom the numbers in its rows mean.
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

    /// Takes all of a page, behind what came before.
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

    /// Takes a key's next version.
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
        patiently(&format!("fill keyspace {}", self.keyspace.name), || {
            self.admin.load_rows(request.clone())
        })
        .await?;
        self.observer
            .advanced(rows, std::mem::take(&mut self.portion_bytes) as u64);
        Ok(())
    }

    /// The source went on after `as_of`, with at most one of etcd's revisions a microsecond: none of
    /// those is given out again.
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
