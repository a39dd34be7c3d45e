//! Tries the rungs of a read ladder in order.

use quorate_types::{Effect, probe};
use tokio::time::Instant;
use tonic::Code;

use crate::request::consistency::{self, ReadPlan, ReadRung};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::response::OperationResponse;

/// Tries the rungs of a ladder in order, each within its budget. The receipt lists why earlier rungs
/// failed.
pub(crate) async fn run_ladder<T, Attempt, AttemptFuture>(
    plan: &ReadPlan,
    context: &Context,
    attempt: Attempt,
) -> Result<T, GatewayError>
where
    T: OperationResponse,
    Attempt: Fn(ReadRung, Context) -> AttemptFuture,
    AttemptFuture: Future<Output = Result<T, GatewayError>>,
{
    let last = plan.len() - 1;
    let mut failed = Vec::new();
    for (index, rung) in plan.rungs().enumerate() {
        let limit =
            consistency::rung_deadline(rung, index == last, Instant::now(), context.deadline);
        match attempt(rung, context.until(limit)).await {
            Ok(mut response) => {
                let receipt = response.receipt();
                receipt.rung = u32::try_from(index).unwrap_or(u32::MAX);
                receipt.failed = failed;
                return Ok(response);
            }
            Err(error) if index == last || !allows_fallback(&error) => return Err(error),
            Err(error) => {
                probe!("ladder: read fell back");
                failed.push(error.to_string());
            }
        }
    }
    Err(GatewayError::internal("the ladder has no rungs"))
}

/// Whether the error means that the level cannot be met now, so the next rung may be tried.
fn allows_fallback(error: &GatewayError) -> bool {
    // The successors of a range that has ended may still serve the first rung.
    !matches!(error, GatewayError::RangeEnded { .. })
        && matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded)
        && error.effect() == Effect::None
}
