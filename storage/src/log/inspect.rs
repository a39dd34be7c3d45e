//! Read-only inspection of a log directory.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use super::format::FORMAT_VERSION;
use super::record::DecodedRecord;
use super::recover::Replay;
use super::scan::{LogEnd, Position, Visitor, walk};
use super::segment::{LogDir, Segment};
use super::{LogError, LogId, LogIdentity, Vote};
use crate::disk::{Disk, OpenMode};

/// The contents of a log directory.
#[derive(Debug)]
pub struct LogReport {
    /// The log's format version.
    pub version: u32,
    /// The owner recorded in the oldest segment; `None` if no segment with a valid header could be
    /// opened.
    pub identity: Option<LogIdentity>,
    /// Segments, the oldest first.
    pub segments: Vec<SegmentReport>,
    /// Groups by ID, as of the last valid batch.
    pub groups: BTreeMap<u64, GroupReport>,
    /// Sequence number of the last valid batch.
    pub last_batch: u64,
    /// Segment and offset at which the next batch would be written.
    pub end: (u64, u64),
    /// The error that prevents the log from being opened, if any.
    pub corruption: Option<LogError>,
}

/// Statistics of one segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentReport {
    /// The segment number, as in the file name.
    pub number: u64,
    /// Size of the segment in bytes.
    pub bytes: u64,
    /// Number of valid batches.
    pub batches: u64,
    /// Number of records in those batches.
    pub records: u64,
}

/// The state of one group in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupReport {
    /// The last saved vote.
    pub vote: Option<Vote>,
    /// The last saved committed position.
    pub committed: Option<LogId>,
    /// The last purged entry.
    pub purged: Option<LogId>,
    /// Index of the first entry.
    pub first: Option<u64>,
    /// The last entry, or the last purged entry if none is left.
    pub last: Option<LogId>,
    /// Total payload size of the entries.
    pub payload_bytes: u64,
}

/// A visitor that counts batches and records per segment while replaying them.
#[derive(Default)]
struct Inspection {
    replay: Replay,
    segments: BTreeMap<u64, (u64, u64)>,
}

impl Visitor for Inspection {
    fn batch(&mut self, segment: u64, records: u32) {
        let counts = self.segments.entry(segment).or_default();
        counts.0 += 1;
        counts.1 += u64::from(records);
    }

    fn record(&mut self, at: Position, found: DecodedRecord<'_>) -> Result<(), LogError> {
        self.replay.record(at, found)
    }
}

/// Reads as much of the log in `dir` as possible. The log should not be open: concurrent writes can
/// be misreported as corruption. Fails only if the directory cannot be listed.
pub fn inspect(disk: &Arc<dyn Disk>, dir: &Path) -> Result<LogReport, LogError> {
    let dir = LogDir { disk: Arc::clone(disk), path: dir.to_owned() };
    let listing = dir.list().map_err(LogError::disk("list the log directory"))?;
    let (segments, identity, mut corruption) = open_all(&dir, &listing.segments);
    let (mut inspection, mut end) = (Inspection::default(), LogEnd::default());
    if let Err(error) = walk(&segments, &mut inspection, &mut end) {
        corruption.get_or_insert(error);
    }
    let counts = inspection.segments;
    let segments = segments.iter().map(|segment| {
        let (batches, records) = counts.get(&segment.number).copied().unwrap_or_default();
        SegmentReport { number: segment.number, bytes: segment.bytes, batches, records }
    });
    let segments = segments.collect();
    let at = Position { segment: end.segment, offset: end.offset as u32 };
    let groups = match inspection.replay.finish(at) {
        Ok((groups, _)) => groups.into_iter().map(|(id, state)| (id, report(&state))).collect(),
        Err(error) => {
            corruption.get_or_insert(error);
            BTreeMap::new()
        }
    };
    Ok(LogReport {
        version: FORMAT_VERSION,
        identity,
        segments,
        groups,
        last_batch: end.link.sequence,
        end: (end.segment, end.offset),
        corruption,
    })
}

/// Opens segments up to the first that is missing or has a bad header.
fn open_all(
    dir: &LogDir,
    numbers: &[u64],
) -> (Vec<Segment>, Option<LogIdentity>, Option<LogError>) {
    let (mut segments, mut identity) = (Vec::<Segment>::new(), None);
    for number in numbers {
        if let Some(last) = segments.last().filter(|last| last.number + 1 != *number) {
            let (segment, detail) = (last.number + 1, "the file is missing");
            let corruption = LogError::Corrupt { segment, offset: 0, detail };
            return (segments, identity, Some(corruption));
        }
        match dir.open(*number, OpenMode::ReadOnly, identity.as_ref()) {
            Ok((segment, owner)) => {
                identity.get_or_insert(owner);
                segments.push(segment);
            }
            Err(error) => return (segments, identity, Some(error)),
        }
    }
    (segments, identity, None)
}

fn report(state: &super::group::GroupState) -> GroupReport {
    GroupReport {
        vote: state.vote,
        committed: state.committed,
        purged: state.purged,
        first: (!state.slots.is_empty()).then_some(state.first),
        last: state.last(),
        payload_bytes: state.slots.iter().map(|slot| u64::from(slot.payload_bytes)).sum(),
    }
}
