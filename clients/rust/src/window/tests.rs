//! Tests of the congestion window, with a paused clock.

#![allow(clippy::unwrap_used)]

use futures::future::join_all;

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
async fn waiting_requests_double_the_window_once_and_only_while_responses_arrive() {
    // What the node reports meanwhile, and how many of 100 waiting requests then get a slot.
    for (is_congested, entered) in [(None, 0), (Some(true), 0), (Some(false), SIZE_INITIAL + 2)] {
        let window = Window::default();
        let _in_flight = fill(&window);
        let waiting = join_all((0..100).map(|_| timeout(3 * SECOND, window.enter(4 * SECOND))));
        let respond = async {
            sleep(SECOND / 2).await;
            is_congested.into_iter().for_each(|it| window.record_response(it));
        };
        let (slots, ()) = tokio::join!(waiting, respond);
        assert_eq!(slots.iter().flatten().count(), entered, "{is_congested:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_near_its_deadline_lets_a_newer_one_go_first() {
    let window = Window::default();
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
