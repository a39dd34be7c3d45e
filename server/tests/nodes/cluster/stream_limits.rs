//! Limits that depend on a real connection: what a stream counts, and what a message may hold.

use quorate_proto::etcd::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcd::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use quorate_proto::v1;
use quorate_proto::v1::change_access_request::Change;
use quorate_proto::v1::kv_client::KvClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Streaming};

use crate::cluster::access::{AuthCluster, connect, role_grant, with_token};
use crate::requests::batch;

struct WatchStream {
    requests: mpsc::UnboundedSender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl WatchStream {
    async fn open(guarded: &AuthCluster, token: &str) -> WatchStream {
        let mut client = WatchClient::new(connect(guarded.etcd).await);
        let (requests, receiver) = mpsc::unbounded_channel();
        let call = client.watch(with_token(token, UnboundedReceiverStream::new(receiver)));
        let responses = call.await.unwrap().into_inner();
        WatchStream { requests, responses }
    }

    fn send(&self, request: RequestUnion) {
        let request_union = Some(request);
        self.requests.send(WatchRequest { request_union }).unwrap();
    }

    fn create(&self, watch_id: i64, key: String) {
        self.send(RequestUnion::CreateRequest(WatchCreateRequest {
            key: key.into(),
            watch_id,
            ..Default::default()
        }));
    }

    fn cancel(&self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    }

    async fn expect(&mut self, watch_id: i64, canceled: bool) {
        let response = self.responses.message().await.unwrap().unwrap();
        assert_eq!((response.watch_id, response.canceled), (watch_id, canceled), "{response:?}");
    }
}

#[test]
#[ignore = "slow: creates 4,200 watches"]
fn cancelled_watches_do_not_count_against_their_stream() {
    AuthCluster::run(1, async |guarded| {
        let mut stream = WatchStream::open(&guarded, &guarded.root).await;
        for id in 1..=4_200 {
            stream.create(id, format!("job/{id}"));
            stream.cancel(id);
        }
        for id in 1..=4_200 {
            stream.expect(id, false).await;
            stream.expect(id, true).await;
        }
    });
}

#[test]
fn revoking_a_permission_ends_a_stream_only_while_a_watch_needs_it() {
    let reading = |prefix| role_grant("own", "etcd", prefix, &[v1::Permission::Read]);
    AuthCluster::run(2, async |guarded| {
        guarded.change(Change::Grant(reading("a"))).await;
        guarded.change(Change::Grant(reading("b"))).await;
        let mut stream = WatchStream::open(&guarded, &guarded.limited_user).await;
        for (id, key) in [(1, "a"), (2, "b"), (3, "b")] {
            stream.create(id, key.to_owned());
            stream.expect(id, false).await;
        }
        stream.cancel(1);
        stream.expect(1, true).await;
        guarded.change(Change::Revoke(reading("a"))).await;
        stream.cancel(2);
        stream.expect(2, true).await;
        guarded.change(Change::Revoke(reading("b"))).await;
        let status = stream.responses.message().await.unwrap_err();
        assert_eq!(status.code(), Code::PermissionDenied);
    });
}

#[test]
fn a_message_of_many_empty_entries_is_refused_before_it_is_decoded() {
    AuthCluster::run(3, async |guarded| {
        let request = batch("default", vec![v1::Operation::default(); 200_000]);
        let mut client = KvClient::new(guarded.channel().await);
        let status = client.batch(with_token(&guarded.root, request)).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
        assert!(status.message().contains("too many entries"), "{status}");
    });
}
