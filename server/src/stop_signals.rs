//! The requests that stop a node or a long-running command: SIGTERM, SIGINT, and the end of standard input.

use std::io;

use tokio::io::AsyncReadExt;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The handlers of SIGTERM and SIGINT. They record a signal even while nothing waits for one.
#[derive(Debug)]
pub struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    /// Replaces the default action, which kills the process.
    ///
    /// # Errors
    ///
    /// The operating system refused to install a handler.
    pub fn install() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }

    /// Waits for a signal or, if `stdin_watch` is set, for the end of standard input.
    pub(crate) async fn wait(&mut self, stdin_watch: bool) {
        tokio::select! {
            () = self.next() => {}
            () = wait_for_stdin_eof(), if stdin_watch => {}
        }
    }
}

async fn wait_for_stdin_eof() {
    let mut stdin = tokio::io::stdin();
    let mut buffer = [0; 64];
    // The parent writes nothing, so end of file or an error means that it is gone.
    while matches!(stdin.read(&mut buffer).await, Ok(read) if read > 0) {}
}
