//! The view of a primary of a `mixed` range: the committed state plus an overlay. The overlay has a row for
//! each key with writes that the log may not have committed yet.
//!
//! A row is relative to the overlay's own clock, as in an `eventual` range. It stays until the committed
//! state *on this node's disk* knows everything that the row knows ([`is_absorbed`]). For a key without a
//! row, the view is the committed state alone and the overlay's clock is ignored, because that clock may
//! cover dots that are live only in the committed state. Therefore:
//!
//! - a new row starts with the committed live values ([`seed`]); otherwise the clock would mark them as dead;
//! - a peer's clock is merged only when the committed state on this disk is as new as the peer's was at the
//!   end of the comparison, because that state holds the keys for which the peer has no row.
//!
//! Not here: row storage, and the committed state (see `committed`).

use super::record::Record;
use super::{Clock, Dots, KeyState};

/// A key's state in the view: the join of its row, if any, and its committed state.
pub fn view(clock: &Clock, row: Option<&Record>, committed: KeyState) -> KeyState {
    let Some(row) = row else {
        return committed;
    };
    let mut view = row.state(clock);
    view.join(&committed);
    view
}

/// Creates a key's row from its committed state, relative to the overlay's clock.
pub fn seed(clock: &Clock, committed: &KeyState) -> Record {
    let mut beyond = committed.context.clone();
    beyond.settle(clock);
    Record { live: committed.live.clone(), beyond }
}

/// Whether a key's committed state knows everything that its row knows. If so, the row may be removed once
/// that state is on this node's disk.
///
/// `base` is the base of the overlay's clock, read after the row's last change and after the last merge of a
/// peer's clock. Settling counts as a change, because an earlier base may not cover the dots that it dropped
/// from the row.
pub fn is_absorbed(row: &Record, base: &Dots, committed: &KeyState) -> bool {
    let covers = |dots: &Dots| dots.is_subset(&committed.context);
    // The log may know the replacing dot from a merged base, yet still have the replaced value live.
    let is_dead = |dot| (base.contains(dot) || row.beyond.contains(dot)) && !row.live.contains(dot);
    covers(base)
        && covers(&row.beyond)
        && row.live().all(|(dot, _)| committed.context.contains(*dot))
        && !committed.live().any(|(dot, _)| is_dead(*dot))
}
