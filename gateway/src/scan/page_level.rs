//! The level and staleness in the receipts of a scan, an index query or an aggregate.
//!
//! Any replica can read at a fixed revision, whatever the level. What a page guarantees is therefore decided
//! when the first page chooses the snapshot, and the page token carries that rung to the later pages.

use quorate_proto::v1;
use quorate_types::{ReadLevel, Revision};

use crate::request::consistency::ReadPlan;
use crate::request::page_token::PageToken;

/// What the earlier pages of a read have fixed. The default is for the first page.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EarlierPages {
    /// Their snapshot; zero: none.
    pub(crate) at: Revision,
    /// The rung that chose it. Eventual rungs are not counted, because later pages omit them.
    rung: u16,
    /// Whether there are earlier pages, and they have no snapshot.
    pub(crate) lacks_snapshot: bool,
}

impl From<&PageToken> for EarlierPages {
    fn from(token: &PageToken) -> EarlierPages {
        let rung = if token.at.is_none() { 0 } else { token.bucket };
        EarlierPages { rung, ..EarlierPages::default() }.with_rows_at(token.at)
    }
}

impl EarlierPages {
    /// The state after rows were read at the snapshot `at`; zero: none.
    pub(crate) fn with_rows_at(self, at: Revision) -> EarlierPages {
        EarlierPages { at, lacks_snapshot: at.is_none(), ..self }
    }

    /// The snapshot to report for a page that was read at `at`. It must be one that the earlier rows are from.
    pub(crate) fn reported_snapshot(self, at: Revision) -> Revision {
        if self.lacks_snapshot { Revision::ZERO } else { at }
    }

    /// The level at which to read a page for a rung at `level`: never stronger than that of its snapshot.
    pub(crate) fn level(self, plan: &ReadPlan, level: ReadLevel) -> ReadLevel {
        if self.at.is_none() {
            return level;
        }
        let rung = plan.rungs().nth(self.next_rung(plan, level).into());
        rung.map_or(level, |rung| rung.level)
    }

    /// The rung for the token of a page that is read at `level`.
    pub(crate) fn next_rung(self, plan: &ReadPlan, level: ReadLevel) -> u16 {
        let failed = plan.rungs().take_while(|rung| rung.level != level);
        let failed = failed.filter(|rung| {
            !matches!(rung.level, ReadLevel::Eventual(_) | ReadLevel::StrictEventual(_))
        });
        u16::try_from(failed.count()).unwrap_or(u16::MAX).max(self.rung)
    }

    /// Makes a page's receipt describe its snapshot as of the first page's request. `requested_at` is the
    /// revision that the caller chose; zero: none.
    pub(crate) fn correct_receipt(
        self,
        receipt: &mut v1::Receipt,
        plan: &ReadPlan,
        requested_at: Revision,
    ) {
        if receipt.rung < u32::from(self.rung) && usize::from(self.rung) < plan.len() {
            receipt.rung = self.rung.into();
            let reason = "failed to serve the first page at this level";
            receipt.failed.resize(self.rung.into(), reason.to_owned());
        }
        // The snapshot met the bound when it was chosen. Replicas measure its age later, with other clocks.
        // The bound of a linearizable snapshot is zero, even if its revision is that of an old write.
        if let Some(level) = receipt.level
            && matches!(level.level(), v1::Level::Bounded | v1::Level::Linearizable)
            && requested_at.is_none()
        {
            let bound_ms = u64::from(level.staleness_max_ms);
            receipt.staleness_ms =
                Some(receipt.staleness_ms.map_or(bound_ms, |it| it.min(bound_ms)));
        }
    }
}
