//! The registers of the etcd workload, through etcd's `Range`, `Put` and `Txn`. Each put must get a
//! revision above all that were acknowledged before it began.

use std::sync::atomic::Ordering;

use quorate_etcd::in_process_services;
use quorate_proto::etcd::etcdserverpb::compare::{CompareTarget, TargetUnion};
use quorate_proto::etcd::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcd::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op,
};
use quorate_workloads::{LastRead, Response};
use serde_json::{Value as Json, json};
use tokio::time::Instant;
use tonic::{Request, Status};

use super::Client;
use crate::request::{decode_value, encode_key, encode_value};
use crate::situations::Situation;

impl Client {
    fn etcd_request<T>(&mut self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.random_timeout());
        request
    }

    /// Runs a call at the node with index `at`, and checks its error. `None` if it fails.
    async fn etcd_call<T>(
        &self,
        at: usize,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Option<T> {
        let started = Instant::now();
        let result = self.world.process(at)?.run_while_alive(call).await?;
        result.map_err(|status| self.world.check_status(at, started, None, &status)).ok()
    }

    pub(super) async fn etcd_register(&mut self) {
        let (key, at) = (self.key(), self.node());
        let Some(process) = self.world.process(at) else {
            return;
        };
        let services = in_process_services(process.gateway.clone(), self.keyspace().to_owned());
        let mut kv = KvClient::new(services);
        if self.rng.percent(45) {
            let call = self.caller.begin("read", Some(key), Json::Null);
            let request =
                self.etcd_request(RangeRequest { key: encode_key(key), ..RangeRequest::default() });
            let Some(response) = self.etcd_call(at, kv.range(request)).await else {
                self.caller.end(call, Response::<()>::Failed(String::new()));
                return;
            };
            let values: Vec<i64> =
                response.get_ref().kvs.iter().map(|it| decode_value(&it.value)).collect();
            self.caller.end(call, Response::Done(json!(values.first()), ()));
            let context = Default::default();
            self.caller.last_reads.insert(key, LastRead { values, context });
            return;
        }
        let new = self.value();
        let put =
            PutRequest { key: encode_key(key), value: encode_value(new), ..PutRequest::default() };
        let (call, succeeded) = if let Some(old) =
            self.caller.last_reads.remove(&key).and_then(|it| it.values.first().copied())
        {
            let call = self.caller.begin("cas", Some(key), json!([old, new]));
            let request = self.etcd_request(put_if_equal(old, put));
            (call, self.etcd_call(at, kv.txn(request)).await.map(|it| it.get_ref().succeeded))
        } else {
            let call = self.caller.begin("write", Some(key), json!(new));
            let before = self.shared.etcd_revision.load(Ordering::Relaxed);
            let request = self.etcd_request(put);
            let header =
                self.etcd_call(at, kv.put(request)).await.and_then(|it| it.into_inner().header);
            if let Some(revision) = header.map(|header| header.revision) {
                self.shared.etcd_revision.fetch_max(revision, Ordering::Relaxed);
                if revision <= before {
                    self.report(format!("revision {revision} was acknowledged after {before}"));
                }
            }
            (call, header.map(|_| true))
        };
        // etcd's errors do not state whether a change took effect.
        let response = match succeeded {
            Some(succeeded) => Response::done_if(succeeded, call.value.clone()),
            None => Response::Unknown(String::new()),
        };
        let is_acknowledged = self.caller.end(call, response).is_some();
        self.world.reach_if(is_acknowledged, Situation::WriteAcknowledged);
    }
}

fn put_if_equal(old: i64, put: PutRequest) -> TxnRequest {
    TxnRequest {
        compare: vec![Compare {
            target: CompareTarget::Value.into(),
            key: put.key.clone(),
            target_union: Some(TargetUnion::Value(encode_value(old))),
            ..Compare::default()
        }],
        success: vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }],
        failure: Vec::new(),
    }
}
