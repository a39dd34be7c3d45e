//! The HTTP API and OFREP, called with curl and with OpenFeature's providers.

mod flags;
mod keys;

use std::process::Stdio;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::cli::run_to_completion;
use crate::doc_examples::run_doc_page;
use crate::harness::{Cluster, READY_TIMEOUT};
use crate::http::Reply;

/// The base URL of one node's API.
pub struct Api(String);

impl Api {
    pub fn of(cluster: &mut Cluster, node: u64) -> Api {
        Api(format!("http://{}", cluster.node(node).http))
    }

    fn curl(&self, path: &str, headers: &[&str]) -> Command {
        let mut curl = Command::new("curl");
        curl.args(["-sSN", "--noproxy", "*", "--max-time", "120", "-H", "Expect:"])
            .args(headers.iter().flat_map(|header| ["-H", header]))
            .arg(format!("{}{path}", self.0))
            .kill_on_drop(true);
        curl
    }

    /// Sends a request, given as `METHOD PATH`.
    pub async fn send(&self, line: &str, headers: &[&str], body: &[u8]) -> Reply {
        let (method, path) = line.split_once(' ').unwrap();
        let mut curl = self.curl(path, headers);
        curl.args(["-i", "-X", method, "--data-binary", "@-"]);
        let output = run_to_completion(curl, body).await;
        let end = output.stdout.windows(4).position(|bytes| bytes == b"\r\n\r\n");
        let (head, body) = output.stdout.split_at(end.expect(&output.stderr) + 4);
        let head = format!("{}for {line}", String::from_utf8_lossy(head));
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        Reply { status, head, body: body.to_vec() }
    }

    pub async fn get(&self, path: &str) -> Reply {
        self.send(&format!("GET {path}"), &[], b"").await
    }

    async fn put(&self, key: &str, headers: &[&str], value: &[u8]) -> Reply {
        self.send(&format!("PUT /v1/kv/{key}"), headers, value).await
    }

    /// Starts a watch and waits for its first event.
    async fn watch(&self, query: &str, headers: &[&str]) -> Events {
        let mut curl = self.curl(&format!("/v1/watch?{query}"), headers);
        let mut curl = curl.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(curl.stdout.take().unwrap()).lines();
        let mut events = Events { _curl: curl, lines, last_id: String::new() };
        events.next("progress").await;
        events
    }
}

/// A stream of server-sent events.
struct Events {
    _curl: Child,
    lines: Lines<BufReader<ChildStdout>>,
    last_id: String,
}

impl Events {
    /// Returns the data of the next event with this name. Only progress events may precede it.
    async fn next(&mut self, expected: &str) -> Value {
        let mut name = String::new();
        loop {
            let line = tokio::time::timeout(READY_TIMEOUT, self.lines.next_line()).await;
            let line = line.unwrap().unwrap().expect("the stream ended");
            match line.split_once(": ") {
                Some(("event", value)) => name = value.to_owned(),
                Some(("id", value)) => self.last_id = value.to_owned(),
                Some(("data", value)) if name == expected => {
                    return serde_json::from_str(value).unwrap();
                }
                _ => assert!(line.is_empty() || name == "progress", "{line}"),
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs curl"]
async fn guide_examples_match_output() {
    let mut cluster = Cluster::start(1).await;
    let page = include_str!("../../../docs/guide/http.md")
        .replace("$API", &Api::of(&mut cluster, 1).0)
        .replace("$ curl", "$ curl --noproxy '*'");
    assert!(run_doc_page(&mut cluster, "reader", &page).await > 15);
}

#[tokio::test]
#[ignore = "needs curl and python"]
async fn openapi_description_matches_the_server() {
    let mut cluster = Cluster::start(1).await;
    cluster.expect(0, "flag set a true").await;
    let api = Api::of(&mut cluster, 1);
    let description = api.get("/v1/openapi.yaml").await.expect(200);
    let mut python = Command::new(crate::tools::python("openapi_spec_validator, requests"));
    python.args(["-c", include_str!("openapi.py"), &api.0]).env("no_proxy", "*");
    let output = run_to_completion(python, &description.body).await;
    assert_eq!(output.text(), "9 operations", "{}", output.stderr);
}
