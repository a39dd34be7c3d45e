//! The signals at which the lab stops and cleans up.

use rustix::process::Signal;

use crate::cli::error::CliError;
use crate::cli::signal::{ForwardedSignals, is_termination};

/// The termination signals and, unless the process runs under `nohup`, SIGHUP.
pub(in crate::cli) struct Interrupts(ForwardedSignals);

impl Interrupts {
    pub(in crate::cli) fn listen() -> Result<Self, CliError> {
        ForwardedSignals::for_command().map(Self)
    }

    pub(in crate::cli) async fn next(&mut self) {
        self.next_signal().await;
    }

    pub(in crate::cli) async fn next_signal(&mut self) -> Signal {
        loop {
            let signal = self.0.next().await;
            if signal == Signal::HUP || is_termination(signal) {
                return signal;
            }
        }
    }
}
