//! Selects the most informative failure among several attempts to report to the caller. An error
//! returned by a node ranks above a failure to reach one.

use quorate_types::{Effect, Reason};
use tonic::Code;

use crate::error::ServerError;
use crate::failure::Failure;

/// The most informative failure so far; among equals, the latest.
#[derive(Debug, Default)]
pub(crate) struct BestFailure(Option<Failure>);

impl BestFailure {
    /// Records a failure.
    pub(crate) fn record(&mut self, failure: &Failure) {
        let before = self.0.as_ref().map(priority);
        if before.is_none_or(|before| priority(failure) >= before) {
            self.0 = Some(failure.clone());
        }
    }

    /// Whether the selected failure reflects only one node's view ([`is_node_local_error`]).
    pub(crate) fn is_node_local_error(&self) -> bool {
        matches!(&self.0, Some(Failure::Refused(error)) if is_node_local_error(error))
    }

    /// Takes the failure to report.
    pub(crate) fn take(&mut self) -> Option<Failure> {
        self.0.take()
    }
}

/// Whether a retry may succeed on another node but not on this one: it does not know the keyspace,
/// or runs an older version.
pub(crate) fn is_node_local_error(error: &ServerError) -> bool {
    let is_node_local =
        matches!(error.reason, Some(Reason::KeyspaceNotFound | Reason::NotImplemented))
            || error.code == Code::Unimplemented;
    is_node_local && error.fate.effect == Effect::None
}

fn priority(failure: &Failure) -> u8 {
    match failure {
        Failure::Refused(error) if is_node_local_error(error) => 4,
        Failure::Refused(error) if error.reason != Some(Reason::TimedOut) => 3,
        Failure::Refused(_) => 2,
        Failure::Lost { .. } => 1,
        Failure::NotSent { .. } => 0,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_proto::v1;

    use super::*;

    fn refused(reason: Reason) -> Failure {
        Failure::from_wire(v1::Error {
            message: reason.as_str().to_owned(),
            reason: reason.as_str().to_owned(),
            effect: "none".to_owned(),
            ..v1::Error::default()
        })
    }

    fn problem(text: &str) -> (Failure, Failure) {
        let problem = text.to_owned();
        let lost = Failure::Lost { problem: problem.clone(), timed_out: true };
        (lost, Failure::NotSent { problem, is_tls_failure: false })
    }

    #[test]
    fn server_error_outranks_no_response() {
        let (lost, not_sent) = problem("silence");
        let no_majority = refused(Reason::NoMajority);
        let missing = refused(Reason::KeyspaceNotFound);
        for (attempts, expected) in [
            (vec![&not_sent, &lost, &not_sent], "silence"),
            (vec![&not_sent, &no_majority, &lost, &not_sent], "NO_MAJORITY"),
            (vec![&no_majority, &refused(Reason::TimedOut), &lost], "NO_MAJORITY"),
            (vec![&no_majority, &refused(Reason::NoLeader)], "NO_LEADER"),
            (vec![&missing, &no_majority, &lost], "KEYSPACE_NOT_FOUND"),
        ] {
            let mut best_failure = BestFailure::default();
            attempts.into_iter().for_each(|one| best_failure.record(one));
            assert_eq!(best_failure.take().unwrap().problem(), expected);
        }
    }
}
