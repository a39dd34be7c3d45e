//! A grow-only set. At the linearizable level, each element is a separate key and a read scans all
//! ranges. At eventual levels, one key with the CRDT set policy holds all elements.

use async_trait::async_trait;
use futures::TryStreamExt;
use quorate_client::{Client, ClientError, ScanOptions, TypedValue};
use quorate_jepsen::{Model, Options};
use quorate_types::Level;
use serde_json::{Value as Json, json};

use crate::keys::PREFIX;
use crate::requests::{ONE, number, put, read_at, write_at};
use crate::{Caller, Keys, Response, Workload};

const RANDOM_NODE_PERCENT: usize = 15;
/// The key that holds all elements at eventual levels.
const KEY: &str = "set";

/// The `set` workload.
pub struct Set {
    /// Its values are the elements.
    pub keys: Keys,
    /// Linearizable or eventual.
    pub level: Level,
    /// The page size. It should be small, so that scans have many pages.
    pub page_rows: u32,
}

/// The `set-full` model with linearizable reads: no element may be lost, and no read may be stale.
pub(crate) fn model_without_stale_reads() -> (Model, Options) {
    let options = Options { consistency: Some("linearizable".to_owned()), ..Options::default() };
    (Model::SetFull, options)
}

impl Set {
    async fn add(&self, caller: &mut Caller) {
        let (client, element) = (caller.client(RANDOM_NODE_PERCENT), self.keys.value());
        let add = caller.call("add", None, json!(element), async {
            let options = write_at(self.level);
            if self.level.is_eventual() {
                client.set_add(KEY, [element.to_string()], options).await?;
            } else {
                put(&client, element, element, None, options).await?;
            }
            Ok(Response::Done(json!(element), ()))
        });
        add.await;
    }

    async fn read(&self, caller: &mut Caller, eventual: Level) {
        let client = caller.pinned_client(RANDOM_NODE_PERCENT);
        let read = caller.call("read", None, Json::Null, async {
            let elements = if self.level.is_eventual() {
                elements(&client, eventual).await?
            } else {
                self.scan(&client).await?
            };
            Ok(Response::Done(json!(elements), ()))
        });
        read.await;
    }

    async fn scan(&self, client: &Client) -> Result<Vec<i64>, ClientError> {
        let scan = client.scan_all(ScanOptions {
            limit: self.page_rows,
            read: read_at(self.level),
            ..ScanOptions::prefix(PREFIX)
        });
        let entries: Vec<_> = scan.try_collect().await?;
        let values = entries.iter().map(|entry| number(&entry.value));
        // The simulator's liveness checks write 0, which is not an element.
        Ok(values.filter(|element| *element != 0).collect())
    }
}

async fn elements(client: &Client, level: Level) -> Result<Vec<i64>, ClientError> {
    Ok(match client.get_with(KEY, read_at(level)).await?.typed {
        Some(TypedValue::Set(elements)) => elements.iter().map(|element| number(element)).collect(),
        Some(TypedValue::Counter(_) | TypedValue::Map(_)) => vec![i64::MIN],
        None => Vec::new(),
    })
}

#[async_trait]
impl Workload for Set {
    async fn step(&self, caller: &mut Caller) {
        if caller.random.percent(85) {
            self.add(caller).await;
        } else {
            self.read(caller, self.level).await;
        }
    }

    async fn finish(&self, caller: &mut Caller) {
        self.read(caller, ONE).await;
    }

    fn model(&self) -> (Model, Options) {
        if self.level.is_eventual() {
            return (Model::SetFull, Options::default());
        }
        model_without_stale_reads()
    }
}
