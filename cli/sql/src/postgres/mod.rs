//! Serves sessions over the Postgres wire protocol, for `psql`, drivers, ORMs and BI tools. All connections
//! share one Quorate client and read as its user. There is no TLS: the caller decides where to listen.

mod binary;
mod cells;
mod errors;
mod queries;
mod startup;

use std::sync::Arc;
use std::time::Duration;

use pgwire::api::auth::StartupHandler;
use pgwire::api::cancel::{CancelHandler, DefaultCancelHandler};
use pgwire::api::query::{ExtendedQueryHandler, SimpleQueryHandler};
use pgwire::api::{ConnectionManager, PgWireServerHandlers};
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use self::queries::Portals;
use crate::session::Session;

/// Maximum number of connections that run queries. Further connections receive an error.
const SESSIONS_MAX: usize = 100;
/// Maximum number of open sockets. Cancel requests and rejected connections also need a socket each.
const SOCKETS_MAX: usize = 2 * SESSIONS_MAX;
/// Delay after `accept` fails, for example because file descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// One client's connection.
struct Connection {
    /// The password that the client must send, if any.
    password: Option<Arc<str>>,
    /// The connection arrived when `SESSIONS_MAX` was already reached.
    is_refused: bool,
    cancels: Arc<ConnectionManager>,
    session: Mutex<Session>,
    portals: Mutex<Portals>,
}

struct Handlers(Arc<Connection>);

impl PgWireServerHandlers for Handlers {
    fn simple_query_handler(&self) -> Arc<impl SimpleQueryHandler> {
        Arc::clone(&self.0)
    }

    fn extended_query_handler(&self) -> Arc<impl ExtendedQueryHandler> {
        Arc::clone(&self.0)
    }

    fn startup_handler(&self) -> Arc<impl StartupHandler> {
        Arc::clone(&self.0)
    }

    fn cancel_handler(&self) -> Arc<impl CancelHandler> {
        Arc::new(DefaultCancelHandler::new(Arc::clone(&self.0.cancels)))
    }
}

/// Serves until the future is dropped, which closes all connections. Each connection starts with a copy of
/// `session`, and must first send `password` if one is set.
pub async fn serve(listener: TcpListener, session: Session, password: Option<String>) {
    let password: Option<Arc<str>> = password.map(Arc::from);
    let cancels = Arc::new(ConnectionManager::new());
    let mut open = JoinSet::new();
    loop {
        let Ok((socket, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        while open.try_join_next().is_some() {}
        if open.len() >= SOCKETS_MAX {
            continue;
        }
        let connection = Connection {
            password: password.clone(),
            is_refused: open.len() >= SESSIONS_MAX,
            cancels: Arc::clone(&cancels),
            session: Mutex::new(session.fork()),
            portals: Mutex::default(),
        };
        open.spawn(pgwire::tokio::process_socket(socket, None, Handlers(Arc::new(connection))));
    }
}
