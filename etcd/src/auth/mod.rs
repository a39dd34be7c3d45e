//! `etcdserverpb.Auth`, backed by the cluster's own users and roles, so `etcdctl user` and `quorate user`
//! manage the same users. `changes` implements etcd's checks, and `grants` converts its permissions.

mod changes;
mod grants;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_cluster::access::ROLE_ROOT;
use quorate_cluster::access::change::{Change, with_access};
use quorate_cluster::catalog::{CatalogError, CatalogView};
use quorate_gateway::access::Asker;
use quorate_gateway::access::service::{ADMIN, about};
use quorate_proto::etcd::etcdserverpb::auth_server::Auth;
use quorate_proto::etcd::etcdserverpb::{self as pb, permission::Type};
use quorate_proto::internal::{Catalog, CatalogAccess, CatalogUser, EtcdLook};
use quorate_proto::v1::change_access_request::{
    AddUser, Change as Asked, RoleGrant, SetPassword, UserRole,
};
use quorate_raft::UpdateError;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use self::changes::{as_meant, grants, roles, sorted, user};
use self::grants::{grant_of, permission_of};
use super::edge::refused;
use super::{EtcdStore, deadline_of, errors};

/// Maximum time to wait for the revision in a response header, which is incidental to the request.
const HEADER_WAIT_MAX: Duration = Duration::from_millis(250);

type Answer<T> = Result<Response<T>, Status>;

/// The implementation of etcd's `Auth` service.
#[derive(Clone, Debug)]
pub(super) struct AuthService(pub(super) EtcdStore);

/// The context of one `Auth` call.
struct Call<'a> {
    store: &'a EtcdStore,
    asker: Asker,
    deadline: Instant,
    catalog: Arc<CatalogView>,
}

fn access_of(catalog: &Catalog) -> &CatalogAccess {
    static NONE: LazyLock<CatalogAccess> = LazyLock::new(CatalogAccess::default);
    catalog.access.as_ref().unwrap_or(&NONE)
}

impl AuthService {
    fn call<T>(&self, request: Request<T>) -> Result<(Call<'_>, T), Status> {
        let call = Call {
            store: &self.0,
            asker: Asker::of_call(request.extensions()),
            deadline: deadline_of(request.metadata())?,
            catalog: self.0.gateway.node().catalog(),
        };
        Ok((call, request.into_inner()))
    }
}

impl Call<'_> {
    fn access(&self) -> &CatalogAccess {
        access_of(self.catalog.wire())
    }

    async fn header(&self) -> Option<pb::ResponseHeader> {
        let until = self.deadline.min(Instant::now() + HEADER_WAIT_MAX);
        let looked = self.store.look(EtcdLook::default(), until).await;
        let (revision, term) = looked.map_or((0, 0), |(at, _)| (at.revision, at.term));
        Some(self.store.header(revision, term))
    }

    /// Permits administrators, and users for whom `is_own` is true.
    fn permit_own(&self, is_own: impl FnOnce(&CatalogUser) -> bool) -> Result<(), Status> {
        let gateway = &self.store.gateway;
        let name = gateway.name_of_asker(&self.asker);
        if name.is_some_and(|name| user(self.access(), &name).is_ok_and(is_own)) {
            return Ok(());
        }
        gateway.permit_one(&self.asker, &ADMIN).map_err(refused)
    }

    /// Applies a change atomically with an optional follow-up change. The auth middleware has already checked
    /// the permission.
    async fn change(
        &self,
        asked: Asked,
        then: Option<Asked>,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        let gateway = &self.store.gateway;
        self.asker.note_change(about(&asked));
        let first = gateway
            .boxed()
            .change_of(&self.asker, asked)
            .await
            .map_err(refused)?;
        let then = match then {
            Some(then) => Some(
                gateway
                    .boxed()
                    .change_of(&self.asker, then)
                    .await
                    .map_err(refused)?,
            ),
            None => None,
        };
        // The etcd error from the last attempt to update the catalog, if any.
        let refusal = Mutex::new(None);
        let change = |base: &Catalog| {
            let meant = as_meant(access_of(base), &first, self.store.scheme == "https");
            *refusal.lock() = meant.as_ref().err().cloned();
            let meant =
                meant.map_err(|status| CatalogError::Refused(status.message().to_owned()))?;
            with_access(
                base,
                &Change::Several([meant].into_iter().chain(then.clone()).collect()),
            )
        };
        match gateway
            .boxed()
            .change_everywhere(self.deadline, &change)
            .await
        {
            Ok(()) => Ok(self.header().await),
            Err(UpdateError::TimedOut) => Err(errors::timed_out()),
            Err(UpdateError::Refused(why)) => {
                let ours = || Status::failed_precondition(format!("etcdserver: {why}"));
                Err(refusal.into_inner().unwrap_or_else(ours))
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
    ) -> Answer<pb::AuthStatusResponse> {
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
    ) -> Answer<pb::AuthEnableResponse> {
        let (call, _) = self.call(request)?;
        let header = call.change(Asked::Enable(true), None).await?;
        Ok(Response::new(pb::AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<pb::AuthDisableRequest>,
    ) -> Answer<pb::AuthDisableResponse> {
        let (call, _) = self.call(request)?;
        let header = call.change(Asked::Enable(false), None).await?;
        Ok(Response::new(pb::AuthDisableResponse { header }))
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> Answer<pb::AuthenticateResponse> {
        let (call, asked) = self.call(request)?;
        if !call.access().enabled {
            return Err(errors::auth_not_enabled());
        }
        let session = self
            .0
            .gateway
            .boxed()
            .login(&call.asker, &asked.name, asked.password);
        Ok(Response::new(pb::AuthenticateResponse {
            token: session.await.map_err(refused)?.secret,
            header: call.header().await,
        }))
    }

    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> Answer<pb::AuthUserAddResponse> {
        let (call, asked) = self.call(request)?;
        let password = set_password(asked.name.clone(), asked.password, &asked.hashed_password)?;
        let password = asked
            .options
            .is_none_or(|options| !options.no_password)
            .then_some(password);
        let add = AddUser {
            name: asked.name,
            roles: Vec::new(),
        };
        let header = call.change(Asked::AddUser(add), password).await?;
        Ok(Response::new(pb::AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> Answer<pb::AuthUserGetResponse> {
        let (call, asked) = self.call(request)?;
        call.permit_own(|user| user.name == asked.name)?;
        Ok(Response::new(pb::AuthUserGetResponse {
            roles: sorted(&user(call.access(), &asked.name)?.roles),
            header: call.header().await,
        }))
    }

    async fn user_list(
        &self,
        request: Request<pb::AuthUserListRequest>,
    ) -> Answer<pb::AuthUserListResponse> {
        let (call, _) = self.call(request)?;
        let users = sorted(call.access().users.iter().map(|user| &user.name));
        Ok(Response::new(pb::AuthUserListResponse {
            users,
            header: call.header().await,
        }))
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> Answer<pb::AuthUserDeleteResponse> {
        let (call, asked) = self.call(request)?;
        let header = call.change(Asked::RemoveUser(asked.name), None).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> Answer<pb::AuthUserChangePasswordResponse> {
        let (call, asked) = self.call(request)?;
        let set = set_password(asked.name, asked.password, &asked.hashed_password)?;
        let header = call.change(set, None).await?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> Answer<pb::AuthUserGrantRoleResponse> {
        let (call, asked) = self.call(request)?;
        let given = UserRole {
            user: asked.user,
            role: asked.role,
        };
        let header = call.change(Asked::GrantRole(given), None).await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> Answer<pb::AuthUserRevokeRoleResponse> {
        let (call, asked) = self.call(request)?;
        let taken = UserRole {
            user: asked.name,
            role: asked.role,
        };
        let header = call.change(Asked::RevokeRole(taken), None).await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<pb::AuthRoleAddRequest>,
    ) -> Answer<pb::AuthRoleAddResponse> {
        let (call, asked) = self.call(request)?;
        let header = call.change(Asked::AddRole(asked.name), None).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> Answer<pb::AuthRoleGetResponse> {
        let (call, asked) = self.call(request)?;
        call.permit_own(|user| user.roles.contains(&asked.role))?;
        let grants = grants(call.access(), &asked.role)?.iter();
        let mut perm: Vec<_> = grants
            .filter_map(|grant| permission_of(&self.0.keyspace, grant))
            .collect();
        perm.sort_by(|one, other| one.key.cmp(&other.key));
        if asked.role == ROLE_ROOT {
            perm.push(pb::Permission {
                perm_type: Type::Readwrite.into(),
                key: Bytes::new(),
                range_end: Bytes::from_static(&[0]),
            });
        }
        Ok(Response::new(pb::AuthRoleGetResponse {
            perm,
            header: call.header().await,
        }))
    }

    async fn role_list(
        &self,
        request: Request<pb::AuthRoleListRequest>,
    ) -> Answer<pb::AuthRoleListResponse> {
        let (call, _) = self.call(request)?;
        Ok(Response::new(pb::AuthRoleListResponse {
            roles: roles(call.access()),
            header: call.header().await,
        }))
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> Answer<pb::AuthRoleDeleteResponse> {
        let (call, asked) = self.call(request)?;
        let header = call.change(Asked::RemoveRole(asked.role), None).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> Answer<pb::AuthRoleGrantPermissionResponse> {
        let (call, asked) = self.call(request)?;
        let permission = asked.perm.ok_or_else(errors::no_permission_given)?;
        let (key, end) = (&permission.key, &permission.range_end);
        if key.is_empty() || (!matches!(end[..], [] | [0]) && end <= key) {
            return Err(errors::bad_auth_management());
        }
        let given = RoleGrant {
            role: asked.name,
            grant: Some(grant_of(&self.0.keyspace, permission)),
        };
        let header = call.change(Asked::Grant(given), None).await?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse {
            header,
        }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> Answer<pb::AuthRoleRevokePermissionResponse> {
        let (call, asked) = self.call(request)?;
        let permission = pb::Permission {
            perm_type: Type::Readwrite.into(),
            key: asked.key,
            range_end: asked.range_end,
        };
        let taken = RoleGrant {
            role: asked.role,
            grant: Some(grant_of(&self.0.keyspace, permission)),
        };
        let header = call.change(Asked::Revoke(taken), None).await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse {
            header,
        }))
    }
}
