//! The workloads of a third-party store, through client programs that exchange JSON lines.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use futures::future::join_all;
use quorate_jepsen::{Model, Options};
use serde_json::{Value as Json, json};

use super::keys::Keys;
use super::{Workload, WorkloadKind, WriteAudit, append, bank, counter};
use crate::caller::{Caller, Came, Invocation, LastRead};
use crate::foreign::{BACKOFF, ClientPool, FINAL_READ_ATTEMPTS, ForeignStore, Response};

/// The workloads that the adapter protocol covers.
pub(super) const SUPPORTED: [WorkloadKind; 5] = [
    WorkloadKind::Register,
    WorkloadKind::Set,
    WorkloadKind::Counter,
    WorkloadKind::Append,
    WorkloadKind::Bank,
];
/// The key in the calls of workloads that have a single object, or keys inside their values.
const ONLY_KEY: i64 = 0;
/// Registers from this key on are written once, so that no later write can hide a loss.
const FIRST_WRITE_ONCE_KEY: i64 = 1_000_000_000;

/// One of the [`SUPPORTED`] workloads.
pub(super) struct Foreign {
    store: ForeignStore,
    kind: WorkloadKind,
    model: (Model, Options),
    keys: Keys,
    /// The acknowledged write-once keys that have not had a final read.
    unread: Mutex<Vec<i64>>,
    /// How many of them their final read did not find.
    lost: AtomicUsize,
    /// The run's output directory.
    dir: PathBuf,
    /// One client process per caller.
    clients: Mutex<HashMap<usize, ClientPool>>,
}

impl Foreign {
    pub(super) fn new(
        store: ForeignStore,
        kind: WorkloadKind,
        model: (Model, Options),
        dir: PathBuf,
    ) -> Self {
        Self {
            dir,
            store,
            kind,
            model,
            keys: Keys::new(4, 150),
            clients: Mutex::default(),
            unread: Mutex::default(),
            lost: AtomicUsize::new(0),
        }
    }

    fn client(&self, caller: usize, home: &str, endpoints: &[String]) -> ClientPool {
        let create = || {
            ClientPool::new(
                self.store
                    .client_config(self.kind, home, endpoints, &self.dir),
                1,
            )
        };
        let mut clients = self.clients.lock().expect("lock is not poisoned");
        clients.entry(caller).or_insert_with(create).clone()
    }

    async fn call(
        &self,
        caller: &mut Caller,
        f: &'static str,
        key: Option<i64>,
        value: Json,
    ) -> Option<Json> {
        let home = caller.select_home();
        let client = self.client(caller.number, &home, caller.endpoints());
        let invocation = Invocation {
            f,
            key,
            value: value.clone(),
        };
        let mut is_served = true;
        let work = async {
            let response = client.call(f, key.unwrap_or(ONLY_KEY), value.clone()).await;
            is_served = matches!(response, Response::Ok(_) | Response::Fail(None));
            match response {
                Response::Ok(result) => {
                    let result = match (f, self.kind, result) {
                        ("read", WorkloadKind::Set, Json::Null) => json!([]),
                        ("read", WorkloadKind::Counter, Json::Null) => json!(0),
                        ("read", WorkloadKind::Bank, Json::Null) => json!({}),
                        ("read" | "txn", _, result) => result,
                        _ => value,
                    };
                    Came::Done(result.clone(), result)
                }
                Response::Fail(None) => Came::Refused,
                Response::Fail(Some(problem)) => Came::Failed(problem),
                Response::Info(problem) => Came::Unknown(problem),
            }
        };
        let result = caller.record(invocation, work).await;
        if !is_served {
            tokio::time::sleep(BACKOFF).await;
        }
        result
    }

    async fn final_read(
        &self,
        caller: &mut Caller,
        f: &'static str,
        key: Option<i64>,
        value: Json,
    ) -> Option<Json> {
        for _ in 0..FINAL_READ_ATTEMPTS {
            if let Some(result) = self.call(caller, f, key, value.clone()).await {
                return Some(result);
            }
        }
        None
    }

    fn add_unread(&self, key: i64) {
        self.unread.lock().expect("lock is not poisoned").push(key);
    }

    fn take_unread(&self) -> Option<i64> {
        self.unread.lock().expect("lock is not poisoned").pop()
    }

    async fn register_step(&self, caller: &mut Caller) {
        let key = self.keys.key(&mut caller.random);
        match (caller.random.below(100), caller.last_reads.remove(&key)) {
            (75.., Some(seen)) => {
                let value = json!([seen.values.first(), self.keys.value()]);
                self.call(caller, "cas", Some(key), value).await;
            }
            (44..50, _) => {
                let value = self.keys.value();
                let key = FIRST_WRITE_ONCE_KEY + value;
                if self
                    .call(caller, "write", Some(key), json!(value))
                    .await
                    .is_some()
                {
                    self.add_unread(key);
                }
            }
            (50..75, _) => {
                let value = json!(self.keys.value());
                self.call(caller, "write", Some(key), value).await;
            }
            (_, _) => {
                let read = self.call(caller, "read", Some(key), Json::Null).await;
                // Never compare against an absent key, because not every store supports that.
                if let Some(value) = read.and_then(|value| value.as_i64()) {
                    let (values, context) = (vec![value], Default::default());
                    caller.last_reads.insert(key, LastRead { values, context });
                }
            }
        }
    }
}

#[async_trait]
impl Workload for Foreign {
    async fn prepare_foreign(&self, endpoints: &[String], callers: usize) -> Result<(), String> {
        // Start each process with a read, so that slow startups do not use up the run's time.
        let mut reads = Vec::new();
        for caller in 0..callers {
            let client = self.client(caller, &endpoints[caller % endpoints.len()], endpoints);
            let (f, value) = match self.kind {
                WorkloadKind::Append => ("txn", json!([["r", ONLY_KEY, null]])),
                _ => ("read", Json::Null),
            };
            reads.push(async move { client.call(f, ONLY_KEY, value).await });
        }
        join_all(reads).await;
        if self.kind != WorkloadKind::Bank {
            return Ok(());
        }
        let accounts =
            (0..bank::ACCOUNTS_MIN).map(|account| (account.to_string(), bank::INITIAL_BALANCE));
        let client = self.client(0, &endpoints[0], endpoints);
        let result = client
            .call("init", ONLY_KEY, accounts.collect())
            .await
            .into_result();
        result
            .map(drop)
            .map_err(|problem| format!("the call `init` failed: {problem}"))
    }

    async fn step(&self, caller: &mut Caller) {
        let random = &mut caller.random;
        let (f, value) = match self.kind {
            WorkloadKind::Register => return self.register_step(caller).await,
            WorkloadKind::Append => (
                "txn",
                append::invoked(&append::random_steps(&self.keys, random)),
            ),
            WorkloadKind::Set if random.percent(85) => ("add", json!(self.keys.value())),
            WorkloadKind::Counter if random.percent(60) => {
                ("add", json!(1 + random.below(counter::AMOUNT_MAX)))
            }
            WorkloadKind::Bank if random.percent(60) => (
                "transfer",
                json!(bank::Transfer::random(bank::ACCOUNTS_MIN, random)),
            ),
            _ => ("read", Json::Null),
        };
        self.call(caller, f, None, value).await;
    }

    async fn finish(&self, caller: &mut Caller) {
        match self.kind {
            WorkloadKind::Register => {
                for key in self.keys.used() {
                    self.final_read(caller, "read", Some(key), Json::Null).await;
                }
                while let Some(key) = self.take_unread() {
                    match self.final_read(caller, "read", Some(key), Json::Null).await {
                        Some(Json::Null) => {
                            self.lost.fetch_add(1, Ordering::Relaxed);
                        }
                        Some(_) => {}
                        // The callers of the other nodes may still read it.
                        None => return self.add_unread(key),
                    }
                }
            }
            WorkloadKind::Append => {
                for steps in append::final_reads(&self.keys) {
                    self.final_read(caller, "txn", None, append::invoked(&steps))
                        .await;
                }
            }
            _ => {
                self.final_read(caller, "read", None, Json::Null).await;
            }
        }
    }

    fn write_audit(&self) -> WriteAudit {
        WriteAudit {
            lost: self.lost.load(Ordering::Relaxed),
            unread: self.unread.lock().expect("lock is not poisoned").len(),
        }
    }

    fn model(&self) -> (Model, Options) {
        self.model.clone()
    }
}
