//! The etcd workload: linearizable registers through etcd's `Range`, `Put` and `Txn`.

use quorate_etcd::kv_service;
use quorate_proto::etcd::etcdserverpb::compare::{CompareTarget, TargetUnion};
use quorate_proto::etcd::etcdserverpb::kv_server::Kv;
use quorate_proto::etcd::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op,
};
use serde_json::{Value as Json, json};
use tonic::Request;

use super::Client;
use crate::history::CallOutcome;
use crate::request::{ReadResult, decode_value, encode_key, encode_value};
use crate::situations::Situation;

impl Client {
    fn etcd_request<T>(&mut self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.random_timeout());
        request
    }

    pub(super) async fn etcd_register(&mut self, key: i64) {
        let at = self.node();
        let Some(mut process) = self.world.process(at) else {
            return;
        };
        let kv = kv_service(process.gateway.clone(), self.keyspace().to_owned());
        if self.rng.percent(45) {
            let call = self.call("read", key, Json::Null);
            let request = self.etcd_request(RangeRequest {
                key: encode_key(key),
                ..RangeRequest::default()
            });
            let Some(Ok(response)) = process.run_while_alive(kv.range(request)).await else {
                return self.end(&call, CallOutcome::Fail, &Json::Null);
            };
            let values: Vec<i64> = response
                .get_ref()
                .kvs
                .iter()
                .map(|it| decode_value(&it.value))
                .collect();
            self.end(&call, CallOutcome::Ok, &json!(values.first()));
            self.seen.insert(
                key,
                ReadResult {
                    values,
                    ..ReadResult::default()
                },
            );
            return;
        }
        let new = self.value();
        let put = PutRequest {
            key: encode_key(key),
            value: encode_value(new),
            ..PutRequest::default()
        };
        let (call, succeeded) = if let Some(old) = self
            .seen
            .remove(&key)
            .and_then(|it| it.values.first().copied())
        {
            let call = self.call("cas", key, json!([old, new]));
            let result = process
                .run_while_alive(kv.txn(self.etcd_request(put_if_equal(old, put))))
                .await;
            (
                call,
                result.and_then(Result::ok).map(|it| it.get_ref().succeeded),
            )
        } else {
            let call = self.call("write", key, json!(new));
            let result = process
                .run_while_alive(kv.put(self.etcd_request(put)))
                .await;
            (call, result.and_then(Result::ok).map(|_| true))
        };
        // etcd's errors do not state whether a change took effect.
        let outcome = match succeeded {
            Some(true) => CallOutcome::Ok,
            Some(false) => CallOutcome::Fail,
            None => CallOutcome::Unknown,
        };
        self.world
            .reach_if(outcome == CallOutcome::Ok, Situation::WriteAcknowledged);
        self.end(&call, outcome, &call.value);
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
        success: vec![RequestOp {
            request: Some(request_op::Request::RequestPut(put)),
        }],
        failure: Vec::new(),
    }
}
