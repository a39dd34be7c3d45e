//! Tests of the congestion window, with a paused clock.

#![allow(clippy::unwrap_used)]

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn fill(window: &Window) -> Vec<Slot<'_>> {
    std::iter::from_fn(|| window.try_enter()).collect()
}

/// Sends as many requests as fit, and returns their number.
fn round_trip(window: &Window, is_congested: bool) -> usize {
    let slots = fill(window);
    slots.iter().for_each(|_| window.record_response(is_congested));
    slots.len()
}

#[tokio::test(start_paused = true)]
async fn the_window_doubles_until_congestion_shrinks_it_and_then_grows_slowly() {
    let window = Window::default();
    assert_eq!([false; 7].map(|it| round_trip(&window, it)), [16, 32, 64, 128, 256, 512, 512]);
    let slots = fill(&window);
    (0..408).for_each(|_| window.record_response(true));
    drop(slots);
    assert_eq!([false, false, true, true].map(|it| round_trip(&window, it)), [104, 114, 125, 4]);
    sleep(CONGESTION_TIME).await;
    assert_eq!([false; 3].map(|it| round_trip(&window, it)), [4, 8, 16]);
}

#[tokio::test(start_paused = true)]
async fn a_burst_is_limited_to_what_was_served_in_a_second() {
    let window = Window::default();
    for _ in 0..1_000 {
        let _slot = window.try_enter().unwrap();
        window.record_response(false);
        sleep(SECOND / 100).await;
    }
    assert_eq!(fill(&window).len(), 100);
    sleep(SECOND).await;
    assert_eq!(fill(&window).len(), SIZE_INITIAL);
}

#[tokio::test(start_paused = true)]
async fn slow_responses_delay_a_request_for_long_only_if_a_node_is_congested() {
    let window = Window::default();
    let slots = fill(&window);
    window.record_response(true);
    assert!(timeout(4 * SECOND, window.enter(4 * SECOND)).await.is_err());
    sleep(CONGESTION_TIME).await;
    let started = Instant::now();
    let _slot = window.enter(4 * SECOND).await;
    assert_eq!(started.elapsed(), SECOND);
    assert_eq!(fill(&window).len(), PIPELINE_IN_FLIGHT_MAX - slots.len() - 1);
}

#[tokio::test(start_paused = true)]
async fn a_request_near_its_deadline_lets_a_newer_one_go_first() {
    let window = Window::default();
    window.open_unless_congested();
    let mut slots = fill(&window);
    let old = timeout(8 * SECOND, window.enter(8 * SECOND));
    let new = async {
        sleep(5 * SECOND).await;
        window.enter(8 * SECOND).await
    };
    let release = async {
        sleep(6 * SECOND).await;
        slots.pop();
    };
    let (old, _new, ()) = tokio::join!(old, new, release);
    assert!(old.is_err());
}
