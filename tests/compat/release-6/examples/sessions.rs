//! Login sessions that expire automatically and can all be revoked for one user.
//!
//! After `quorate dev` and the commands of `docs/guide/uses/sessions.md`:
//! `cargo run -p quorate-client --example sessions`.

use std::error::Error;
use std::io::Write;
use std::time::Duration;

use futures::TryStreamExt;
use quorate_client::{Client, ClientError, ClientOptions, QueryOptions, ReadOptions, WriteOptions};
use quorate_types::query::Term;
use serde_json::json;

const IDLE_MAX: Duration = Duration::from_secs(30 * 60);

/// Starts a session. A real application would use a long random name.
async fn sign_in(sessions: &Client, name: &str, user: &str) -> Result<(), ClientError> {
    let options = WriteOptions { ttl: Some(IDLE_MAX), ..WriteOptions::default() };
    let value = json!({"user": user}).to_string();
    sessions.put_with(name.to_owned(), value, options).await?;
    Ok(())
}

/// Checks a session. Without a majority, falls back to a replica that is at most 10 s behind.
async fn is_open(sessions: &Client, name: &str) -> Result<bool, Box<dyn Error>> {
    let options = ReadOptions {
        ladder: Some("linearizable@2s > bounded:10s".parse()?),
        ..ReadOptions::default()
    };
    let got = sessions.get_with(name.to_owned(), options).await?;
    Ok(got.entry.is_some())
}

/// Ends all of the user's sessions that started before the call, and returns their number.
async fn sign_out_everywhere(sessions: &Client, user: &str) -> Result<usize, ClientError> {
    let user_query = QueryOptions::equal("by-user", Term::text(user));
    let open: Vec<_> = sessions.query_all(user_query).try_collect().await?;
    for session in &open {
        sessions.delete(session.key.clone()).await?;
    }
    Ok(open.len())
}

/// Signs one user in on two devices, then out of both.
pub async fn run(client: &Client, out: &mut impl Write) -> Result<(), Box<dyn Error>> {
    let sessions = client.keyspace("sessions")?;
    for name in ["r2d4", "t8b1"] {
        sign_in(&sessions, name, "mei").await?;
    }
    writeln!(out, "open: {}", is_open(&sessions, "r2d4").await?)?;
    let ended = sign_out_everywhere(&sessions, "mei").await?;
    writeln!(out, "ended {ended} sessions")?;
    writeln!(out, "open: {}", is_open(&sessions, "r2d4").await?)?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::connect(ClientOptions::default())?;
    run(&client, &mut std::io::stdout()).await
}
