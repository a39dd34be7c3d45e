//! Flips bits in the files of a stopped node. The node must report data loss or serve correct data.
//! After data loss it is replaced by a spare, as an operator would do.
//!
//! The node is stopped gracefully first, which seals its WAL. After a kill, no log can distinguish a
//! corrupt last batch from a torn write. Only one node is corrupted at a time, because two might hold
//! the only copies of a write.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_workloads::Random;

use super::runner::{FAULT_DURATION, NemesisRunner};
use crate::error::LabError;

/// Maximum bits flipped per fault.
const FLIPS_MAX: usize = 3;
/// Maximum files to try, since files without written data cannot be corrupted.
const TRIES_MAX: usize = 50;
/// Maximum time to wait for the node to exit or serve. It may be partitioned and do neither.
const RESTART_TIMEOUT: Duration = Duration::from_secs(8);

impl NemesisRunner {
    pub(super) async fn flip_bits(&mut self) -> Result<(), LabError> {
        let cluster = self.context.cluster.clone();
        cluster.replace_lost().await?;
        let victim = match cluster.corrupt_node().await {
            Some(node) => node,
            None if cluster.spares_left() == 0 => {
                self.sleep_unless_stopped(FAULT_DURATION).await;
                return Ok(());
            }
            None => self.random_node()[0],
        };
        let description = format!("node {victim}");
        let begin = self.begin(&description);
        cluster.set_corrupt_node(victim).await;
        cluster.node(victim).await.stop().await?;
        cluster.node(victim).await.set_faulty_disk(true);
        let flips = 1 + self.random.below(FLIPS_MAX);
        let dir = cluster.data_dir(victim);
        let flipped: Vec<String> =
            (0..flips).filter_map(|_| flip(&dir, &mut self.random)).collect();
        cluster.start_node(victim).await?;
        let served = cluster.wait_until_serving(victim, RESTART_TIMEOUT).await;
        let exit = cluster.exit_code(victim).await;
        let (outcome, violation) = match (&served, exit) {
            (Ok(_), _) => ("the node is serving".to_owned(), None),
            (Err(_), Some(DATA_LOSS)) => ("the node reported data loss".to_owned(), None),
            (Err(_), Some(code)) => {
                let violation = format!("node {victim} exited with code {code} after bit flips");
                (format!("the node exited with code {code}"), Some(violation))
            }
            (Err(problem), None) => (format!("the node is not serving yet: {problem}"), None),
        };
        cluster.replace_lost().await?;
        let proof = (!flipped.is_empty()).then(|| format!("{}: {outcome}", flipped.join(", ")));
        self.end_with_violation(begin, description, proof, violation);
        Ok(())
    }
}

/// The exit code of a node that has lost data.
pub(crate) const DATA_LOSS: i32 = 7;

/// Flips one bit in a random nonzero byte of a file, and describes its location.
fn flip(dir: &Path, random: &mut Random) -> Option<String> {
    let files: Vec<PathBuf> = files(dir);
    for _ in 0..TRIES_MAX.min(files.len() * 4) {
        let path = random.pick(&files);
        let mut bytes = fs::read(path).ok()?;
        let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else {
            continue;
        };
        let from = random.below(last + 1);
        let written = bytes[from..].iter().position(|byte| *byte != 0);
        let at = from + written.expect("the byte at `last` is nonzero");
        bytes[at] ^= 1 << random.below(8);
        fs::write(path, bytes).ok()?;
        let name = path.strip_prefix(dir).unwrap_or(path);
        return Some(format!("a bit at offset {at} of {}", name.display()));
    }
    None
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            match entry.path() {
                path if path.is_dir() => dirs.push(path),
                path => files.push(path),
            }
        }
    }
    // Directory order is arbitrary; sort so that the seed determines the choice.
    files.sort();
    files
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn flips_one_bit_of_written_data() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("log")).unwrap();
        let path = dir.path().join("log/segment");
        let before = [vec![0; 500], vec![7; 500]].concat();
        fs::write(&path, &before).unwrap();
        let outcome = flip(dir.path(), &mut Random::new(1, 0)).unwrap();
        assert!(outcome.contains("log/segment"), "{outcome}");
        let after = fs::read(&path).unwrap();
        let changed = before.iter().zip(&after).filter(|(a, b)| a != b);
        let changed: Vec<_> = changed.map(|(a, b)| (a ^ b).count_ones()).collect();
        assert_eq!(changed, [1]);
        assert_eq!(before[..500], after[..500], "unwritten bytes are unchanged");
    }
}
