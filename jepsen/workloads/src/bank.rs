//! Bank accounts: transfers that are conditional on both balances being unchanged, and atomic reads of
//! all accounts. The total must stay constant.

use std::time::Duration;

use async_trait::async_trait;
use quorate_client::{Client, ClientError, Expect, Operation, Txn, WriteOptions};
use quorate_jepsen::{Model, Options};
use serde::Serialize;
use serde_json::{Map, Value as Json, json};

use crate::requests::without_read;
use crate::{Caller, Random, Response, Workload, number, problem};

const RANDOM_NODE_PERCENT: usize = 15;
/// The number of accounts, unless the keyspace has many ranges.
pub const ACCOUNTS_MIN: usize = 5;
/// Maximum polls for an initial split to complete.
const POLLS_MAX: usize = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The balance of each account before the first transfer.
pub const INITIAL_BALANCE: i64 = 100;
const AMOUNT_MAX: usize = 20;

/// The `bank` workload.
pub struct Bank {
    /// The number of ranges that the keyspace is split into at the start.
    pub ranges: usize,
    /// If false, each account is updated separately, as it would be without cross-range locks.
    pub is_atomic: bool,
}

impl Bank {
    fn accounts(&self) -> usize {
        ACCOUNTS_MIN.max(2 * self.ranges)
    }

    async fn read(&self, caller: &mut Caller) {
        let client = caller.client(RANDOM_NODE_PERCENT);
        let read = balances(&client, self.accounts());
        caller.call("read", None, Json::Null, read).await;
    }
}

/// A transfer between two different accounts.
#[derive(Serialize)]
pub struct Transfer {
    from: usize,
    to: usize,
    amount: i64,
}

impl Transfer {
    /// Chooses two of `accounts` accounts, and an amount.
    pub fn random(accounts: usize, random: &mut Random) -> Self {
        let from = random.below(accounts);
        Self {
            from,
            to: (from + 1 + random.below(accounts - 1)) % accounts,
            amount: 1 + random.below(AMOUNT_MAX) as i64,
        }
    }
}

fn account(number: usize) -> String {
    format!("account/{number:02}")
}

async fn balances(client: &Client, accounts: usize) -> Result<Response<()>, ClientError> {
    let txn = Txn {
        then: (0..accounts).map(|number| Operation::get(account(number))).collect(),
        ..Txn::default()
    };
    let done = client.txn(txn, WriteOptions::default()).await?;
    let balances = done.results.into_iter().enumerate().map(|(index, result)| {
        let balance = result.entry.map(|entry| number(&entry.value));
        (index.to_string(), json!(balance))
    });
    Ok(Response::Done(Json::Object(balances.collect::<Map<_, _>>()), ()))
}

async fn transfer(
    client: &Client,
    Transfer { from, to, amount }: Transfer,
    value: Json,
    is_atomic: bool,
) -> Result<Response<()>, ClientError> {
    let read = Txn::default().then(Operation::get(account(from))).then(Operation::get(account(to)));
    let done = match client.txn(read, WriteOptions::default()).await {
        Ok(done) => done,
        Err(error) => return Ok(Response::Failed(problem(&error))),
    };
    let values: Vec<_> = done.results.into_iter().filter_map(|result| result.entry).collect();
    let [source, target] = values.as_slice() else {
        return Ok(Response::Refused);
    };
    let (source_balance, target_balance) = (number(&source.value), number(&target.value));
    if source_balance < amount {
        return Ok(Response::Refused);
    }
    let mut txn = Txn::default()
        .compare(account(from), Expect::Value(source.value.clone()))
        .compare(account(to), Expect::Revision(target.revision))
        .then(Operation::put(account(from), (source_balance - amount).to_string()))
        .then(Operation::put(account(to), (target_balance + amount).to_string()));
    if !is_atomic {
        let credit = Txn {
            compare: txn.compare.split_off(1),
            then: txn.then.split_off(1),
            ..Txn::default()
        };
        client.txn(credit, without_read(WriteOptions::default())).await?;
    }
    let done = client.txn(txn, without_read(WriteOptions::default())).await?;
    Ok(Response::done_if(done.succeeded, value))
}

#[async_trait]
impl Workload for Bank {
    async fn prepare(&self, client: &Client) -> Result<(), ClientError> {
        for number in 0..self.accounts() {
            client.put(account(number), INITIAL_BALANCE.to_string()).await?;
        }
        let admin = client.admin();
        for boundary in (1..self.ranges).map(|range| account(2 * range)) {
            for _ in 0..POLLS_MAX {
                // A split is rejected while the range is moving.
                let split = admin.split_range(client.keyspace_name(), boundary.clone()).await;
                if split.is_ok_and(|split| split.done) {
                    break;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn step(&self, caller: &mut Caller) {
        if caller.random.percent(40) {
            return self.read(caller).await;
        }
        let client = caller.client(RANDOM_NODE_PERCENT);
        let planned = Transfer::random(self.accounts(), &mut caller.random);
        let value = json!(planned);
        let transfer = transfer(&client, planned, value.clone(), self.is_atomic);
        caller.call("transfer", None, value, transfer).await;
    }

    async fn finish(&self, caller: &mut Caller) {
        self.read(caller).await;
    }

    fn model(&self) -> (Model, Options) {
        (Model::Bank, Options::default())
    }
}
