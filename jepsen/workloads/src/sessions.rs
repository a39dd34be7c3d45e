//! Sessions that move between nodes and carry their tokens. Each caller writes increasing numbers to
//! its own keys and reads all callers' keys, so at any level the value read is the version.
//!
//! The negative control moves between nodes in the same way, but without tokens.

use async_trait::async_trait;
use bytes::Bytes;
use quorate_client::{ReadOptions, WriteOptions};
use quorate_jepsen::{Model, Options};
use quorate_types::{Copies, Ladder, Level};
use serde_json::{Value as Json, json};

use super::keys::{Versions, name};
use super::{Workload, for_reads};
use crate::caller::{Caller, Invocation, Response, numbers};

/// The percentage of calls that go to a random node instead of the caller's home node.
const RANDOM_NODE_PERCENT: usize = 60;
/// The percentage of calls to a caller's own keys, which test the guarantees best.
const OWN_PERCENT: usize = 80;

/// The `sessions` workload.
pub(super) struct Sessions {
    /// An optional eventual level to mix with the strong ones.
    eventual: Option<Level>,
    tokens: bool,
    /// The last version attempted for each key. Only one process writes a key.
    versions: Versions,
}

impl Sessions {
    pub(super) fn new(level: Option<Level>, tokens: bool) -> Self {
        Self {
            eventual: level.filter(Level::is_eventual),
            tokens,
            versions: Versions::default(),
        }
    }

    fn token(&self, caller: &Caller) -> Bytes {
        if self.tokens {
            caller.token.clone()
        } else {
            Bytes::new()
        }
    }

    /// Picks a read level. Half the reads use the eventual level, if there is one. The rest use
    /// `session` or, in the negative control, a level that any replica serves.
    fn read_ladder(&self, caller: &mut Caller) -> Ladder {
        match (self.eventual, self.tokens) {
            (Some(level), _) if caller.random.percent(50) => for_reads(level),
            (None | Some(_), true) => Ladder::from(Level::Session),
            (Some(_), false) => Ladder::from(Level::eventual(Copies::One)),
            (None, false) => Ladder::from(Level::Stale),
        }
    }

    fn write_ladder(&self, caller: &mut Caller) -> Ladder {
        Ladder::from(match self.eventual {
            Some(level) if caller.random.percent(50) => level,
            Some(_) | None => Level::Linearizable,
        })
    }

    async fn read(&self, caller: &mut Caller, key: i64) {
        let client = caller.client(RANDOM_NODE_PERCENT);
        let invocation = Invocation {
            f: "read",
            key: Some(key),
            value: Json::Null,
        };
        let options = ReadOptions {
            ladder: Some(self.read_ladder(caller)),
            token: self.token(caller),
            ..ReadOptions::default()
        };
        let read = caller.call(invocation, async {
            let response = client.get_with(name(key), options).await?;
            let highest = numbers(&response).last().copied();
            let result = json!({"value": highest, "version": highest.unwrap_or(0)});
            Ok(Response::Done(result, response.receipt.session_token))
        });
        if let Some(token) = read.await {
            caller.save_token(&token);
        }
    }

    async fn write(&self, caller: &mut Caller, key: i64) {
        let client = caller.client(RANDOM_NODE_PERCENT);
        let version = self.versions.next(key);
        let invocation = Invocation {
            f: "write",
            key: Some(key),
            value: json!(version),
        };
        let options = WriteOptions {
            ladder: Some(self.write_ladder(caller)),
            token: self.token(caller),
            ..WriteOptions::default()
        };
        let write = caller.call(invocation, async {
            let written = client.put_with(name(key), version.to_string(), options);
            let token = written.await?.receipt.session_token;
            Ok(Response::Done(
                json!({"value": version, "version": version}),
                token,
            ))
        });
        if let Some(token) = write.await {
            caller.save_token(&token);
        }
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
        let own = caller.process();
        let random_key = if caller.random.percent(OWN_PERCENT) {
            None
        } else {
            self.versions.random_key(&mut caller.random)
        };
        match random_key {
            Some(key) => self.read(caller, key).await,
            None if caller.random.percent(50) => self.read(caller, own).await,
            None => self.write(caller, own).await,
        }
    }

    fn model(&self) -> (Model, Options) {
        (Model::Sessions, Options::default())
    }
}
