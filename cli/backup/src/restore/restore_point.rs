//! Determines which pages of a backup make up the state at one point in time.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::TryStreamExt;
use quorate_proto::internal::{Chunk, Manifest};
use quorate_proto::v1::{SavedCatalog, SavedKeyspace, SavedPage};
use quorate_types::{Mode, Partitioning, Timestamp};

use crate::cluster::keyspace_options;
use crate::collisions::{Collisions, LinkPages, is_link_state};
use crate::verify::Digests;
use crate::{Archive, Backup, BackupError};

/// The passes that apply to one keyspace.
#[derive(Debug, Default)]
struct KeyspacePasses {
    last: u64,
    as_of: u64,
    /// The last pass that lists all leases. Leases in earlier passes are ignored.
    leases_from: u64,
    /// For each hash partition without a log, the last pass that copied it in full.
    copies: BTreeMap<u32, u64>,
    /// The same for ordered ranges, by their first key, since a split renumbers them.
    ordered_copies: BTreeMap<Bytes, u64>,
}

impl KeyspacePasses {
    /// Records that `pass` copied a part of an ordered keyspace that was split at `cuts`.
    fn add_ordered_copy(&mut self, cuts: &[Bytes], part: usize, pass: u64) {
        let start = part.checked_sub(1).and_then(|index| cuts.get(index));
        let (start, end) = (start.cloned().unwrap_or_default(), cuts.get(part));
        if let Some(end) = end {
            self.ordered_copies.insert(end.clone(), self.last_copy(end));
        }
        self.ordered_copies.retain(|key, _| *key < start || end.is_some_and(|end| key >= end));
        self.ordered_copies.insert(start, pass);
    }

    /// The last pass that copied a key of an ordered keyspace, or 0. Earlier passes are outdated for that key.
    fn last_copy(&self, key: &Bytes) -> u64 {
        let mut copies = self.ordered_copies.range::<Bytes, _>(..=key);
        copies.next_back().map_or(0, |(_, pass)| *pass)
    }
}

/// A restore point in a backup.
pub(crate) struct RestorePoint<'a> {
    archive: &'a Archive,
    id: String,
    pub(crate) at: Timestamp,
    /// The catalog at the restore point. Catalog changes are recorded only once per pass.
    pub(crate) catalog: SavedCatalog,
    /// What the pass of the restore point omits.
    pub(crate) left_out: Vec<String>,
    /// The latest digests in the passes that the restore point uses.
    pub(crate) digests: Digests,
    pub(crate) collisions: Collisions,
    passes: BTreeMap<u64, KeyspacePasses>,
    /// By pass and incarnation, how many of the first pages belong to a link and are skipped.
    link_pages: BTreeMap<(u64, u64), usize>,
}

impl<'a> RestorePoint<'a> {
    /// Reads the manifests up to the one that covers `at`.
    pub(crate) async fn find(
        archive: &'a Archive,
        backup: &Backup,
        at: Timestamp,
    ) -> Result<RestorePoint<'a>, BackupError> {
        let mut point = RestorePoint {
            archive,
            id: backup.id.clone(),
            at,
            catalog: SavedCatalog::default(),
            left_out: Vec::new(),
            digests: Digests::default(),
            collisions: Collisions::default(),
            passes: BTreeMap::new(),
            link_pages: BTreeMap::new(),
        };
        let mut manifests = Box::pin(archive.manifests(&backup.id, backup.last.number));
        let mut through = 0;
        while through < at.0
            && let Some(mut pass) = manifests.try_next().await?
        {
            pass.catalog.iter().for_each(|it| point.collisions.add(it));
            point.digests.add(&pass);
            point.left_out = std::mem::take(&mut pass.left_out);
            let previous =
                pass.catalog.take().map(|catalog| std::mem::replace(&mut point.catalog, catalog));
            point.add_pass(&pass)?;
            if let Some(previous) =
                previous.filter(|_| at.0 < pass.through && pass.floor <= through)
            {
                point.prefer_earlier_catalog(previous);
            }
            through = pass.through;
        }
        if point.collisions.problem().is_some() {
            let keyspaces = &mut point.catalog.keyspaces;
            keyspaces.retain(|keyspace| !point.collisions.is_colliding_link_state(keyspace));
            point.link_pages = point.count_link_pages().await?;
        }
        Ok(point)
    }

    fn last_pass(&self) -> u64 {
        let last_passes = self.passes.values().map(|passes| passes.last);
        last_passes.max().unwrap_or(0)
    }

    /// Finds the pages of links among those of the keyspaces that share their incarnation.
    async fn count_link_pages(&self) -> Result<BTreeMap<(u64, u64), usize>, BackupError> {
        let incarnations = self.catalog.keyspaces.iter().map(|it| it.incarnation);
        let affected: Vec<u64> =
            incarnations.filter(|incarnation| self.collisions.affects(*incarnation)).collect();
        let (mut counts, mut catalog) = (BTreeMap::new(), SavedCatalog::default());
        let mut manifests = Box::pin(self.archive.manifests(&self.id, self.last_pass()));
        while let Some(mut pass) = manifests.try_next().await? {
            catalog = pass.catalog.take().unwrap_or(catalog);
            for incarnation in affected.iter().copied() {
                let sharing = catalog.keyspaces.iter();
                let sharing = sharing.filter(|it| it.incarnation == incarnation);
                let links = sharing.clone().filter(|it| is_link_state(&it.name)).count();
                let mut pages = LinkPages::new(links);
                if links == sharing.count() {
                    pages.count = usize::MAX;
                } else if links > 0 {
                    for index in 0..=pass.chunks.len() {
                        let chunk = self.chunk(&pass, index, &[incarnation]).await?;
                        let items = chunk.items.iter();
                        let items = items.filter(|item| {
                            item.part.is_some_and(|it| it.incarnation == incarnation)
                        });
                        items.flat_map(|item| &item.page).for_each(|page| pages.add(page));
                    }
                }
                counts.insert((pass.number, incarnation), pages.count);
            }
        }
        Ok(counts)
    }

    /// Reads a chunk of a pass, unless it has none of these keyspaces. The inline pages follow the
    /// last chunk.
    async fn chunk(
        &self,
        pass: &Manifest,
        index: usize,
        incarnations: &[u64],
    ) -> Result<Chunk, BackupError> {
        match pass.chunks.get(index) {
            Some(chunk) if chunk.incarnations.iter().any(|it| incarnations.contains(it)) => {
                self.archive.chunk(&self.id, chunk).await
            }
            Some(_) => Ok(Chunk::default()),
            None => Ok(pass.rest.clone().unwrap_or_default()),
        }
    }

    fn add_pass(&mut self, pass: &Manifest) -> Result<(), BackupError> {
        for keyspace in &self.catalog.keyspaces {
            if self.collisions.is_colliding_link_state(keyspace) {
                continue;
            }
            let options = keyspace_options(keyspace)?;
            let has_log = options.mode != Mode::Eventual;
            let is_later = pass.ended > self.at.0 && pass.through != self.at.0;
            if !has_log && is_later && self.passes.contains_key(&keyspace.incarnation) {
                continue;
            }
            let passes = self.passes.entry(keyspace.incarnation).or_default();
            passes.last = pass.number;
            passes.as_of = if has_log { pass.through.min(self.at.0) } else { pass.through };
            if pass.all_leases {
                passes.leases_from = pass.number;
            }
            let copied = pass.copied.iter().filter(|part| part.incarnation == keyspace.incarnation);
            for part in copied {
                if options.partitioning == Partitioning::Ordered {
                    passes.add_ordered_copy(&keyspace.cuts, part.number as usize, pass.number);
                } else {
                    passes.copies.insert(part.number, pass.number);
                }
            }
        }
        Ok(())
    }

    /// For a restore point between two passes, prefers the earlier version of dropped or altered
    /// keyspaces and of the users. The change may be the mistake that the restore is meant to undo.
    fn prefer_earlier_catalog(&mut self, previous: SavedCatalog) {
        let keyspaces = &mut self.catalog.keyspaces;
        keyspaces.retain(|new| previous.keyspaces.iter().all(|old| old.name != new.name));
        keyspaces.extend(previous.keyspaces);
        self.catalog.users = previous.users;
    }

    /// The revision at which `keyspace` is restored.
    pub(crate) fn as_of(&self, keyspace: &SavedKeyspace) -> Timestamp {
        Timestamp(self.passes.get(&keyspace.incarnation).map_or(0, |passes| passes.as_of))
    }

    /// Passes the pages of the `incarnations` keyspace incarnations to `on_page`, in order, omitting data
    /// after the restore point.
    pub(crate) async fn replay(
        &self,
        incarnations: &[u64],
        prefix: &[u8],
        mut on_page: impl AsyncFnMut(u64, SavedPage) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let mut link_pages = self.link_pages.clone();
        let mut manifests = Box::pin(self.archive.manifests(&self.id, self.last_pass()));
        while let Some(pass) = manifests.try_next().await? {
            for index in 0..=pass.chunks.len() {
                let mut chunk = self.chunk(&pass, index, incarnations).await?;
                chunk.items.retain(|item| {
                    let incarnation = item.part.unwrap_or_default().incarnation;
                    match link_pages.get_mut(&(pass.number, incarnation)) {
                        Some(left) if *left > 0 => {
                            *left -= 1;
                            false
                        }
                        Some(_) | None => true,
                    }
                });
                for (incarnation, page) in self.pages(chunk, pass.number, prefix) {
                    on_page(incarnation, page).await?;
                }
            }
        }
        Ok(())
    }

    fn pages(
        &self,
        chunk: Chunk,
        number: u64,
        prefix: &[u8],
    ) -> impl Iterator<Item = (u64, SavedPage)> {
        let at = self.at.0;
        chunk.items.into_iter().filter_map(move |item| {
            let (part, mut page) = item.part.zip(item.page)?;
            let passes = self.passes.get(&part.incarnation)?;
            let first = passes.copies.get(&part.number).copied().unwrap_or(0);
            page.rows.retain(|row| {
                let is_current = number >= passes.last_copy(&row.key);
                is_current && row.revision <= at && row.key.starts_with(prefix)
            });
            // Copy the bytes, so that a few buffered rows do not pin whole chunks in memory.
            for row in &mut page.rows {
                for bytes in
                    row.values.iter_mut().map(|value| &mut value.payload).chain([&mut row.key])
                {
                    *bytes = Bytes::copy_from_slice(bytes);
                }
            }
            page.leases.retain(|lease| lease.granted <= at && number >= passes.leases_from);
            for lease in page.leases.iter_mut().filter(|lease| lease.ended > at) {
                lease.ended = 0;
            }
            (first..=passes.last).contains(&number).then_some((part.incarnation, page))
        })
    }
}
