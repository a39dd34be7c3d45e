//! Measures a range's size and finds its midpoint, for splitting.

use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::error::EngineError;
use super::table::RangeTable;
use super::view::FileView;

/// Maximum number of sampled keys from which the midpoint is chosen.
const PLACES_MAX: usize = 256;
/// Initial distance between samples, in bytes.
const STEP_BYTES: u64 = 1 << 10;

/// A range's size and midpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Halves {
    /// Bytes of live keys and values on disk, including per-record metadata.
    pub bytes: u64,
    /// The key closest to the midpoint by size; `None` if no key has at least 1 KiB before it.
    pub middle: Option<Bytes>,
}

/// Evenly spaced key samples. The spacing doubles as the scan grows.
struct Places {
    kept: Vec<(u64, Bytes)>,
    step: u64,
    bytes: u64,
}

impl Places {
    fn pass(&mut self, key: &[u8], bytes: usize) {
        let last = self.kept.last().map_or(0, |(at, _)| *at);
        if self.bytes >= last + self.step {
            self.kept.push((self.bytes, Bytes::copy_from_slice(key)));
        }
        if self.kept.len() > PLACES_MAX {
            let mut number = 0_usize;
            self.kept.retain(|_| {
                number += 1;
                number.is_multiple_of(2)
            });
            self.step *= 2;
        }
        self.bytes += (key.len() + bytes) as u64;
    }
}

impl RangeTable {
    /// Memtable bytes flushed since the range was opened, including superseded versions. This is an
    /// upper bound on the growth of its keys and values.
    pub fn flushed_bytes(&self) -> u64 {
        self.range.flushed_bytes.load(Ordering::Relaxed)
    }

    /// Scans the range's rows on disk, on a background worker, to find its size and midpoint.
    ///
    /// # Errors
    /// As [`RangeTable::get`].
    pub async fn halves(&self) -> Result<Halves, EngineError> {
        let view = {
            let state = self.range.state.read();
            self.check_served(&state)?;
            state.view.clone()
        };
        let interval = self.range.interval.clone();
        let walked = self
            .engine
            .apart("engine-walk", move || walk(&view, &interval));
        self.engine.watched(walked.await)
    }
}

fn walk(view: &FileView, interval: &(Bytes, Bytes)) -> Result<Halves, EngineError> {
    let mut places = Places {
        kept: Vec::new(),
        step: STEP_BYTES,
        bytes: 0,
    };
    for row in view.rows_of(interval)? {
        let (key, stored) = row?;
        places.pass(key.value(), stored.value().len());
    }
    let half = places.bytes / 2;
    let nearest = places
        .kept
        .into_iter()
        .min_by_key(|(at, _)| at.abs_diff(half));
    Ok(Halves {
        bytes: places.bytes,
        middle: nearest.map(|(_, key)| key),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_middle_is_near_half_of_the_bytes() {
        for keys in [2_000_u32, 100_000] {
            let mut places = Places {
                kept: Vec::new(),
                step: STEP_BYTES,
                bytes: 0,
            };
            for key in 0..keys {
                // The second half of the keys has three quarters of the bytes.
                let value = if key < keys / 2 { 96 } else { 296 };
                places.pass(&key.to_be_bytes(), value);
            }
            assert!(places.kept.len() <= PLACES_MAX && places.kept.len() > PLACES_MAX / 4);
            let half = places.bytes / 2;
            let (at, _) = places
                .kept
                .iter()
                .min_by_key(|(at, _)| at.abs_diff(half))
                .unwrap();
            assert!(
                at.abs_diff(half) < places.bytes / 50,
                "{at} of {}",
                places.bytes
            );
        }
    }
}
