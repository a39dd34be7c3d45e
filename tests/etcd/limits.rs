//! Writes through the etcd API are subject to schemas and quotas, like writes through the native API.

use std::time::Duration;

use quorate_client::{Client, ClientOptions, KeyspaceChange};
use quorate_proto::etcd::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, compare, request_op,
};
use quorate_types::PrefixQuota;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::servers::{connect, start_quorate};
use crate::harness::{client_options, retry};

/// Maximum time for new options to reach all nodes.
const TIMEOUT: Duration = Duration::from_secs(20);

fn put_request(key: &'static str, value: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}

fn operation(put: PutRequest) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestPut(put)) }
}

async fn put(
    client: &mut KvClient<Channel>,
    key: &'static str,
    value: &'static str,
) -> Result<(), Status> {
    client.put(put_request(key, value)).await.map(drop)
}

/// Retries a put until it is rejected, and returns the status.
async fn refused(client: &mut KvClient<Channel>, key: &'static str, value: &'static str) -> Status {
    let attempt = async || put(client, key, value).await.err().ok_or("accepted");
    retry(&format!("`{key}` to be rejected"), TIMEOUT, attempt).await
}

async fn set_schema_and_quota(native: &Client) {
    let quota = PrefixQuota { max_keys: 2, max_bytes: 0 };
    let change = KeyspaceChange {
        schemas: vec![("ports/".to_owned(), r#"{"type":"integer"}"#.to_owned())],
        quotas: vec![("app/".to_owned(), quota)],
        ..KeyspaceChange::default()
    };
    native.admin().alter_keyspace("etcd", change).await.unwrap();
    retry("the quota to be counted", TIMEOUT, async || {
        let ranges = native.admin().ranges("etcd", false).await.unwrap();
        let is_counted = ranges.iter().any(|range| !range.quotas.is_empty());
        is_counted.then_some(()).ok_or(ranges)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_puts_obey_schemas_and_quotas() {
    let quorate = start_quorate(3).await;
    let native =
        Client::connect(ClientOptions { endpoints: quorate.endpoints.clone(), ..client_options() });
    let mut client = connect(&quorate.etcd[0]).await;
    put(&mut client, "app/before", "1").await.unwrap();
    set_schema_and_quota(&native.unwrap()).await;

    let status = refused(&mut client, "ports/web", "eighty").await;
    assert_eq!(status.code(), Code::InvalidArgument);
    let expected =
        "etcdserver: value: does not match the schema of `ports/`: /: \"eighty\" is not of type";
    assert!(status.message().starts_with(expected), "{status}");
    put(&mut client, "ports/web", "80").await.unwrap();
    let txn = TxnRequest {
        failure: vec![operation(put_request("ports/web", "ninety"))],
        ..TxnRequest::default()
    };
    let status = client.txn(txn).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    assert!(status.message().contains("failure[0].value"), "{status}");

    // One key already existed when the quota was set.
    put(&mut client, "app/a", "1").await.unwrap();
    let status = put(&mut client, "app/b", "1").await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
    let expected = "etcdserver: the quota of `app/` is used up: 2 of 2 keys, 3 with this write";
    assert!(status.message().starts_with(expected), "{status}");
    // Only the branch that executes is checked against the quota.
    let missing = Compare {
        key: "none".into(),
        result: compare::CompareResult::Greater.into(),
        target: compare::CompareTarget::Version.into(),
        target_union: Some(compare::TargetUnion::Version(0)),
        ..Compare::default()
    };
    let txn = TxnRequest {
        compare: vec![missing],
        success: vec![operation(put_request("app/b", "1"))],
        failure: vec![operation(put_request("app/a", "2"))],
    };
    assert!(!client.txn(txn).await.unwrap().into_inner().succeeded);
    let delete = DeleteRangeRequest { key: "app/before".into(), ..DeleteRangeRequest::default() };
    client.delete_range(delete).await.unwrap();
    put(&mut client, "app/b", "1").await.unwrap();
}
