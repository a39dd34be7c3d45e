//! The commands that read and write keys.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use quorate_client::{
    Change, Client, Compare, Entry, Expect, FieldValue, Operation, QueryOptions, ReadOptions, Txn,
    TypedValue, WriteOptions,
};
use quorate_types::Revision;
use quorate_types::query::{Term, TermSpan};
use serde_json::{Value, json};

use crate::{Command, Outcome, text};

pub(crate) async fn run(client: &Client, command: Command) -> Outcome<Value> {
    let (key, value) = (command.key, command.value.clone().unwrap_or_default());
    let ladder = command.level.filter(|it| !it.is_empty()).map(|it| it.parse()).transpose()?;
    let read = ReadOptions { ladder: ladder.clone(), ..ReadOptions::default() };
    let options = WriteOptions { ladder, ..WriteOptions::default() };
    Ok(match &*command.op {
        "put" => json!(client.put_with(key, value, options).await?.revision.0),
        "get" | "leader" => {
            json!(client.get_with(key, read).await?.entry.map(|entry| text(&entry.value)))
        }
        "served" => match command.value {
            Some(value) => json!(client.put_with(key, value, options).await?.receipt.rung),
            None => json!(client.get_with(key, read).await?.receipt.rung),
        },
        "merge" => {
            let (mut written, mut gate) = (String::new(), command.gate);
            let merge = |values: &[Entry]| -> Outcome<String> {
                gate.take().as_deref().map(wait_at).transpose()?;
                written = union(values, &value);
                Ok(written.clone())
            };
            let options =
                WriteOptions { ttl: command.ttl_ms.map(Duration::from_millis), ..options };
            client.try_read_modify_write(key, options, merge).await?;
            json!(written)
        }
        "typed" => typed(client.get(key).await?.typed),
        "update" => typed(client.update(key, change(&command.change), options).await?.typed),
        "transaction" => {
            let txn = Txn {
                compare: command.compare.iter().map(compare).collect(),
                then: command.then.iter().map(operation).collect(),
                otherwise: command.otherwise.iter().map(operation).collect(),
            };
            let done = client.txn(txn, options).await?;
            let values =
                done.results.into_iter().map(|result| result.entry.map(|entry| text(&entry.value)));
            json!([done.succeeded, values.collect::<Value>()])
        }
        "query" => {
            let spans =
                command.spans.iter().map(|[from, to]| TermSpan { from: term(from), to: term(to) });
            let mut query = QueryOptions::new(key, spans.collect());
            query.scan.prefix = command.prefix.into();
            let keys = client.query_all(query).take(command.limit).map_ok(|entry| text(&entry.key));
            json!(keys.try_collect::<Vec<_>>().await?)
        }
        other => return Err(format!("unknown command {other}").into()),
    })
}

/// Creates a file, and blocks until the test removes it.
fn wait_at(gate: &Path) -> std::io::Result<()> {
    std::fs::write(gate, "")?;
    while gate.exists() {
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

/// The sorted union of comma-separated lists.
fn union(values: &[Entry], added: &str) -> String {
    let lists: Vec<String> = values.iter().map(|entry| text(&entry.value)).collect();
    let items = lists.iter().map(String::as_str).chain([added]).flat_map(|list| list.split(','));
    let items: BTreeSet<&str> = items.filter(|item| !item.is_empty()).collect();
    Vec::from_iter(items).join(",")
}

fn bytes(value: &Value) -> Bytes {
    value.as_str().unwrap_or_default().to_owned().into()
}

fn compare(condition: &Value) -> Compare {
    let expect = match &condition[1] {
        Value::Bool(true) => Expect::Present,
        Value::Bool(false) => Expect::Absent,
        Value::Number(revision) => {
            Expect::Revision(Revision(revision.as_u64().unwrap_or_default()))
        }
        value => Expect::Value(bytes(value)),
    };
    Compare { key: bytes(&condition[0]), expect }
}

fn operation(step: &Value) -> Operation {
    match (step.get("get"), step.get("delete")) {
        (Some(key), _) => Operation::get(bytes(key)),
        (_, Some(key)) => Operation::delete(bytes(key)),
        _ => Operation::Put {
            key: bytes(&step["put"]),
            value: bytes(&step["value"]),
            ttl: step["ttl"].as_u64().map(Duration::from_millis),
            lease: None,
        },
    }
}

fn change(wire: &Value) -> Change {
    let first = wire.as_object().and_then(|object| object.iter().next());
    match first.map(|(kind, argument)| (kind.as_str(), argument)) {
        Some(("increment", amount)) => Change::Increment(amount.as_i64().unwrap_or_default()),
        Some(("add", Value::Array(elements))) => Change::Add(elements.iter().map(bytes).collect()),
        Some(("remove", Value::Array(elements))) => {
            Change::Remove(elements.iter().map(bytes).collect())
        }
        Some(("put", value)) => Change::Put(bytes(value)),
        Some(("putLatest", value)) => Change::PutLatest(bytes(value)),
        Some(("fields", Value::Object(fields))) => {
            let fields = fields.iter().map(|(name, field)| (name.clone().into(), change(field)));
            Change::Fields(fields.collect())
        }
        _ => Change::Delete,
    }
}

fn typed(value: Option<TypedValue>) -> Value {
    let mut state = FieldValue::default();
    match value {
        Some(TypedValue::Counter(sum)) => state.counter = Some(sum),
        Some(TypedValue::Set(elements)) => state.elements = elements,
        Some(TypedValue::Map(fields)) => state.fields = fields,
        None => {}
    }
    field(&state)
}

fn field(state: &FieldValue) -> Value {
    if let Some(value) = state.values.first() {
        json!(text(value))
    } else if !state.elements.is_empty() {
        state.elements.iter().map(text).collect()
    } else if !state.fields.is_empty() {
        state.fields.iter().map(|(name, state)| (text(name), field(state))).collect()
    } else {
        json!(state.counter.unwrap_or_default())
    }
}

fn term(bound: &Value) -> Option<Term> {
    match bound {
        Value::Number(number) => Term::number(&number.to_string()),
        other => other.as_str().map(Term::text),
    }
}
