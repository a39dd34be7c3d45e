//! The route `Batched`: a put at `one` waits only for the local WAL, and then shares a log entry with others.
//!
//! Not here: sending the batches (`transit`).

use quorate_types::probe;
use tokio::time::Instant;

use crate::coordinator::write::local::{Durability, LocalWriter, Planned};
use crate::coordinator::write::route::Route;
use crate::coordinator::write::rungs::{FeasibleRung, MetRung};
use crate::coordinator::write::{LocalCopy, Routed};
use crate::error::EventualError;
use crate::quorum::Acks;
use crate::replica::Stage;

impl LocalWriter<'_> {
    /// Stores a write at `one` as a hint, and queues it for the log.
    pub(super) async fn store_batched(
        &self,
        rungs: &[FeasibleRung],
    ) -> Result<Routed, EventualError> {
        let started = Instant::now();
        let Planned::New(applied, deltas, durability) =
            self.store_in_transit(Stage::Queued, self.fallback)?
        else {
            return Ok(Routed::Again(Route::Dynamo));
        };
        self.remember(&applied, &deltas, 1);
        let memory = rungs.iter().all(|rung| rung.memory);
        if self.await_sync(&applied, durability, memory).await?.is_some() {
            probe!("route: batched write replicated for a slow disk");
            // The disk is slow, so other nodes must acknowledge the write.
            let (applied, Durability { synced, .. }) = self.publish_delta(applied)?;
            let copy = LocalCopy::new(applied, started.elapsed());
            return Ok(Routed::Copy(Box::new(LocalCopy { pending_sync: Some(synced), ..copy })));
        }
        let index = rungs.first().map_or(0, |rung| rung.index);
        let met = MetRung { index, fallback: applied.record.fallback, is_committed: false };
        let acks = Acks { primaries: vec![self.writer.host.node], stand_ins: Vec::new() };
        let copy = LocalCopy::new(applied, started.elapsed());
        Ok(Routed::Copy(Box::new(LocalCopy { met: Some((met, acks)), ..copy })))
    }
}
