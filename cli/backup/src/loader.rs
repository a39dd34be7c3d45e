//! Bulk loading of a keyspace in numbered batches. The keyspace rejects clients until
//! the load finishes.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_client::Admin;
use quorate_cluster::history_start::etcd_revision_after_loss;
use quorate_proto::v1::index::State;
use quorate_proto::v1::{self, SavedKeyspace, SavedLease, SavedPage, SavedRow};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Api, KeyspaceOptions, Mode, Reason, Revision};
use tokio::time::Instant;

use crate::cluster::{keyspace_options, with_retries};
use crate::secret_keys::NeededKeys;
use crate::{BackupError, Observer};

/// Maximum size of a batch. A single larger row is still accepted.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Maximum rows or leases in a batch. A replica applies each batch in one step.
const BATCH_ROWS_MAX: usize = 4096;
/// Maximum time to wait for a restored keyspace's indexes to serve queries.
const INDEX_WAIT_MAX: Duration = Duration::from_secs(60);
const INDEX_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A keyspace that is being loaded.
pub(crate) struct Loader<'a> {
    admin: &'a Admin,
    observer: &'a dyn Observer,
    keyspace: v1::KeyspaceRef,
    options: KeyspaceOptions,
    /// Maps an author's number in the source, minus one, to its number in the target cluster.
    authors: Vec<u32>,
    /// For `eventual` keyspaces, the number of values loaded so far in each range.
    values: BTreeMap<usize, u64>,
    /// The first key of each range but the first, if the keyspace is ordered.
    cuts: Vec<Bytes>,
    batch: SavedPage,
    batch_bytes: usize,
    batches_sent: u64,
    secret_keys: NeededKeys,
    /// Leases are sent last, so that their TTLs start when the load ends.
    pub(crate) leases: BTreeMap<u64, SavedLease>,
    /// The request that will finish the load.
    pub(crate) end_request: v1::EndRestoreRequest,
}

/// Caps a keyspace's replication factor at the number of nodes.
pub(crate) fn cap_replication(keyspace: &mut SavedKeyspace, nodes: u32, observer: &dyn Observer) {
    if let Some(options) = keyspace.options.as_mut().filter(|options| options.replication > nodes) {
        observer.on_message(&format!(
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
    newest_revision: u64,
    dry_run: bool,
) -> Result<v1::BeginRestoreResponse, BackupError> {
    let name = keyspace.name.clone();
    let request = v1::BeginRestoreRequest {
        keyspace: Some(keyspace.clone()),
        authors: authors.to_vec(),
        dry_run,
        newest_revision,
    };
    let action = format!("create keyspace {name}");
    let mut result = with_retries(&action, || admin.begin_restore(request.clone())).await;
    // An attempt whose response was lost can replace the keyspace while its retry still examines the old one.
    if let Err(error) = &result
        && !dry_run
        && matches!(error.reason(), Some(Reason::KeyspaceNotFound | Reason::KeyspaceExists))
    {
        result = with_retries(&action, || admin.begin_restore(request.clone())).await;
    }
    match result {
        Err(error) if error.reason() == Some(Reason::KeyspaceExists) => {
            Err(BackupError::Exists { name })
        }
        result => result,
    }
}

/// Fails if a keyspace with this name has keys. Changes nothing.
pub(crate) async fn check_target_empty(
    admin: &Admin,
    keyspace: &SavedKeyspace,
) -> Result<(), BackupError> {
    begin(admin, keyspace, &[], 0, true).await.map(drop)
}

/// The error for data that would lose its access control. `source` states that it had it.
pub(crate) fn refuse_open_target(source: &str) -> BackupError {
    BackupError::refused(
        format!("{source}, and this cluster gives every client full access"),
        "add users and run `quorate auth enable` first, or add --without-access-control to open the data to every client",
    )
}

/// Adds a catalog's users and roles, and returns the number of new users.
pub(crate) async fn add_users(
    admin: &Admin,
    catalog: &v1::SavedCatalog,
    enable_auth: bool,
) -> Result<u32, BackupError> {
    let Some(users) = catalog.users.clone().filter(|users| !users.is_empty()) else {
        return Ok(0);
    };
    let request = v1::RestoreUsersRequest { users, check_rights: enable_auth };
    Ok(with_retries("restore the users", || admin.restore_users(request.clone())).await?.users)
}

/// Waits until the indexes of a keyspace that has been opened serve queries, and reports those that
/// do not.
pub(crate) async fn await_indexes(
    admin: &Admin,
    keyspace: &SavedKeyspace,
    observer: &dyn Observer,
) -> Result<(), BackupError> {
    if keyspace.indexes.is_empty() || is_planted(Bug::RestoreOpensEarly) {
        return Ok(());
    }
    let (name, deadline) = (&keyspace.name, Instant::now() + INDEX_WAIT_MAX);
    let is_unfinished =
        |index: &v1::Index| matches!(index.state(), State::Building | State::Checking);
    let indexes = loop {
        let indexes = with_retries("list the indexes", || admin.list_indexes(name)).await?;
        if !indexes.iter().any(is_unfinished) || Instant::now() >= deadline {
            break indexes;
        }
        tokio::time::sleep(INDEX_POLL_INTERVAL).await;
    };
    for index in indexes.iter().filter(|index| index.state() != State::Ready) {
        let problem = if is_unfinished(index) {
            "does not serve queries yet; `quorate index list` shows its progress".to_owned()
        } else {
            format!("has failed and rejects no duplicates: {}", index.problem)
        };
        observer.on_message(&format!("index {} of keyspace {name} {problem}", index.name));
    }
    Ok(())
}

impl<'a> Loader<'a> {
    /// Creates the keyspace. `authors` lists the names that the author numbers in the rows refer
    /// to. The cluster's revisions advance to `newest_revision` if they are behind it.
    pub(crate) async fn begin(
        admin: &'a Admin,
        saved: &SavedKeyspace,
        authors: &[String],
        newest_revision: u64,
        observer: &'a dyn Observer,
    ) -> Result<Loader<'a>, BackupError> {
        let options = keyspace_options(saved)?;
        let v1::BeginRestoreResponse { incarnation, authors, warnings } =
            begin(admin, saved, authors, newest_revision, false).await?;
        let name = &saved.name;
        for warning in warnings {
            observer.on_message(&format!(
                "keyspace {name} keeps an option that the nodes cannot satisfy yet: {warning}"
            ));
        }
        if !saved.link.is_empty() {
            observer.on_message(&format!(
                "keyspace {name} does not get its link {}; `quorate link create` makes a new one",
                saved.link
            ));
        }
        if options.api == Api::Etcd
            && saved.incarnation != 0
            && saved.compacts_automatically.is_none()
        {
            observer.on_message(&format!(
                "an earlier release did not save whether keyspace {name} is compacted automatically; to enable \
                 that, run `quorate keyspace alter {name} --history DURATION`"
            ));
        }
        let keyspace = v1::KeyspaceRef { name: saved.name.clone(), incarnation };
        Ok(Loader {
            secret_keys: NeededKeys::new(&options),
            end_request: v1::EndRestoreRequest {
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
            cuts: saved.cuts.clone(),
            batch: SavedPage::default(),
            batch_bytes: 0,
            batches_sent: 0,
            leases: BTreeMap::new(),
        })
    }

    /// Appends the contents of a page.
    pub(crate) async fn add_page(&mut self, page: SavedPage) -> Result<(), BackupError> {
        self.end_request.floor = self.end_request.floor.max(page.floor);
        self.end_request.etcd_revision = self.end_request.etcd_revision.max(page.etcd_revision);
        for mut lease in page.leases {
            lease.owner = self.target_author(lease.owner);
            match lease.ended {
                0 => self.leases.insert(lease.id, lease),
                _ => self.leases.remove(&lease.id),
            };
        }
        if page.sweep.is_some() {
            self.flush().await?;
            self.batch.sweep = page.sweep;
        }
        for row in page.rows {
            self.add(row).await?;
        }
        Ok(())
    }

    /// The number that an author of the source has in the target cluster, or 0 if it is unknown.
    fn target_author(&self, author: u32) -> u32 {
        author
            .checked_sub(1)
            .and_then(|index| self.authors.get(index as usize).copied())
            .unwrap_or(0)
    }

    /// Appends the next version of a key.
    pub(crate) async fn add(&mut self, mut row: SavedRow) -> Result<(), BackupError> {
        for author in row.values.iter_mut().map(|value| &mut value.author).chain([&mut row.author])
        {
            *author = self.target_author(*author);
        }
        if self.options.mode == Mode::Eventual {
            let range = match self.options.partitioning.bucket_of(&row.key) {
                Some(bucket) => usize::from(bucket),
                None => self.cuts.partition_point(|cut| *cut <= row.key),
            };
            let count = self.values.entry(range).or_default();
            row.values_before = *count;
            *count += row.values.len() as u64;
        }
        let bytes = row.encoded_len();
        if self.batch_bytes + bytes > BATCH_BYTES_MAX || self.batch.rows.len() >= BATCH_ROWS_MAX {
            self.flush().await?;
        }
        self.end_request.through = self.end_request.through.max(row.revision);
        self.batch_bytes += bytes;
        self.batch.rows.push(row);
        Ok(())
    }

    /// Returns once the cluster has all rows so far.
    pub(crate) async fn flush(&mut self) -> Result<(), BackupError> {
        let page = std::mem::take(&mut self.batch);
        if page == SavedPage::default() {
            return Ok(());
        }
        self.batches_sent += 1;
        self.secret_keys.apply(&page);
        let rows = page.rows.len() as u64;
        let request = v1::LoadRowsRequest {
            keyspace: Some(self.keyspace.clone()),
            number: self.batches_sent,
            page: Some(page),
        };
        with_retries(&format!("load keyspace {}", self.keyspace.name), || {
            self.admin.load_rows(request.clone())
        })
        .await?;
        self.observer.on_progress(rows, std::mem::take(&mut self.batch_bytes) as u64);
        Ok(())
    }

    /// Skips the revisions that the source may have issued after `as_of`, so that none is reused.
    pub(crate) fn skip_lost_revisions(&mut self, as_of: u64, now: u64) {
        self.end_request.through = self.end_request.through.max(as_of);
        let last = self.end_request.etcd_revision;
        self.end_request.etcd_revision =
            etcd_revision_after_loss(last, Revision(as_of), Revision(now));
    }

    /// Opens the keyspace to clients.
    pub(crate) async fn finish(mut self) -> Result<(), BackupError> {
        self.flush().await?;
        self.end_request.secret_keys = self.secret_keys.ids().into_iter().collect();
        let leases: Vec<SavedLease> = self.leases.values().copied().collect();
        for chunk in leases.chunks(BATCH_ROWS_MAX) {
            self.batch.leases = chunk.to_vec();
            self.flush().await?;
        }
        with_retries(&format!("open keyspace {}", self.keyspace.name), || {
            self.admin.end_restore(self.end_request.clone())
        })
        .await
        .map(drop)
    }
}
