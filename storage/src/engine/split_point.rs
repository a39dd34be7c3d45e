//! Measures a range's size and finds its midpoint, for splitting.

use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::error::EngineError;
use super::table::RangeTable;
use super::view::FileView;

/// Maximum number of sampled keys from which the midpoint is chosen.
const SAMPLES_MAX: usize = 256;
/// Initial distance between samples, in bytes.
const STEP_BYTES: u64 = 1 << 10;

/// A range's size and midpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitPoint {
    /// Bytes of live keys and values on disk, including per-record metadata.
    pub bytes: u64,
    /// The key closest to the midpoint by size; `None` if no key has at least 1 KiB before it.
    pub middle: Option<Bytes>,
}

/// Evenly spaced key samples. The spacing doubles as the scan grows.
struct KeySampler {
    samples: Vec<(u64, Bytes)>,
    step: u64,
    bytes: u64,
}

impl KeySampler {
    fn observe(&mut self, key: &[u8], bytes: usize) {
        let last = self.samples.last().map_or(0, |(at, _)| *at);
        if self.bytes >= last + self.step {
            self.samples.push((self.bytes, Bytes::copy_from_slice(key)));
        }
        if self.samples.len() > SAMPLES_MAX {
            let mut number = 0_usize;
            self.samples.retain(|_| {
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
    pub async fn split_point(&self) -> Result<SplitPoint, EngineError> {
        self.split_point_within(self.interval()).await
    }

    /// Like [`RangeTable::split_point`], for the rows in `interval`, which must be part of the range's.
    ///
    /// # Errors
    /// As [`RangeTable::get`].
    pub async fn split_point_within(
        &self,
        interval: (Bytes, Bytes),
    ) -> Result<SplitPoint, EngineError> {
        let view = {
            let state = self.range.state.read();
            self.check_readable(&state)?;
            state.view.clone()
        };
        let result = self
            .engine
            .run_in_background("engine-walk", move || find_split_point(&view, &interval));
        self.engine.fail_on_fatal(result.await)
    }
}

fn find_split_point(view: &FileView, interval: &(Bytes, Bytes)) -> Result<SplitPoint, EngineError> {
    let mut sampler = KeySampler { samples: Vec::new(), step: STEP_BYTES, bytes: 0 };
    for row in view.rows_in(interval)? {
        let row = row?;
        sampler.observe(row.key(), row.record().len());
    }
    let half = sampler.bytes / 2;
    let nearest = sampler.samples.into_iter().min_by_key(|(at, _)| at.abs_diff(half));
    Ok(SplitPoint { bytes: sampler.bytes, middle: nearest.map(|(_, key)| key) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_middle_is_near_half_of_the_bytes() {
        for keys in [2_000_u32, 100_000] {
            let mut sampler = KeySampler { samples: Vec::new(), step: STEP_BYTES, bytes: 0 };
            for key in 0..keys {
                // The second half of the keys has three quarters of the bytes.
                let value = if key < keys / 2 { 96 } else { 296 };
                sampler.observe(&key.to_be_bytes(), value);
            }
            assert!(
                sampler.samples.len() <= SAMPLES_MAX && sampler.samples.len() > SAMPLES_MAX / 4
            );
            let half = sampler.bytes / 2;
            let (at, _) = sampler.samples.iter().min_by_key(|(at, _)| at.abs_diff(half)).unwrap();
            assert!(at.abs_diff(half) < sampler.bytes / 50, "{at} of {}", sampler.bytes);
        }
    }
}
