//! Checks the filter against h2's own encoder and decoder, and on arbitrary input.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Request};
use bytes::Bytes;
use httlib_hpack::Encoder;
use proptest::collection::vec;
use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::net::{TcpListener, TcpStream};

use super::hpack::DECODED_MAX_BYTES;
use super::*;
use crate::request::handler::Handler;
use crate::server::http::serve_port;
use crate::server::port::{HttpVersions, PortService};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const TIMEOUT: Duration = Duration::from_secs(30);
const ADDRESS_LIST: &str = "10.0.0.1:2379,10.0.0.2:2379";

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// A call's headers, and how its client encodes them.
#[derive(Clone, Debug, Default)]
struct Call {
    fields: Vec<(String, Vec<u8>)>,
    encoder_flags: u8,
    padding: Option<u8>,
    has_priority: bool,
    frames: usize,
    body: Vec<u8>,
}

impl Call {
    fn headers(&self) -> HeaderMap {
        let parse = |(name, value): &(String, Vec<u8>)| {
            (HeaderName::try_from(name).unwrap(), HeaderValue::from_bytes(value).unwrap())
        };
        self.fields.iter().map(parse).collect()
    }

    fn encode(&self, encoder: &mut Encoder<'_>, authority: &str, stream: u32) -> Vec<u8> {
        let pseudo =
            [(":method", "POST"), (":scheme", "http"), (":path", "/a"), (":authority", authority)];
        let pseudo = pseudo.map(|(name, value)| (name.to_owned(), value.as_bytes().to_vec()));
        let mut block = Vec::new();
        for (name, value) in pseudo.into_iter().chain(self.fields.clone()) {
            encoder.encode((name.into_bytes(), value, self.encoder_flags), &mut block).unwrap();
        }
        let parts = Vec::from_iter(block.chunks(block.len().div_ceil(self.frames).min(16_000)));
        let end = |at: usize| if at + 1 == parts.len() { 0x4 } else { 0 };
        let priority: &[u8] = if self.has_priority { &[0, 0, 0, 0, 7] } else { &[] };
        let padding = vec![0; self.padding.unwrap_or(0).into()];
        let payload = [self.padding.as_slice(), priority, parts[0], &padding].concat();
        let flags = u8::from(self.padding.is_some()) << 3 | u8::from(self.has_priority) << 5;
        let mut bytes = frame(1, flags | end(0), stream, &payload);
        for (at, part) in parts.iter().enumerate().skip(1) {
            bytes.extend(frame(9, end(at), stream, part));
        }
        [bytes, frame(0, 0x1, stream, &self.body)].concat()
    }
}

fn calls() -> impl Strategy<Value = Vec<Call>> {
    let value = prop_oneof![8 => vec(32..127_u8, 0..12), 1 => vec(128..=255_u8, 0..1_500)];
    let field = ("x-[ab]{1,2}".prop_map(String::from), value);
    let call =
        (vec(field, 0..8), 0..32_u8, any::<(Option<u8>, bool)>(), 1..4_usize, any::<Vec<u8>>());
    let call = call.prop_map(|(fields, encoder_flags, (padding, has_priority), frames, body)| {
        Call { fields, encoder_flags, padding, has_priority, frames, body }
    });
    vec(call, 1..6)
}

fn connection(calls: &[Call], authority: &str) -> Vec<u8> {
    let (mut bytes, mut encoder) = ([PREFACE, &frame(4, 0, 0, &[])].concat(), Encoder::default());
    for (call, stream) in calls.iter().zip((1..).step_by(2)) {
        bytes.extend(call.encode(&mut encoder, authority, stream));
    }
    bytes
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, future).await }).unwrap()
}

/// Passes `input` through a filter, in reads of at most `read_bytes`.
async fn filter(input: &[u8], read_bytes: usize) -> (io::Result<Vec<u8>>, bool) {
    let (mut filter, mut output) = (AuthorityFilter::new(input), Vec::new());
    let mut buffer = vec![0; read_bytes];
    loop {
        match filter.read(&mut buffer).await {
            Ok(0) => return (Ok(output), filter.rewriter.is_some()),
            Ok(count) => output.extend(&buffer[..count]),
            Err(error) => return (Err(error), true),
        }
    }
}

/// The headers and bodies of the first calls, as h2 decodes them.
async fn served(bytes: &[u8], count: usize) -> Vec<(HeaderMap, Vec<u8>)> {
    let (mut client, server) = duplex(1 << 20);
    client.write_all(bytes).await.unwrap();
    let mut server = h2::server::handshake(server).await.unwrap();
    let (mut requests, mut calls) = (Vec::new(), Vec::new());
    for _ in 0..count {
        requests.push(server.accept().await.unwrap().unwrap());
    }
    tokio::spawn(async move { server.accept().await.is_some() });
    for (request, _sender) in requests {
        let (head, mut body) = request.into_parts();
        let body = body.data().await.transpose().unwrap().unwrap_or_default();
        calls.push((head.headers, body.to_vec()));
    }
    calls
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn calls_with_an_address_list_arrive_intact(calls in calls(), read_bytes in 1..300_usize) {
        let output = block_on(filter(&connection(&calls, ADDRESS_LIST), read_bytes)).0.unwrap();
        let expected = Vec::from_iter(calls.iter().map(|call| (call.headers(), call.body.clone())));
        prop_assert_eq!(block_on(served(&output, calls.len())), expected);
    }

    #[test]
    fn other_connections_are_unchanged(calls in calls(), read_bytes in 1..300_usize) {
        let input = connection(&calls, "node-1:2379");
        let (output, is_inspected) = block_on(filter(&input, read_bytes));
        prop_assert!(output.unwrap() == input && !is_inspected);
    }

    #[test]
    fn corrupt_input_does_not_panic(
        calls in calls(),
        changes in vec(any::<(prop::sample::Index, u8)>(), 0..8),
        blocks in vec(vec(any::<u8>(), 0..12), 1..4),
    ) {
        let mut input = connection(&calls, ADDRESS_LIST);
        input.extend(blocks.iter().flat_map(|block| frame(1, 0x4, 99, block)));
        for (at, byte) in changes {
            *at.get_mut(&mut input) = byte;
        }
        let _ = block_on(filter(&input, 4_096));
    }
}

#[tokio::test]
async fn the_blocks_of_another_encoder_are_decoded() {
    let (client, mut wire) = duplex(1 << 20);
    let (mut sender, driver) = h2::client::handshake(client).await.unwrap();
    let value = HeaderValue::from_bytes(&Vec::from_iter((32..127).chain(128..=255))).unwrap();
    let request = Request::post("http://a/b").header("x-all", &value).body(()).unwrap();
    let mut call = sender.send_request(request, false).unwrap();
    call.1.send_data(Bytes::from_static(b"body"), true).unwrap();
    assert!(futures::poll!(std::pin::pin!(driver)).is_pending());
    let mut sent = Vec::new();
    wire.read_to_end(&mut sent).await.unwrap();
    // After the preface and the empty settings, a block with an empty `:authority` starts the rewriting.
    let (start, rest) = sent.split_at(PREFACE.len() + 9);
    let input = [start, &frame(1, 0x4, 1, &[0x81]), rest].concat();
    let output = filter(&input, 100).await.0.unwrap();
    assert!(output.windows(value.len()).any(|bytes| bytes == value.as_bytes()));
}

#[tokio::test]
async fn oversized_and_truncated_blocks_close_the_connection() {
    let call = Call {
        fields: vec![("x-large".to_owned(), vec![b'a'; 4_000])],
        encoder_flags: Encoder::WITH_INDEXING,
        frames: 1,
        ..Call::default()
    };
    let start = connection(&[call], ADDRESS_LIST);
    let repeat_newest = |count| frame(1, 0x4, 3, &vec![0x80 | 62; count]);
    let fitting = DECODED_MAX_BYTES / 4_100;
    filter(&[&start[..], &repeat_newest(fitting)].concat(), 4_096).await.0.unwrap();
    for rest in [
        repeat_newest(fitting + 2),
        [frame(1, 0, 3, &[]), frame(9, 0, 3, &[]).repeat(10)].concat(),
        frame(1, 0x4, 3, &[0; 20_000]),
        frame(1, 0x4, 3, &[0x00, 0x01, b'a']),
        frame(1, 0x4, 3, &[0xff]),
    ] {
        filter(&[&start[..], &rest].concat(), 4_096).await.0.unwrap_err();
    }
}

#[tokio::test]
async fn a_port_serves_a_call_with_an_address_list() {
    let (called, mut calls) = tokio::sync::mpsc::unbounded_channel();
    let handler = Handler::new(move |call| {
        called.send(call.uri().path().to_owned()).unwrap();
        Box::pin(std::future::pending())
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let service = PortService::grpc("test", HttpVersions::Http1And2, handler, |_| false);
    tokio::spawn(serve_port(service, listener.into(), Box::pin(std::future::pending())));
    let call = Call { frames: 1, ..Call::default() };
    client.write_all(&connection(&[call], "#initially=[http://a:2379]")).await.unwrap();
    let path = tokio::time::timeout(TIMEOUT, calls.recv()).await;
    assert_eq!(path.unwrap().unwrap(), "/a");
}
