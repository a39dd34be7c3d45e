//! Translates etcd's requests and responses to the native ones with the same effect, so that the proxy can observe them.

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MethodDescriptor};
use quorate_proto::ETCD_DESCRIPTOR_SET;
use quorate_proto::etcd::etcdserverpb::compare::{CompareResult, TargetUnion};
use quorate_proto::etcd::etcdserverpb::range_request::SortTarget;
use quorate_proto::etcd::etcdserverpb::{self as pb, request_op, response_op, watch_request};
use quorate_proto::etcd::{mvccpb, v3electionpb, v3lockpb};
use quorate_proto::v1::pipeline_request::Request;
use quorate_proto::v1::pipeline_response::Response;
use quorate_proto::v1::{self, expect::State, operation, operation::Operation};
use quorate_types::{Level, prefix_end};
use serde_json::Value as Json;
use tonic::Code;

use crate::application::call::{Api, Call, Reply, Role, Source, opaque_read};
use crate::application::testbed::ETCD_KEYSPACE;

/// A method that the proxy observes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    Range,
    Put,
    DeleteRange,
    Txn,
    Watch,
    LeaseGrant,
    LeaseRevoke,
    LeaseKeepAlive,
    Lock,
    Unlock,
    Campaign,
    Proclaim,
    Resign,
}

/// Each method with its gRPC path, its path in the JSON API, and its name in reports.
const METHODS: [(Method, &str, &str, &str); 13] = [
    (Method::Range, "/etcdserverpb.KV/Range", "kv/range", "range"),
    (Method::Put, "/etcdserverpb.KV/Put", "kv/put", "put"),
    (Method::DeleteRange, "/etcdserverpb.KV/DeleteRange", "kv/deleterange", "delete-range"),
    (Method::Txn, "/etcdserverpb.KV/Txn", "kv/txn", "txn"),
    (Method::Watch, "/etcdserverpb.Watch/Watch", "watch", "watch"),
    (Method::LeaseGrant, "/etcdserverpb.Lease/LeaseGrant", "lease/grant", "lease-grant"),
    (Method::LeaseRevoke, "/etcdserverpb.Lease/LeaseRevoke", "lease/revoke", "lease-revoke"),
    (
        Method::LeaseKeepAlive,
        "/etcdserverpb.Lease/LeaseKeepAlive",
        "lease/keepalive",
        "lease-keep-alive",
    ),
    (Method::Lock, "/v3lockpb.Lock/Lock", "lock/lock", "lock"),
    (Method::Unlock, "/v3lockpb.Lock/Unlock", "lock/unlock", "unlock"),
    (Method::Campaign, "/v3electionpb.Election/Campaign", "election/campaign", "campaign"),
    (Method::Proclaim, "/v3electionpb.Election/Proclaim", "election/proclaim", "proclaim"),
    (Method::Resign, "/v3electionpb.Election/Resign", "election/resign", "resign"),
];

static DESCRIPTORS: LazyLock<Option<DescriptorPool>> =
    LazyLock::new(|| DescriptorPool::decode(ETCD_DESCRIPTOR_SET).ok());

fn decode<M: Message + Default>(payload: Bytes) -> Option<M> {
    M::decode(payload).ok()
}

impl Method {
    /// The method with this path in either API.
    pub(super) fn at(path: &str) -> Option<Self> {
        let json = path.strip_prefix("/v3/").map(|rest| rest.replace("kv/lease/", "lease/"));
        METHODS.iter().find(|it| it.1 == path || json.as_deref() == Some(it.2)).map(|it| it.0)
    }

    fn descriptor(self) -> Option<MethodDescriptor> {
        let (service, name) = METHODS[self as usize].1[1..].split_once('/')?;
        DESCRIPTORS.as_ref()?.get_service_by_name(service)?.methods().find(|it| it.name() == name)
    }

    /// Encodes a request or a response of the JSON API as its gRPC payload.
    pub(super) fn encode_json(self, json: &Json, is_request: bool) -> Option<Bytes> {
        let method = self.descriptor()?;
        let descriptor = if is_request { method.input() } else { method.output() };
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        // Streams wrap their responses.
        let json = json.get("result").unwrap_or(json);
        let message = DynamicMessage::deserialize_with_options(descriptor, json, &options).ok()?;
        Some(message.encode_to_vec().into())
    }

    /// `None` if the payload is invalid, or is a message of a watch that starts none.
    pub(super) fn to_call(self, source: Source, payload: Bytes) -> Option<Call> {
        let (mut role, mut is_serializable) = (Role::Plain, false);
        let mut request = match self {
            Self::Range => {
                let request: pb::RangeRequest = decode(payload)?;
                is_serializable = request.serializable;
                if request.max_create_revision != 0 && request.limit == 1 {
                    role = Role::QueueCheck;
                }
                range(request)
            }
            Self::Put => put(decode(payload)?),
            Self::DeleteRange => {
                let pb::DeleteRangeRequest { key, range_end, .. } = decode(payload)?;
                let (key, prefix) = (common_prefix(key, &range_end), !range_end.is_empty());
                Request::Delete(v1::DeleteRequest { key, prefix, ..Default::default() })
            }
            Self::Txn => {
                let request: pb::TxnRequest = decode(payload)?;
                let all = Vec::from_iter(request.success.iter().chain(&request.failure));
                let ranges = Vec::from_iter(all.iter().filter_map(|it| match &it.request {
                    Some(request_op::Request::RequestRange(range)) => Some(range),
                    _ => None,
                }));
                is_serializable = !all.is_empty()
                    && ranges.len() == all.len()
                    && ranges.iter().all(|it| it.serializable);
                if ranges.iter().any(|it| it.limit == 1 && it.sort_target() == SortTarget::Create) {
                    role = Role::QueueEntry;
                }
                transaction(request)
            }
            Self::Watch => {
                let request = decode::<pb::WatchRequest>(payload)?.request_union?;
                let watch_request::RequestUnion::CreateRequest(watch) = request else {
                    return None;
                };
                role = Role::Watch { is_from_now: watch.start_revision == 0 };
                read(watch.key, &watch.range_end)
            }
            Self::LeaseGrant => Request::LeaseGrant(v1::LeaseGrantRequest::default()),
            Self::LeaseRevoke => {
                let id = decode::<pb::LeaseRevokeRequest>(payload)?.id.cast_unsigned();
                Request::LeaseRevoke(v1::LeaseRevokeRequest { id, ..Default::default() })
            }
            Self::LeaseKeepAlive => {
                let ids = vec![decode::<pb::LeaseKeepAliveRequest>(payload)?.id.cast_unsigned()];
                Request::LeaseKeepAlive(v1::LeaseKeepAliveRequest { ids, ..Default::default() })
            }
            // A lock's request is that of a campaign without a value.
            Self::Lock | Self::Campaign => {
                let v3electionpb::CampaignRequest { name, lease, value } = decode(payload)?;
                role = Role::Acquisition;
                let key = [&name[..], format!("/{lease:x}").as_bytes()].concat().into();
                conditional_put(key, value, lease, State::Absent(true))
            }
            Self::Proclaim => {
                let v3electionpb::ProclaimRequest { leader, value } = decode(payload)?;
                conditional_put(leader?.key, value, 0, State::Present(true))
            }
            Self::Unlock => delete(decode::<v3lockpb::UnlockRequest>(payload)?.key),
            Self::Resign => delete(decode::<v3electionpb::ResignRequest>(payload)?.leader?.key),
        };
        ETCD_KEYSPACE.clone_into(request.keyspace_mut()?);
        let level = if is_serializable { Level::Stale } else { Level::Linearizable };
        let (name, ladder) = (METHODS[self as usize].3, Some(level.into()));
        Some(Call { name, role, ladder, ..Call::new(Api::Etcd, source, request) })
    }

    /// Whether a message of a watch stream cancels a watch.
    pub(super) fn cancels_watch(payload: Bytes) -> bool {
        let request = decode::<pb::WatchRequest>(payload).and_then(|it| it.request_union);
        matches!(request, Some(watch_request::RequestUnion::CancelRequest(_)))
    }

    /// Translates the successful response to `request`.
    pub(super) fn to_reply(self, request: &Request, payload: Bytes) -> Option<Reply> {
        // Every response begins with a header.
        let header = decode::<pb::CompactionResponse>(payload.clone())?.header;
        let revision = header.map_or(0, |it| it.revision.cast_unsigned());
        let receipt = Some(v1::Receipt { revision, ..Default::default() });
        let response = match request {
            Request::Get(_) => {
                let entry = decode::<pb::RangeResponse>(payload)?.kvs.into_iter().next().map(entry);
                Response::Get(v1::GetResponse {
                    found: entry.is_some(),
                    entry,
                    receipt,
                    ..Default::default()
                })
            }
            Request::Scan(_) => {
                let pb::RangeResponse { kvs, more, .. } = decode(payload)?;
                let (entries, next_page_token) =
                    (kvs.into_iter().map(entry).collect(), if more { "more" } else { "" }.into());
                Response::Scan(v1::ScanResponse {
                    entries,
                    next_page_token,
                    receipt,
                    ..Default::default()
                })
            }
            Request::Txn(_) => {
                let pb::TxnResponse { succeeded, responses, .. } = decode(payload)?;
                let results = responses.into_iter().map(result).collect();
                Response::Txn(v1::TxnResponse { succeeded, results, revision, receipt })
            }
            _ if self == Self::LeaseGrant => {
                let pb::LeaseGrantResponse { id, ttl, .. } = decode(payload)?;
                let (id, ttl_ms) = (id.cast_unsigned(), ttl.cast_unsigned().saturating_mul(1000));
                Response::LeaseGrant(v1::LeaseGrantResponse { id, ttl_ms, revision, receipt })
            }
            _ => Response::Put(v1::PutResponse { revision, receipt, ..Default::default() }),
        };
        Some(Reply::Served(Box::new(response), None))
    }
}

/// Translates an error.
pub(super) fn error_reply(code: Code, message: &str) -> Reply {
    if !matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled) {
        return Reply::Other;
    }
    Reply::Unavailable { reason: message.to_owned(), may_apply: message != "etcdserver: no leader" }
}

/// The key, or the longest prefix of all keys in its range.
fn common_prefix(key: Bytes, end: &Bytes) -> Bytes {
    if end.is_empty() || *end == prefix_end(&key) {
        return key;
    }
    let same = key.iter().zip(end).take_while(|(one, other)| one == other && **one != 0).count();
    key.slice(..same)
}

fn read(key: Bytes, end: &Bytes) -> Request {
    let named = common_prefix(key, end);
    let (key, prefix) = if end.is_empty() { (named, Bytes::new()) } else { (Bytes::new(), named) };
    opaque_read(String::new(), key, prefix)
}

/// Whether a range returns the current values of all keys that it finds.
fn shows_values(range: &pb::RangeRequest) -> bool {
    let filters = [
        range.min_mod_revision,
        range.max_mod_revision,
        range.min_create_revision,
        range.max_create_revision,
    ];
    !range.count_only && !range.keys_only && range.revision <= 0 && filters == [0; 4]
}

fn range(range: pb::RangeRequest) -> Request {
    if !shows_values(&range) {
        return read(range.key, &range.range_end);
    }
    if range.range_end.is_empty() {
        return Request::Get(v1::GetRequest { key: range.key, ..Default::default() });
    }
    let prefix = common_prefix(range.key.clone(), &range.range_end);
    let end =
        if range.range_end == prefix_end(&range.key) { Bytes::new() } else { range.range_end };
    Request::Scan(v1::ScanRequest { prefix, end, ..Default::default() })
}

fn put(put: pb::PutRequest) -> Request {
    let pb::PutRequest { key, value, lease, ignore_value, .. } = put;
    if ignore_value {
        return Request::Touch(v1::TouchRequest { key, ..Default::default() });
    }
    Request::Put(v1::PutRequest { key, value, lease: lease.cast_unsigned(), ..Default::default() })
}

fn conditional_put(key: Bytes, value: Bytes, lease: i64, state: State) -> Request {
    let (lease, expect) = (lease.cast_unsigned(), Some(v1::Expect { state: Some(state) }));
    Request::CompareAndSet(v1::CompareAndSetRequest {
        key,
        value,
        lease,
        expect,
        ..Default::default()
    })
}

fn delete(key: Bytes) -> Request {
    Request::Delete(v1::DeleteRequest { key, ..Default::default() })
}

fn transaction(txn: pb::TxnRequest) -> Request {
    let compare = |compare: pb::Compare| {
        let is_zero = matches!(
            compare.target_union,
            None | Some(
                TargetUnion::Version(0)
                    | TargetUnion::CreateRevision(0)
                    | TargetUnion::ModRevision(0)
            )
        );
        let is_absent = is_zero && compare.result() == CompareResult::Equal;
        let state = Some(if is_absent { State::Absent(true) } else { State::Present(true) });
        v1::Compare { key: compare.key, expect: Some(v1::Expect { state }) }
    };
    let operations = |list: Vec<pb::RequestOp>| {
        Vec::from_iter(list.into_iter().map(|it| v1::Operation { operation: operation(it) }))
    };
    Request::Txn(v1::TxnRequest {
        compare: txn.compare.into_iter().map(compare).collect(),
        then: operations(txn.success),
        otherwise: operations(txn.failure),
        ..Default::default()
    })
}

/// A delete of a range counts as that of its first key, and a nested transaction as its first write.
fn operation(listed: pb::RequestOp) -> Option<Operation> {
    match listed.request? {
        request_op::Request::RequestRange(range) => (range.range_end.is_empty()
            && shows_values(&range))
        .then_some(Operation::Get(operation::Get { key: range.key })),
        request_op::Request::RequestPut(pb::PutRequest { key, value, lease, .. }) => {
            Some(Operation::Put(operation::Put {
                key,
                value,
                ttl_ms: 0,
                lease: lease.cast_unsigned(),
            }))
        }
        request_op::Request::RequestDeleteRange(delete) => {
            Some(Operation::Delete(operation::Delete { key: delete.key }))
        }
        request_op::Request::RequestTxn(nested) => {
            let all = nested.success.into_iter().chain(nested.failure);
            all.filter_map(operation).find(|it| !matches!(it, Operation::Get(_)))
        }
    }
}

fn entry(pair: mvccpb::KeyValue) -> v1::KeyValue {
    v1::KeyValue { key: pair.key, value: pair.value, ..Default::default() }
}

fn result(done: pb::ResponseOp) -> v1::OperationResult {
    let entry = match done.response {
        Some(response_op::Response::ResponseRange(range)) => {
            range.kvs.into_iter().next().map(entry)
        }
        _ => None,
    };
    v1::OperationResult { found: entry.is_some(), entry, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn call(path: &str, json: &Json) -> Call {
        let method = Method::at(path).unwrap();
        method.to_call(Source::Connection(0), method.encode_json(json, true).unwrap()).unwrap()
    }

    #[test]
    fn each_method_has_its_row_and_descriptor() {
        for (index, (method, path, ..)) in METHODS.into_iter().enumerate() {
            assert_eq!((method as usize, Method::at(path)), (index, Some(method)));
            assert!(method.descriptor().is_some(), "{path}");
        }
    }

    #[test]
    fn requests_keep_what_faults_depend_on() {
        // The keys are `a/` and `a0`.
        let scan = call(
            "/v3/kv/range",
            &json!({"key": "YS8=", "range_end": "YTA=", "serializable": true}),
        );
        assert!(scan.is_about_prefix() && scan.accepts_stale_data() && scan.key() == b"a/");
        assert!(!call("/v3/kv/range", &json!({"key": "YS8="})).accepts_stale_data());

        let compare = json!([{"key": "YTA=", "target": "CREATE", "create_revision": 0}]);
        let success = json!([{"request_put": {"key": "YTA=", "lease": "7"}}]);
        let create = call("/v3/kv/txn", &json!({"compare": compare, "success": success}));
        assert_eq!(create.lock_attempt().map(|it| it.lease), Some(7));
        assert_eq!(call("/v3/lock/lock", &json!({"name": "YTA=", "lease": 31})).key(), b"a0/1f");
    }
}
