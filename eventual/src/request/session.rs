//! What a session requires of a request.

use quorate_types::causal::Dots;
use tokio::time::Instant;

/// The writes of a range that a session has seen.
#[derive(Clone, Debug, Default)]
pub struct SessionRequirement {
    /// The dots, including those of the log. Empty if the session has seen nothing, or there is no session.
    pub dots: Dots,
    /// After this time, return the best available state. `None`: fail instead of returning less.
    pub best_effort_after: Option<Instant>,
}
