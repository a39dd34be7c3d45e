//! The byte budgets of pages, and of responses that are assembled from several ranges or requests.

use prost::Message;
use quorate_proto::v1;
use quorate_raft::machine::ByteBudget;
use quorate_types::limits::RESPONSE_MAX_BYTES;
use quorate_types::memory::{Budget, MemoryLimit};
use quorate_types::{Effect, Reason};

use crate::request::admission::{Admission, AssemblyReservation};
use crate::request::errors::GatewayError;
use crate::request::response::entry_bytes;

/// Maximum encoded size of a page's rows. gRPC libraries reject messages above 4 MiB by default; the rest is
/// left for the receipt and the page token.
pub(crate) const PAGE_MAX_BYTES: usize = (4 << 20) - (256 << 10);

/// Keeps a page within [`PAGE_MAX_BYTES`]. The first row always fits, so that every page makes progress.
#[derive(Debug, Default)]
pub(crate) struct PageBudget {
    bytes: usize,
}

impl PageBudget {
    /// Counts a row of this encoded size, and returns whether it fits.
    pub(crate) fn charge(&mut self, bytes: usize) -> bool {
        let is_first = self.bytes == 0;
        self.bytes += bytes;
        is_first || self.bytes <= PAGE_MAX_BYTES
    }

    /// Removes the rows that do not fit in one page, and returns whether there were any.
    pub(crate) fn truncate(rows: &mut Vec<impl Message>) -> bool {
        let mut budget = PageBudget::default();
        let excess = rows.iter().position(|row| !budget.charge(field_bytes(row)));
        rows.truncate(excess.unwrap_or(usize::MAX));
        excess.is_some()
    }
}

/// The encoded size of a message as a field, with its tag and length.
pub(crate) fn field_bytes(message: &impl Message) -> usize {
    let bytes = message.encoded_len();
    1 + prost::length_delimiter_len(bytes) + bytes
}

/// How many parts of a request run at once, at most `parts_max`, if each may return `part_bytes`.
pub(crate) fn part_concurrency(parts_max: usize, part_bytes: usize, memory: MemoryLimit) -> usize {
    let part_bytes = part_bytes.clamp(1, RESPONSE_MAX_BYTES);
    parts_max.min(memory.bytes(Budget::Responses) / part_bytes).max(1)
}

/// The error of a get that the response has no space for.
pub(crate) fn omitted_error() -> GatewayError {
    GatewayError::ResponseTooLarge {
        advice: "read fewer keys per request".into(),
        effect: Effect::None,
        transaction: None,
    }
}

/// The result of such a get.
pub(crate) fn omitted_result() -> v1::OperationResult {
    v1::OperationResult { error: Some(omitted_error().into()), ..v1::OperationResult::default() }
}

/// Whether a result is that of such a get.
pub(crate) fn is_omitted(result: &v1::OperationResult) -> bool {
    let error = result.error.as_ref();
    error.is_some_and(|error| error.reason == Reason::ResponseTooLarge.as_str())
}

/// Keeps the results of one response within [`RESPONSE_MAX_BYTES`], and those of all responses that the
/// node is assembling within the node's limit.
#[derive(Debug)]
pub(crate) struct ResponseBudget {
    budget: ByteBudget,
    kept_bytes: usize,
    assembling: AssemblyReservation,
    overloaded: Option<GatewayError>,
}

impl ResponseBudget {
    pub(crate) fn new(admission: &Admission) -> ResponseBudget {
        ResponseBudget {
            budget: ByteBudget::new(RESPONSE_MAX_BYTES),
            kept_bytes: 0,
            assembling: admission.start_assembly(),
            overloaded: None,
        }
    }

    /// Charges the values of `results`, and replaces those that do not fit with [`omitted_result`].
    pub(crate) fn fit(&mut self, results: &mut [v1::OperationResult]) {
        for result in results {
            let Some(bytes) = result.entry.as_ref().map(entry_bytes) else {
                continue;
            };
            if !self.is_exceeded() && self.budget.charge(bytes) {
                self.kept_bytes += bytes;
                self.overloaded = self.assembling.resize(self.kept_bytes).err();
            }
            if self.is_exceeded() {
                *result = omitted_result();
            }
        }
    }

    /// Whether no more values fit.
    pub(crate) fn is_exceeded(&self) -> bool {
        self.budget.is_exceeded() || self.overloaded.is_some()
    }

    /// Fails with `OVERLOADED` and `effect` if values were dropped because of other responses: a retry
    /// can succeed.
    pub(crate) fn check_load(&self, effect: Effect) -> Result<(), GatewayError> {
        match self.overloaded.clone() {
            Some(GatewayError::Overloaded { what, limit, .. }) => {
                Err(GatewayError::Overloaded { what, limit, effect })
            }
            Some(_) | None => Ok(()),
        }
    }
}
