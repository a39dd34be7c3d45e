//! The free space of a file system, and the parts of it that a node holds back.

const MIB: u64 = 1 << 20;
/// Bounds of the default reserve, which is a tenth of the disk.
const RESERVE_BYTES_MIN: u64 = 64 * MIB;
const DEFAULT_RESERVE_BYTES_MAX: u64 = 1024 * MIB;
/// Size of the ballast file, unless that is more than an eighth of the disk.
const BALLAST_BYTES_MAX: u64 = 32 * MIB;

/// A sample of a file system's space, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// Identifies the file system.
    pub device: u64,
    /// Its capacity.
    pub total_bytes: u64,
    /// Space that any unprivileged program can still take.
    pub free_bytes: u64,
    /// The part of the free space that new data must not take. Set by [`super::ReservedDisk`].
    pub reserve_bytes: u64,
    /// Further space that only this node can take. Set by [`super::ReservedDisk`].
    pub ballast_bytes: u64,
}

impl Space {
    /// The reserve for this disk. A `configured` one is raised to the minimum.
    pub(super) fn reserve_for(self, configured: Option<u64>) -> u64 {
        let default = (self.total_bytes / 10).min(DEFAULT_RESERVE_BYTES_MAX);
        configured.unwrap_or(default).max(self.reserve_bytes_min())
    }

    fn reserve_bytes_min(self) -> u64 {
        RESERVE_BYTES_MIN.min(self.total_bytes / 4)
    }

    /// The full size of the ballast file.
    pub fn ballast_bytes_max(self) -> u64 {
        BALLAST_BYTES_MAX.min(self.total_bytes / 8)
    }

    /// The space that the engine may take. The rest is kept for one segment of the WAL.
    pub fn usable_bytes(self) -> u64 {
        (self.free_bytes + self.ballast_bytes).saturating_sub(self.ballast_bytes_max() / 4)
    }

    /// The free space below which the reserve counts as used up.
    pub fn exhausted_below_bytes(self) -> u64 {
        self.reserve_bytes.min(self.reserve_bytes_min()) / 4
    }
}
