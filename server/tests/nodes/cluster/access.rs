//! Access control for users with limited permissions: what they can read and change, also through broader
//! calls.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_etcd::{EtcdOptions, serve_etcd};
use quorate_gateway::{AuditSink, Limits, recorder, serve_grpc};
use quorate_proto::v1;
use quorate_proto::v1::Permission;
use quorate_proto::v1::access_client::AccessClient;
use quorate_proto::v1::admin_client::AdminClient;
use quorate_proto::v1::change_access_request::{AddUser, Change, RoleGrant, SetPassword};
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::lease_client::LeaseClient;
use quorate_proto::v1::watch_client::WatchClient;
use quorate_server::allowlist::Allowlist;
use quorate_server::{grpc_handler, serve_http};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tonic::transport::Channel;
use tonic::{Code, Request};

use crate::cluster::world::{TIMEOUT, TestCluster, eventually, run_in_real_time};
use crate::requests::{get, lease_grant, lease_revoke, put, scan, strong};

/// A cluster with access control enabled, and tokens of its users.
pub struct AuthCluster {
    pub world: TestCluster,
    pub grpc: SocketAddr,
    pub etcd: SocketAddr,
    pub http: SocketAddr,
    /// Token with all permissions.
    pub root: String,
    /// Token with all permissions on the prefix `own/` of the keyspace `default`, and no others.
    pub limited_user: String,
    /// Token with all permissions on a keyspace that does not exist.
    pub unrelated_user: String,
}

/// Attaches a bearer token to a request.
pub fn bearer<T>(request: &mut Request<T>, token: &str) {
    let value = format!("Bearer {token}").parse().unwrap();
    request.metadata_mut().insert("authorization", value);
}

pub fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    bearer(&mut request, token);
    request
}

pub async fn connect(address: SocketAddr) -> Channel {
    let channel = Channel::from_shared(format!("http://{address}")).unwrap();
    channel.connect().await.unwrap()
}

pub async fn listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

impl AuthCluster {
    /// Runs a test on a cluster, in real time.
    pub fn run(seed: u64, test: impl AsyncFnOnce(AuthCluster)) {
        run_in_real_time(async { test(AuthCluster::start(seed).await).await });
    }

    async fn start(seed: u64) -> AuthCluster {
        let world = TestCluster::start(seed, Limits::default()).await;
        let etcd_options = v1::KeyspaceOptions { api: "etcd".to_owned(), ..strong("ordered") };
        world.create("etcd", etcd_options).await;
        let gateway = &world.gateways[0];
        let never = || Box::pin(std::future::pending());
        let (grpc, etcd, http) = (listener().await, listener().await, listener().await);
        tokio::spawn(serve_grpc(grpc_handler(gateway).unwrap(), grpc.0.into(), never()));
        let metrics = recorder().unwrap().handle();
        let options = EtcdOptions {
            metrics: metrics.clone(),
            keyspace: "etcd".to_owned(),
            progress_interval: TIMEOUT,
        };
        tokio::spawn(serve_etcd(gateway.clone(), options, etcd.0.into(), never()));
        tokio::spawn(serve_http(
            gateway.clone(),
            metrics,
            Allowlist::default(),
            http.0.into(),
            never(),
        ));
        let mut guarded = AuthCluster {
            world,
            grpc: grpc.1,
            etcd: etcd.1,
            http: http.1,
            root: String::new(),
            limited_user: String::new(),
            unrelated_user: String::new(),
        };
        guarded.root = guarded.user("ann", &["root"]).await;
        guarded.role(own_keys()).await;
        guarded.limited_user = guarded.user("bob", &["own"]).await;
        let elsewhere = role_grant("stranger", "elsewhere", "", &ALL_PERMISSIONS);
        guarded.role(elsewhere).await;
        guarded.unrelated_user = guarded.user("eve", &["stranger"]).await;
        guarded.change(Change::Enable(true)).await;
        guarded
    }

    pub fn is_http_port_path(&self, path: &str) -> bool {
        let is_console_path = path == "/" || path.starts_with("/console/");
        is_console_path
            || path.starts_with("/v1/")
            || path.starts_with("/ofrep/")
            || ["/healthz", "/metrics", "/rules", "/dashboards", "/debug/ranges"].contains(&path)
    }

    pub async fn channel(&self) -> Channel {
        connect(self.grpc).await
    }

    pub async fn change(&self, change: Change) {
        let change = Some(change);
        let request = with_token(&self.root, v1::ChangeAccessRequest { change, no_wait: false });
        let mut access = AccessClient::new(self.channel().await);
        access.change_access(request).await.unwrap();
    }

    /// Creates a role with one grant.
    pub async fn role(&self, grant: RoleGrant) {
        self.change(Change::AddRole(grant.role.clone())).await;
        self.change(Change::Grant(grant)).await;
    }

    /// Creates a user and returns a token for it.
    pub async fn user(&self, name: &str, roles: &[&str]) -> String {
        let add = AddUser {
            name: name.to_owned(),
            roles: roles.iter().copied().map(str::to_owned).collect(),
        };
        self.change(Change::AddUser(add)).await;
        let request =
            v1::CreateTokenRequest { user: name.to_owned(), ..v1::CreateTokenRequest::default() };
        let mut access = AccessClient::new(self.channel().await);
        let created = access.create_token(with_token(&self.root, request)).await;
        created.unwrap().into_inner().secret
    }

    pub async fn put(&self, token: &str, key: &str, lease: u64) -> Code {
        let put = v1::PutRequest { lease, ..put("default", key, "v") };
        let put = KvClient::new(self.channel().await).put(with_token(token, put)).await;
        put.map_or_else(|status| status.code(), |_| Code::Ok)
    }
}

const ALL_PERMISSIONS: [Permission; 3] = [Permission::Read, Permission::Write, Permission::Admin];

pub fn role_grant(role: &str, keyspace: &str, prefix: &str, allowed: &[Permission]) -> RoleGrant {
    RoleGrant {
        role: role.to_owned(),
        grant: Some(v1::Grant {
            keyspace: keyspace.to_owned(),
            prefix: prefix.to_owned().into(),
            permissions: allowed.iter().map(|it| *it as i32).collect(),
            end: None,
        }),
    }
}

fn own_keys() -> RoleGrant {
    role_grant("own", "default", "own/", &ALL_PERMISSIONS)
}

/// An audit sink that collects the parsed lines.
#[derive(Debug, Default)]
pub struct AuditLog(pub Mutex<Vec<Value>>);

impl AuditSink for AuditLog {
    fn write(&self, line: String) {
        let line = serde_json::from_str(&line).unwrap();
        self.0.lock().unwrap().push(line);
    }
}

#[test]
fn denials_and_permission_changes_are_audited_once() {
    AuthCluster::run(75, async |guarded| {
        let lines = Arc::new(AuditLog::default());
        guarded.world.gateways[0]
            .authorizer()
            .enable_audit("admin".parse().unwrap(), lines.clone());
        guarded.put(&guarded.limited_user, "own/k", 0).await;
        guarded.put(&guarded.limited_user, "other", 0).await;
        guarded.put("qt_none_0", "own/k", 0).await;
        let set = SetPassword { user: "bob".to_owned(), password: "not told".to_owned() };
        guarded.change(Change::SetPassword(set)).await;
        let audit_lines = std::mem::take(&mut *lines.0.lock().unwrap());
        let shown: Vec<Value> = audit_lines
            .iter()
            .map(|line| json!([line["user"], line["call"], line["result"], line["about"]]))
            .collect();
        let expected = [
            json!(["bob", "put", "PERMISSION_DENIED", null]),
            json!([null, "quorate.v1.Kv/Put", "UNAUTHENTICATED", null]),
            json!(["ann", "quorate.v1.Access/ChangeAccess", "OK", "set password of user bob"]),
        ];
        assert_eq!(shown, expected);
        assert!(!format!("{audit_lines:?}").contains("not told"));
    });
}

#[test]
fn a_user_can_access_only_granted_keys() {
    AuthCluster::run(73, async |guarded| {
        let limited_user = &*guarded.limited_user;
        assert_eq!(guarded.put(limited_user, "own/k", 0).await, Code::Ok);
        assert_eq!(guarded.put(limited_user, "other", 0).await, Code::PermissionDenied);
        assert_eq!(guarded.put("qt_none_0", "own/k", 0).await, Code::Unauthenticated);
        assert_eq!(guarded.put(&guarded.root, "other", 0).await, Code::Ok);
        check_forged_page_token(&guarded).await;
        check_lease_permissions(&guarded).await;
        check_keyspace_listing(&guarded).await;
        check_password_login(&guarded).await;
        // This step revokes the permission.
        check_revocation_ends_streams(&guarded).await;
        check_isolated_node_authorizes(&guarded).await;
    });
}

/// A page token forged to point outside the scanned prefix returns no keys outside it.
async fn check_forged_page_token(guarded: &AuthCluster) {
    for key in ["own/1", "own/2", "a", "z"] {
        assert_eq!(guarded.put(&guarded.root, key, 0).await, Code::Ok);
    }
    let mut kv = KvClient::new(guarded.channel().await);
    for (reverse, outside) in [(false, &b"a"[..]), (true, b"zz"), (true, b"")] {
        let first = v1::ScanRequest { reverse, limit: 1, ..scan("default", "own/") };
        let page = kv.scan(with_token(&guarded.limited_user, first.clone())).await.unwrap();
        let token = page.into_inner().next_page_token;
        let next =
            v1::ScanRequest { page_token: forged(&token, outside).into(), limit: 100, ..first };
        let page = kv.scan(with_token(&guarded.limited_user, next)).await.unwrap().into_inner();
        let is_own = |entry: &v1::KeyValue| entry.key.starts_with(b"own/");
        assert!(!page.entries.is_empty());
        assert!(page.entries.iter().all(is_own), "{:?}", page.entries);
    }
}

/// Replaces the key in a page token. A token ends with the key and a checksum.
fn forged(token: &[u8], key: &[u8]) -> Vec<u8> {
    let head_bytes = 10 + 8 + 8 + 2;
    let mut forged_token = [&token[..head_bytes], key].concat();
    let sum = crc32fast::hash(&forged_token);
    forged_token.extend(sum.to_be_bytes());
    forged_token
}

async fn check_lease_permissions(guarded: &AuthCluster) {
    let mut leases = LeaseClient::new(guarded.channel().await);
    let mut created = Vec::new();
    for key in ["own/leased", "foreign"] {
        let grant = lease_grant("default", 0, 600_000);
        let id = leases.grant(with_token(&guarded.root, grant)).await.unwrap().into_inner().id;
        assert_eq!(guarded.put(&guarded.root, key, id).await, Code::Ok);
        created.push(id);
    }
    for (id, expected) in created.into_iter().zip([Code::Ok, Code::PermissionDenied]) {
        let show = v1::LeaseShowRequest {
            keyspace: "default".to_owned(),
            id,
            keys: true,
            ..v1::LeaseShowRequest::default()
        };
        let shown = leases.show(with_token(&guarded.limited_user, show)).await;
        assert_eq!(shown.map_or_else(|it| it.code(), |_| Code::Ok), expected);
        let revoke = lease_revoke("default", id);
        let refused = leases.revoke(with_token(&guarded.limited_user, revoke)).await.err();
        assert_eq!(refused.as_ref().map_or(Code::Ok, |it| it.code()), expected);
        let message = refused.map(|it| it.message().to_owned()).unwrap_or_default();
        assert!(!message.contains("foreign"), "{message}");
    }
    let mut kv = KvClient::new(guarded.channel().await);
    let kept = kv.get(with_token(&guarded.root, get("default", "foreign"))).await;
    assert!(kept.unwrap().into_inner().found);
}

async fn check_keyspace_listing(guarded: &AuthCluster) {
    let mut admin = AdminClient::new(guarded.channel().await);
    let mut list = async |token: &str, name: &str| {
        let name = name.to_owned();
        let listed =
            admin.list_keyspaces(with_token(token, v1::ListKeyspacesRequest { name })).await;
        let names = |it: tonic::Response<v1::ListKeyspacesResponse>| {
            let keyspaces = it.into_inner().keyspaces.into_iter();
            keyspaces.map(|keyspace| keyspace.name).collect::<Vec<_>>()
        };
        listed.map(names).map_err(|status| status.code())
    };
    assert_eq!(list(&guarded.root, "").await, Ok(vec!["default".to_owned(), "etcd".to_owned()]));
    assert_eq!(list(&guarded.limited_user, "").await, Ok(vec!["default".to_owned()]));
    for name in ["etcd", "not-there"] {
        assert_eq!(list(&guarded.limited_user, name).await, Err(Code::PermissionDenied));
    }
}

async fn check_password_login(guarded: &AuthCluster) {
    let set = SetPassword { user: "bob".to_owned(), password: "correct".to_owned() };
    guarded.change(Change::SetPassword(set)).await;
    let mut access = AccessClient::new(guarded.channel().await);
    let mut login = async |user: &str, password: &str| {
        let request = v1::LoginRequest { user: user.to_owned(), password: password.to_owned() };
        access.login(request).await
    };
    for (user, password) in [("bob", "wrong"), ("eve", "correct"), ("ann", "")] {
        let refused = login(user, password).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated, "{user}");
    }
    let session = login("bob", "correct").await.unwrap().into_inner().secret;
    assert_eq!(guarded.put(&session, "own/k", 0).await, Code::Ok);
    assert_eq!(guarded.put(&session, "other", 0).await, Code::PermissionDenied);
    let other = session.replace("bob", "ann");
    assert_eq!(guarded.put(&other, "own/k", 0).await, Code::Unauthenticated);
}

async fn check_isolated_node_authorizes(guarded: &AuthCluster) {
    guarded.world.isolate(0);
    let mut access = AccessClient::new(guarded.channel().await);
    let login = v1::LoginRequest { user: "bob".to_owned(), password: "correct".to_owned() };
    let session = access.login(login).await.unwrap().into_inner().secret;
    assert_eq!(guarded.put(&session, "other", 0).await, Code::PermissionDenied);
    let shown = access.show_access(with_token(&session, v1::ShowAccessRequest {})).await;
    let shown = shown.unwrap().into_inner();
    assert_eq!((shown.enabled, &*shown.user, shown.users.len()), (true, "bob", 1));
    let shown = access.show_access(with_token(&guarded.root, v1::ShowAccessRequest {})).await;
    assert_eq!(shown.unwrap().into_inner().users.len(), 3);
    eventually("the isolated node's catalog is stale", || {
        guarded.world.nodes[0].catalog_age() > Duration::from_secs(1)
    })
    .await;
    let shown = access.show_access(with_token(&session, v1::ShowAccessRequest {})).await;
    assert!(shown.unwrap().into_inner().receipt.unwrap().catalog_age_ms >= 1000);
    eventually("the majority's catalog is fresh", || {
        guarded.world.nodes[1].catalog_age() < Duration::from_millis(500)
    })
    .await;
}

async fn check_revocation_ends_streams(guarded: &AuthCluster) {
    let watch = v1::WatchRequest {
        keyspace: "default".to_owned(),
        prefix: "own/".into(),
        ..v1::WatchRequest::default()
    };
    let mut client = WatchClient::new(guarded.channel().await);
    let response = client.watch(with_token(&guarded.limited_user, watch)).await.unwrap();
    let mut events = response.into_inner();
    events.message().await.unwrap().unwrap();
    guarded.change(Change::Revoke(own_keys())).await;
    let ended = tokio::time::timeout(Duration::from_secs(1), async {
        loop {
            if let Err(status) = events.message().await {
                return status;
            }
        }
    });
    assert_eq!(ended.await.unwrap().code(), Code::PermissionDenied);
    assert_eq!(guarded.put(&guarded.limited_user, "own/k", 0).await, Code::PermissionDenied);
}
