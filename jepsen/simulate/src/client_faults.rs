//! Faults of clients and their connections: wrong wall clocks, lost responses, and first attempts of writes that
//! arrive after their retries.
//!
//! The client library has one environment per thread, so the faults of one client are in a task-local value.

use std::cell::Cell;
use std::time::Duration;

use quorate_storage::disk::sim::SeededRng;
use quorate_types::Timestamp;

use crate::plan::one_of;
use crate::settings::Settings;

/// The range of the time for which a first attempt is held.
pub(crate) const HOLD_TIMES: (Duration, Duration) =
    (Duration::from_millis(50), Duration::from_secs(10));
/// The percentage of writes whose first attempt is held, with the setting `late-attempts`.
pub(crate) const HOLD_PERCENT: u64 = 10;
/// The percentage of writes whose response is lost, with the setting `lost-responses`.
pub(crate) const LOSS_PERCENT: u64 = 30;
/// The maximum time until a client notices that its connection has broken.
pub(crate) const BREAK_DELAY_MAX: Duration = Duration::from_millis(300);
/// The errors of wrong clocks, on both sides of the 500 ms that nodes tolerate.
const CLOCK_ERRORS_MS: [i64; 7] = [80, 300, 480, 1_000, 4_000, 60_000, 900_000];
const WRONG_CLOCKS_PERCENT: u64 = 60;

tokio::task_local! {
    static CLIENT: ClientState;
}

struct ClientState {
    clock: ClockError,
    hold: Cell<Option<Duration>>,
}

/// How far a client's wall clock is ahead.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClockError {
    pub(crate) ahead_ms: i64,
}

impl ClockError {
    /// Chooses the error of one client.
    pub(crate) fn random(settings: &Settings, rng: &mut SeededRng) -> ClockError {
        let is_wrong = settings.has_wrong_client_clocks && rng.percent(WRONG_CLOCKS_PERCENT);
        let ahead_ms = one_of(rng, &CLOCK_ERRORS_MS) * one_of(rng, &[-1, 1]);
        ClockError { ahead_ms: ahead_ms * i64::from(is_wrong) }
    }

    /// Runs the calls of a client with this clock. `ClientNetwork` holds their first write for `hold`.
    pub(crate) fn scope<F: Future>(
        self,
        hold: Option<Duration>,
        calls: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        CLIENT.scope(ClientState { clock: self, hold: Cell::new(hold) }, calls)
    }
}

/// What the current client's clock shows at the true time `now`.
pub(crate) fn client_time(now: Timestamp) -> Timestamp {
    let ahead_ms = CLIENT.try_with(|it| it.clock.ahead_ms).unwrap_or(0);
    Timestamp(now.0.saturating_add_signed(ahead_ms * 1_000))
}

/// The time for which to hold a call of the current client to the gRPC method at `path`.
pub(crate) fn take_hold(path: &str) -> Option<Duration> {
    let method = path.strip_prefix("/quorate.v1.Kv/")?;
    let is_write = ["Put", "Delete", "Update", "Batch", "CompareAndSet", "Txn"].contains(&method);
    CLIENT.try_with(|it| is_write.then(|| it.hold.take())).ok()??
}
