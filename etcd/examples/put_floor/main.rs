//! A server that does only what a durable, replicated put through etcd's API requires. Its throughput is an
//! upper bound for Quorate's. `bench/speed/goals.py --put-floor` starts three of them:
//! `put_floor NODE WINDOW DIRECTORY ADDRESS ADDRESS ADDRESS`.
//!
//! It serves `Put` with tonic, and responds once two of three nodes have synced the request. Node 0 is always
//! the leader, and replicates up to `WINDOW` batches at a time. Each node stores the puts in redb. There is
//! no Raft, no log checksum, no deduplication, no permission check and no recovery.

mod log;
mod network;
mod replica;
mod store;

use std::error::Error;
use std::path::Path;

use futures::FutureExt;
use futures::future::BoxFuture;
use prost::Message;
use quorate_allocator as _;
use quorate_gateway::request::handler::{Handler, Services};
use quorate_gateway::serve_grpc;
use quorate_proto::SmallBufferCodec;
use quorate_proto::etcd::etcdserverpb::{PutRequest, PutResponse};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Response, Status};

use crate::network::Network;
use crate::replica::{Event, NODES, Replica};
use crate::store::Store;

const USAGE: &str = "usage: put_floor NODE WINDOW DIRECTORY ADDRESS ADDRESS ADDRESS";

/// Passes each put to the replica, and waits until it is committed.
struct PutService(mpsc::UnboundedSender<Event>);

impl UnaryService<PutRequest> for PutService {
    type Response = PutResponse;
    type Future = BoxFuture<'static, Result<Response<PutResponse>, Status>>;

    fn call(&mut self, request: Request<PutRequest>) -> Self::Future {
        let (sender, committed) = oneshot::channel();
        let put = request.into_inner().encode_length_delimited_to_vec();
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
    let [name, window, directory, addresses @ ..] = &arguments[..] else {
        return Err(USAGE.into());
    };
    let node: usize = name.parse()?;
    if addresses.len() != NODES || node >= NODES {
        return Err(USAGE.into());
    }
    let (events, received) = mpsc::unbounded_channel();
    let dir = Path::new(directory).join(name);
    let store = Store::create(&dir.join("engine"))?;
    let log = log::start(&dir.join("log"), events.clone())?;
    let (network, peers) = Network::start(node, addresses, events.clone());
    let replica = Replica::new(node, window.parse()?, log, store, network);
    let puts = Handler::new(move |request| {
        let service = PutService(events.clone());
        Box::pin(async move {
            let mut grpc = Grpc::new(SmallBufferCodec::default());
            let response = grpc.unary(service, request).await;
            response.map(axum::body::Body::new)
        })
    });
    let services = Services::default().add_service(peers.into_server());
    let handler = services.with_fallback(puts);
    let listener = TcpListener::bind(&addresses[node]).await?.into();
    let never = Box::pin(std::future::pending());
    tokio::spawn(serve_grpc(handler, listener, never));
    Ok(tokio::spawn(replica.run(received)).await??)
}
