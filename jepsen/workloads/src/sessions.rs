//! Sessions that move between nodes and carry their tokens. Each caller writes increasing numbers to
//! its own keys and reads all callers' keys, so at any level the value read is the version.
//!
//! The negative control moves between nodes in the same way, but without tokens.

use async_trait::async_trait;
use bytes::Bytes;
use quorate_client::{Client, ReadOptions, Receipt, WriteOptions};
use quorate_jepsen::{Model, Options};
use quorate_types::Level;
use serde_json::{Value as Json, json};

use crate::keys::Versions;
use crate::requests::{ONE, numbers, put, read_at, second_key, write_with_any_id};
use crate::{Caller, EventualLevels, Response, Workload, name};

/// The percentage of calls that go to a random node instead of the caller's home node.
const RANDOM_NODE_PERCENT: usize = 60;
/// The percentage of calls to a caller's own keys, which test the guarantees best.
const OWN_PERCENT: usize = 80;

/// The `sessions` workload.
pub struct Sessions {
    eventual: Option<EventualLevels>,
    tokens: bool,
    /// The last version attempted for each key. Only one process writes a key.
    versions: Versions,
}

/// Reads a key whose values are versions, and records the highest.
pub(crate) async fn read_version(
    caller: &mut Caller,
    client: Client,
    key: i64,
    invoked: Json,
    options: ReadOptions,
) -> Option<Receipt> {
    let read = caller.call("read", Some(key), invoked, async {
        let response = client.get_with(name(key), options).await?;
        let highest = numbers(&response).last().copied();
        let result = json!({"value": highest, "version": highest.unwrap_or(0)});
        Ok(Response::Done(result, response.receipt))
    });
    read.await
}

/// Writes a version to a key, and to the `second` key if there is one.
pub(crate) async fn write_version(
    caller: &mut Caller,
    client: Client,
    key: i64,
    version: i64,
    second: Option<String>,
    options: WriteOptions,
) -> Option<Receipt> {
    let write = caller.call("write", Some(key), json!(version), async {
        let second = second.map(|key| (key, version));
        let receipt = put(&client, key, version, second, options).await?;
        let result = json!({"value": version, "version": version});
        Ok(Response::Done(result, receipt))
    });
    write.await
}

impl Sessions {
    /// Half the calls use the `eventual` levels, if there are any. The negative control has no `tokens`.
    pub fn new(eventual: Option<EventualLevels>, tokens: bool) -> Self {
        Self { eventual, tokens, versions: Versions::default() }
    }

    fn token(&self, caller: &Caller) -> Bytes {
        if self.tokens { caller.token.clone() } else { Bytes::new() }
    }

    fn eventual_level(&self, caller: &mut Caller) -> Option<Level> {
        let levels = self.eventual.filter(|_| caller.random.percent(50))?;
        Some(levels.pick(&mut caller.random))
    }

    async fn read(&self, caller: &mut Caller, key: i64) -> Option<Receipt> {
        // The negative control uses a level that any replica serves.
        let level = match (self.eventual, self.tokens) {
            (_, true) => Level::Session,
            (Some(_), false) => ONE,
            (None, false) => Level::Stale,
        };
        let options = ReadOptions {
            token: self.token(caller),
            ..read_at(self.eventual_level(caller).unwrap_or(level))
        };
        let client = caller.client(RANDOM_NODE_PERCENT);
        read_version(caller, client, key, Json::Null, options).await
    }

    async fn write(&self, caller: &mut Caller, key: i64) -> Option<Receipt> {
        let level = self.eventual_level(caller).unwrap_or(Level::Linearizable);
        let second = second_key(key, &mut caller.random).filter(|_| !level.is_eventual());
        let options =
            WriteOptions { token: self.token(caller), ..write_with_any_id(caller, level) };
        let client = caller.client(RANDOM_NODE_PERCENT);
        write_version(caller, client, key, self.versions.next(key), second, options).await
    }
}

#[async_trait]
impl Workload for Sessions {
    /// No retries at eventual levels: a duplicate write could be ordered after later ones.
    fn retries(&self) -> bool {
        self.eventual.is_none()
    }

    async fn step(&self, caller: &mut Caller) {
        // Each new process gets a new key, because the old process's pending write may still take effect.
        let own = caller.process;
        let random_key = self.versions.random_key(&mut caller.random);
        let receipt = match random_key.filter(|_| !caller.random.percent(OWN_PERCENT)) {
            Some(key) => self.read(caller, key).await,
            None if caller.random.percent(50) => self.read(caller, own).await,
            None => self.write(caller, own).await,
        };
        if let Some(receipt) = receipt.filter(|it| !it.session_token.is_empty()) {
            caller.token = receipt.session_token;
        }
    }

    fn model(&self) -> (Model, Options) {
        (Model::Sessions, Options::default())
    }
}
