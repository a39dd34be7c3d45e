//! Verifies a backup: that its objects are intact, and that replaying them as a restore does gives
//! each keyspace the keys that the nodes counted and hashed when it was saved.

use std::collections::BTreeMap;

use futures::TryStreamExt;
use prost::Message;
use quorate_proto::internal::{Chunk, Manifest};
use quorate_proto::v1::{ContentDigest, SavedPage};
use quorate_types::Timestamp;

use crate::cluster::keyspace_options;
use crate::collisions::Collisions;
use crate::contents::{Contents, Shard};
use crate::restore::restore_point::RestorePoint;
use crate::{Archive, Backup, BackupError, Observer};

/// About this many keys are held in memory at once. With more, the backup is read several times.
const SHARD_KEYS: u64 = 4_000_000;
/// Limits how often a backup is read, whatever number of keys its manifest claims.
const SHARDS_MAX: u64 = 1_024;

/// For each keyspace incarnation, the latest digest and the revision of its pass.
#[derive(Debug, Default)]
pub(crate) struct Digests(BTreeMap<u64, (u64, ContentDigest)>);

impl Digests {
    pub(crate) fn add(&mut self, pass: &Manifest) {
        for (incarnation, digest) in &pass.earlier_digests {
            self.0.insert(*incarnation, (pass.earlier_through, *digest));
        }
        let digests = pass.digests.iter();
        self.0.extend(digests.map(|(incarnation, digest)| (*incarnation, (pass.through, *digest))));
    }

    /// Compares the backup with the digests of the keyspaces for which `is_wanted` holds.
    pub(crate) async fn check(
        &self,
        archive: &Archive,
        backup: &Backup,
        is_wanted: impl Fn(u64) -> bool,
    ) -> Result<(), BackupError> {
        let mut by_pass: BTreeMap<u64, BTreeMap<u64, ContentDigest>> = BTreeMap::new();
        for (incarnation, (through, digest)) in &self.0 {
            if is_wanted(*incarnation) {
                let digests = by_pass.entry(*through).or_default();
                digests.insert(*incarnation, *digest);
            }
        }
        let mut problems = Vec::new();
        for (through, expected) in by_pass {
            let point = RestorePoint::find(archive, backup, Timestamp(through)).await?;
            let keys = expected.values().map(|digest| digest.keys);
            let shards = keys.fold(0, u64::saturating_add).div_ceil(SHARD_KEYS);
            let incarnations: Vec<u64> = expected.keys().copied().collect();
            let found = replay(&point, &incarnations, shards.clamp(1, SHARDS_MAX)).await?;
            for keyspace in &point.catalog.keyspaces {
                let digests =
                    (expected.get(&keyspace.incarnation)).zip(found.get(&keyspace.incarnation));
                if let Some((expected, found)) = digests.filter(|(one, other)| one != other) {
                    problems.push(format!(
                        "keyspace {} differs from its source as of {}: it has {} key(s) with digest \
                         {:016x}, and the source had {} with digest {:016x}",
                        keyspace.name,
                        point.at.to_rfc3339(),
                        found.keys,
                        found.sum,
                        expected.keys,
                        expected.sum,
                    ));
                }
            }
        }
        if problems.is_empty() {
            return Ok(());
        }
        Err(BackupError::corrupt(&backup.id, problems.join("; ")))
    }
}

/// The digests of these keyspaces at a restore point.
async fn replay(
    point: &RestorePoint<'_>,
    incarnations: &[u64],
    shards: u64,
) -> Result<BTreeMap<u64, ContentDigest>, BackupError> {
    let mut digests: BTreeMap<u64, ContentDigest> = BTreeMap::new();
    for index in 0..shards {
        let shard = Shard { index, count: shards };
        let mut all = BTreeMap::new();
        for keyspace in &point.catalog.keyspaces {
            if incarnations.contains(&keyspace.incarnation) {
                let contents = Contents::new(keyspace_options(keyspace)?.partitioning, shard);
                all.insert(keyspace.incarnation, contents);
            }
        }
        let apply = async |incarnation: u64, page: SavedPage| {
            if let Some(contents) = all.get_mut(&incarnation) {
                contents.apply(&page);
            }
            Ok(())
        };
        point.replay(incarnations, &[], apply).await?;
        for (incarnation, contents) in all {
            let digest = digests.entry(incarnation).or_default();
            digest.merge_with(contents.digest());
        }
    }
    Ok(digests)
}

impl Archive {
    /// Reads and decodes all of a backup, and compares each keyspace with the latest digest that was
    /// taken at the source. Tells the observer which keyspaces have no digest.
    ///
    /// # Errors
    /// [`BackupError::Corrupt`] names the first corrupt object, or the keyspaces that are affected.
    pub async fn verify(
        &self,
        backup: &Backup,
        observer: &dyn Observer,
    ) -> Result<(), BackupError> {
        let report_progress = |chunk: Chunk| {
            let rows =
                chunk.items.iter().filter_map(|item| Some(item.page.as_ref()?.rows.len() as u64));
            observer.on_progress(rows.sum(), chunk.encoded_len() as u64);
        };
        let (mut digests, mut collisions) = (Digests::default(), Collisions::default());
        let mut manifests = Box::pin(self.manifests(&backup.id, backup.last.number));
        while let Some(manifest) = manifests.try_next().await? {
            digests.add(&manifest);
            manifest.catalog.iter().for_each(|it| collisions.add(it));
            for chunk in &manifest.chunks {
                report_progress(self.chunk(&backup.id, chunk).await?);
            }
            report_progress(manifest.rest.unwrap_or_default());
        }
        if let Some(problem) = collisions.problem() {
            return Err(BackupError::corrupt(&backup.id, problem));
        }
        let keyspaces = backup.catalog.keyspaces.iter();
        let unchecked = keyspaces.filter(|it| !digests.0.contains_key(&it.incarnation));
        let unchecked: Vec<&str> = unchecked.map(|it| it.name.as_str()).collect();
        if !unchecked.is_empty() {
            observer.on_message(&format!(
                "{} has no digests from the source for {}; only checksums are verified",
                backup.id,
                unchecked.join(", ")
            ));
        }
        digests.check(self, backup, |_| true).await
    }
}

impl Backup {
    /// Why the backup may not restore exactly, as far as its last catalog shows.
    /// [`Archive::verify`] checks the whole backup.
    pub fn known_problem(&self) -> Option<String> {
        Collisions::among([&self.catalog]).problem()
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::internal::{Part, chunk::Item};
    use quorate_proto::saved::content_hash;
    use quorate_proto::v1::{SavedCatalog, SavedKeyspace, SavedRow, SavedValue, Sweep};

    use super::*;

    const ID: &str = "20261224T121500.000000Z";
    const INCARNATION: u64 = 7;

    struct Quiet;

    impl Observer for Quiet {
        fn on_progress(&self, _: u64, _: u64) {}
        fn on_message(&self, _: &str) {}
    }

    fn page(rows: &[(&'static str, &'static str)]) -> SavedPage {
        let row = |(key, value): &(&'static str, &'static str)| SavedRow {
            key: (*key).into(),
            values: vec![SavedValue { payload: (*value).into(), ..SavedValue::default() }],
            ..SavedRow::default()
        };
        SavedPage { rows: rows.iter().map(row).collect(), ..SavedPage::default() }
    }

    fn sweep(kept: &[&'static str]) -> SavedPage {
        SavedPage {
            sweep: Some(Sweep {
                kept: kept.iter().map(|key| (*key).into()).collect(),
                ..Sweep::default()
            }),
            ..SavedPage::default()
        }
    }

    fn digest(rows: &[(&'static str, &'static str)]) -> ContentDigest {
        let mut digest = ContentDigest::default();
        for row in page(rows).rows {
            digest.add_key(content_hash(&row.key, &row.values));
        }
        digest
    }

    /// Appends a pass in which all keyspaces and pages have the same incarnation.
    async fn add_pass(
        archive: &Archive,
        names: &[&str],
        pages: Vec<SavedPage>,
        digest: Option<ContentDigest>,
    ) -> Backup {
        let previous = archive.backup(ID).await.unwrap();
        let number = previous.map_or(0, |backup| backup.last.number + 1);
        let keyspace = |name: &&str| SavedKeyspace {
            name: (*name).to_owned(),
            incarnation: INCARNATION,
            ..SavedKeyspace::default()
        };
        let item = |page| Item {
            part: Some(Part { incarnation: INCARNATION, number: 0 }),
            page: Some(page),
        };
        let manifest = Manifest {
            number,
            through: number + 1,
            catalog_of: number,
            catalog: Some(SavedCatalog {
                keyspaces: names.iter().map(keyspace).collect(),
                ..SavedCatalog::default()
            }),
            rest: Some(Chunk { items: pages.into_iter().map(item).collect() }),
            digests: digest.map(|it| (INCARNATION, it)).into_iter().collect(),
            ..Manifest::default()
        };
        archive.add_manifest(ID, &manifest).await.unwrap();
        archive.backup(ID).await.unwrap().unwrap()
    }

    async fn restored(archive: &Archive, backup: &Backup, shards: u64) -> ContentDigest {
        let at = Timestamp(backup.last.through);
        let point = RestorePoint::find(archive, backup, at).await.unwrap();
        replay(&point, &[INCARNATION], shards).await.unwrap()[&INCARNATION]
    }

    #[tokio::test]
    async fn intact_objects_with_other_contents_than_the_source_are_corrupt() {
        let source = [("a", "1"), ("b", "3")];
        for (second, is_equal) in [
            (vec![sweep(&["a"]), page(&[("b", "3")])], true),
            (vec![sweep(&[]), page(&[("b", "3")])], false),
            (vec![page(&[("b", "3")])], false),
            (vec![sweep(&["a", "b"])], false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let archive = Archive::open(dir.path().to_str().unwrap(), None, false).unwrap();
            let first = [("a", "1"), ("b", "2"), ("c", "2")];
            add_pass(&archive, &["k"], vec![page(&first)], Some(digest(&first))).await;
            let backup = add_pass(&archive, &["k"], second, Some(digest(&source))).await;
            match archive.verify(&backup, &Quiet).await {
                Ok(()) => assert!(is_equal),
                Err(error) => {
                    assert!(!is_equal && error.to_string().contains("keyspace k differs"))
                }
            }
            assert_eq!(restored(&archive, &backup, 3).await == digest(&source), is_equal);
        }
    }

    #[tokio::test]
    async fn digests_from_between_passes_are_checked_at_their_own_revision() {
        for (source, is_equal) in [("1", true), ("2", false)] {
            let archive = Archive::in_memory();
            add_pass(&archive, &["k"], vec![page(&[("a", "1")])], None).await;
            let second = add_pass(&archive, &["k"], vec![page(&[("a", "2")])], None).await;
            let third = Manifest {
                number: 2,
                through: 3,
                earlier_through: 1,
                earlier_digests: [(INCARNATION, digest(&[("a", source)]))].into(),
                ..second.last
            };
            archive.add_manifest(ID, &third).await.unwrap();
            let backup = archive.backup(ID).await.unwrap().unwrap();
            assert_eq!(archive.verify(&backup, &Quiet).await.is_ok(), is_equal);
        }
    }

    #[tokio::test]
    async fn keyspace_mixed_with_a_link_is_reported_and_separated() {
        let dir = tempfile::tempdir().unwrap();
        let archive = Archive::open(dir.path().to_str().unwrap(), None, false).unwrap();
        let (link, orders) = ("link.east.0000002a", [("key/1", "paid"), ("z", "paid")]);
        add_pass(&archive, &[link], vec![page(&[("key/old", "")])], None).await;
        let pages = vec![page(&[("key/x", ""), ("progress", "1")]), page(&orders)];
        add_pass(&archive, &[link, "orders"], pages, None).await;
        let pages = vec![sweep(&["key/x", "progress"]), sweep(&["key/1", "z"])];
        let mixed = add_pass(&archive, &[link, "orders"], pages, None).await;
        assert!(mixed.known_problem().is_some());
        let link_dropped = add_pass(&archive, &["orders"], Vec::new(), None).await;
        for backup in [mixed, link_dropped] {
            let error = archive.verify(&backup, &Quiet).await.unwrap_err();
            assert!(matches!(error, BackupError::Corrupt { .. }));
            assert!(error.to_string().contains("and orders"), "{error}");
            assert_eq!(restored(&archive, &backup, 1).await, digest(&orders));
        }
    }
}
