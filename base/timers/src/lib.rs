//! The pace of a node's periodic work.
//!
//! An idle node spends its CPU time on waking up, and on visiting ranges that have no work. So its loops wake
//! together ([`next_round`]), and visit idle ranges less often the more there are ([`stride`]).

use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep, sleep_until};

/// The number of idle ranges that one round visits, until the stride has reached [`STRIDE_MAX`].
const IDLE_RANGES_PER_ROUND: usize = 50;
/// The largest stride, until a round would visit more than [`IDLE_RANGES_PER_ROUND_MAX`].
const STRIDE_MAX: usize = 20;
const IDLE_RANGES_PER_ROUND_MAX: usize = 1_000;

/// The time from which all rounds of this process count.
static ORIGIN: OnceLock<Instant> = OnceLock::new();

/// Makes the loops of this process wake together. Simulations do not call it: their nodes share a process, and must
/// reach every order of events.
pub fn align_rounds() {
    ORIGIN.get_or_init(Instant::now);
}

/// Waits for the next round of a loop, for at most `period`. After [`align_rounds`], rounds begin at multiples of
/// their period, which should be a multiple of 100 ms. Missed rounds are not made up for.
pub fn next_round(period: Duration) -> Sleep {
    match ORIGIN.get() {
        Some(origin) => sleep_until(*origin + next_multiple(origin.elapsed(), period)),
        None => sleep(period),
    }
}

/// The first multiple of `period` after `time`.
fn next_multiple(time: Duration, period: Duration) -> Duration {
    let past_nanos = time.as_nanos() % period.as_nanos().max(1);
    time + period - Duration::from_nanos(past_nanos as u64)
}

/// The number of rounds in which a loop visits each idle range once, if there are this many ranges. At least 1.
pub fn stride(ranges: usize) -> u32 {
    let stride = (1 + ranges / IDLE_RANGES_PER_ROUND).min(STRIDE_MAX);
    u32::try_from(stride.max(1 + ranges / IDLE_RANGES_PER_ROUND_MAX)).unwrap_or(u32::MAX)
}

/// Tells by its ID whether a loop visits an idle range in `round`, if there are this many ranges.
pub fn turns(ranges: usize, round: u64) -> impl Fn(u64) -> bool {
    let stride = stride(ranges).into();
    move |range| range.wrapping_add(round).is_multiple_of(stride)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_of_different_periods_coincide() {
        let next = |time, period| {
            next_multiple(Duration::from_millis(time), Duration::from_millis(period)).as_millis()
        };
        assert_eq!([next(903, 100), next(817, 200), next(501, 500)], [1_000; 3]);
        assert_eq!(next(1_000, 100), 1_100);
    }

    #[test]
    fn the_stride_limits_both_the_cost_of_a_round_and_the_delay() {
        assert_eq!([0, 49, 600, 1_000, 19_000, 50_000].map(stride), [1, 1, 13, 20, 20, 51]);
    }
}
