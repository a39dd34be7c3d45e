//! Why a request may not behave as on one copy.

/// Why a request may have missed an earlier write, or may be missed by a later request, at an overlapping level.
/// Of several, a receipt reports the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fallback {
    /// The range's leader did not respond. Eventual quorums still overlap each other.
    Leader,
    /// A retry could not rule out an earlier attempt, and has kept the values written since.
    Retry,
    /// Fewer primaries responded than the level requires.
    Primaries,
}

impl Fallback {
    /// The inverse of [`Fallback::as_str`].
    pub(crate) fn from_name(name: &str) -> Option<Fallback> {
        [Self::Primaries, Self::Retry, Self::Leader].into_iter().find(|it| it.as_str() == name)
    }

    /// A number from 1 to 3, which the WAL stores; 0 for none.
    pub(crate) const fn to_code(fallback: Option<Fallback>) -> u8 {
        match fallback {
            None => 0,
            Some(Self::Leader) => 1,
            Some(Self::Retry) => 2,
            Some(Self::Primaries) => 3,
        }
    }

    /// The inverse of [`Fallback::to_code`].
    pub(crate) fn from_code(code: u8) -> Option<Fallback> {
        [Self::Primaries, Self::Retry, Self::Leader]
            .into_iter()
            .find(|it| Self::to_code(Some(*it)) == code)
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
