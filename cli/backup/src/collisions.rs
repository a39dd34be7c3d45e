//! Backups of release 2 in which several keyspaces share an incarnation, and so the label of their
//! pages: detects them, and tells the pages apart.
//!
//! All but at most one of those keyspaces hold the state of a link, and come first in the catalog
//! and in each pass. A link's keys are [`PROGRESS_KEY`], and others that start with [`PAIRS_PREFIX`]
//! and sort before it.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::v1::{SavedCatalog, SavedKeyspace, SavedPage};
use quorate_types::planted::{Bug, is_planted};

const PROGRESS_KEY: &[u8] = b"progress";
const PAIRS_PREFIX: &[u8] = b"key/";

/// Whether this is the name of a link's state keyspace: `link.NAME.ID`.
pub(crate) fn is_link_state(name: &str) -> bool {
    let id = name.strip_prefix("link.").and_then(|it| it.rsplit_once('.'));
    id.is_some_and(|(_, id)| id.len() == 8 && u32::from_str_radix(id, 16).is_ok())
}

/// The names under which each incarnation appears in some catalogs.
#[derive(Debug, Default)]
pub(crate) struct Collisions(BTreeMap<u64, BTreeSet<String>>);

impl Collisions {
    pub(crate) fn among<'a>(catalogs: impl IntoIterator<Item = &'a SavedCatalog>) -> Collisions {
        let mut collisions = Collisions::default();
        catalogs.into_iter().for_each(|it| collisions.add(it));
        collisions
    }

    pub(crate) fn add(&mut self, catalog: &SavedCatalog) {
        if is_planted(Bug::SharedIncarnations) {
            return;
        }
        for keyspace in &catalog.keyspaces {
            let names = self.0.entry(keyspace.incarnation).or_default();
            names.insert(keyspace.name.clone());
        }
    }

    /// Whether several keyspaces have this incarnation.
    pub(crate) fn affects(&self, incarnation: u64) -> bool {
        self.0.get(&incarnation).is_some_and(|names| names.len() > 1)
    }

    /// Whether this keyspace is the state of a link, with an incarnation that is not its own.
    pub(crate) fn is_colliding_link_state(&self, keyspace: &SavedKeyspace) -> bool {
        self.affects(keyspace.incarnation) && is_link_state(&keyspace.name)
    }

    /// Describes the collisions. `None` if there are none.
    pub(crate) fn problem(&self) -> Option<String> {
        let groups = self.0.values().filter(|names| names.len() > 1);
        let groups: Vec<String> = groups
            .map(|names| Vec::from_iter(names.iter().map(String::as_str)).join(" and "))
            .collect();
        (!groups.is_empty()).then(|| {
            format!(
                "an earlier release mixed the keys of keyspaces {}; a restore separates them by their \
                 form, which is not always exact, so create a new backup",
                groups.join(", and of ")
            )
        })
    }
}

/// Counts how many of the first pages with one incarnation, in one pass, belong to links.
///
/// A link's pages end with its progress. Pages that do not are left to the other keyspace, which
/// may then gain keys. It loses keys only if its own look exactly like a link's.
#[derive(Debug)]
pub(crate) struct LinkPages {
    /// The number of links whose progress may still follow.
    links_left: usize,
    pages_seen: usize,
    is_complete: bool,
    pub(crate) count: usize,
}

impl LinkPages {
    pub(crate) fn new(links: usize) -> LinkPages {
        LinkPages { links_left: links, pages_seen: 0, is_complete: false, count: 0 }
    }

    pub(crate) fn add(&mut self, page: &SavedPage) {
        let kept = page.sweep.iter().flat_map(|sweep| &sweep.kept);
        let mut keys = page.rows.iter().map(|row| &row.key).chain(kept);
        self.is_complete |=
            !keys.clone().all(|key| key == PROGRESS_KEY || key.starts_with(PAIRS_PREFIX));
        if self.is_complete {
            return;
        }
        // The versions of the progress can span pages.
        let continues = self.count == self.pages_seen
            && (page.sweep.as_ref()).is_some_and(|sweep| sweep.start.starts_with(PROGRESS_KEY));
        self.pages_seen += 1;
        if continues {
            self.count = self.pages_seen;
        } else if self.links_left > 0 && keys.any(|key| key == PROGRESS_KEY) {
            self.links_left -= 1;
            self.count = self.pages_seen;
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::{SavedRow, Sweep};

    use super::*;

    #[test]
    fn pages_up_to_the_progress_belong_to_the_link() {
        let page = |keys: &[&'static str]| SavedPage {
            rows: Vec::from_iter(
                keys.iter().map(|key| SavedRow { key: (*key).into(), ..SavedRow::default() }),
            ),
            ..SavedPage::default()
        };
        let swept_from = |start: &'static str| SavedPage {
            sweep: Some(Sweep { start: start.into(), ..Sweep::default() }),
            ..SavedPage::default()
        };
        let (pair, progress) = (page(&["key/a"]), page(&["key/b", "progress"]));
        for (links, pages, expected) in [
            (1, vec![pair.clone(), progress.clone(), pair.clone()], 2),
            (1, vec![progress.clone(), progress.clone()], 1),
            (2, vec![progress.clone(), progress.clone()], 2),
            (1, vec![pair.clone()], 0),
            (1, vec![page(&["order"]), progress.clone()], 0),
            (1, vec![progress.clone(), swept_from("")], 1),
            (1, vec![progress.clone(), swept_from("progress\0")], 2),
        ] {
            let mut found = LinkPages::new(links);
            pages.iter().for_each(|page| found.add(page));
            assert_eq!(found.count, expected, "{pages:?}");
        }
    }
}
