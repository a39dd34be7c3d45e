//! The send queue of one connection to a peer.
//!
//! Each node dials its own connections. A node that has just started can therefore send requests before its peers have
//! redialled it. Their responses wait here for the connection, because the caller cannot tell that they were dropped.

use std::time::Duration;

use prost::Message;
use quorate_proto::internal::Envelope;
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio::time::Instant;
use tracing_mutex::parkinglot::{Mutex, RwLock};

use super::SendError;

/// How long a response waits for a connection. It covers several refused attempts to connect.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// Once this many responses or bytes are waiting, further responses are dropped.
const WAITING_MAX: usize = 1_024;
const WAITING_BYTES_MAX: usize = 1 << 20;

/// The queue of the current connection, if there is one.
#[derive(Debug, Default)]
pub(super) struct Lane {
    sender: RwLock<Option<mpsc::Sender<Envelope>>>,
    waiting: Mutex<WaitingResponses>,
}

#[derive(Debug, Default)]
struct WaitingResponses {
    responses: Vec<(Instant, Envelope)>,
    bytes: usize,
}

impl Lane {
    /// Queues a message. Never blocks.
    pub(super) fn send(&self, envelope: Envelope) -> Result<(), SendError> {
        // Holding this lock keeps `connect` from missing a response.
        let sender = self.sender.read();
        match sender.as_ref() {
            Some(sender) => sender.try_send(envelope).map_err(|error| match error {
                TrySendError::Full(_) => SendError::Full,
                TrySendError::Closed(_) => SendError::NotConnected,
            }),
            None if envelope.response => self.wait_for_connection(envelope),
            None => Err(SendError::NotConnected),
        }
    }

    fn wait_for_connection(&self, response: Envelope) -> Result<(), SendError> {
        let mut waiting = self.waiting.lock();
        if waiting.responses.len() >= WAITING_MAX || waiting.bytes >= WAITING_BYTES_MAX {
            return Err(SendError::NotConnected);
        }
        waiting.bytes += response.encoded_len();
        waiting.responses.push((Instant::now(), response));
        Ok(())
    }

    /// Switches to the queue of a new connection, and adds the waiting responses to it.
    pub(super) fn connect(&self, queue: mpsc::Sender<Envelope>) {
        let mut sender = self.sender.write();
        self.drop_old_responses();
        let waiting = std::mem::take(&mut *self.waiting.lock());
        for (_, response) in waiting.responses {
            // This fails only if the connection has already ended.
            let _ = queue.try_send(response);
        }
        *sender = Some(queue);
    }

    pub(super) fn disconnect(&self) {
        *self.sender.write() = None;
    }

    pub(super) fn is_connected(&self) -> bool {
        self.sender.read().is_some()
    }

    /// Frees the responses that have waited too long.
    pub(super) fn drop_old_responses(&self) {
        let waiting = &mut *self.waiting.lock();
        waiting.responses.retain(|(since, _)| since.elapsed() < WAIT_MAX);
        waiting.bytes = waiting.responses.iter().map(|(_, it)| it.encoded_len()).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(id: u64) -> Envelope {
        Envelope { id, response: true, ..Envelope::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn only_recent_responses_wait_for_a_connection() {
        let lane = Lane::default();
        lane.send(response(1)).unwrap();
        tokio::time::sleep(WAIT_MAX).await;
        lane.send(response(2)).unwrap();
        assert_eq!(lane.send(Envelope::default()), Err(SendError::NotConnected));
        let (queue, mut sent) = mpsc::channel(8);
        lane.connect(queue);
        lane.send(response(3)).unwrap();
        let sent = std::iter::from_fn(|| sent.try_recv().ok());
        assert_eq!(sent.map(|it| it.id).collect::<Vec<_>>(), [2, 3]);
    }

    #[tokio::test]
    async fn waiting_responses_are_bounded() {
        let lane = Lane::default();
        let accepted = (0..2 * WAITING_MAX).filter(|_| lane.send(response(1)).is_ok());
        assert_eq!(accepted.count(), WAITING_MAX);
    }
}
