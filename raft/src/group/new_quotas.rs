//! Puts a new quota into the log before the next write.
//!
//! Quotas are part of the range's options, which a periodic task of the leader proposes. A new leader would
//! otherwise accept unlimited writes until that task runs.

use quorate_proto::internal::{Command, RangeOptions, command};

use crate::consensus::types::CommandBytes;
use crate::group::Group;

/// The options, boxed, if they contain a quota.
pub(crate) fn if_limited(options: &RangeOptions) -> Option<Box<RangeOptions>> {
    (options.quota > 0 || !options.prefixes.is_empty()).then(|| Box::new(options.clone()))
}

impl Group {
    /// The command that sets the catalog's quotas, if this replica has not applied them yet.
    pub(super) fn missing_quotas(&self) -> Option<CommandBytes> {
        let wanted = self.limited_options.lock();
        let wanted = wanted.as_deref()?;
        let machine = self.shared.machine.lock();
        let applied = machine.options();
        if applied.quota == wanted.quota && applied.prefixes == wanted.prefixes {
            return None;
        }
        drop(machine);
        Some(CommandBytes::encode(&Command {
            operation: Some(command::Operation::Options(wanted.clone())),
            proposed: self.clock.tick().0,
            ..Command::default()
        }))
    }
}
