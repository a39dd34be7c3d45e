//! The Rust driver of the clients' conformance scenario. `clients/conformance/README.md` defines its commands.
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod config;
mod data;

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use quorate_client::cached::CachedError;
use quorate_client::{
    Client, ClientError, ClientOptions, Fenced, HeldLock, TlsOptions, WriteOptions,
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};

const LOCK_TTL: Duration = Duration::from_secs(60);

type Outcome<T> = Result<T, Box<dyn Error>>;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Command {
    op: String,
    keyspace: String,
    key: String,
    value: Option<String>,
    level: Option<String>,
    ttl_ms: Option<u64>,
    gate: Option<PathBuf>,
    endpoints: Vec<String>,
    certs_dir: String,
    token: String,
    token_file: String,
    timeout_ms: u64,
    compare: Vec<Value>,
    then: Vec<Value>,
    otherwise: Vec<Value>,
    change: Value,
    spans: Vec<[Value; 2]>,
    prefix: String,
    limit: usize,
    cache_dir: String,
    layers: Vec<String>,
    max_age_ms: u64,
}

#[derive(Default)]
struct Driver {
    client: Option<Client>,
    lock: Option<HeldLock>,
    config: Option<config::Program>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome<()> {
    let mut driver = Driver::default();
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    loop {
        let line = tokio::select! {
            line = lines.next_line() => line?,
            Some(()) = async {
                driver.config.as_mut()?.receive().await;
                Some(())
            } => continue,
        };
        let Some(line) = line else { return Ok(()) };
        match driver.run(serde_json::from_str(&line)?).await {
            Ok(result) => println!("{}", json!({"result": result})),
            Err(error) => println!("{}", failure(&*error)),
        }
    }
}

fn failure(error: &(dyn Error + 'static)) -> Value {
    let cause = match error.downcast_ref() {
        Some(CachedError::Refused(cause)) => Some(cause),
        _ => error.downcast_ref::<ClientError>(),
    };
    json!({
        "error": error.to_string(),
        "reason": cause.and_then(ClientError::reason).map(|reason| reason.to_string()),
        "effect": cause.map(|cause| cause.effect().to_string()),
    })
}

fn text(bytes: &Bytes) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl Driver {
    async fn run(&mut self, command: Command) -> Outcome<Value> {
        if command.op == "connect" {
            let options = ClientOptions {
                endpoints: command.endpoints,
                timeout: Duration::from_millis(command.timeout_ms),
                ..ClientOptions::default()
            };
            let client = match &*command.certs_dir {
                "" => Client::connect(options)?,
                dir => Client::connect_with_tls(options, TlsOptions::new(dir))?,
            };
            self.client = Some(match (&*command.token_file, &*command.token) {
                ("", "") => client,
                ("", token) => client.with_access_token(token)?,
                (path, _) => client.with_access_token_file(path)?,
            });
            return Ok(Value::Null);
        }
        let client = self.client.as_ref().ok_or("not connected")?.keyspace(&command.keyspace)?;
        let (key, value) = (command.key.clone(), command.value.clone().unwrap_or_default());
        let lock = self.lock.as_mut().ok_or("no lock");
        let config = self.config.as_ref().ok_or("no configuration");
        match &*command.op {
            "campaign" => {
                let ttl = command.ttl_ms.map_or(LOCK_TTL, Duration::from_millis);
                let lock = client.lock(key, value, ttl, Duration::MAX).await?.ok_or("timed out")?;
                return Ok(json!(self.lock.insert(lock).fence.token.0));
            }
            "is_lost" => return Ok(json!(lock?.lost().now_or_never().is_some())),
            "fenced_put" => {
                let fenced =
                    client.put_fenced(&lock?.fence, key, value, WriteOptions::default()).await?;
                return Ok(json!(matches!(fenced, Fenced::Done { .. })));
            }
            "unlock" => self.lock.take().ok_or("no lock")?.unlock().await?,
            "follow" => self.config = Some(config::Program::start(&client, command).await?),
            "values" => return Ok(config?.values()),
            "instance" => return Ok(json!(config?.live.name())),
            "report" => config?.report(&value),
            "unfollow" => self.config.take().ok_or("no configuration")?.live.close().await,
            _ => return data::run(&client, command).await,
        }
        Ok(Value::Null)
    }
}
