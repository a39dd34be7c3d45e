//! Commands that test or measure Quorate itself: `bench`, `jepsen` and `simulate`.

pub(super) mod bench;
pub(super) mod jepsen;
pub(super) mod simulate;
