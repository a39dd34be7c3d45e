//! A server that does only what a durable, replicated put through etcd's API requires. Its throughput is an
//! upper bound for Quorate's. `bench/speed/goals.py --put-floor` starts three of them:
//! `put_floor NODE WINDOW DIRECTORY CLIENT_ADDRESS LEADER_ADDRESS`.
//!
//! It serves `Put` with tonic, and responds once two of three nodes have synced the request. Node 0 is always
//! the leader, and replicates up to `WINDOW` batches at a time. There is no Raft, no state machine, no
//! checksum, no permission check and no recovery.

mod log;
mod replica;

use std::error::Error;
use std::net::SocketAddr;
use std::path::Path;

use futures::future::BoxFuture;
use futures::{FutureExt, TryStreamExt};
use prost::Message;
use quorate_allocator as _;
use quorate_gateway::request::handler::Handler;
use quorate_proto::SmallBufferCodec;
use quorate_proto::etcd::etcdserverpb::{PutRequest, PutResponse};
use quorate_tls::CoalescingStream;
use tokio::sync::{mpsc, oneshot};
use tonic::server::{Grpc, UnaryService};
use tonic::transport::server::{Server, TcpIncoming};
use tonic::{Request, Response, Status};

use crate::replica::Event;

const USAGE: &str = "usage: put_floor NODE WINDOW DIRECTORY CLIENT_ADDRESS LEADER_ADDRESS";

/// Passes each put to the replica, and waits until it is committed.
struct PutService(mpsc::UnboundedSender<Event>);

impl UnaryService<PutRequest> for PutService {
    type Response = PutResponse;
    type Future = BoxFuture<'static, Result<Response<PutResponse>, Status>>;

    fn call(&mut self, request: Request<PutRequest>) -> Self::Future {
        let (sender, committed) = oneshot::channel();
        let put = request.into_inner().encode_to_vec();
        // If the replica has stopped, the sender is dropped.
        drop(self.0.send(Event::Put(put, sender)));
        Box::pin(committed.map(|result| match result {
            Ok(()) => Ok(Response::new(PutResponse::default())),
            Err(_) => Err(Status::unavailable("the replica has stopped")),
        }))
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [node, window, directory, client_address, leader_address] = &arguments[..] else {
        return Err(USAGE.into());
    };
    let (events, received) = mpsc::unbounded_channel();
    let log = log::start(&Path::new(directory).join(node), events.clone())?;
    let links = replica::connect(node.parse()?, leader_address, &events).await?;
    let replica = replica::Replica::new(node.parse()?, window.parse()?, log, links);
    let handler = Handler::new(move |request| {
        let service = PutService(events.clone());
        Box::pin(async move {
            let mut grpc = Grpc::new(SmallBufferCodec::default());
            let response = grpc.unary(service, request).await;
            response.map(axum::body::Body::new)
        })
    });
    let incoming = TcpIncoming::bind(client_address.parse::<SocketAddr>()?)?;
    let incoming = incoming.with_nodelay(Some(true));
    let incoming = incoming.map_ok(CoalescingStream::for_server);
    tokio::select! {
        served = Server::builder().serve_with_incoming(handler, incoming) => Ok(served?),
        replicated = tokio::spawn(replica.run(received)) => Ok(replicated??),
    }
}
