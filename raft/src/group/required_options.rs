//! Puts the options that a write depends on into the log before it: quotas, and the conflict policy.
//!
//! A periodic task of the leader proposes the range's options. Until it runs, a new leader would accept unlimited
//! writes, and a new range would evaluate keys without their policy.

use quorate_proto::internal::{Command, RangeOptions, command};

use crate::consensus::types::CommandBytes;
use crate::group::Group;

/// Whether the options contain a quota.
pub(crate) fn has_quotas(options: &RangeOptions) -> bool {
    options.quota > 0 || !options.prefixes.is_empty()
}

/// The catalog's options, boxed, if a write must check that they are applied. `applied` is the conflict policy in the
/// range's own options, which never changes once it is set.
pub(crate) fn if_required(wanted: &RangeOptions, applied: &str) -> Option<Box<RangeOptions>> {
    (has_quotas(wanted) || lacks_policy(wanted, applied)).then(|| Box::new(wanted.clone()))
}

fn lacks_policy(wanted: &RangeOptions, applied: &str) -> bool {
    applied.is_empty() && !wanted.conflict.is_empty()
}

impl Group {
    /// The command that sets the catalog's options, if this replica lacks one that writes depend on.
    pub(super) fn missing_options(&self) -> Option<CommandBytes> {
        let mut required = self.required_options.lock();
        let wanted = required.as_deref()?;
        let machine = self.shared.machine.lock();
        let applied = machine.options();
        if applied.quota == wanted.quota
            && applied.prefixes == wanted.prefixes
            && !lacks_policy(wanted, &applied.conflict)
        {
            required.take_if(|it| !has_quotas(it));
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
