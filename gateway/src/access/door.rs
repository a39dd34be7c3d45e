//! The door of a port: every call comes through here before its service sees it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body::Frame;
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::Need;
use quorate_cluster::catalog::CatalogView;
use quorate_proto::Rpc;
use quorate_tls::Caller;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::service::Routes;
use tonic::{Code, Status};

use super::Asker;
use super::held::HeldNeeds;
use super::metered::{serve_stranger, serve_user, small_body};
use super::rules::{Rule, is_metered, lasts, rule, rule_of_others};
use crate::gateway::{Gateway, WeakGateway};
use crate::request::errors::GatewayError;
use crate::request::list_limit;

/// How often a stream is looked at whose token may have ended, while the catalog stays the same.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// What stands before the services of one port. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Door {
    pub(crate) gateway: Gateway,
    /// The keyspace that etcd's clients see here; empty: it is not their port.
    pub(crate) etcd_keyspace: Arc<str>,
    /// Makes the status of a refusal.
    pub(crate) refused: fn(GatewayError) -> Status,
}

impl Door {
    /// The same services, behind this door.
    pub(crate) fn before(self, routes: Routes) -> Routes {
        let layer = from_fn_with_state(self, enter);
        routes.into_axum_router().layer(layer).into()
    }

    /// Refuses what needs no reading of the request.
    fn admit(&self, asker: &Asker, rule: Rule) -> Result<(), GatewayError> {
        let need = match rule {
            Rule::Open => return Ok(()),
            // Who is nobody is refused before anything is read.
            Rule::User | Rule::Request => Need::User,
            Rule::Everything(permission) => Need::Everything(permission),
            Rule::EtcdKeyspace(permission) => {
                Need::Keys((&*self.etcd_keyspace).into(), Keys::ALL, permission)
            }
        };
        asker
            .hold(vec![need.clone().into_owned()])
            .until_stream_ends();
        if need != Need::User {
            asker.note(need.clone().into_owned());
        }
        self.gateway.permit_one(asker, &need)
    }

    /// Has its service answer a call that may come in, within the caller's limits.
    async fn pass(
        &self,
        asker: &Asker,
        (rpc, rule): (Option<Rpc>, Rule),
        call: Request,
        next: Next,
    ) -> Response {
        let accounts = self.gateway.accounts();
        let passed = async {
            if rule == Rule::Open {
                let in_flight = asker.from.map(|from| accounts.admit_stranger(from.ip()));
                return Box::pin(serve_stranger(in_flight.transpose()?, call, next)).await;
            }
            let admitted = rpc
                .filter(|rpc| is_metered(*rpc))
                .and_then(|_| self.gateway.of_user(asker, |user| accounts.admit(user, 1)));
            Ok(match admitted.transpose()?.flatten() {
                Some(in_flight) => {
                    Box::pin(serve_user(in_flight, rpc.is_some_and(lasts), call, next)).await
                }
                None => next.run(call).await,
            })
        };
        passed
            .await
            .unwrap_or_else(|error| self.refuse(asker, error))
    }

    /// The body of a call that is read before it comes to the door, as JSON is: no more of it than the door
    /// would read. None: its caller is to be refused unread.
    ///
    /// # Errors
    ///
    /// It is more than somebody who is not known may send.
    pub(crate) async fn readable(
        &self,
        asker: &Asker,
        path: &str,
        body: Body,
    ) -> Result<Option<Body>, Status> {
        if Rpc::of_path(path).map(rule) != Some(Rule::Open) {
            return Ok(self
                .gateway
                .permit_one(asker, &Need::User)
                .is_ok()
                .then_some(body));
        }
        let in_flight = asker
            .from
            .map(|from| self.gateway.accounts().admit_stranger(from.ip()));
        let _in_flight = in_flight.transpose().map_err(self.refused)?;
        small_body(body).await.map(Some).map_err(self.refused)
    }

    fn refuse(&self, asker: &Asker, error: GatewayError) -> Response {
        asker.note_refusal(&error);
        (self.refused)(error).into_http::<Body>()
    }
}

/// Lets a call in, or refuses it. One that lasts ends when its right is gone.
async fn enter(State(door): State<Door>, call: Request, next: Next) -> Response {
    let path = call.uri().path();
    let rpc = Rpc::of_path(path);
    let Some(rule) = rpc.map(rule).or_else(|| rule_of_others(path)) else {
        // There is no such service: what serves the port says so.
        return next.run(call).await;
    };
    let path = door
        .gateway
        .audit()
        .map(|_| path.trim_start_matches('/').to_owned());
    let call = match rpc {
        Some(rpc) => call.map(|body| list_limit::limited(body, rpc, door.refused)),
        None => call,
    };
    let mut asker = Asker::of(call.extensions().get::<Caller>(), call.headers());
    let Some(path) = path else {
        return let_in(door, asker, (rpc, rule), call, next).await;
    };
    asker.noted = Some(Arc::default());
    let (began, told, gateway) = (Instant::now(), asker.clone(), door.gateway.clone());
    let answer = let_in(door, asker, (rpc, rule), call, next).await;
    // Of a stream: whether it has begun.
    let status = Status::from_header_map(answer.headers());
    let code = status.map_or(Code::Ok, |status| status.code());
    gateway.tell_noted(&told, &path, (began, code));
    answer
}

async fn let_in(
    door: Door,
    mut asker: Asker,
    (rpc, rule): (Option<Rpc>, Rule),
    mut call: Request,
    next: Next,
) -> Response {
    if !rpc.is_some_and(lasts) {
        if let Err(error) = door.admit(&asker, rule) {
            return door.refuse(&asker, error);
        }
        call.extensions_mut().insert(asker.clone());
        return door.pass(&asker, (rpc, rule), call, next).await;
    }
    asker.held = Some(HeldNeeds::default());
    // From before the first check on: no change is missed.
    let catalogs = door.gateway.node().watch_catalog();
    if let Err(error) = door.admit(&asker, rule) {
        return door.refuse(&asker, error);
    }
    call.extensions_mut().insert(asker.clone());
    let mut lost = lost(door.gateway.downgrade(), asker.clone(), catalogs).boxed();
    tokio::select! {
        biased;
        answer = door.pass(&asker, (rpc, rule), call, next) => {
            let refused = door.refused;
            answer.map(|body| Body::new(Held { body, lost, refused, is_over: false }))
        }
        error = &mut lost => door.refuse(&asker, error),
    }
}

/// Waits until somebody may not do any more what a call rests on.
async fn lost(
    gateway: WeakGateway,
    asker: Asker,
    mut catalogs: watch::Receiver<Arc<CatalogView>>,
) -> GatewayError {
    loop {
        let changed = if asker.may_end() {
            let changed = tokio::time::timeout(LOOK_INTERVAL, catalogs.changed()).await;
            changed.unwrap_or(Ok(()))
        } else {
            catalogs.changed().await
        };
        let Some(gateway) = gateway.upgrade().filter(|_| changed.is_ok()) else {
            // The node has stopped, and the stream ends by that.
            return std::future::pending().await;
        };
        if let Err(error) = gateway.still_permits(&asker) {
            return error;
        }
    }
}

/// An answer that ends early when its right is gone.
struct Held {
    body: Body,
    lost: BoxFuture<'static, GatewayError>,
    refused: fn(GatewayError) -> Status,
    is_over: bool,
}

impl HttpBody for Held {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        if let Poll::Ready(error) = self.lost.poll_unpin(task) {
            self.is_over = true;
            let status = (self.refused)(error);
            let trailers = status.into_http::<Body>().headers().clone();
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        Pin::new(&mut self.body).poll_frame(task)
    }

    fn is_end_stream(&self) -> bool {
        self.is_over || self.body.is_end_stream()
    }
}
