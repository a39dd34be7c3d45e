//! Tracks whether a command has changed the cluster, so that a later error does not claim that it had no effect.

use std::sync::atomic::{AtomicBool, Ordering};

use quorate_client::observer::{Exchange, Observer};

use super::error::CliError;
use super::exit::Exit;

/// Observes all requests of a command.
#[derive(Debug, Default)]
pub(super) struct ChangeTracker {
    has_changed: AtomicBool,
}

impl Observer for ChangeTracker {
    fn observe(&self, _: &Exchange<'_>) {}

    fn on_change(&self) {
        self.has_changed.store(true, Ordering::Relaxed);
    }
}

impl ChangeTracker {
    /// Adds the effect of the command's earlier requests to the error that ended it.
    pub(super) fn qualify(&self, error: CliError) -> CliError {
        let is_accurate = match error.exit() {
            Exit::Done | Exit::Unknown | Exit::Command(_) => true,
            // The command's own result, such as the `else` branch of a transaction, or a rollback.
            Exit::Condition => matches!(error, CliError::Refused { .. } | CliError::Reported(_)),
            Exit::Failed | Exit::Usage | Exit::NotFound | Exit::Unavailable | Exit::DataLoss => {
                false
            }
        };
        if is_accurate || !self.has_changed.load(Ordering::Relaxed) {
            return error;
        }
        CliError::AfterChange(Box::new(error))
    }
}
