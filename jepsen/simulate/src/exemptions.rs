//! The cases in which a check is skipped or weakened, although the manual promises something. Each is a gap in what a
//! sweep proves, so runs count them. There may be at most ten.

use std::collections::BTreeMap;

use crate::world::World;

macro_rules! exemptions {
    ($($variant:ident => $reason:literal,)*) => {
        /// A reason to skip or weaken a check.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Exemption {
            $(#[doc = $reason] $variant,)*
        }

        impl Exemption {
            /// All exemptions, each with what it leaves unchecked and why.
            pub const ALL: [(Exemption, &str); 9] = [$((Exemption::$variant, $reason),)*];
        }
    };
}

exemptions! {
    CorruptNode => "no liveness check, catch-up check or range change: a node with a corrupt disk may stop or abort at any time",
    UndetectableRollback => "no bit flips in a log's last 4 KiB, and no link between two restored nodes that are cut off: no node can detect that loss",
    ChangingRange => "no check of copies, estimates, `explain` or readiness: the range's replicas are changing. No liveness check while the catalog changes",
    FaultEndedEarly => "no liveness check with a wrong clock, a failing or full disk, or a long delay: it has no rules for them",
    UncertainPrediction => "no check of `explain` or readiness: messages are lost or delayed, or a stalled disk is out of sight",
    SeveralRanges => "no liveness check of scans and bounded reads: they also depend on the keyspace's other ranges",
    UnknownOutcome => "no check that a value or a copy exists: an attempt without a response has an unknown dot, and may have seen anything",
    OperatorArguments => "an operator's request may be invalid: its arguments are drawn at random",
    SessionAfterFault => "a session's request may fail on a healthy cluster: a fault may have delayed a write that it has seen",
}

/// How often each exemption applied.
pub type ExemptionCounts = BTreeMap<Exemption, u64>;

impl World {
    /// Returns `applies`, and counts the exemption if it does.
    pub(crate) fn exempt(&self, exemption: Exemption, applies: bool) -> bool {
        if applies {
            *self.exemptions.lock().entry(exemption).or_default() += 1;
        }
        applies
    }

    /// Whether a node's disk is corrupt or lost, for a check that is then skipped.
    pub(crate) fn exempt_corrupt_node(&self) -> bool {
        self.exempt(Exemption::CorruptNode, self.has_corrupt_node())
    }
}
