//! An HTTP/1.1 client that sends one request per connection, and can stream both bodies.

use std::convert::Infallible;
use std::fmt::Display;

use bytes::Bytes;
use http_body_util::{BodyExt, Either, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::harness::{READY_TIMEOUT, wait_until};

type Chunk = Result<Frame<Bytes>, Infallible>;
type Body = Either<Full<Bytes>, StreamBody<UnboundedReceiverStream<Chunk>>>;

/// A whole response.
#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    /// The status line and the headers, whose names are in lower case.
    pub head: String,
    pub body: Vec<u8>,
}

/// A response whose headers have been read, but not its body. Dropping it closes the connection.
pub struct Response {
    pub status: u16,
    head: String,
    body: Incoming,
}

/// The unfinished body of a request.
pub struct OpenBody(UnboundedSender<Chunk>);

/// Sends a request, given as `METHOD PATH`, to `HOST:PORT` or `http://HOST:PORT`.
pub async fn send(address: impl Display, line: &str, headers: &[&str], body: &str) -> Response {
    let body = Either::Left(body.to_owned().into());
    request(&address.to_string(), line, headers, body).await
}

/// Like `send`, with the first chunk of a body that stays open.
pub async fn send_open(address: &str, line: &str, first: &str) -> (OpenBody, Response) {
    let (sender, chunks) = unbounded_channel();
    let open = OpenBody(sender);
    open.send(first);
    let body = Either::Right(StreamBody::new(chunks.into()));
    (open, request(address, line, &[], body).await)
}

async fn request(address: &str, line: &str, headers: &[&str], body: Body) -> Response {
    let address = address.trim_start_matches("http://");
    let (method, path) = line.split_once(' ').unwrap();
    let mut request = hyper::Request::builder().method(method).uri(path);
    for header in headers.iter().chain(&["Connection: close"]) {
        let (name, value) = header.split_once(": ").unwrap();
        request = request.header(name, value);
    }
    let mut request = request.body(body).unwrap();
    request.headers_mut().entry("host").or_insert(address.parse().unwrap());

    let stream = TcpStream::connect(address).await.expect(line);
    stream.set_nodelay(true).unwrap();
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let response = timeout(READY_TIMEOUT, sender.send_request(request)).await;
    let (parts, body) = response.expect(line).expect(line).into_parts();
    let mut head = format!("{:?} {}\n", parts.version, parts.status);
    for (name, value) in &parts.headers {
        head += &format!("{name}: {}\n", value.to_str().unwrap());
    }
    Response { status: parts.status.as_u16(), head, body }
}

/// Returns the whole response to a request without a body.
pub async fn fetch(address: impl Display, line: &str, headers: &[&str]) -> Reply {
    send(address, line, headers, "").await.whole().await
}

/// Like `fetch`, and asserts the status.
pub async fn expect(status: u16, address: impl Display, line: &str, headers: &[&str]) -> Reply {
    let reply = fetch(address, line, headers).await;
    assert_eq!(reply.status, status, "{line}: {reply}");
    reply
}

/// Returns the whole response to a POST.
pub async fn post(address: &str, path: &str, body: &str) -> Reply {
    let response = send(address, &format!("POST {path}"), &[], body).await;
    response.whole().await
}

/// Repeats a request until the head or the body of its response contains a text.
pub async fn wait_for_response(address: impl Display, line: &str, text: &str) {
    let has_text = async || fetch(&address, line, &[]).await.contains(text);
    wait_until(text, READY_TIMEOUT, has_text).await;
}

impl OpenBody {
    /// Sends another chunk.
    pub fn send(&self, chunk: &str) {
        let frame = Frame::data(chunk.to_owned().into());
        self.0.send(Ok(frame)).unwrap();
    }
}

impl Response {
    /// Reads the body until the new bytes are complete, or it ends.
    async fn read(&mut self, is_complete: impl Fn(&[u8]) -> bool) -> Vec<u8> {
        let mut bytes = Vec::new();
        while !is_complete(&bytes) {
            let frame = timeout(READY_TIMEOUT, self.body.frame()).await;
            let frame = frame.unwrap_or_else(|_| panic!("stalled: {}", bytes.escape_ascii()));
            let Some(frame) = frame else { break };
            bytes.extend(frame.unwrap().into_data().unwrap_or_default());
        }
        bytes
    }

    /// Reads until the body has yielded at least `count` more lines, or ends.
    pub async fn lines(&mut self, count: usize) -> Vec<String> {
        let lines = |bytes: &[u8]| bytes.iter().filter(|byte| **byte == b'\n').count();
        let bytes = self.read(|it| it.ends_with(b"\n") && lines(it) >= count);
        let text = String::from_utf8(bytes.await).unwrap();
        text.lines().map(str::to_owned).collect()
    }

    /// Reads until the body has yielded a text. Panics if it ends first.
    pub async fn read_until(&mut self, text: &str) {
        let has_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).contains(text);
        let bytes = self.read(has_text).await;
        assert!(has_text(&bytes), "{}{}", self.head, bytes.escape_ascii());
    }

    /// Reads the rest of the body.
    pub async fn whole(mut self) -> Reply {
        Reply { status: self.status, body: self.read(|_| false).await, head: self.head }
    }
}

impl Reply {
    #[track_caller]
    pub fn expect(self, status: u16) -> Reply {
        assert_eq!(self.status, status, "{self}");
        self
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Whether the head or the body contains a text.
    pub fn contains(&self, text: &str) -> bool {
        self.to_string().contains(text)
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    /// The request header `to`, with the value of this response's header `from`.
    pub fn echo(&self, from: &str, to: &str) -> String {
        format!("{to}: {}", self.header(from).expect(from))
    }
}

impl Display for Reply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}\n{}", self.head, self.text())
    }
}
