//! Restores from a cluster whose revisions were ahead of the wall clock, because a clock had been wrong.

use quorate_proto::v1::SurveyResponse;
use quorate_types::Timestamp;
use quorate_types::expiry_clock::LEAD_DECAY_DIVISOR;
use quorate_types::limits::CLOCK_OFFSET_MAX;

use crate::{Archive, BackupError, Observer};

/// The revision that `cluster` must advance to before it takes data up to `newest`, or 0 if it need not.
/// `source_lead` is in microseconds; the result also covers the revisions that the source has issued since.
pub(crate) fn required_revision(
    cluster: &SurveyResponse,
    newest: u64,
    source_lead: u64,
    observer: &dyn Observer,
) -> u64 {
    if Timestamp(newest) <= Timestamp(cluster.now).saturating_add(CLOCK_OFFSET_MAX) {
        return 0;
    }
    let wall = cluster.now.saturating_sub(cluster.lead);
    let required = newest.max(wall.saturating_add(source_lead));
    observer.on_message(&format!(
        "the data is ahead of the cluster's clock: revisions of all keyspaces will continue from {}",
        Timestamp(required).to_rfc3339()
    ));
    required
}

/// The revision that the source had reached at a wall-clock time, by the newest backup that covers it.
/// Returns `time` itself if none does.
pub(crate) async fn revision_at(
    archive: &Archive,
    id: Option<&str>,
    time: Timestamp,
) -> Result<Timestamp, BackupError> {
    for backup in archive.candidates(id, None).await? {
        // Binary search for the first pass at or after that time.
        let (mut low, mut pass) = (0, backup.last.clone());
        while backup.last.lead > 0 && low < pass.number {
            let middle = archive.manifest(&backup.id, low.midpoint(pass.number)).await?;
            if middle.through.saturating_sub(middle.lead) >= time.0 {
                pass = middle;
            } else {
                low = middle.number + 1;
            }
        }
        let mut revision = time.0.saturating_add(pass.lead);
        if pass.lead > 0 {
            revision += pass.through.saturating_sub(revision) / u64::from(LEAD_DECAY_DIVISOR);
        }
        let mut spans = backup.last.spans.iter();
        if spans.any(|span| (span.from..=span.through).contains(&revision)) {
            return Ok(Timestamp(revision));
        }
    }
    Ok(time)
}
