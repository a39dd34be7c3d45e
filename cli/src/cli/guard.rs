//! The guard process between a command and the program that it runs. It ensures that the program's
//! descendants exit with it, even if the command is killed with SIGKILL.
//!
//! The guard is the `quorate` binary, started by `job` under the name [`NAME`]. It reads the signals to
//! forward from a pipe, one byte each. A closed pipe or an overdue heartbeat means that the command is gone.
//! The guard exits with the program's exit code.

use std::env::ArgsOs;
use std::ffi::OsString;
use std::fs::File;
use std::process::ExitCode;
use std::time::Duration;

use quorate_platform::platform;
use rustix::process::{Pid, Signal as Number};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use super::descendants;
use super::error::CliError;
use super::exit::Exit;
use super::signal::{ForwardedSignals, exit_code, is_termination};

/// The guard's process name (`argv[0]`).
pub(super) const NAME: &str = "quorate-guard";

/// Argument that stands for an absent duration.
const NONE: &str = "-";
/// The heartbeat byte, sent instead of a signal number.
pub(super) const HEARTBEAT: u8 = 0;
/// Terminals, `kill -TERM -GROUP` and service managers signal every process, including the program. All of
/// those signals arrive within this window.
const SIGNAL_DEDUP_WINDOW: Duration = Duration::from_millis(100);
/// How long to remember a signal sent to every process. Longer than the command takes to forward it.
const SIGNAL_RETENTION: Duration = Duration::from_secs(1);

/// The arguments that `job` passes to its guard.
pub(super) struct GuardArgs {
    /// Where to open the pipe from the command.
    pub(super) pipe_path: String,
    /// Grace period for the program's leftover processes; `None` leaves them running.
    pub(super) grace: Option<Duration>,
    /// The program is killed after this long without a heartbeat; `None` disables the check.
    pub(super) heartbeat_timeout: Option<Duration>,
}

impl GuardArgs {
    /// Encodes the settings as arguments, which precede the program and its arguments.
    pub(super) fn arguments(&self) -> [String; 3] {
        let millis = |time: Option<Duration>| {
            time.map_or_else(|| NONE.to_owned(), |time| time.as_millis().to_string())
        };
        [self.pipe_path.clone(), millis(self.grace), millis(self.heartbeat_timeout)]
    }

    fn parse(arguments: &mut ArgsOs) -> Option<Self> {
        let mut next = || arguments.next()?.into_string().ok();
        let time = |text: String| match text.as_str() {
            NONE => Some(None),
            millis => Some(Some(Duration::from_millis(millis.parse().ok()?))),
        };
        Some(Self { pipe_path: next()?, grace: time(next()?)?, heartbeat_timeout: time(next()?)? })
    }
}

/// Runs as a guard, if this process was started as one.
pub(super) fn main() -> Option<ExitCode> {
    let mut arguments = std::env::args_os();
    if arguments.next()? != NAME {
        return None;
    }
    let ended = GuardArgs::parse(&mut arguments)
        .ok_or_else(|| CliError::usage(format!("`{NAME}` can only be started by `quorate`"), ""))
        .and_then(|args| guard(&args, arguments.collect()));
    Some(match ended {
        Ok(code) => code.into(),
        Err(error) => {
            error.report();
            error.exit().into()
        }
    })
}

fn guard(args: &GuardArgs, command: Vec<OsString>) -> Result<Exit, CliError> {
    let failed = |error| CliError::file("start", NAME.as_ref(), error);
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.map_err(failed)?.block_on(async {
        let pipe = File::open(&args.pipe_path).and_then(Receiver::from_file);
        let mut guard = Guard {
            pipe: pipe.map_err(failed)?,
            signals: ForwardedSignals::listen().map_err(failed)?,
            received: Vec::new(),
            stop_requested: false,
        };
        let code = guard.run(&command, args.heartbeat_timeout).await?;
        if let Some(grace) = args.grace {
            guard.terminate_leftovers(grace).await;
        }
        Ok(code)
    })
}

struct Guard {
    pipe: Receiver,
    signals: ForwardedSignals,
    /// Signals that the guard received directly, and so were sent to every process.
    received: Vec<(Number, Instant)>,
    stop_requested: bool,
}

impl Guard {
    /// Runs the program until it exits.
    async fn run(
        &mut self,
        command: &[OsString],
        heartbeat_timeout: Option<Duration>,
    ) -> Result<Exit, CliError> {
        let (program, arguments) =
            command.split_first().ok_or_else(|| CliError::usage("no COMMAND", ""))?;
        let failed = |error| CliError::file("run", program.as_ref(), error);
        platform().adopt_orphans();
        let mut child_exits = signal(SignalKind::child()).map_err(failed)?;
        let child = std::process::Command::new(program).args(arguments).spawn();
        let program = Pid::from_child(&child.map_err(failed)?);
        let mut last_heartbeat = Instant::now();
        loop {
            let heartbeat_expired = async {
                match heartbeat_timeout {
                    Some(heartbeat_timeout) => {
                        tokio::time::sleep_until(last_heartbeat + heartbeat_timeout).await
                    }
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                // A heartbeat that was sent in time may be read late.
                biased;
                _ = child_exits.recv() => {
                    let mut ended = None;
                    descendants::reap(|pid, code| if pid == program { ended = Some(code) });
                    if let Some(code) = ended {
                        return Ok(Exit::Command(code));
                    }
                }
                message = next(&mut self.pipe) => match message {
                    Some(GuardMessage::Heartbeat) => last_heartbeat = Instant::now(),
                    Some(GuardMessage::Forward(number)) => self.forward_signal(program, number).await,
                    None => {
                        descendants::kill_all().await;
                        return Ok(exit_code(Number::KILL));
                    }
                },
                () = heartbeat_expired => {
                    descendants::kill_all().await;
                    return Ok(exit_code(Number::KILL));
                }
                number = self.signals.next() => self.record_signal(number),
            }
        }
    }

    fn record_signal(&mut self, number: Number) {
        self.stop_requested |= is_termination(number);
        self.received.push((number, Instant::now()));
    }

    /// Forwards a signal that the command received, unless it was sent to every process.
    async fn forward_signal(&mut self, program: Pid, number: Number) {
        let deadline = Instant::now() + SIGNAL_DEDUP_WINDOW;
        while let Ok(received) = tokio::time::timeout_at(deadline, self.signals.next()).await {
            self.record_signal(received);
        }
        self.stop_requested |= is_termination(number);
        self.received.retain(|(_, at)| at.elapsed() < SIGNAL_RETENTION);
        if self.received.iter().any(|(received, _)| *received == number) {
            return;
        }
        if is_termination(number) {
            // Signal all descendants, as a terminal does: a shell handles signals only after its child exits.
            return descendants::signal(&descendants::all(), number);
        }
        // The process may have just exited.
        let _ = rustix::process::kill_process(program, number);
    }

    /// Terminates the program's leftover processes. A daemon in its own session keeps running, unless the
    /// program received a termination signal.
    async fn terminate_leftovers(&mut self, grace: Duration) {
        let remaining =
            if self.stop_requested { descendants::all } else { descendants::in_this_session };
        let killed = async { while next(&mut self.pipe).await.is_some() {} };
        tokio::select! {
            () = descendants::terminate(remaining, grace) => {}
            () = killed => descendants::kill_all().await,
        }
    }
}

/// A message from the command to its guard.
enum GuardMessage {
    /// The command is still running.
    Heartbeat,
    /// The command received this signal.
    Forward(Number),
}

/// Reads the next message; `None` if the command has exited or closed the pipe to stop the program.
async fn next(pipe: &mut Receiver) -> Option<GuardMessage> {
    let mut byte = [0];
    match pipe.read(&mut byte).await {
        Ok(1) if byte[0] == HEARTBEAT => Some(GuardMessage::Heartbeat),
        Ok(1) => Number::from_named_raw(byte[0].into()).map(GuardMessage::Forward),
        Ok(_) | Err(_) => None,
    }
}
