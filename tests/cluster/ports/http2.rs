//! gRPC clients that are far ahead of the node keep their connection. The frames are written by hand, because
//! a library would merge or omit some.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::harness::{Cluster, READY_TIMEOUT};

// Frame types and flags (RFC 9113, section 6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const CANCEL: u32 = 8;

struct RawClient {
    stream: BufReader<TcpStream>,
    unsent: Vec<u8>,
    /// The payloads of the DATA frames.
    received: Vec<u8>,
}

impl RawClient {
    async fn connect(address: SocketAddr) -> RawClient {
        let mut client = RawClient {
            stream: BufReader::new(TcpStream::connect(address).await.unwrap()),
            unsent: b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            received: Vec::new(),
        };
        client.queue(SETTINGS, 0, 0, &[]);
        client.run_until(WINDOW_UPDATE, 0).await;
        client.queue(SETTINGS, ACK, 0, &[]);
        client
    }

    fn queue(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.unsent.extend(&(payload.len() as u32).to_be_bytes()[1..]);
        self.unsent.extend([kind, flags]);
        self.unsent.extend(stream.to_be_bytes());
        self.unsent.extend(payload);
    }

    fn start_pipeline(&mut self, stream: u32) {
        // HPACK for `:method: POST`, `:scheme: http` and a literal `:path`.
        self.queue(HEADERS, END_HEADERS, stream, b"\x83\x86\x04\x17/quorate.v1.Kv/Pipeline");
    }

    /// Sends the queued frames at once, and reads up to a frame of this type with these flags.
    async fn run_until(&mut self, kind: u8, flags: u8) {
        self.stream.write_all(&std::mem::take(&mut self.unsent)).await.unwrap();
        loop {
            let mut head = [0; 9];
            timeout(READY_TIMEOUT, self.stream.read_exact(&mut head)).await.unwrap().unwrap();
            let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
            self.stream.read_exact(&mut payload).await.unwrap();
            assert_ne!(head[3], GOAWAY, "{}", payload.escape_ascii());
            if head[3] == DATA {
                self.received.extend(payload);
            }
            if head[3] == kind && head[4] & flags == flags {
                return;
            }
        }
    }
}

#[tokio::test]
async fn cancelled_calls_do_not_close_the_connection() {
    let mut cluster = Cluster::start(1).await;
    let mut client = RawClient::connect(cluster.node(1).listen).await;
    for stream in (1..).step_by(2).take(20_000) {
        client.start_pipeline(stream);
        client.queue(RST_STREAM, 0, stream, &CANCEL.to_be_bytes());
    }
    client.queue(PING, 0, 0, &[0; 8]);
    client.run_until(PING, ACK).await;
}

#[tokio::test]
async fn unread_small_frames_take_little_memory_and_are_all_served() {
    const REQUESTS: usize = 40_000;
    // Without compaction, the frames take 70 MB.
    const GROWTH_MAX_KIB: u64 = 40 << 10;
    let mut cluster = Cluster::start(1).await;
    let before = cluster.node(1).resident_kib();
    let mut client = RawClient::connect(cluster.node(1).listen).await;
    client.start_pipeline(1);
    // Each request has only an ID. The node stops reading them once the window for its responses is full.
    for byte in [0, 0, 0, 0, 2, 8, 1].repeat(REQUESTS) {
        client.queue(DATA, 0, 1, &[byte]);
    }
    client.queue(DATA, END_STREAM, 1, &[]);
    client.queue(PING, 0, 0, &[0; 8]);
    client.run_until(PING, ACK).await;
    let after = cluster.node(1).resident_kib();
    assert!(after < before + GROWTH_MAX_KIB, "{before} to {after} KiB");

    for stream in [0, 1] {
        client.queue(WINDOW_UPDATE, 0, stream, &(1_u32 << 30).to_be_bytes());
    }
    client.run_until(HEADERS, END_STREAM).await;
    let response_bytes = 5 + u32::from_be_bytes(client.received[1..5].try_into().unwrap()) as usize;
    assert_eq!(client.received.len(), REQUESTS * response_bytes);
}
