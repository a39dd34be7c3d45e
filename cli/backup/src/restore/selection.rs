//! Chooses the backup to restore. Time alone decides only among backups of the same data: the newest
//! backup in a location may be that of the empty cluster that replaced a lost one.

use std::collections::BTreeSet;

use quorate_types::Timestamp;
use quorate_types::planted::{Bug, is_planted};

use crate::archive::take_best;
use crate::{Backup, BackupError};

const HINT: &str = "specify the backup: `quorate backup restore LOCATION ID`; `quorate backup list LOCATION` shows all";

fn contains(backup: &Backup, name: &str) -> bool {
    backup.catalog.keyspaces.iter().any(|it| it.name == name)
}

fn describe(backup: &Backup) -> String {
    let Backup { id, last, catalog } = backup;
    let keyspaces = match &last.chosen[..] {
        [] => "all keyspaces".to_owned(),
        names => names.join(", "),
    };
    format!(
        "{id} (cluster {} with ID {:016x}; {keyspaces}; {} key version(s) up to {})",
        catalog.cluster,
        catalog.cluster_id,
        last.rows,
        Timestamp(last.through).to_rfc3339()
    )
}

fn ambiguous<'a>(difference: &str, backups: impl Iterator<Item = &'a Backup>) -> BackupError {
    let lines: Vec<String> = backups.map(describe).collect();
    let lines = lines.join("\n  ");
    let problem = format!("the location has backups of different {difference}:\n  {lines}");
    BackupError::refused(problem, HINT)
}

/// Selects the backup of `keyspaces` (all if empty) from a list that is not empty. Also returns
/// notes on backups with newer data that the restore does not use.
///
/// # Errors
/// [`BackupError::Refused`] lists the alternatives if several clusters have the keyspaces, or if no
/// backup has them all but several have some.
pub(super) fn select(
    mut candidates: Vec<Backup>,
    keyspaces: &[&String],
) -> Result<(Backup, Vec<String>), BackupError> {
    let relevant = candidates
        .iter()
        .filter(|backup| keyspaces.is_empty() || keyspaces.iter().any(|it| contains(backup, it)));
    let clusters: BTreeSet<u64> = relevant.map(|backup| backup.catalog.cluster_id).collect();
    // A keyspace that no backup has at its end may still exist at the restore point.
    candidates.retain(|it| clusters.is_empty() || clusters.contains(&it.catalog.cluster_id));
    let (best, mut others) = take_best(candidates, keyspaces);
    if is_planted(Bug::RestoreNewestBackup) {
        return Ok((best, Vec::new()));
    }
    let mut seen = BTreeSet::from([(best.catalog.cluster_id, best.last.chosen.clone())]);
    others.retain(|it| seen.insert((it.catalog.cluster_id, it.last.chosen.clone())));
    let all = || [&best].into_iter().chain(&others);
    if all().any(|other| other.catalog.cluster_id != best.catalog.cluster_id) {
        return Err(ambiguous("clusters", all()));
    }
    let is_wanted = |name: &String| keyspaces.is_empty() || keyspaces.contains(&name);
    let is_lacking = |name: &String| is_wanted(name) && !best.last.chosen.contains(name);
    if !best.last.chosen.is_empty() && all().any(|it| it.last.chosen.iter().any(is_lacking)) {
        return Err(ambiguous("keyspaces", all()));
    }
    let newer = others.iter().filter(|other| {
        other.last.through > best.last.through && other.last.chosen.iter().any(is_wanted)
    });
    let notes = newer.map(|other| format!("not using the newer backup {}", describe(other)));
    let notes = notes.collect();
    Ok((best, notes))
}

#[cfg(test)]
mod tests {
    use quorate_proto::internal::Manifest;
    use quorate_proto::v1::{SavedCatalog, SavedKeyspace};

    use super::*;

    /// Each backup is a cluster ID and its keyspaces, oldest first. `*` marks a backup of all keyspaces.
    fn outcome(backups: &[(u64, &str)], wanted: &[&str]) -> String {
        let backups = (1..).zip(backups).map(|(through, (cluster_id, names))| {
            let keyspaces = names.split(' ').filter(|name| *name != "*");
            let chosen = keyspaces.clone().filter(|_| !names.contains('*'));
            Backup {
                id: format!("#{through}"),
                last: Manifest {
                    through,
                    chosen: chosen.map(str::to_owned).collect(),
                    ..Manifest::default()
                },
                catalog: SavedCatalog {
                    cluster_id: *cluster_id,
                    keyspaces: Vec::from_iter(keyspaces.map(|name| SavedKeyspace {
                        name: name.to_owned(),
                        ..SavedKeyspace::default()
                    })),
                    ..SavedCatalog::default()
                },
            }
        });
        let wanted: Vec<String> = wanted.iter().map(|name| (*name).to_owned()).collect();
        match select(backups.collect(), &Vec::from_iter(&wanted)) {
            Ok((backup, notes)) => format!("{} with {} note(s)", backup.id, notes.len()),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn newest_backup_of_the_same_data_is_chosen() {
        assert_eq!(outcome(&[(1, "* a"), (1, "* a")], &[]), "#2 with 0 note(s)");
        assert_eq!(outcome(&[(1, "a"), (1, "a b")], &[]), "#2 with 0 note(s)");
        assert_eq!(outcome(&[(1, "a"), (1, "b")], &["a"]), "#1 with 0 note(s)");
        assert_eq!(outcome(&[(1, "* a"), (2, "* b")], &["a"]), "#1 with 0 note(s)");
        assert_eq!(outcome(&[(1, "* a b"), (1, "a")], &[]), "#1 with 1 note(s)");
    }

    #[test]
    fn choice_among_clusters_or_keyspaces_is_refused() {
        for (backups, wanted, difference) in [
            ([(1, "* a"), (2, "* a")], &[][..], "clusters"),
            ([(1, "* a"), (2, "a")], &["a"][..], "clusters"),
            ([(1, "a"), (1, "b")], &[][..], "keyspaces"),
            ([(1, "a"), (1, "b")], &["a", "b"][..], "keyspaces"),
        ] {
            let text = outcome(&backups, wanted);
            for expected in [format!("different {difference}").as_str(), "#1 (", "#2 ("] {
                assert!(text.contains(expected), "{text}");
            }
        }
    }
}
