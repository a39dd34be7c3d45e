//! Tracks which of two binaries each node runs during an upgrade.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock};

/// The binaries of a run.
#[derive(Debug)]
pub(crate) struct Versions {
    today: PathBuf,
    /// The older binary; `None` if all nodes run the same one.
    before: Option<PathBuf>,
    /// The nodes that run the older binary.
    old: RwLock<BTreeSet<usize>>,
    one_went_back: AtomicBool,
}

impl Versions {
    /// Makes all nodes run `program`.
    pub(crate) fn one(program: &Path) -> Versions {
        Versions {
            today: program.to_owned(),
            before: None,
            old: RwLock::default(),
            one_went_back: AtomicBool::new(false),
        }
    }

    /// Makes all nodes start with the older binary, if there is one.
    pub(crate) fn from(self, before: Option<PathBuf>, nodes: usize) -> Versions {
        let old = before.iter().flat_map(|_| 1..=nodes).collect();
        Versions {
            before,
            old: RwLock::new(old),
            ..self
        }
    }

    /// Whether the run has two binaries.
    pub(crate) fn are_two(&self) -> bool {
        self.before.is_some()
    }

    /// The binary that a node runs at its next start.
    pub(crate) fn of(&self, id: usize) -> &Path {
        match &self.before {
            Some(before) if self.old().contains(&id) => before,
            Some(_) | None => &self.today,
        }
    }

    /// The nodes that run the older binary.
    pub(crate) fn old(&self) -> BTreeSet<usize> {
        let old = self.old.read();
        old.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Switches a node to the other binary from its next start.
    pub(crate) fn change(&self, id: usize) {
        let mut old = self.old.write().unwrap_or_else(PoisonError::into_inner);
        if !old.remove(&id) {
            old.insert(id);
            self.one_went_back.store(true, Ordering::Relaxed);
        }
    }

    /// Whether any node has rolled back from the new binary to the older one.
    pub(crate) fn one_went_back(&self) -> bool {
        self.one_went_back.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_runs_one_of_two_programs() {
        let (today, before) = (Path::new("today"), PathBuf::from("before"));
        let versions = Versions::one(today).from(Some(before.clone()), 2);
        assert_eq!(versions.of(1), before);
        versions.change(1);
        assert_eq!(versions.of(1), today);
        assert_eq!(versions.old(), [2].into());
        versions.change(1);
        assert_eq!(versions.of(1), before);
        assert_eq!(Versions::one(today).of(1), today);
    }
}
