//! The resource limits of this process's control groups, in versions 1 and 2.

use std::fs;
use std::path::{Path, PathBuf};

/// Version 1 reports the absence of a memory limit as a number above this.
const UNLIMITED_BYTES: u64 = 1 << 60;

/// The control groups of a process.
pub(crate) struct Cgroups {
    root: PathBuf,
    /// Lines of the form `ID:CONTROLLERS:PATH`. Version 2 names no controllers.
    memberships: String,
}

impl Cgroups {
    pub(crate) fn current() -> Cgroups {
        let memberships = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        Cgroups { root: "/sys/fs/cgroup".into(), memberships }
    }

    /// The directories whose limits apply: those of the process's groups, and of their ancestors.
    fn directories(&self, controller: &str) -> Vec<PathBuf> {
        let mut directories = Vec::new();
        for line in self.memberships.lines() {
            let mut fields = line.splitn(3, ':').skip(1);
            let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { continue };
            if controllers.is_empty() || controllers.split(',').any(|it| it == controller) {
                let groups = Path::new(path.trim_start_matches('/')).ancestors();
                directories.extend(groups.map(|group| self.root.join(controllers).join(group)));
            }
        }
        directories
    }

    pub(crate) fn memory_limit_bytes(&self) -> Option<u64> {
        // Above `memory.high`, the kernel throttles the process so hard that it appears to hang.
        let names = ["memory.max", "memory.high", "memory.limit_in_bytes"];
        let limits = self.directories("memory").into_iter().flat_map(|dir| {
            names.into_iter().filter_map(move |name| read(&dir, name)?.parse::<u64>().ok())
        });
        limits.filter(|bytes| *bytes < UNLIMITED_BYTES).min()
    }

    pub(crate) fn cpu_limit(&self) -> Option<f64> {
        let limits = self.directories("cpu").into_iter().filter_map(|dir| {
            let version_1 = || {
                Some([read(&dir, "cpu.cfs_quota_us")?, read(&dir, "cpu.cfs_period_us")?].join(" "))
            };
            let text = read(&dir, "cpu.max").or_else(version_1)?;
            let (quota, period) = text.split_once(' ')?;
            Some(f64::from(quota.parse::<u32>().ok()?) / f64::from(period.parse::<u32>().ok()?))
        });
        limits.min_by(f64::total_cmp)
    }
}

fn read(dir: &Path, name: &str) -> Option<String> {
    Some(fs::read_to_string(dir.join(name)).ok()?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn limits(memberships: &str, files: &[(&str, &str)]) -> (Option<u64>, Option<f64>) {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        }
        let cgroups = Cgroups { root: root.path().into(), memberships: memberships.into() };
        (cgroups.memory_limit_bytes(), cgroups.cpu_limit())
    }

    #[test]
    fn the_lowest_limit_of_any_ancestor_applies() {
        let files = [
            ("pod/memory.max", "1000"),
            ("pod/node/memory.max", "max"),
            ("pod/cpu.max", "max 100000"),
            ("pod/node/cpu.max", "50000 100000"),
        ];
        assert_eq!(limits("0::/pod/node\n", &files), (Some(1000), Some(0.5)));
        assert_eq!(limits("0::/\n", &files), (None, None));
    }

    #[test]
    fn the_throttling_limit_applies_too() {
        for (max, high) in [("max", "500"), ("900", "500"), ("500", "max")] {
            let files = [("node/memory.max", max), ("node/memory.high", high)];
            assert_eq!(limits("0::/node\n", &files).0, Some(500));
        }
    }

    #[test]
    fn version_1_has_limits_at_the_root_of_a_container() {
        let memberships = "5:memory:/docker/a\n4:cpu,cpuacct:/docker/a\n";
        let files = |bytes, quota| {
            [
                ("memory/memory.limit_in_bytes", bytes),
                ("cpu,cpuacct/cpu.cfs_quota_us", quota),
                ("cpu,cpuacct/cpu.cfs_period_us", "100000"),
            ]
        };
        assert_eq!(limits(memberships, &files("1000", "150000")), (Some(1000), Some(1.5)));
        assert_eq!(limits(memberships, &files("9223372036854771712", "-1")), (None, None));
    }
}
