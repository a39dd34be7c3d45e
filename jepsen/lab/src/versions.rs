//! Tracks which of two binaries each node runs during an upgrade.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock};

/// The binaries of a run.
#[derive(Debug)]
pub(crate) struct Versions {
    new_program: PathBuf,
    /// The older binary; `None` if all nodes run the same one.
    old_program: Option<PathBuf>,
    /// The nodes that run the older binary.
    old_nodes: RwLock<BTreeSet<usize>>,
    has_rolled_back: AtomicBool,
}

impl Versions {
    /// Makes all nodes run `program`.
    pub(crate) fn single(program: &Path) -> Versions {
        Versions {
            new_program: program.to_owned(),
            old_program: None,
            old_nodes: RwLock::default(),
            has_rolled_back: AtomicBool::new(false),
        }
    }

    /// Makes all nodes start with the older binary, if there is one.
    pub(crate) fn with_old_program(self, old_program: Option<PathBuf>, nodes: usize) -> Versions {
        let old_nodes = old_program.iter().flat_map(|_| 1..=nodes).collect();
        Versions { old_program, old_nodes: RwLock::new(old_nodes), ..self }
    }

    /// Whether the run has two binaries.
    pub(crate) fn has_old_program(&self) -> bool {
        self.old_program.is_some()
    }

    /// The binary that a node runs at its next start.
    pub(crate) fn program_of(&self, id: usize) -> &Path {
        match &self.old_program {
            Some(old_program) if self.old_nodes().contains(&id) => old_program,
            Some(_) | None => &self.new_program,
        }
    }

    /// The nodes that run the older binary.
    pub(crate) fn old_nodes(&self) -> BTreeSet<usize> {
        let old_nodes = self.old_nodes.read();
        old_nodes.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Switches a node to the other binary from its next start.
    pub(crate) fn switch(&self, id: usize) {
        let mut old_nodes = self.old_nodes.write().unwrap_or_else(PoisonError::into_inner);
        if !old_nodes.remove(&id) {
            old_nodes.insert(id);
            self.has_rolled_back.store(true, Ordering::Relaxed);
        }
    }

    /// Whether any node has rolled back from the new binary to the older one.
    pub(crate) fn has_rolled_back(&self) -> bool {
        self.has_rolled_back.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_runs_one_of_two_programs() {
        let (new_program, old_program) = (Path::new("today"), PathBuf::from("before"));
        let versions = Versions::single(new_program).with_old_program(Some(old_program.clone()), 2);
        assert_eq!(versions.program_of(1), old_program);
        versions.switch(1);
        assert_eq!(versions.program_of(1), new_program);
        assert_eq!(versions.old_nodes(), [2].into());
        versions.switch(1);
        assert_eq!(versions.program_of(1), old_program);
        assert_eq!(Versions::single(new_program).program_of(1), new_program);
    }
}
