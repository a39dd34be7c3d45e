//! Fuzzes every RPC and HTTP path on a node's three ports, with and without authentication: unusual
//! messages and malformed protobufs, JSON, tokens and frames.

use std::net::SocketAddr;
use std::time::Duration;

use prost::Message;
use prost_reflect::{DynamicMessage, MethodDescriptor};
use quorate_gateway::{JwtKeys, JwtOptions};
use quorate_proto::v1;
use quorate_server::http_paths;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Code;

use super::messages::MessageGenerator;
use super::{assert_no_panic, each_seed, mutated, pick};
use crate::cluster::access::{AuthCluster, role_grant};
use crate::cluster::access_calls::{methods, path_of};
use crate::requests::put;

/// Requests per RPC and per HTTP path.
const ROUNDS: usize = 8;
/// The client disconnects if it has no response within this time.
const WAIT: Duration = Duration::from_millis(40);

/// Encodes a gRPC call as raw HTTP/2, including the connection preface.
fn grpc(path: &str, token: &[u8], message: &[u8]) -> Vec<u8> {
    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    };
    let text = |bytes: &[u8]| {
        let mut coded = vec![bytes.len().min(127) as u8];
        if let Some(more) = bytes.len().checked_sub(127) {
            prost::encoding::encode_varint(more as u64, &mut coded);
        }
        [&coded, bytes].concat()
    };
    let headers: [(&str, &[u8]); 6] = [
        (":method", b"POST"),
        (":scheme", b"http"),
        (":authority", b"localhost"),
        (":path", path.as_bytes()),
        ("content-type", b"application/grpc"),
        ("authorization", token),
    ];
    let headers =
        headers.map(|(name, value)| [vec![0], text(name.as_bytes()), text(value)].concat());
    let body = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    [preface, frame(4, 0, 0, &[]), frame(1, 4, 1, &headers.concat()), frame(0, 1, 1, &body)]
        .concat()
}

fn http(verb: &str, target: &[u8], token: &[u8], body: &[u8]) -> Vec<u8> {
    let head = format!(
        " HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-length: {}\r\nauthorization: ",
        body.len()
    );
    [verb.as_bytes(), b" ", target, head.as_bytes(), token, b"\r\n\r\n", body].concat()
}

async fn send(address: SocketAddr, bytes: &[u8]) {
    let mut socket = TcpStream::connect(address).await.unwrap();
    // The node may hang up at any time.
    let _ = timeout(WAIT, async {
        socket.write_all(bytes).await?;
        socket.read_to_end(&mut Vec::new()).await
    })
    .await;
}

/// Generates client requests.
struct FuzzClient {
    generator: MessageGenerator,
    tokens: Vec<String>,
}

impl FuzzClient {
    /// Creates a user who may read and write everything, with an access token and JWTs.
    async fn new(seed: u64, guarded: &AuthCluster) -> FuzzClient {
        let permissions = [v1::Permission::Read, v1::Permission::Write];
        guarded.role(role_grant("all", "*", "", &permissions)).await;
        let options = JwtOptions {
            issuer: "issuer".to_owned(),
            audience: "quorate".to_owned(),
            user_claim: "sub".to_owned(),
        };
        let keys =
            JwtKeys::parse(include_bytes!("../../../../../gateway/tests/jwt/keys.json")).unwrap();
        guarded.world.gateways[0].authorizer().accept_jwts(options, keys);
        let mut tokens = vec![guarded.user("app", &["all"]).await; 9];
        tokens.extend(
            include_str!("../../../../../gateway/tests/jwt/tokens.txt").lines().map(str::to_owned),
        );
        tokens.push("qs_00ff_7_1999999999999_app".to_owned());
        FuzzClient { generator: MessageGenerator::new(seed, &["default"]), tokens }
    }

    fn maybe_mutate(&mut self, bytes: &[u8]) -> Vec<u8> {
        let rng = &mut self.generator.rng;
        if rng.percent(20) { mutated(rng, bytes) } else { bytes.to_vec() }
    }

    fn token(&mut self) -> Vec<u8> {
        let token = pick(&mut self.generator.rng, &self.tokens).clone();
        self.maybe_mutate(token.as_bytes())
    }

    fn message(
        &mut self,
        method: &MethodDescriptor,
        encode: fn(&DynamicMessage) -> Vec<u8>,
    ) -> Vec<u8> {
        let message = self.generator.message(&method.input(), 0);
        self.maybe_mutate(&encode(&message))
    }

    /// Sends `ROUNDS` requests concurrently.
    async fn send(&mut self, address: SocketAddr, make: impl Fn(&mut FuzzClient) -> Vec<u8>) {
        let one = |_| {
            let bytes = make(self);
            self.maybe_mutate(&bytes)
        };
        let all: Vec<Vec<u8>> = (0..ROUNDS).map(one).collect();
        futures::future::join_all(all.iter().map(|bytes| send(address, bytes))).await;
        assert_no_panic(&all.concat().escape_ascii().to_string());
    }
}

#[test]
fn a_node_survives_malformed_input_on_every_port() {
    let methods = methods();
    each_seed(|seed| {
        AuthCluster::run(seed, async |guarded| {
            let mut caller = FuzzClient::new(seed, &guarded).await;
            for method in &methods {
                let path = path_of(method);
                let is_native = path.starts_with("/quorate") || path.starts_with("/grpc");
                let address = if is_native { guarded.grpc } else { guarded.etcd };
                caller
                    .send(address, |it| {
                        grpc(&path, &it.token(), &it.message(method, Message::encode_to_vec))
                    })
                    .await;
            }
            for (path, call) in http_paths() {
                let address =
                    if guarded.is_http_port_path(&path) { guarded.http } else { guarded.etcd };
                let call = call.map(|(service, name)| format!("/{service}/{name}"));
                let method = methods.iter().find(|method| Some(path_of(method)) == call);
                let make = |it: &mut FuzzClient| match method {
                    Some(method) => http(
                        "POST",
                        path.as_bytes(),
                        &it.token(),
                        &it.message(method, |message| serde_json::to_vec(message).unwrap()),
                    ),
                    None => {
                        let query = mutated(
                            &mut it.generator.rng,
                            b"key=own%2Fa&prefix=own&level=bounded:5s&limit=5",
                        );
                        http(
                            "GET",
                            &[path.as_bytes(), b"?keyspace=default&", &query].concat(),
                            &it.token(),
                            b"",
                        )
                    }
                };
                caller.send(address, make).await;
            }
            // Control: the node accepts an unmutated request with this framing.
            let put = put("default", "framed", "");
            let mut socket = TcpStream::connect(guarded.grpc).await.unwrap();
            socket
                .write_all(&grpc(
                    "/quorate.v1.Kv/Put",
                    caller.tokens[9].as_bytes(),
                    &put.encode_to_vec(),
                ))
                .await
                .unwrap();
            let arrived =
                async { while guarded.world.value(0, "default", "framed").await.is_none() {} };
            timeout(crate::cluster::world::TIMEOUT, arrived).await.unwrap();
            assert_eq!(guarded.put(&guarded.limited_user, "own/k", 0).await, Code::Ok);
        });
    });
}
