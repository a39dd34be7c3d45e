//! Exact percentiles of durations held in memory, shared by the whole workspace.
//!
//! Not here: histograms, for more durations than can be kept (the benchmark has one).

use std::time::Duration;

/// The `p`/1000 quantile by the nearest-rank method; `None` if there are no durations.
pub fn per_mille(mut durations: Vec<Duration>, p: usize) -> Option<Duration> {
    durations.sort_unstable();
    let at = (durations.len() * p).div_ceil(1_000).saturating_sub(1);
    durations.get(at).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_the_nearest_rank() {
        let durations: Vec<_> = (1..=1_000).rev().map(Duration::from_micros).collect();
        let micros = |p| per_mille(durations.clone(), p);
        assert_eq!(micros(500), Some(Duration::from_micros(500)));
        assert_eq!(micros(990), Some(Duration::from_micros(990)));
        assert_eq!(per_mille(Vec::new(), 500), None);
    }
}
