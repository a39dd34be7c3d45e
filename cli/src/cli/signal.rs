//! Signals as futures for long-running commands: stop signals, and signals to forward to a child program.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use quorate_server::StopSignals;
use rustix::process::Signal as Number;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::error::CliError;
use super::exit::Exit;

/// Signals that are forwarded to a child program.
const FORWARDED: [Number; 6] =
    [Number::TERM, Number::INT, Number::QUIT, Number::HUP, Number::USR1, Number::USR2];

/// Listens for stop signals. From now on, they no longer terminate the process.
pub(super) fn stop_signals() -> Result<StopSignals, CliError> {
    StopSignals::install().map_err(listen_error)
}

/// Listens for signals to forward to a child program. Once it is created, they no longer terminate the
/// process.
pub(super) struct ForwardedSignals(Vec<(Number, Signal)>);

impl ForwardedSignals {
    /// Starts listening. SIGHUP stays ignored if it already was (`nohup`).
    pub(super) fn listen() -> io::Result<Self> {
        let hangup_is_ignored = quorate_platform::platform().ignores_hangup();
        let listened = FORWARDED
            .into_iter()
            .filter(|number| *number != Number::HUP || !hangup_is_ignored)
            .map(|number| Ok((number, listen(number)?)));
        listened.collect::<io::Result<_>>().map(Self)
    }

    /// Like [`ForwardedSignals::listen`], but returns a [`CliError`].
    pub(super) fn for_command() -> Result<Self, CliError> {
        Self::listen().map_err(listen_error)
    }

    /// Waits for the next signal.
    pub(super) async fn next(&mut self) -> Number {
        poll_fn(|context| {
            for (number, signal) in &mut self.0 {
                if signal.poll_recv(context).is_ready() {
                    return Poll::Ready(*number);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Whether the signal requests termination.
pub(super) fn is_termination(number: Number) -> bool {
    matches!(number, Number::TERM | Number::INT | Number::QUIT)
}

/// The shell exit code of a process terminated by this signal.
pub(super) fn exit_code(number: Number) -> Exit {
    Exit::Command(u8::try_from(128 + number.as_raw()).unwrap_or(u8::MAX))
}

fn listen(number: Number) -> io::Result<Signal> {
    signal(SignalKind::from_raw(number.as_raw()))
}

fn listen_error(error: io::Error) -> CliError {
    let message = format!("cannot listen for signals: {error}");
    CliError::refused(Exit::Failed, message, "")
}
