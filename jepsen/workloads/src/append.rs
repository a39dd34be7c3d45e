//! Transactions that append to lists and read them. Each one reads all its keys, then writes on the
//! condition that none of them has changed.

use std::collections::BTreeMap;

use async_trait::async_trait;
use quorate_client::{Client, ClientError, Entry, Expect, Operation, Txn, WriteOptions};
use quorate_jepsen::{Model, Options};
use quorate_types::Level;
use serde_json::{Value as Json, json};

use crate::requests::{list, problem, without_read, write_with_any_id};
use crate::{Caller, Keys, Random, Response, Workload, name};

const RANDOM_NODE_PERCENT: usize = 15;
/// Maximum steps in a transaction.
const STEPS_MAX: usize = 4;

/// The `append` workload, on these keys.
pub struct Append(pub Keys);

/// One step of a transaction.
#[derive(Clone, Copy)]
pub enum Step {
    /// Appends a value to a key's list.
    Append(i64, i64),
    /// Reads a key's list.
    Read(i64),
}

impl Step {
    fn key(self) -> i64 {
        match self {
            Self::Append(key, _) | Self::Read(key) => key,
        }
    }
}

/// Reads the keys atomically. Returns each list with the entry that the write's condition compares.
async fn read_lists(
    client: &Client,
    keys: &[i64],
    options: WriteOptions,
) -> Result<BTreeMap<i64, (Vec<i64>, Option<Entry>)>, ClientError> {
    let gets = keys.iter().map(|key| Operation::get(name(*key)));
    let txn = Txn { then: gets.collect(), ..Txn::default() };
    let done = client.txn(txn, options).await?;
    let entries = done.results.into_iter().map(|result| {
        let entry = result.entry.filter(|_| result.found);
        let list = entry.as_ref().map(|entry| list(&entry.value));
        (list.unwrap_or_default(), entry)
    });
    Ok(keys.iter().copied().zip(entries).collect())
}

/// Runs the steps as an optimistic transaction. On success, returns the steps to record.
async fn transact(
    client: &Client,
    steps: &[Step],
    by_revision: bool,
    options: WriteOptions,
) -> Result<Response<()>, ClientError> {
    let mut keys: Vec<i64> = steps.iter().map(|step| step.key()).collect();
    keys.sort_unstable();
    keys.dedup();
    let found = match read_lists(client, &keys, options.clone()).await {
        Ok(found) => found,
        // Nothing has been written yet, so this is a definite failure.
        Err(error) => return Ok(Response::Failed(problem(&error))),
    };
    let mut lists: BTreeMap<i64, Vec<i64>> =
        found.iter().map(|(key, (list, _))| (*key, list.clone())).collect();
    let mut completed = Vec::new();
    let mut changed = BTreeMap::new();
    for step in steps {
        match step {
            Step::Append(key, value) => {
                let list = lists.entry(*key).or_default();
                list.push(*value);
                changed.insert(*key, json!(list).to_string());
                completed.push(json!(["append", key, value]));
            }
            Step::Read(key) => completed.push(json!(["r", key, lists.get(key)])),
        }
    }
    if changed.is_empty() {
        return Ok(Response::Done(Json::Array(completed), ()));
    }
    let mut txn = Txn::default();
    for (key, (_, entry)) in found {
        let expect = match entry {
            Some(entry) if by_revision => Expect::Revision(entry.revision),
            Some(entry) => Expect::Value(entry.value),
            None => Expect::Absent,
        };
        txn = txn.compare(name(key), expect);
    }
    for (key, value) in changed {
        txn = txn.then(Operation::put(name(key), value));
    }
    let done = client.txn(txn, without_read(options)).await?;
    Ok(Response::done_if(done.succeeded, Json::Array(completed)))
}

/// The steps of a random transaction.
pub fn random_steps(keys: &Keys, random: &mut Random) -> Vec<Step> {
    let count = 1 + random.below(STEPS_MAX);
    let step = |_| {
        let key = keys.key(random);
        if random.percent(50) { Step::Append(key, keys.value()) } else { Step::Read(key) }
    };
    (0..count).map(step).collect()
}

/// The transactions of the final reads. They cover retired keys too, whose last appends may have been lost.
pub fn final_reads(keys: &Keys) -> Vec<Vec<Step>> {
    const KEYS_PER_READ: usize = 4;
    let used = keys.used();
    used.chunks(KEYS_PER_READ).map(|keys| keys.iter().copied().map(Step::Read).collect()).collect()
}

/// The steps as the value of an invocation.
pub fn invoked(steps: &[Step]) -> Json {
    let steps = steps.iter().map(|step| match step {
        Step::Append(key, value) => json!(["append", key, value]),
        Step::Read(key) => json!(["r", key, null]),
    });
    steps.collect()
}

async fn call(caller: &mut Caller, steps: &[Step]) {
    let client = caller.client(RANDOM_NODE_PERCENT);
    let by_revision = caller.random.percent(50);
    let options = write_with_any_id(caller, Level::Linearizable);
    let txn = transact(&client, steps, by_revision, options);
    caller.call("txn", None, invoked(steps), txn).await;
}

#[async_trait]
impl Workload for Append {
    async fn step(&self, caller: &mut Caller) {
        let steps = random_steps(&self.0, &mut caller.random);
        call(caller, &steps).await;
    }

    async fn finish(&self, caller: &mut Caller) {
        for steps in final_reads(&self.0) {
            call(caller, &steps).await;
        }
    }

    fn model(&self) -> (Model, Options) {
        let options = Options { closed: true, ..Options::default() };
        (Model::ListAppend, options)
    }
}
