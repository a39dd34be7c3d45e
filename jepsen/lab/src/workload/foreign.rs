//! Read, write and compare-and-set on the registers of a third-party store, through client programs
//! that exchange JSON lines.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use quorate_jepsen::{Model, Options};
use serde_json::{Value as Json, json};
use tokio::sync::Mutex;

use super::Workload;
use super::keys::Keys;
use crate::caller::{Caller, Came, Invocation, LastRead};
use crate::foreign::{ForeignStore, Program, Response};

/// The `register` workload for third-party stores.
pub(super) struct Foreign {
    store: ForeignStore,
    keys: Keys,
    /// One client process per caller. Each makes one call at a time.
    programs: Mutex<HashMap<usize, Arc<Mutex<Option<Program>>>>>,
}

impl Foreign {
    pub(super) fn new(store: ForeignStore) -> Self {
        Self {
            store,
            keys: Keys::new(4, 150),
            programs: Mutex::default(),
        }
    }

    async fn call(&self, caller: &mut Caller, f: &str, key: i64, value: Json) -> Option<Json> {
        let mut programs = self.programs.lock().await;
        let program = programs.entry(caller.number).or_default().clone();
        drop(programs);
        let mut program = program.lock().await;
        let (home, endpoints) = (caller.home().to_owned(), caller.endpoints().to_vec());
        let invocation = Invocation {
            f,
            key: Some(key),
            value: value.clone(),
        };
        let work = async {
            if program.is_none() {
                match self.store.start_client(&home, &endpoints) {
                    Ok(started) => *program = Some(started),
                    Err(error) => return Came::Failed(error.to_string()),
                }
            }
            let running = program.as_mut().expect("the client was started above");
            let (response, is_usable) = running.call(f, key, &value).await;
            if !is_usable {
                *program = None;
            }
            match response {
                // Only reads return a new value; other calls record their argument.
                Response::Ok(read) if f == "read" => Came::Done(read.clone(), read),
                Response::Ok(_) => Came::Done(value.clone(), value),
                Response::Fail(None) => Came::Refused,
                Response::Fail(Some(problem)) => Came::Failed(problem),
                Response::Info(problem) => Came::Unknown(problem),
            }
        };
        caller.record(invocation, work).await
    }
}

#[async_trait]
impl Workload for Foreign {
    async fn step(&self, caller: &mut Caller) {
        let key = self.keys.key(&mut caller.random);
        match (caller.random.below(100), caller.last_reads.remove(&key)) {
            (75.., Some(seen)) => {
                let value = json!([seen.values.first(), self.keys.value()]);
                self.call(caller, "cas", key, value).await;
            }
            (50..75, _) => {
                let value = json!(self.keys.value());
                self.call(caller, "write", key, value).await;
            }
            (_, _) => {
                let read = self.call(caller, "read", key, Json::Null).await;
                // Never compare against an absent key, because not every store supports that.
                if let Some(value) = read.and_then(|value| value.as_i64()) {
                    let (values, context) = (vec![value], Default::default());
                    caller.last_reads.insert(key, LastRead { values, context });
                }
            }
        }
    }

    fn model(&self) -> (Model, Options) {
        let options = Options {
            independent: true,
            ..Options::default()
        };
        (Model::CasRegister, options)
    }
}
