//! `etcdserverpb.Auth`, backed by the cluster's own users and roles, so `etcdctl user` and `quorate user`
//! manage the same users. `changes` implements etcd's checks, and `grants` converts its permissions.

mod changes;
pub(crate) mod grants;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::access::ROLE_ROOT;
use quorate_cluster::access::change::{Change, with_access};
use quorate_cluster::catalog::{CatalogError, CatalogView};
use quorate_gateway::access::Principal;
use quorate_gateway::access::service::{ADMIN, describe_change};
use quorate_gateway::catalog_changes::await_all_nodes;
use quorate_proto::etcd::etcdserverpb::auth_server::Auth;
use quorate_proto::etcd::etcdserverpb::{self as pb, permission::Type};
use quorate_proto::internal::{Catalog, CatalogAccess, CatalogUser, EtcdLook};
use quorate_proto::v1::change_access_request::{
    AddUser, Change as Asked, RoleGrant, SetPassword, UserRole,
};
use quorate_raft::UpdateError;
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use tracing_mutex::parkinglot::Mutex;

use self::changes::{grants, roles, sorted, user, with_etcd_semantics};
use self::grants::{to_grant, to_permission};
use super::admission::to_etcd_status;
use super::{EtcdStore, deadline_of, errors};

/// Maximum time to wait for the revision in a response header, which is incidental to the request.
const HEADER_WAIT_MAX: Duration = Duration::from_millis(250);

type RpcResult<T> = Result<Response<T>, Status>;

/// The implementation of etcd's `Auth` service.
#[derive(Clone, Debug)]
pub(super) struct AuthService(pub(super) EtcdStore);

/// The context of one `Auth` call.
struct AuthCall<'a> {
    store: &'a EtcdStore,
    principal: Principal,
    deadline: Instant,
    catalog: Arc<CatalogView>,
}

fn access_of(catalog: &Catalog) -> &CatalogAccess {
    static NONE: LazyLock<CatalogAccess> = LazyLock::new(CatalogAccess::default);
    catalog.access.as_ref().unwrap_or(&NONE)
}

impl AuthService {
    fn call<T>(&self, request: Request<T>) -> Result<(AuthCall<'_>, T), Status> {
        let call = AuthCall {
            store: &self.0,
            principal: Principal::from_extensions(request.extensions()),
            deadline: deadline_of(request.metadata())?,
            catalog: self.0.gateway.node().catalog(),
        };
        Ok((call, request.into_inner()))
    }
}

impl AuthCall<'_> {
    fn access(&self) -> &CatalogAccess {
        access_of(self.catalog.wire())
    }

    async fn header(&self) -> Option<pb::ResponseHeader> {
        let until = self.deadline.min(Instant::now() + HEADER_WAIT_MAX);
        let state = self.store.query_state(EtcdLook::default(), until).await;
        let (revision, term) = state.map_or((0, 0), |(at, _)| (at.revision, at.term));
        Some(self.store.header(revision, term))
    }

    /// Permits administrators, and users for whom `is_own` is true.
    fn authorize_self_or_admin(
        &self,
        is_own: impl FnOnce(&CatalogUser) -> bool,
    ) -> Result<(), Status> {
        let gateway = &self.store.gateway;
        let name = gateway.authorizer().user_name(&self.principal);
        if name.is_some_and(|name| user(self.access(), &name).is_ok_and(is_own)) {
            return Ok(());
        }
        gateway.authorizer().authorize_one(&self.principal, &ADMIN).map_err(to_etcd_status)
    }

    /// Applies a change atomically with an optional follow-up change. The auth middleware has already checked
    /// the permission.
    async fn change(
        &self,
        message: Asked,
        follow_up: Option<Asked>,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        let gateway = &self.store.gateway;
        self.principal.record_change(describe_change(&message));
        let first = gateway
            .boxed()
            .to_catalog_change(&self.principal, message)
            .await
            .map_err(to_etcd_status)?;
        let follow_up = match follow_up {
            Some(follow_up) => Some(
                gateway
                    .boxed()
                    .to_catalog_change(&self.principal, follow_up)
                    .await
                    .map_err(to_etcd_status)?,
            ),
            None => None,
        };
        // The etcd error from the last attempt to update the catalog, if any.
        let refusal = Mutex::new(None);
        // In etcd, a grant can also replace a wider one.
        let takes_access_away = AtomicBool::new(first.takes_access_away());
        let change = |base: &Catalog| {
            let translated =
                with_etcd_semantics(access_of(base), &first, self.store.scheme == "https");
            *refusal.lock() = translated.as_ref().err().cloned();
            let translated =
                translated.map_err(|status| CatalogError::Refused(status.message().to_owned()))?;
            takes_access_away.fetch_or(translated.takes_access_away(), Ordering::Relaxed);
            with_access(
                base,
                &Change::Batch([translated].into_iter().chain(follow_up.clone()).collect()),
            )
        };
        match gateway.boxed().change_and_propagate(self.deadline, &change).await {
            Ok(epoch) => {
                if takes_access_away.load(Ordering::Relaxed) {
                    let confirmed = await_all_nodes(gateway.node(), epoch, self.deadline).await;
                    // Clients retry some other codes, and would then fail because the change is already made.
                    confirmed
                        .map_err(|why| Status::failed_precondition(format!("etcdserver: {why}")))?;
                }
                Ok(self.header().await)
            }
            Err(UpdateError::TimedOut) => Err(errors::timed_out()),
            Err(UpdateError::Refused(why)) => {
                let fallback = || Status::failed_precondition(format!("etcdserver: {why}"));
                Err(refusal.into_inner().unwrap_or_else(fallback))
            }
        }
    }
}

fn set_password(user: String, password: String, hashed: &str) -> Result<Asked, Status> {
    if !hashed.is_empty() {
        return Err(Status::invalid_argument(
            "etcdserver: hashedPassword is not supported; send the password instead",
        ));
    }
    Ok(Asked::SetPassword(SetPassword { user, password }))
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn auth_status(
        &self,
        request: Request<pb::AuthStatusRequest>,
    ) -> RpcResult<pb::AuthStatusResponse> {
        let (call, _) = self.call(request)?;
        Ok(Response::new(pb::AuthStatusResponse {
            enabled: call.access().enabled,
            auth_revision: call.access().changes + 1,
            header: call.header().await,
        }))
    }

    async fn auth_enable(
        &self,
        request: Request<pb::AuthEnableRequest>,
    ) -> RpcResult<pb::AuthEnableResponse> {
        let (call, _) = self.call(request)?;
        let header = call.change(Asked::Enable(true), None).await?;
        Ok(Response::new(pb::AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<pb::AuthDisableRequest>,
    ) -> RpcResult<pb::AuthDisableResponse> {
        let (call, _) = self.call(request)?;
        let header = call.change(Asked::Enable(false), None).await?;
        Ok(Response::new(pb::AuthDisableResponse { header }))
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> RpcResult<pb::AuthenticateResponse> {
        let (call, message) = self.call(request)?;
        if !call.access().enabled {
            return Err(errors::auth_not_enabled());
        }
        let session =
            self.0.gateway.boxed().login(&call.principal, &message.name, message.password);
        Ok(Response::new(pb::AuthenticateResponse {
            token: session.await.map_err(to_etcd_status)?.secret,
            header: call.header().await,
        }))
    }

    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> RpcResult<pb::AuthUserAddResponse> {
        let (call, message) = self.call(request)?;
        let password =
            set_password(message.name.clone(), message.password, &message.hashed_password)?;
        let password =
            message.options.is_none_or(|options| !options.no_password).then_some(password);
        let add = AddUser { name: message.name, roles: Vec::new() };
        let header = call.change(Asked::AddUser(add), password).await?;
        Ok(Response::new(pb::AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> RpcResult<pb::AuthUserGetResponse> {
        let (call, message) = self.call(request)?;
        call.authorize_self_or_admin(|user| user.name == message.name)?;
        Ok(Response::new(pb::AuthUserGetResponse {
            roles: sorted(&user(call.access(), &message.name)?.roles),
            header: call.header().await,
        }))
    }

    async fn user_list(
        &self,
        request: Request<pb::AuthUserListRequest>,
    ) -> RpcResult<pb::AuthUserListResponse> {
        let (call, _) = self.call(request)?;
        let users = sorted(call.access().users.iter().map(|user| &user.name));
        Ok(Response::new(pb::AuthUserListResponse { users, header: call.header().await }))
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> RpcResult<pb::AuthUserDeleteResponse> {
        let (call, message) = self.call(request)?;
        let header = call.change(Asked::RemoveUser(message.name), None).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> RpcResult<pb::AuthUserChangePasswordResponse> {
        let (call, message) = self.call(request)?;
        let set = set_password(message.name, message.password, &message.hashed_password)?;
        let header = call.change(set, None).await?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> RpcResult<pb::AuthUserGrantRoleResponse> {
        let (call, message) = self.call(request)?;
        let granted = UserRole { user: message.user, role: message.role };
        let header = call.change(Asked::GrantRole(granted), None).await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> RpcResult<pb::AuthUserRevokeRoleResponse> {
        let (call, message) = self.call(request)?;
        let revoked = UserRole { user: message.name, role: message.role };
        let header = call.change(Asked::RevokeRole(revoked), None).await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<pb::AuthRoleAddRequest>,
    ) -> RpcResult<pb::AuthRoleAddResponse> {
        let (call, message) = self.call(request)?;
        let header = call.change(Asked::AddRole(message.name), None).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> RpcResult<pb::AuthRoleGetResponse> {
        let (call, message) = self.call(request)?;
        call.authorize_self_or_admin(|user| user.roles.contains(&message.role))?;
        let grants = grants(call.access(), &message.role)?.iter();
        let mut perm: Vec<_> =
            grants.filter_map(|grant| to_permission(&self.0.keyspace, grant)).collect();
        perm.sort_by(|one, other| one.key.cmp(&other.key));
        if message.role == ROLE_ROOT {
            perm.push(pb::Permission {
                perm_type: Type::Readwrite.into(),
                key: Bytes::new(),
                range_end: Bytes::from_static(&[0]),
            });
        }
        Ok(Response::new(pb::AuthRoleGetResponse { perm, header: call.header().await }))
    }

    async fn role_list(
        &self,
        request: Request<pb::AuthRoleListRequest>,
    ) -> RpcResult<pb::AuthRoleListResponse> {
        let (call, _) = self.call(request)?;
        Ok(Response::new(pb::AuthRoleListResponse {
            roles: roles(call.access()),
            header: call.header().await,
        }))
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> RpcResult<pb::AuthRoleDeleteResponse> {
        let (call, message) = self.call(request)?;
        let header = call.change(Asked::RemoveRole(message.role), None).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> RpcResult<pb::AuthRoleGrantPermissionResponse> {
        let (call, message) = self.call(request)?;
        let permission = message.perm.ok_or_else(errors::no_permission_given)?;
        let (key, end) = (&permission.key, &permission.range_end);
        if key.is_empty() || (!matches!(end[..], [] | [0]) && end <= key) {
            return Err(errors::bad_auth_management());
        }
        let granted =
            RoleGrant { role: message.name, grant: Some(to_grant(&self.0.keyspace, permission)) };
        let header = call.change(Asked::Grant(granted), None).await?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> RpcResult<pb::AuthRoleRevokePermissionResponse> {
        let (call, message) = self.call(request)?;
        let permission = pb::Permission {
            perm_type: Type::Readwrite.into(),
            key: message.key,
            range_end: message.range_end,
        };
        let revoked =
            RoleGrant { role: message.role, grant: Some(to_grant(&self.0.keyspace, permission)) };
        let header = call.change(Asked::Revoke(revoked), None).await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse { header }))
    }
}
