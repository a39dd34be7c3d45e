//! Import from a running etcd: copies its keys at one revision, then follows a watch until cutover.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use http_body_util::BodyExt;
use quorate_client::Admin;
use quorate_proto::etcd::etcdserverpb::{
    self as etcd, auth_client::AuthClient, kv_client::KvClient, lease_client::LeaseClient,
    watch_client::WatchClient, watch_request::RequestUnion,
};
use quorate_proto::etcd::mvccpb::event::EventType;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, Streaming};

use super::{ImportSummary, ImportTarget, begin, finish, to_saved_row};
use crate::loader::Loader;
use crate::{BackupError, Observer};

const PAGE_KEYS: i64 = 500;
/// Used as both ends of a range, selects all keys.
const ALL_KEYS: Bytes = Bytes::from_static(&[0]);
/// The connect timeout, the keep-alive ping interval, and the timeout of each ping.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum consecutive attempts to reestablish a broken watch.
const WATCH_ATTEMPTS: u32 = 60;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How often a call tries each of several members, so that it outlasts an election.
const MEMBER_ROUNDS: usize = 3;

/// An etcd user.
#[derive(Clone)]
pub struct Login {
    /// The user's name.
    pub user: String,
    /// The user's password.
    pub password: String,
}

/// Omits the password.
impl std::fmt::Debug for Login {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.user.fmt(f)
    }
}

/// An etcd cluster. Calls go to one member until it fails, and then to the next.
#[derive(Clone, Debug)]
pub struct Source {
    client: reqwest::Client,
    /// Never empty.
    members: Arc<[http::Uri]>,
    /// The number of failovers so far, which selects the current member.
    failovers: Arc<AtomicUsize>,
    /// From the first response.
    cluster_id: Arc<OnceLock<u64>>,
    login: Option<Login>,
    /// The token from the last authentication, which is sent with every call.
    token: Arc<Mutex<Option<http::HeaderValue>>>,
}

/// Whether etcd rejected a token that has expired, or predates a change of users or roles.
fn is_stale_token(status: &Status) -> bool {
    status.code() == Code::Unauthenticated
        || status.message().contains("revision of auth store is old")
        || is_anonymous(status)
}

/// Whether another member may serve a call that failed. Errors of the connection have several codes.
fn is_member_failure(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable
            | Code::DeadlineExceeded
            | Code::Cancelled
            | Code::Unknown
            | Code::Internal
    )
}

fn is_auth_disabled(status: &Status) -> bool {
    status.message().contains("authentication is not enabled")
}

/// Whether etcd rejected a call because it carried no identity.
fn is_anonymous(status: &Status) -> bool {
    status.message().contains("user name is empty")
}

impl tower_service::Service<http::Request<tonic::body::Body>> for Source {
    type Response = http::Response<reqwest::Body>;
    type Error = reqwest::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut call: http::Request<tonic::body::Body>) -> Self::Future {
        if let Some(token) = &*self.token.lock().unwrap_or_else(PoisonError::into_inner) {
            call.headers_mut().insert("token", token.clone());
        }
        // A member that has lost its leader then ends a watch, instead of leaving it silent.
        call.headers_mut().insert("hasleader", http::HeaderValue::from_static("true"));
        let client = self.client.clone();
        let call = call.map(|body| reqwest::Body::wrap_stream(body.into_data_stream()));
        Box::pin(async move { Ok(client.execute(call.try_into()?).await?.into()) })
    }
}

impl Source {
    /// Creates a source for `endpoints`, each a `HOST:PORT` or URL. `ca_pem` holds the trusted CAs
    /// and `identity` a client certificate with its key, both in PEM.
    ///
    /// # Errors
    /// An endpoint or a certificate is invalid.
    pub fn new(
        endpoints: &[String],
        ca_pem: Option<&str>,
        identity: Option<&str>,
        login: Option<Login>,
    ) -> Result<Source, BackupError> {
        quorate_tls::install_crypto_provider();
        let scheme = ca_pem.or(identity).map_or("http", |_| "https");
        let mut members: Vec<http::Uri> = Vec::new();
        for endpoint in endpoints.iter().map(|it| it.trim()).filter(|it| !it.is_empty()) {
            let url = if endpoint.contains("://") {
                endpoint.to_owned()
            } else {
                format!("{scheme}://{endpoint}")
            };
            members.push(
                url.parse::<http::Uri>()
                    .map_err(BackupError::external(format!("use the address {endpoint}")))?,
            );
        }
        if members.is_empty() {
            return Err(BackupError::refused(
                "no etcd endpoint was given".to_owned(),
                "pass HOST:PORT, or several separated by commas",
            ));
        }
        let client = || {
            let mut client = reqwest::Client::builder()
                .http2_prior_knowledge()
                .no_proxy()
                .connect_timeout(CONNECTION_TIMEOUT)
                .http2_keep_alive_interval(CONNECTION_TIMEOUT)
                .http2_keep_alive_timeout(CONNECTION_TIMEOUT);
            if ca_pem.is_some() || members.iter().all(|it| it.scheme_str() == Some("http")) {
                client = client.tls_certs_only(reqwest::Certificate::from_pem_bundle(
                    ca_pem.unwrap_or_default().as_bytes(),
                )?);
            }
            if let Some(identity) = identity {
                client = client.identity(reqwest::Identity::from_pem(identity.as_bytes())?);
            }
            client.build()
        };
        Ok(Source {
            client: client().map_err(BackupError::external("use the certificates for etcd"))?,
            members: members.into(),
            failovers: Arc::default(),
            cluster_id: Arc::default(),
            login,
            token: Arc::default(),
        })
    }

    fn origin(&self) -> http::Uri {
        self.members[self.failovers.load(Ordering::Relaxed) % self.members.len()].clone()
    }

    fn fail_over(&self) {
        self.failovers.fetch_add(1, Ordering::Relaxed);
    }

    /// Rejects a response from another cluster than the first, whose revisions mean something else.
    fn check_cluster(&self, header: Option<&etcd::ResponseHeader>) -> Result<(), BackupError> {
        if header.is_none_or(|it| *self.cluster_id.get_or_init(|| it.cluster_id) == it.cluster_id) {
            return Ok(());
        }
        Err(BackupError::refused(
            format!("etcd at {} belongs to another cluster", self.origin()),
            "list only the members of one cluster, then import again",
        ))
    }

    /// Gets a new token, if there is a user and etcd has authentication enabled.
    async fn authenticate(&self) -> Result<(), Status> {
        let Some(Login { user, password }) = self.login.clone() else {
            return Ok(());
        };
        // etcd 3.4 rejects even this call if it carries an expired token.
        let anonymous = Source { token: Arc::default(), ..self.clone() };
        let mut client = AuthClient::with_origin(anonymous, self.origin());
        let request = etcd::AuthenticateRequest { name: user, password };
        match client.authenticate(request).await {
            Ok(response) => {
                let token = http::HeaderValue::try_from(response.into_inner().token);
                let mut token = token.map_err(|_| Status::internal("invalid token"))?;
                token.set_sensitive(true);
                *self.token.lock().unwrap_or_else(PoisonError::into_inner) = Some(token);
                Ok(())
            }
            Err(status) if is_auth_disabled(&status) => Ok(()),
            Err(status) => Err(status),
        }
    }

    /// Whether authentication is enabled. Call it after [`Source::authenticate`].
    async fn has_authentication(&self) -> Result<bool, Status> {
        if self.login.is_some() {
            return Ok(self.token.lock().unwrap_or_else(PoisonError::into_inner).is_some());
        }
        // The caller may have a certificate. etcd 3.4 has no `AuthStatus`, but its refusal of a login differs.
        let mut client = AuthClient::with_origin(self.clone(), self.origin());
        match client.authenticate(etcd::AuthenticateRequest::default()).await {
            Err(status) if is_auth_disabled(&status) || status.code() == Code::Unimplemented => {
                Ok(false)
            }
            Err(status) if is_member_failure(&status) => Err(status),
            Ok(_) | Err(_) => Ok(true),
        }
    }

    /// Makes a call, and repeats it with a new token if etcd asks for one, or at the next member.
    async fn with_retries<T, F>(&self, call: impl Fn() -> F) -> Result<T, BackupError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let (members, mut attempts) = (self.members.len(), 0);
        loop {
            let mut result = call().await;
            if self.login.is_some() && result.as_ref().is_err_and(is_stale_token) {
                result = match self.authenticate().await {
                    Ok(()) => call().await,
                    Err(status) => Err(status),
                };
            }
            attempts += 1;
            if members == 1
                || attempts == members * MEMBER_ROUNDS
                || !result.as_ref().is_err_and(is_member_failure)
            {
                return result.map_err(|status| self.read_error(&status));
            }
            self.fail_over();
            if attempts >= members {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    fn read_error(&self, status: &Status) -> BackupError {
        if is_anonymous(status) || status.code() == Code::PermissionDenied {
            return BackupError::refused(
                format!("etcd at {} denied access: {}", self.origin(), status.message()),
                "name an etcd user that has the root role with --etcd-user and --etcd-password-file, or \
                 with --cert and --key",
            );
        }
        let problem = std::error::Error::source(status)
            .map_or(status.message().to_owned(), quorate_types::chain);
        BackupError::external(format!("read etcd at {}", self.origin()))(problem)
    }

    async fn range(&self, request: etcd::RangeRequest) -> Result<etcd::RangeResponse, BackupError> {
        let call = || {
            let mut client = KvClient::with_origin(self.clone(), self.origin())
                .max_decoding_message_size(usize::MAX);
            let request = request.clone();
            async move { client.range(request).await }
        };
        let response = self.with_retries(call).await?.into_inner();
        self.check_cluster(response.header.as_ref())?;
        Ok(response)
    }

    async fn revision(&self) -> Result<i64, BackupError> {
        let response =
            self.range(etcd::RangeRequest { key: ALL_KEYS, ..Default::default() }).await?;
        Ok(response.header.unwrap_or_default().revision)
    }

    async fn watch(&self, start_revision: i64) -> Result<Streaming<etcd::WatchResponse>, Status> {
        // etcd reports an expired token by cancelling the watch, as it does for a compaction.
        self.authenticate().await?;
        let create = etcd::WatchCreateRequest {
            key: ALL_KEYS,
            range_end: ALL_KEYS,
            start_revision,
            ..Default::default()
        };
        let requests = stream::iter([etcd::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        }])
        .chain(stream::pending());
        let mut client = WatchClient::with_origin(self.clone(), self.origin())
            .max_decoding_message_size(usize::MAX);
        Ok(client.watch(requests).await?.into_inner())
    }

    /// Lists the leases as pairs of ID and granted TTL in seconds.
    async fn leases(&self) -> Result<Vec<(i64, i64)>, Status> {
        // A member lists leases from its own state. A linearizable read makes it catch up first.
        let barrier = etcd::RangeRequest { key: ALL_KEYS, ..Default::default() };
        KvClient::with_origin(self.clone(), self.origin()).range(barrier).await?;
        let mut client = LeaseClient::with_origin(self.clone(), self.origin())
            .max_decoding_message_size(usize::MAX);
        let mut leases = Vec::new();
        for etcd::LeaseStatus { id } in
            client.lease_leases(etcd::LeaseLeasesRequest {}).await?.into_inner().leases
        {
            let lease = client
                .lease_time_to_live(etcd::LeaseTimeToLiveRequest { id, keys: false })
                .await?
                .into_inner();
            leases.extend((lease.granted_ttl > 0).then_some((id, lease.granted_ttl)));
        }
        Ok(leases)
    }
}

/// The changes after a revision. etcd never splits one revision's events across responses.
struct Changes<'a> {
    source: &'a Source,
    revision: i64,
    watch: Option<Streaming<etcd::WatchResponse>>,
}

impl Changes<'_> {
    /// Returns the next watch response. Cancellation-safe.
    async fn next(&mut self) -> Result<etcd::WatchResponse, BackupError> {
        let mut attempts = 1;
        loop {
            let next = async {
                let watch = match &mut self.watch {
                    Some(watch) => watch,
                    none => none.insert(self.source.watch(self.revision + 1).await?),
                };
                watch.message().await?.ok_or_else(|| Status::unavailable("the watch has ended"))
            };
            match next.await {
                Ok(response) if response.canceled || response.compact_revision > 0 => {
                    let problem = format!(
                        "etcd cannot stream the changes after revision {} {}",
                        self.revision, response.cancel_reason
                    );
                    return Err(BackupError::refused(
                        problem,
                        "make etcd compact less often, then import again",
                    ));
                }
                Ok(response) => {
                    self.source.check_cluster(response.header.as_ref())?;
                    return Ok(response);
                }
                Err(status) if attempts == WATCH_ATTEMPTS => {
                    return Err(self.source.read_error(&status));
                }
                Err(_) => (self.watch, attempts) = (None, attempts + 1),
            }
            self.source.fail_over();
            sleep(RETRY_DELAY).await;
        }
    }

    async fn apply(
        &mut self,
        response: etcd::WatchResponse,
        loader: &mut Loader<'_>,
    ) -> Result<(), BackupError> {
        for event in response.events {
            let is_delete = event.r#type() == EventType::Delete;
            let record = event.kv.unwrap_or_default();
            self.revision = record.mod_revision;
            loader.add(to_saved_row(record, is_delete)).await?;
        }
        Ok(())
    }

    /// Loads every change that etcd has acknowledged so far.
    async fn catch_up(&mut self, loader: &mut Loader<'_>) -> Result<(), BackupError> {
        let target_revision = self.source.revision().await?;
        while self.revision < target_revision {
            let response = self.next().await?;
            self.apply(response, loader).await?;
        }
        loader.flush().await
    }
}

/// Copies etcd into a new or empty keyspace, and follows changes until `cutover` completes or
/// nothing has changed for `idle_timeout`. `cutover` is first polled once the copy has caught up.
///
/// # Errors
/// etcd or the cluster fails; the keyspace stays closed until the import is run again.
pub async fn import_live(
    admin: &Admin,
    source: &Source,
    target: ImportTarget<'_>,
    (cutover, idle_timeout): (impl Future<Output = ()>, Duration),
    observer: &dyn Observer,
) -> Result<ImportSummary, BackupError> {
    source.with_retries(|| source.authenticate()).await?;
    let revision = source.revision().await?;
    let has_authentication = source.with_retries(|| source.has_authentication()).await?;
    let mut loader = begin(admin, target, has_authentication, observer).await?;
    let mut next = Some(ALL_KEYS);
    while let Some(key) = next {
        let page = source
            .range(etcd::RangeRequest {
                key,
                range_end: ALL_KEYS,
                revision,
                limit: PAGE_KEYS,
                ..Default::default()
            })
            .await?;
        next =
            page.kvs.last().filter(|_| page.more).map(|last| [&last.key[..], &[0]].concat().into());
        for record in page.kvs {
            loader.add(to_saved_row(record, false)).await?;
        }
    }
    let mut changes = Changes { source, revision, watch: None };
    changes.catch_up(&mut loader).await?;
    tokio::pin!(cutover);
    loop {
        let next = tokio::select! {
            next = timeout(idle_timeout, changes.next()) => next,
            () = &mut cutover => break,
        };
        match next {
            Ok(response) => changes.apply(response?, &mut loader).await?,
            // A broken watch is also silent, so check etcd's revision.
            Err(_) if source.revision().await? == changes.revision => break,
            Err(_) => changes.catch_up(&mut loader).await?,
        }
    }
    changes.catch_up(&mut loader).await?;
    let leases = source.with_retries(|| source.leases()).await?;
    let imported = finish(loader, changes.revision, &leases).await?;
    if let Ok(now) = source.revision().await
        && now > imported.revision
    {
        observer.on_message(&format!(
            "etcd is still receiving writes: revisions after {} were not imported",
            imported.revision
        ));
    }
    Ok(imported)
}
