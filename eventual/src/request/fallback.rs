//! Why a request may not behave as on one copy.

/// Why a request may have missed an earlier write, or may be missed by a later request, at an overlapping level.
/// Of several, a receipt reports the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fallback {
    /// The range's leader did not respond. Eventual quorums still overlap each other.
    Leader,
    /// A retry kept values that were written since its first attempt, or could not ask all nodes for that attempt.
    Retry,
    /// Fewer primaries responded than the level requires.
    Primaries,
}

impl Fallback {
    /// The inverse of [`Fallback::as_str`].
    pub(crate) fn from_name(name: &str) -> Option<Fallback> {
        [Self::Primaries, Self::Retry, Self::Leader].into_iter().find(|it| it.as_str() == name)
    }

    /// Its name in receipts.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Primaries => "primaries",
            Self::Retry => "retry",
            Self::Leader => "leader",
        }
    }
}
