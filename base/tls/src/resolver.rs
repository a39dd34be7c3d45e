//! Name resolution for a client's connections. A lookup only adds knowledge: while the name server fails or is
//! slow, the last addresses that it returned stay in use.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// For this long after the start of a lookup, a connection prefers its result to the known addresses.
const LOOKUP_WAIT: Duration = Duration::from_millis(250);

/// The addresses of one `HOST:PORT`. Clones share them, and run at most one lookup at a time.
#[derive(Clone, Debug, Default)]
pub struct KnownAddresses(watch::Sender<State>);

#[derive(Debug, Default)]
struct State {
    /// The sorted result of the last lookup that succeeded.
    addresses: Vec<SocketAddr>,
    /// Why the last lookup that failed did so.
    problem: String,
    /// When the lookup in flight started.
    lookup_started: Option<Instant>,
}

impl KnownAddresses {
    /// Runs `look_up` unless a lookup is in flight, and returns the best known addresses, sorted.
    ///
    /// # Errors
    ///
    /// No lookup has ever succeeded.
    pub(crate) async fn refresh(
        &self,
        look_up: impl FnOnce() -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let (mut started, mut is_new, mut is_known) = (Instant::now(), false, false);
        self.0.send_modify(|state| {
            (is_new, is_known) = (state.lookup_started.is_none(), !state.addresses.is_empty());
            started = *state.lookup_started.get_or_insert(started);
        });
        if is_new {
            // A lookup cannot be cancelled, and a blocking task would delay the runtime's shutdown.
            let (known, thread) = (self.clone(), std::thread::Builder::new().name("lookup".into()));
            if let Err(error) = thread.spawn(move || known.record(look_up())) {
                self.record(Err(error));
            }
        }
        let mut updates = self.0.subscribe();
        let ended = async { drop(updates.wait_for(|it| it.lookup_started != Some(started)).await) };
        if is_known {
            // A later result serves the next connection.
            let _ = timeout_at(started + LOOKUP_WAIT, ended).await;
        } else {
            ended.await;
        }
        let state = self.0.borrow();
        if state.addresses.is_empty() {
            return Err(io::Error::other(state.problem.clone()));
        }
        Ok(state.addresses.clone())
    }

    fn record(&self, result: io::Result<Vec<SocketAddr>>) {
        self.0.send_modify(|state| {
            state.lookup_started = None;
            match result {
                Ok(mut addresses) => {
                    addresses.sort_unstable();
                    addresses.dedup();
                    state.addresses = addresses;
                }
                Err(error) => state.problem = error.to_string(),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn addresses(last_bytes: &[u8]) -> Vec<SocketAddr> {
        last_bytes.iter().map(|last| ([127, 0, 0, *last], 7450).into()).collect()
    }

    #[tokio::test]
    async fn a_failed_lookup_keeps_the_known_addresses() {
        let (known, fail) = (KnownAddresses::default(), || Err(io::Error::other("no server")));
        assert_eq!(known.refresh(fail).await.unwrap_err().to_string(), "no server");
        assert_eq!(known.refresh(|| Ok(addresses(&[2, 1, 2]))).await.unwrap(), addresses(&[1, 2]));
        assert_eq!(known.refresh(fail).await.unwrap(), addresses(&[1, 2]));
    }

    #[tokio::test]
    async fn a_slow_lookup_is_shared_and_serves_later_connections() {
        let (known, (respond, response)) = (KnownAddresses::default(), mpsc::channel());
        known.refresh(|| Ok(addresses(&[1]))).await.unwrap();
        let during = known.refresh(move || Ok(response.recv().unwrap())).await;
        assert_eq!(during.unwrap(), addresses(&[1]));
        assert_eq!(known.refresh(|| Ok(addresses(&[9]))).await.unwrap(), addresses(&[1]));
        respond.send(addresses(&[2])).unwrap();
        known.0.subscribe().wait_for(|it| it.addresses == addresses(&[2])).await.unwrap();
    }
}
