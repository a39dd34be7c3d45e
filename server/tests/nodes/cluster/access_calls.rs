//! Calls every RPC in the descriptors and every HTTP path anonymously, as an unprivileged user and as root.
//! The tests do not use the permission table: anything not listed below must be rejected.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor,
    Value,
};
use quorate_proto::v1::change_access_request::Change;
use quorate_proto::{ETCD_DESCRIPTOR_SET, FILE_DESCRIPTOR_SET};
use quorate_server::http_paths;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request, Status};

use crate::cluster::access::{AuthCluster, bearer, connect};
use crate::cluster::cross_site::send;

/// RPCs that need no authentication.
const PUBLIC_RPCS: [&str; 5] = [
    "/etcdserverpb.Auth/Authenticate",
    "/grpc.health.v1.Health/Check",
    "/grpc.health.v1.Health/List",
    "/grpc.health.v1.Health/Watch",
    "/quorate.v1.Access/Login",
];
/// RPCs open to every authenticated user: they describe nodes or the caller, and reveal no keys.
const AUTHENTICATED_RPCS: [&str; 11] = [
    "/etcdserverpb.Auth/AuthStatus",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Maintenance/Status",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
    "/quorate.v1.Access/ShowAccess",
    "/quorate.v1.Admin/Advise",
    "/quorate.v1.Admin/Ring",
    // Only the IDs of encryption keys, which the alarms in the status name too.
    "/quorate.v1.Admin/SecretKeys",
    "/quorate.v1.Admin/Status",
    // The handle in the sample request refers to no range.
    "/quorate.v1.Kv/Outcome",
];
const PUBLIC_PAGES: [&str; 9] = [
    "/etcdserverpb.Auth/Authenticate",
    "/healthz",
    "/readyz",
    "/version",
    "/health",
    "/livez",
    "/livez/serializable_read",
    "/readyz/serializable_read",
    "/readyz/linearizable_read",
];
/// The console's static files hold no data, and its data endpoints filter by the user's permissions.
const AUTHENTICATED_PAGES: [&str; 8] = [
    "/v1/openapi.yaml",
    "/metrics",
    "/rules",
    "/dashboards",
    "/console/data/session",
    "/console/data/cluster",
    "/console/data/keyspaces",
    "/console/data/ranges",
];
/// A call without a response after this time counts as allowed, because rejections are immediate.
const WAIT: Duration = Duration::from_secs(2);
/// etcd's error for an anonymous caller. Its status code does not indicate an authentication failure.
const ETCD_ANONYMOUS_ERROR: &str = "etcdserver: user name is empty";
const DEPTH_MAX: usize = 4;

/// The access control outcome of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Unauthenticated,
    Denied,
    Allowed,
}

impl From<Code> for Verdict {
    fn from(code: Code) -> Verdict {
        match code {
            Code::Unauthenticated => Verdict::Unauthenticated,
            Code::PermissionDenied => Verdict::Denied,
            _ => Verdict::Allowed,
        }
    }
}

#[test]
fn every_rpc_enforces_permissions() {
    AuthCluster::run(71, async |guarded| {
        let mut mismatches = Vec::new();
        let mut seen = 0;
        for method in methods() {
            let path = path_of(&method);
            let address = if path.starts_with("/quorate") || path.starts_with("/grpc") {
                guarded.grpc
            } else {
                guarded.etcd
            };
            let expected = [
                expected(&path, &PUBLIC_RPCS, &[], Verdict::Unauthenticated),
                expected(&path, &PUBLIC_RPCS, &AUTHENTICATED_RPCS, Verdict::Denied),
                Verdict::Allowed,
            ];
            let tokens = [None, Some(&*guarded.unrelated_user), Some(&*guarded.root)];
            for (token, expected) in tokens.into_iter().zip(expected) {
                let verdict = call(address, &method, token).await;
                if verdict != expected {
                    mismatches.push(format!("{path}, {token:?}: {verdict:?}, not {expected:?}"));
                }
                seen += 1;
            }
            enable_again(&guarded, &path).await;
        }
        assert_eq!(mismatches, Vec::<String>::new());
        assert!(seen > 200, "{seen}");
    });
}

#[test]
fn every_http_path_enforces_permissions() {
    AuthCluster::run(72, async |guarded| {
        let pool = DescriptorPool::decode(ETCD_DESCRIPTOR_SET).unwrap();
        let mut mismatches = Vec::new();
        for (path, call) in http_paths() {
            let method = call.map(|(service, name)| {
                let service = pool.get_service_by_name(service)?;
                service.methods().find(|method| method.name() == name)
            });
            let (address, body, policy_path) = match method {
                None if path.contains("/data/do/") || path.starts_with("/ofrep/") => {
                    (guarded.http, Some(String::new()), path.clone())
                }
                None if guarded.is_http_port_path(&path) => (guarded.http, None, path.clone()),
                None => (guarded.etcd, None, path.clone()),
                Some(None) => panic!("{path} maps to no RPC"),
                Some(Some(method)) => {
                    let body = serde_json::to_string(&sample(method.input(), 0)).unwrap();
                    (guarded.etcd, Some(body), path_of(&method))
                }
            };
            let authenticated = [&AUTHENTICATED_RPCS[..], &AUTHENTICATED_PAGES].concat();
            let expected = [
                expected(&policy_path, &PUBLIC_PAGES, &[], Verdict::Unauthenticated),
                expected(&policy_path, &PUBLIC_PAGES, &authenticated, Verdict::Denied),
                Verdict::Allowed,
            ];
            let tokens = [None, Some(&*guarded.unrelated_user), Some(&*guarded.root)];
            for (token, expected) in tokens.into_iter().zip(expected) {
                let verdict = page(address, &path, token, body.as_deref()).await;
                if verdict != expected {
                    mismatches.push(format!("{path}, {token:?}: {verdict:?}, not {expected:?}"));
                }
            }
            enable_again(&guarded, &policy_path).await;
        }
        assert_eq!(page(guarded.etcd, "/metrics", None, None).await, Verdict::Unauthenticated);
        assert_eq!(mismatches, Vec::<String>::new());
    });
}

/// Re-enables access control after the RPC that disables it.
async fn enable_again(guarded: &AuthCluster, path: &str) {
    if path.ends_with("/AuthDisable") {
        guarded.change(Change::Enable(true)).await;
    }
}

fn expected(path: &str, open: &[&str], authenticated: &[&str], otherwise: Verdict) -> Verdict {
    let is_file = path == "/" || path.starts_with("/console/") && !path.contains("/data/");
    if open.contains(&path) || authenticated.contains(&path) || is_file {
        Verdict::Allowed
    } else {
        otherwise
    }
}

/// All RPCs of all services on the gRPC and etcd ports.
pub fn methods() -> Vec<MethodDescriptor> {
    let sets = [
        FILE_DESCRIPTOR_SET,
        ETCD_DESCRIPTOR_SET,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ];
    let mut seen = BTreeSet::new();
    let pools = sets.map(|set| DescriptorPool::decode(set).unwrap());
    let services = pools.iter().flat_map(DescriptorPool::services);
    let methods = services.flat_map(|service| service.methods().collect::<Vec<_>>());
    methods.filter(|method| seen.insert(path_of(method))).collect()
}

pub fn path_of(method: &MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

/// Builds a message with a keyspace and keys in every field that accepts them.
fn sample(kind: MessageDescriptor, depth: usize) -> DynamicMessage {
    let mut message = DynamicMessage::new(kind.clone());
    let mut chosen = BTreeSet::new();
    for field in kind.fields() {
        let choice = field.containing_oneof();
        let is_first = choice.is_none_or(|choice| chosen.insert(choice.name().to_owned()));
        if is_first && let Some(value) = sample_value(&field, depth) {
            let value = if field.is_list() { Value::List(vec![value]) } else { value };
            message.set_field(&field, value);
        }
    }
    message
}

fn sample_value(field: &FieldDescriptor, depth: usize) -> Option<Value> {
    if field.is_map() {
        return None;
    }
    match (field.kind(), field.name()) {
        // Leave tokens and range ends empty, so that the request targets a single key.
        (_, "page_token" | "session_token" | "context" | "range_end" | "positions") => None,
        // Activate an alarm instead of listing alarms.
        (Kind::Enum(_), "action") => Some(Value::EnumNumber(1)),
        (Kind::Message(kind), _) if depth < DEPTH_MAX => {
            Some(Value::Message(sample(kind, depth + 1)))
        }
        (Kind::String, _) => Some(Value::String("default".to_owned())),
        (Kind::Bytes, _) => Some(Value::Bytes(Bytes::from_static(b"k"))),
        (Kind::Bool, _) => Some(Value::Bool(true)),
        _ => None,
    }
}

async fn call(address: SocketAddr, method: &MethodDescriptor, token: Option<&str>) -> Verdict {
    let mut grpc = Grpc::new(connect(address).await);
    grpc.ready().await.unwrap();
    // Keep the request stream open, so that its end does not end the call.
    let requests = futures::stream::iter([sample(method.input(), 0)]);
    let requests = if method.is_client_streaming() {
        requests.chain(futures::stream::pending()).boxed()
    } else {
        requests.boxed()
    };
    let mut request = Request::new(requests);
    if let Some(token) = token {
        bearer(&mut request, token);
    }
    let path = PathAndQuery::try_from(path_of(method)).unwrap();
    let codec = DynamicCodec(method.output());
    let first_response = async {
        let mut responses = grpc.streaming(request, path, codec).await?.into_inner();
        responses.message().await
    };
    match timeout(WAIT, first_response).await {
        Err(_) | Ok(Ok(None)) => Verdict::Allowed,
        // The login RPC was allowed, but the credentials were wrong.
        Ok(Err(status)) if status.message().contains("invalid user name or password") => {
            Verdict::Allowed
        }
        Ok(Err(status)) if status.message() == ETCD_ANONYMOUS_ERROR => Verdict::Unauthenticated,
        Ok(Err(status)) => status.code().into(),
        Ok(Ok(Some(response))) => verdict_in_response(&response),
    }
}

/// The verdict inside a response: streaming RPCs report errors per request.
fn verdict_in_response(response: &DynamicMessage) -> Verdict {
    let text = format!("{response:?}");
    if text.contains("UNAUTHENTICATED") {
        Verdict::Unauthenticated
    } else if text.contains("PERMISSION_DENIED") || text.contains("etcdserver: permission denied") {
        Verdict::Denied
    } else {
        Verdict::Allowed
    }
}

async fn page(address: SocketAddr, path: &str, token: Option<&str>, body: Option<&str>) -> Verdict {
    let verb = if body.is_some() { "POST" } else { "GET" };
    let token = token.map(|token| format!("authorization: Bearer {token}"));
    let mut headers = vec!["host: x", "quorate-console: 1"];
    headers.extend(token.as_deref());
    let query = if path.starts_with("/console/") { "?key=k" } else { "" };
    let target = format!("{verb} {path}{query}");
    let mut socket = send(address, &target, &headers, body.unwrap_or_default()).await;
    let mut response = Vec::new();
    // Streaming responses never end.
    let _ = timeout(WAIT, socket.read_to_end(&mut response)).await;
    let response = String::from_utf8_lossy(&response);
    if response.starts_with("HTTP/1.1 401") || response.contains(ETCD_ANONYMOUS_ERROR) {
        Verdict::Unauthenticated
    } else if response.starts_with("HTTP/1.1 403") || response.contains("permission denied") {
        Verdict::Denied
    } else {
        Verdict::Allowed
    }
}

/// A codec for messages whose type is known only by its descriptor.
#[derive(Clone)]
struct DynamicCodec(MessageDescriptor);

impl Codec for DynamicCodec {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = DynamicCodec;
    type Decoder = DynamicCodec;

    fn encoder(&mut self) -> DynamicCodec {
        self.clone()
    }

    fn decoder(&mut self) -> DynamicCodec {
        self.clone()
    }
}

impl Encoder for DynamicCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, message: DynamicMessage, bytes: &mut EncodeBuf<'_>) -> Result<(), Status> {
        prost::Message::encode(&message, bytes).unwrap();
        Ok(())
    }
}

impl Decoder for DynamicCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        Ok(Some(DynamicMessage::decode(self.0.clone(), bytes).unwrap()))
    }
}
