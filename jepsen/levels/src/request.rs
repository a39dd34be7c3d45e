//! Sends one request through the client library, and translates it and its response for the checker.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::{
    CasOutcome, Client, ClientError, Entry, Expect, Got, Operation, QueryOptions, ReadOptions,
    Receipt, ScanOptions, Txn, TypedValue, WatchOptions, WriteOptions,
};
use quorate_jepsen::levels::{self, Call, Change, Feed, Read, Replaces, Write};
use quorate_types::{Copies, LeaseId, Level, Revision};
use tokio::time::{Instant, timeout_at};

use crate::keys::{FIELDS, INDEX, Keyspace, decode, increments_in};

/// An operation on the keys of a [`Request`].
#[derive(Clone, Copy)]
pub(crate) enum Action {
    Get,
    /// Reads the whole keyspace. A first page of 0 rows has the server's limit.
    Scan {
        first_page_rows: u32,
    },
    Query,
    Watch {
        from: u64,
        duration: Duration,
    },
    Put(i64),
    Delete,
    CompareAndSet {
        expected: Option<i64>,
        value: i64,
    },
    Txn(i64),
    Batch(i64),
    Increment(i64),
    SetAdd(i64),
    SetRemove(i64),
    MapPut(&'static str, i64),
    MapRemove(&'static str),
    LeasedPut(LeaseId, i64),
    Revoke(LeaseId, i64),
}

/// A request, and the way in which it is sent.
#[derive(Clone)]
pub(crate) struct Request {
    pub(crate) keyspace: Keyspace,
    /// Not empty. Of a scan or query, only these keys are recorded.
    pub(crate) keys: Vec<String>,
    pub(crate) action: Action,
    pub(crate) ladder: &'static str,
    pub(crate) fence: bool,
    /// The context of an earlier read, and the values that it returned.
    pub(crate) context: Option<(Bytes, Vec<i64>)>,
    pub(crate) in_session: bool,
    /// The only node to contact. `None` lets the client choose and fail over.
    pub(crate) pinned_to: Option<u64>,
    /// Drops the first successful response of a write. The client notices after this time.
    pub(crate) loss: Option<Duration>,
    /// The network delivers the first attempt of a write after this time, and drops its response.
    pub(crate) hold: Option<Duration>,
}

impl Request {
    pub(crate) fn new(keyspace: Keyspace, key: &str, action: Action, ladder: &'static str) -> Self {
        let keys = vec![key.to_owned()];
        Self {
            keyspace,
            keys,
            action,
            ladder,
            fence: false,
            context: None,
            in_session: false,
            pinned_to: None,
            loss: None,
            hold: None,
        }
    }

    /// The record of the request before it is sent.
    pub(crate) fn invocation(&self) -> Call {
        let seen = self
            .context
            .as_ref()
            .map_or(Replaces::All, |(_, values)| Replaces::Context(values.clone()));
        let addition = |value| Some((Some(value), Replaces::Only(Vec::new())));
        let removal = |value| Some((None, Replaces::Only(vec![value])));
        let (operation, change) = match self.action {
            Action::Get if matches!(self.keyspace, Keyspace::Values | Keyspace::Eventual) => {
                ("get", None)
            }
            Action::Get => ("typed-get", None),
            Action::Scan { .. } => ("scan", None),
            Action::Query => ("query", None),
            Action::Watch { .. } => ("watch", None),
            Action::Put(value) | Action::LeasedPut(_, value) => ("put", Some((Some(value), seen))),
            Action::Delete => ("delete", Some((None, seen))),
            Action::CompareAndSet { value, .. } => ("cas", Some((Some(value), seen))),
            Action::Txn(value) => ("txn", Some((Some(value), seen))),
            Action::Batch(value) => ("batch", Some((Some(value), seen))),
            Action::Increment(number) => ("increment", addition(number)),
            Action::SetAdd(value) => ("set-add", addition(value)),
            Action::SetRemove(value) => ("set-remove", removal(value)),
            Action::MapPut(_, value) => ("map-put", Some((Some(value), seen))),
            Action::MapRemove(_) => ("map-remove", Some((None, seen))),
            Action::Revoke(_, value) => ("revoke", removal(value)),
        };
        let writes = self.keys.iter().filter_map(|key| {
            let (value, replaces) = change.clone()?;
            let key = match self.action {
                Action::MapPut(field, _) | Action::MapRemove(field) => format!("{key}.{field}"),
                _ => key.clone(),
            };
            Some(Write { key: self.keyspace.qualify(&key), value, replaces })
        });
        Call {
            operation: operation.to_owned(),
            ladder: self.ladder.to_owned(),
            fence: self.fence,
            pinned_to: self.pinned_to,
            held: self.hold.is_some() && change.is_some(),
            writes: writes.collect(),
            ..Call::default()
        }
    }

    /// Sends the request and records the response in `call`. Returns the receipt, which a watch lacks.
    pub(crate) async fn send(
        &self,
        client: &Client,
        token: Bytes,
        call: &mut Call,
    ) -> Result<Option<Receipt>, ClientError> {
        let options = ReadOptions {
            ladder: Some(self.ladder.parse().expect("the workload's ladders are valid")),
            token,
            fence: self.fence,
            ..ReadOptions::default()
        };
        let mut write = WriteOptions {
            ladder: options.ladder.clone(),
            token: options.token.clone(),
            fence: self.fence,
            context: self.context.as_ref().map(|(context, _)| context.clone()),
            ..WriteOptions::default()
        };
        let key = self.keys[0].clone();
        let receipt = match self.action {
            Action::Get => {
                let got = client.get_with(key, options).await?;
                if !got.partial {
                    call.reads = self.reads_of(&got);
                }
                got.receipt
            }
            Action::Scan { first_page_rows } => {
                return self.pages(client, options, first_page_rows, call).await.map(Some);
            }
            Action::Query => return self.pages(client, options, 0, call).await.map(Some),
            Action::Watch { from, duration } => {
                return self.watch(client, from, duration, call).await.map(|()| None);
            }
            Action::Put(value) => client.put_with(key, value.to_string(), write).await?.receipt,
            Action::Delete => client.delete_with(key, write).await?.receipt,
            Action::CompareAndSet { expected, value } => {
                let expect =
                    expected.map_or(Expect::Absent, |it| Expect::Value(it.to_string().into()));
                let outcome = client.compare_and_set(key, expect, value.to_string(), write).await?;
                self.record_condition(expected, outcome, call)
            }
            Action::Txn(value) => {
                client.txn(Txn { then: self.puts(value), ..Txn::default() }, write).await?.receipt
            }
            Action::Batch(value) => {
                let done = client.batch_with(self.puts(value), write).await?;
                done.results.into_iter().try_for_each(|result| result.map(drop))?;
                done.receipt
            }
            Action::Increment(number) => {
                let updated = client.increment(key, 1 << (2 * number), write).await?;
                if let (Some(Level::Linearizable), Some(TypedValue::Counter(sum))) =
                    (updated.receipt.level, updated.typed)
                {
                    call.reads = vec![self.read(&self.keys[0], increments_in(sum), false)];
                }
                updated.receipt
            }
            Action::SetAdd(value) => client.set_add(key, [value.to_string()], write).await?.receipt,
            Action::SetRemove(value) => {
                client.set_remove(key, [value.to_string()], write).await?.receipt
            }
            Action::MapPut(field, value) => {
                client.map_put(key, field.to_owned(), value.to_string(), write).await?.receipt
            }
            Action::MapRemove(field) => {
                client.map_remove(key, [field.to_owned()], write).await?.receipt
            }
            Action::LeasedPut(lease, value) => {
                write.lease = Some(lease);
                client.put_with(key, value.to_string(), write).await?.receipt
            }
            // Each range deletes its keys at a revision of its own.
            Action::Revoke(lease, _) => {
                Receipt { revision: Revision::ZERO, ..client.revoke_lease(lease).await?.receipt }
            }
        };
        record_receipt(&receipt, call);
        Ok(Some(receipt))
    }

    fn puts(&self, value: i64) -> Vec<Operation> {
        self.keys.iter().map(|key| Operation::put(key.clone(), value.to_string())).collect()
    }

    fn read(&self, key: &str, values: Vec<i64>, has_more: bool) -> Read {
        Read { key: self.keyspace.qualify(key), values, has_more }
    }

    fn reads_of(&self, got: &Got) -> Vec<Read> {
        let key = &self.keys[0];
        let map = |fields: &[(Bytes, quorate_client::FieldValue)]| {
            Vec::from(FIELDS.map(|name| {
                let field = fields.iter().filter(|(it, _)| it == name.as_bytes());
                let values = field.flat_map(|(_, it)| &it.values).map(|it| decode(it));
                self.read(&format!("{key}.{name}"), values.collect(), false)
            }))
        };
        let values = match &got.typed {
            Some(TypedValue::Map(fields)) => return map(fields),
            None if self.keyspace == Keyspace::Maps => return map(&[]),
            Some(TypedValue::Counter(sum)) => increments_in(*sum),
            Some(TypedValue::Set(elements)) => elements.iter().map(|it| decode(it)).collect(),
            None => got.entry.iter().chain(&got.siblings).map(|it| decode(&it.value)).collect(),
        };
        vec![self.read(key, values, false)]
    }

    fn record_condition(
        &self,
        expected: Option<i64>,
        outcome: CasOutcome,
        call: &mut Call,
    ) -> Receipt {
        let (value, has_more, receipt) = match outcome {
            CasOutcome::Done(written) => (expected, false, written.receipt),
            CasOutcome::Refused { current, receipt } => {
                call.writes.clear();
                let value = current.map(|it| decode(&it.value));
                (value, value.is_some() || receipt.replayed, receipt)
            }
        };
        call.reads = vec![self.read(&self.keys[0], Vec::from_iter(value), has_more)];
        receipt
    }

    /// Reads all pages of a scan or query. The first page's receipt stands for all.
    async fn pages(
        &self,
        client: &Client,
        read: ReadOptions,
        limit: u32,
        call: &mut Call,
    ) -> Result<Receipt, ClientError> {
        let is_query = matches!(self.action, Action::Query);
        let mut scan = ScanOptions { read, limit, ..ScanOptions::default() };
        let (mut entries, mut receipts) = (Vec::<Entry>::new(), Vec::new());
        while receipts.is_empty() || !scan.page_token.is_empty() {
            let (next, revision, receipt) = if is_query {
                let mut options = QueryOptions::new(INDEX, Vec::new());
                options.scan = scan.clone();
                let page = client.query(options).await?;
                entries.extend(page.rows.into_iter().map(|(_, entry)| entry));
                (page.next_page_token, page.at, page.receipt)
            } else {
                let page = client.scan(scan.clone()).await?;
                entries.extend(page.entries);
                (page.next_page_token, page.at, page.receipt)
            };
            (scan.page_token, scan.limit) = (next, 0);
            call.revision = revision.0;
            if !receipt.session_token.is_empty() && self.in_session {
                scan.read.token = receipt.session_token.clone();
            }
            receipts.push(Receipt { revision, ..receipt });
        }
        for receipt in receipts.iter().rev() {
            record_receipt(receipt, call);
        }
        if receipts.iter().any(|it| it.level != receipts[0].level) {
            call.level = None;
        }
        for key in &self.keys {
            let rows = || entries.iter().filter(|it| it.key == key.as_bytes());
            // A query has a row for each sibling.
            let has_more = !is_query && rows().any(|it| it.siblings > 0);
            call.reads.push(self.read(key, rows().map(|it| decode(&it.value)).collect(), has_more));
        }
        Ok(Receipt { session_token: scan.read.token, ..receipts.swap_remove(0) })
    }

    async fn watch(
        &self,
        client: &Client,
        from: u64,
        duration: Duration,
        call: &mut Call,
    ) -> Result<(), ClientError> {
        let mut watch = client.watch(WatchOptions::prefix("").from(Revision(from))).await?;
        let feed =
            call.feed.insert(Feed { prefix: self.keyspace.qualify(""), from, ..Feed::default() });
        let deadline = Instant::now() + duration;
        while let Ok(batch) = timeout_at(deadline, watch.next_batch()).await {
            let batch = batch?;
            feed.complete = feed.complete.max(batch.complete.0);
            let changes = batch.events.iter().map(|event| Change {
                revision: event.entry.revision.0,
                key: self.keyspace.qualify(&String::from_utf8_lossy(&event.entry.key)),
            });
            if !batch.events.is_empty() {
                feed.batches.push(changes.collect());
            }
        }
        Ok(())
    }
}

fn record_receipt(receipt: &Receipt, call: &mut Call) {
    call.level = receipt.level.map(|level| match level {
        Level::Linearizable => levels::Level::Linearizable,
        Level::Bounded(bound) => levels::Level::Bounded {
            bound_ms: bound.as_millis() as u64,
            staleness_ms: receipt.staleness.unwrap_or(bound).as_millis() as u64,
        },
        Level::Session => levels::Level::Session,
        Level::Stale => levels::Level::Stale,
        Level::Eventual { copies: Copies::All, .. } => levels::Level::All,
        Level::Eventual { copies: Copies::Quorum, .. } => levels::Level::Quorum,
        Level::Eventual { .. } => levels::Level::One,
    });
    call.strict = matches!(receipt.level, Some(Level::Eventual { strict: true, .. }));
    // Of the fallbacks of several pages, `leader` matters least.
    if !receipt.fallback.is_empty() && call.fallback != "primaries" {
        call.fallback.clone_from(&receipt.fallback);
    }
    call.node = receipt.node.0;
    call.revision = receipt.revision.0;
}
