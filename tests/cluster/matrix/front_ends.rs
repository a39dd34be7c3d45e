//! The readers that format what the API returns: the command line, SQL, HTTP and the console.

use std::process::Stdio;

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};

use super::readers::{Reader, create_index, index_of};
use super::seen::{Cell, Expected, Seen};
use super::source::{Key, Source};
use crate::cli::CommandOutput;
use crate::harness::READY_TIMEOUT;
use crate::http::{self, Reply};

cases! {
    /// A command, in text or JSON, or an HTTP endpoint.
    enum FrontEnd {
        GetJson,
        ScanText,
        ScanJson,
        QueryText,
        TransactionText,
        TransactionJson,
        FailedConditionJson,
        HistoryText,
        HistoryJson,
        WatchText,
        WatchJson,
        PreviousText,
        Feed,
        PreviousInFeed,
        Sql,
        SqlByIndex,
        HttpBody,
        HttpJson,
        HttpList,
        HttpWatch,
        ConsoleKey,
        ConsoleList,
        ConsoleHistory,
    }
}

impl FrontEnd {
    /// What its cell for a key must be: that of the reader that it uses.
    pub fn expected(self, key: &Key) -> Expected<'_> {
        let reader = match self {
            Self::GetJson | Self::HttpBody | Self::HttpJson | Self::ConsoleKey => {
                Reader::GetAtRevision
            }
            Self::ScanText | Self::ScanJson | Self::Sql | Self::HttpList | Self::ConsoleList => {
                Reader::Scan
            }
            Self::QueryText | Self::SqlByIndex => Reader::Query,
            Self::TransactionText | Self::TransactionJson => Reader::Transaction,
            Self::FailedConditionJson => Reader::FailedCondition,
            Self::HistoryText | Self::HistoryJson | Self::ConsoleHistory => Reader::History,
            Self::WatchText | Self::WatchJson | Self::Feed | Self::HttpWatch => Reader::Watch,
            Self::PreviousText | Self::PreviousInFeed => Reader::PreviousValue,
        };
        reader.expected(key)
    }

    pub async fn read(self, source: &Source, key: &Key) -> Cell {
        let (shell, name, from) = (Shell { source, key }, &key.name, key.revision());
        let (twin, after_twin) = (&key.twin().name, key.twin().revision() + 1);
        if matches!(self, Self::QueryText | Self::SqlByIndex) {
            create_index(source, key).await?;
        }
        let watch = format!("watch --key {name} --from {from} --limit 1");
        let history = format!("history {name} --limit 1 --reveal");
        Ok(match self {
            Self::GetJson => Seen::of_json(&shell.json(&format!("get {name}")).await?),
            Self::ScanText => shell.text(&format!("scan {name}"), 1).await?,
            Self::ScanJson => Seen::of_json(&shell.json(&format!("scan {name}")).await?),
            Self::QueryText => {
                shell.text(&format!("query --index {} --equals {name}", index_of(key)), 1).await?
            }
            Self::TransactionText => shell.text("txn -", 1).await?,
            Self::TransactionJson => Seen::of_json(&shell.json("txn -").await?["results"][0]),
            Self::FailedConditionJson => {
                Seen::of_json(&shell.json(&format!("cas {name} new --absent")).await?["current"])
            }
            Self::HistoryText => shell.text(&history, 2).await?,
            Self::HistoryJson => Seen::of_json(&shell.json(&history).await?),
            Self::WatchText => shell.text(&watch, 3).await?,
            Self::WatchJson => Seen::of_json(&shell.json(&watch).await?),
            Self::PreviousText => {
                let watch = format!("watch --key {twin} --from {after_twin} --limit 1 --previous");
                shell.text(&watch, 4).await?
            }
            Self::Feed => Seen::of_json(&shell.feed(name, from).await),
            Self::PreviousInFeed => Seen::of_json(&shell.feed(twin, after_twin).await["previous"]),
            Self::Sql => shell.sql("key").await?,
            Self::SqlByIndex => shell.sql(index_of(key)).await?,
            Self::HttpBody => http_body(shell.fetch(&format!("/v1/kv/{name}?")).await?),
            Self::HttpJson => {
                Seen::of_json(&shell.fetch(&format!("/v1/kv/{name}?format=json&")).await?.json())
            }
            Self::HttpList => Seen::of_json(
                &shell.fetch(&format!("/v1/kv?prefix={name}&")).await?.json()["entries"][0],
            ),
            Self::HttpWatch => Seen::of_json(&shell.server_sent_event().await["changes"][0]),
            Self::ConsoleKey => console_key(&shell.console("key?key").await?["got"]),
            Self::ConsoleList => console_row(&shell.console("keys?prefix").await?["entries"][0]),
            Self::ConsoleHistory => {
                console_row(&shell.console("key?key").await?["history"]["versions"][0])
            }
        })
    }
}

/// Runs commands and requests for one key.
struct Shell<'a> {
    source: &'a Source,
    key: &'a Key,
}

impl Shell<'_> {
    /// Runs a command. Its input is a transaction that gets the key. Without output, it has been refused.
    async fn run(&self, arguments: &[&str]) -> Result<CommandOutput, String> {
        let txn = json!({"then": [{"get": {"key": self.key.name}}]}).to_string();
        let cli = self.source.cluster.keyspace(&self.key.keyspace);
        let output = cli.run_with_stdin(arguments, txn.as_bytes()).await;
        if output.stdout.is_empty() { Err(output.stderr) } else { Ok(output) }
    }

    async fn text(&self, line: &str, column: usize) -> Cell {
        Ok(Seen::of_text(&self.run(&Vec::from_iter(line.split(' '))).await?.stdout, column))
    }

    async fn json(&self, line: &str) -> Result<Value, String> {
        Ok(self.run(&Vec::from_iter(line.split(' ').chain(["-o", "json"]))).await?.json())
    }

    /// Selects the row whose `column` has the key's name.
    async fn sql(&self, column: &str) -> Cell {
        let Key { keyspace, name, .. } = self.key;
        let select = format!(
            r#"SELECT value, revision, expires_at, siblings FROM "{keyspace}" WHERE "{column}" = '{name}'"#
        );
        Ok(Seen::of_json(&self.run(&["sql", &select, "-o", "json"]).await?.json()))
    }

    /// The first change of a feed.
    async fn feed(&self, prefix: &str, from: u64) -> Value {
        let cli = self.source.cluster.keyspace(&self.key.keyspace);
        let mut command = cli.command(&format!("feed {prefix} --from {from} --previous"));
        let mut feed = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut lines = BufReader::new(feed.stdout.take().unwrap()).lines();
        let first = async {
            loop {
                let line = lines.next_line().await.unwrap().expect("the feed has ended");
                let line: Value = serde_json::from_str(&line).unwrap();
                if line["key"] == prefix {
                    return line;
                }
            }
        };
        tokio::time::timeout(READY_TIMEOUT, first).await.expect("a change")
    }

    /// Starts a GET of a path that ends with `?` or `&`, in the key's keyspace.
    async fn get(&self, path: &str) -> http::Response {
        let line = format!("GET {path}keyspace={}", self.key.keyspace);
        http::send(self.source.http, &line, &[], "").await
    }

    async fn fetch(&self, path: &str) -> Result<Reply, String> {
        let reply = self.get(path).await.whole().await;
        if reply.status == 200 { Ok(reply) } else { Err(reply.text()) }
    }

    /// The data of the first event with a change.
    async fn server_sent_event(&self) -> Value {
        let (name, from) = (&self.key.name, self.key.revision());
        let mut events = self.get(&format!("/v1/watch?key={name}&from={from}&")).await;
        let first = async {
            loop {
                let lines = events.lines(1).await;
                assert!(!lines.is_empty(), "the watch has ended");
                if let Some(line) = lines.iter().find(|line| line.contains(r#""changes""#)) {
                    return serde_json::from_str(line.trim_start_matches("data: ")).unwrap();
                }
            }
        };
        tokio::time::timeout(READY_TIMEOUT, first).await.expect("a change")
    }

    /// Calls an endpoint of the console, whose last parameter gets the key's name.
    async fn console(&self, endpoint: &str) -> Result<Value, String> {
        let path = format!("/console/data/{endpoint}={}&reveal=reveal&", self.key.name);
        Ok(self.fetch(&path).await?.json())
    }
}

fn http_body(reply: Reply) -> Seen {
    if reply.header("content-type") == Some("application/json") {
        return Seen::of_json(&reply.json());
    }
    // The header of the receipt also counts the values that last-write-wins hides. It has an ETag then.
    let siblings = reply.header("quorate-siblings").filter(|_| reply.header("etag").is_none());
    let counted = siblings.map_or(0, |count| count.parse().unwrap());
    Seen { values: vec![reply.body.into()], counted, ..Seen::default() }
}

fn console_bytes(shown: &Value) -> Bytes {
    match shown["hex"].as_str() {
        Some(digits) => {
            let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
            (0..digits.len()).step_by(2).map(byte).collect()
        }
        None => shown["text"].as_str().unwrap_or("(no value)").to_owned().into(),
    }
}

fn console_row(row: &Value) -> Seen {
    Seen {
        values: vec![console_bytes(&row["value"])],
        full_bytes: row["value"]["bytes"].as_u64().map(|bytes| bytes as usize),
        ..Seen::of_json(row)
    }
}

fn console_key(got: &Value) -> Seen {
    match &got["values"].as_array().unwrap()[..] {
        [only] => console_row(only),
        all => {
            let values = all.iter().map(|it| console_bytes(&it["value"])).collect();
            Seen { values, full_bytes: None, ..console_row(all.last().unwrap()) }
        }
    }
}
