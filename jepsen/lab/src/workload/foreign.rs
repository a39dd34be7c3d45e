//! The workloads of a third-party store, through client programs that exchange JSON lines.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};

use async_trait::async_trait;
use futures::future::join_all;
use quorate_jepsen::{Model, Options};
use quorate_workloads::{
    Caller, Keys, LastRead, Response as CallResponse, Workload, append, bank, counter,
};
use serde_json::{Value as Json, json};

use super::WorkloadKind;
use crate::foreign::{BACKOFF, ClientPool, FINAL_READ_ATTEMPTS, ForeignStore, Response};
use crate::plan::PlanOptions;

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

/// Counts of acknowledged writes after the final reads.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriteAudit {
    /// Their key was absent.
    pub(crate) lost: usize,
    /// Their key could not be read.
    pub(crate) unread: usize,
}

/// One of the [`SUPPORTED`] workloads.
pub(crate) struct Foreign {
    store: ForeignStore,
    kind: WorkloadKind,
    /// The callers from this number on only read.
    writers: usize,
    model: (Model, Options),
    keys: Keys,
    /// The acknowledged write-once keys that have not had a final read.
    unread: Mutex<Vec<i64>>,
    /// How many of them their final read did not find.
    lost: AtomicUsize,
    /// Whether the store has no compare-and-set.
    lacks_cas: AtomicBool,
    /// The run's output directory.
    dir: PathBuf,
    /// One endpoint per node, once the workload is prepared.
    endpoints: OnceLock<Vec<String>>,
    /// One client process per caller.
    clients: Mutex<HashMap<usize, ClientPool>>,
}

impl Foreign {
    pub(crate) fn new(store: ForeignStore, options: &PlanOptions, model: (Model, Options)) -> Self {
        Self {
            dir: options.dir.clone(),
            store,
            kind: options.workload,
            writers: options.clients,
            model,
            keys: Keys::new(4, 150),
            endpoints: OnceLock::new(),
            clients: Mutex::default(),
            unread: Mutex::default(),
            lost: AtomicUsize::new(0),
            lacks_cas: AtomicBool::new(false),
        }
    }

    fn client(&self, caller: usize, home: usize) -> ClientPool {
        let endpoints = self.endpoints.get().expect("the workload is prepared");
        let create = || {
            ClientPool::new(
                self.store.client_config(self.kind, &endpoints[home], endpoints, &self.dir),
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
        let client = self.client(caller.number, home);
        let call = caller.begin(f, key, value.clone());
        let response = client.call(f, key.unwrap_or(ONLY_KEY), value.clone()).await;
        let is_served = matches!(response, Response::Ok(_) | Response::Fail(None));
        let response = match response {
            Response::Ok(result) => {
                let result = match (f, self.kind, result) {
                    ("read", WorkloadKind::Set, Json::Null) => json!([]),
                    ("read", WorkloadKind::Counter, Json::Null) => json!(0),
                    ("read", WorkloadKind::Bank, Json::Null) => json!({}),
                    ("read" | "txn", _, result) => result,
                    _ => value,
                };
                CallResponse::Done(result.clone(), result)
            }
            Response::Fail(None) => CallResponse::Refused,
            Response::Fail(Some(problem)) => CallResponse::Failed(problem),
            Response::Info(problem) => CallResponse::Unknown(problem),
        };
        let result = caller.end(call, response);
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
            (75.., Some(seen)) if !self.lacks_cas() => {
                let value = json!([seen.values.first(), self.keys.value()]);
                self.call(caller, "cas", Some(key), value).await;
            }
            (44..50, _) => {
                let value = self.keys.value();
                let key = FIRST_WRITE_ONCE_KEY + value;
                if self.call(caller, "write", Some(key), json!(value)).await.is_some() {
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

    async fn read_step(&self, caller: &mut Caller) {
        let key = self.keys.key(&mut caller.random);
        match self.kind {
            WorkloadKind::Register => self.call(caller, "read", Some(key), Json::Null).await,
            WorkloadKind::Append => self.call(caller, "txn", None, json!([["r", key, null]])).await,
            _ => self.call(caller, "read", None, Json::Null).await,
        };
    }

    /// Whether the adapter has declared that its store has no compare-and-set.
    pub(crate) fn lacks_cas(&self) -> bool {
        self.lacks_cas.load(Ordering::Relaxed)
    }

    /// What became of the writes that have a key of their own.
    pub(crate) fn write_audit(&self) -> WriteAudit {
        WriteAudit {
            lost: self.lost.load(Ordering::Relaxed),
            unread: self.unread.lock().expect("lock is not poisoned").len(),
        }
    }

    /// Starts the store's clients and writes its initial data, or describes why that failed.
    pub(crate) async fn start(&self, endpoints: Vec<String>, callers: usize) -> Result<(), String> {
        let nodes = self.endpoints.get_or_init(|| endpoints).len();
        // Start each process with a read, so that slow startups do not use up the run's time.
        let mut reads = Vec::new();
        for caller in 0..callers {
            let client = self.client(caller, caller % nodes);
            let (f, value) = match self.kind {
                WorkloadKind::Append => ("txn", json!([["r", ONLY_KEY, null]])),
                _ => ("read", Json::Null),
            };
            reads.push(async move { client.call(f, ONLY_KEY, value).await });
        }
        join_all(reads).await;
        if self.kind == WorkloadKind::Register {
            // Values start at 1, so no other call uses this key, and the history can omit it.
            let (client, key) = (self.client(0, 0), FIRST_WRITE_ONCE_KEY);
            client.call("write", key, json!(1)).await;
            let response = client.call("cas", key, json!([1, 2])).await;
            self.lacks_cas.store(response.is_unsupported(), Ordering::Relaxed);
        }
        if self.kind != WorkloadKind::Bank {
            return Ok(());
        }
        let accounts =
            (0..bank::ACCOUNTS_MIN).map(|account| (account.to_string(), bank::INITIAL_BALANCE));
        let client = self.client(0, 0);
        let result = client.call("init", ONLY_KEY, accounts.collect()).await.into_result();
        result.map(drop).map_err(|problem| format!("the call `init` failed: {problem}"))
    }
}

#[async_trait]
impl Workload for Foreign {
    async fn step(&self, caller: &mut Caller) {
        if caller.number >= self.writers {
            return self.read_step(caller).await;
        }
        let random = &mut caller.random;
        let (f, value) = match self.kind {
            WorkloadKind::Register => return self.register_step(caller).await,
            WorkloadKind::Append => {
                ("txn", append::invoked(&append::random_steps(&self.keys, random)))
            }
            WorkloadKind::Set if random.percent(85) => ("add", json!(self.keys.value())),
            WorkloadKind::Counter if random.percent(60) => {
                ("add", json!(1 + random.below(counter::AMOUNT_MAX)))
            }
            WorkloadKind::Bank if random.percent(60) => {
                ("transfer", json!(bank::Transfer::random(bank::ACCOUNTS_MIN, random)))
            }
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
                    self.final_read(caller, "txn", None, append::invoked(&steps)).await;
                }
            }
            _ => {
                self.final_read(caller, "read", None, Json::Null).await;
            }
        }
    }

    fn model(&self) -> (Model, Options) {
        self.model.clone()
    }
}
