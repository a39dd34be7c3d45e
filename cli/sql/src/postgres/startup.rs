//! Connection startup: password authentication, settings, and the secret key for cancel requests.

use std::fmt::Debug;

use async_trait::async_trait;
use futures::{Sink, SinkExt};
use pgwire::api::auth::{self, DefaultServerParameterProvider, StartupHandler};
use pgwire::api::{
    ClientInfo, PgWireConnectionState, PidSecretKeyGenerator, RandomPidSecretKeyGenerator,
};
use pgwire::error::{PgWireError, PgWireResult};
use pgwire::messages::startup::Authentication;
use pgwire::messages::{PgWireBackendMessage, PgWireFrontendMessage};
use subtle::ConstantTimeEq;

use super::errors::fatal;
use super::{Connection, SESSIONS_MAX};
use crate::settings::SERVER_VERSION;

#[async_trait]
impl StartupHandler for Connection {
    async fn on_startup<C>(
        &self,
        client: &mut C,
        message: PgWireFrontendMessage,
    ) -> PgWireResult<()>
    where
        C: ClientInfo + Sink<PgWireBackendMessage> + Unpin + Send + Sync,
        C::Error: Debug,
        PgWireError: From<C::Error>,
    {
        // Make every error fatal: after a non-fatal error, pgwire would accept queries.
        let done = self.start(client, message).await;
        done.map_err(
            |error| {
                if error.is_fatal() { error } else { fatal("08P01", error.to_string()) }
            },
        )
    }
}

impl Connection {
    async fn start<C>(&self, client: &mut C, message: PgWireFrontendMessage) -> PgWireResult<()>
    where
        C: ClientInfo + Sink<PgWireBackendMessage> + Unpin + Send + Sync,
        C::Error: Debug,
        PgWireError: From<C::Error>,
    {
        if self.is_refused {
            return Err(fatal(
                "53300",
                format!("too many connections; the limit is {SESSIONS_MAX}"),
            ));
        }
        match (message, &self.password) {
            (PgWireFrontendMessage::Startup(startup), password) => {
                auth::protocol_negotiation(client, &startup).await?;
                auth::save_startup_parameters_to_metadata(client, &startup);
                if password.is_some() {
                    client.set_state(PgWireConnectionState::AuthenticationInProgress);
                    let challenge = Authentication::CleartextPassword;
                    return Ok(client
                        .send(PgWireBackendMessage::Authentication(challenge))
                        .await?);
                }
            }
            (PgWireFrontendMessage::PasswordMessageFamily(sent), Some(password)) => {
                let sent = sent.into_password().map(|sent| sent.password).unwrap_or_default();
                if !bool::from(sent.as_bytes().ct_eq(password.as_bytes())) {
                    return Err(fatal("28P01", "wrong password".to_owned()));
                }
            }
            _ => return Err(fatal("08P01", "expected a startup message".to_owned())),
        }
        let options = client.metadata().get("options").cloned().unwrap_or_default();
        // Drivers such as asyncpg send each setting as a parameter of its own.
        let mut parameters = client.metadata().clone();
        parameters.retain(|name, _| name == "statement_timeout" || name.starts_with("quorate."));
        for (name, value) in settings(&options).into_iter().chain(parameters) {
            let set = self.session.lock().await.set_default(&name, &value);
            set.map_err(|error| fatal("22023", error.to_string()))?;
        }
        let (pid, secret) = RandomPidSecretKeyGenerator::default().generate(client);
        client.set_pid_and_secret_key(pid, secret.clone());
        let (handle, guard) = self.cancels.register(pid, secret);
        client.session_extensions().insert(handle);
        client.session_extensions().insert(guard);
        let mut parameters = DefaultServerParameterProvider::default();
        parameters.server_version = SERVER_VERSION.to_owned();
        parameters.is_superuser = false;
        auth::finish_authentication(client, &parameters).await
    }
}

/// Parses settings of the form `-c name=value --name=value`, where `\` escapes a space.
fn settings(options: &str) -> Vec<(String, String)> {
    let words = options.replace("\\ ", "\0");
    let words = words.split_whitespace().filter(|word| *word != "-c");
    let setting = |word: &str| {
        let word = word.strip_prefix("--").or(word.strip_prefix("-c")).unwrap_or(word);
        let (name, value) = word.split_once('=').unwrap_or((word, ""));
        (name.to_owned(), value.replace('\0', " "))
    };
    words.map(setting).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_read_as_postgres_reads_them() {
        let found = settings(r"-c level=a\ >\ b -cat=1 --x=");
        let found: Vec<_> = found.iter().map(|(name, value)| (&**name, &**value)).collect();
        assert_eq!(found, [("level", "a > b"), ("at", "1"), ("x", "")]);
    }
}
