//! The `Access` service: users, roles, tokens and login. The changes themselves are implemented in the
//! catalog (`quorate_cluster::access`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::access::change::{Change, with_access, with_session_key};
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::secret::{NewToken, Session, hash};
use quorate_cluster::access::view::{AccessError, Requirement};
use quorate_cluster::access::{ALL_KEYSPACES, Permission, ROLE_ROOT};
use quorate_cluster::catalog::CatalogError;
use quorate_proto::internal::{Catalog, CatalogAccess, CatalogUser};
use quorate_proto::v1;
use quorate_proto::v1::access_server::Access;
use quorate_proto::v1::change_access_request::{Change as Asked, RoleGrant, UserRole};
use quorate_raft::UpdateError;
use quorate_types::Timestamp;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::Principal;
use crate::access::Authorizer;
use crate::catalog_changes::await_all_nodes;
use crate::random::random_bytes;
use crate::request::deadline;
use crate::request::errors::GatewayError;
use crate::request::receipt::admin_receipt;

/// The default and maximum lifetime of an access token.
const TOKEN_LIFETIME_DEFAULT: Duration = Duration::from_secs(90 * 24 * 3600);
const TOKEN_LIFETIME_MAX: Duration = Duration::from_secs(10 * 366 * 24 * 3600);
/// Maximum time that a change waits for the other nodes to receive it.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum length of the `about` field in the audit log.
const DESCRIPTION_MAX_CHARACTERS: usize = 512;
/// The lifetime of a login session.
const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);

/// One node's implementation of the `Access` service.
#[derive(Clone, Debug)]
pub(crate) struct AccessService(pub(crate) Arc<Authorizer>);

/// The permission needed to change users and roles.
pub const ADMIN: Requirement<'static> = Requirement::Everything(Permission::Admin);

impl Authorizer {
    /// Returns the caller's user name, or `None` if the caller is not a known user.
    pub fn user_name(&self, principal: &Principal) -> Option<String> {
        self.with_user(principal, |user| user.name().to_owned())
    }

    /// Whether the caller is `user` and did not authenticate with an access token or JWT. A token must not be
    /// able to create credentials that outlive it.
    fn is_self_service(&self, principal: &Principal, user: &str) -> bool {
        !principal.uses_token() && self.user_name(principal).is_some_and(|name| name == user)
    }

    /// Changes the catalog, then waits up to [`PROPAGATION_TIMEOUT`] for all reachable nodes to have the new version.
    /// Returns its epoch.
    pub(crate) async fn change_and_propagate(
        &self,
        deadline: Instant,
        change: impl Fn(&Catalog) -> Result<Catalog, CatalogError> + Send + Sync,
    ) -> Result<u64, UpdateError> {
        let epoch = self.node.update_catalog(deadline, change).await?.epoch();
        let until = deadline.min(Instant::now() + PROPAGATION_TIMEOUT);
        self.node.await_catalog_everywhere(epoch, until).await;
        Ok(epoch)
    }

    /// Verifies a user name and password against this node's catalog, and returns a session.
    ///
    /// # Errors
    ///
    /// `UNAUTHENTICATED`, or `OVERLOADED` after too many failed logins.
    pub(crate) async fn login(
        &self,
        principal: &Principal,
        user: &str,
        password: String,
    ) -> Result<v1::LoginResponse, GatewayError> {
        let catalog = self.node.catalog();
        let account = catalog.access().user(user);
        // Do not log an unknown name: it may be a password typed into the wrong field.
        principal.record_change(format!("login as {}", account.map_or("unknown user", |_| user)));
        let hash = account.map(|account| account.password().to_owned());
        let address = principal.address.map(|from| from.ip());
        let is_valid = self.passwords.verify(address, user, password, hash).await?;
        let Some(account) = account.filter(|_| is_valid) else {
            let error = AccessError::BadPassword.into();
            principal.record_refusal(&error);
            return Err(error);
        };
        let expires_at = expiry_after(self.node.wall_clock(), SESSION_LIFETIME);
        let session = Session { user, generation: account.generation(), expires_at };
        Ok(v1::LoginResponse {
            secret: session.sign(catalog.access().session_key()),
            ends_at_ms: millis(expires_at),
        })
    }

    /// Commits a change, and returns the epoch of its catalog.
    async fn change_access(&self, deadline: Instant, change: &Change) -> Result<u64, GatewayError> {
        let key = random_bytes::<32>(&self.node);
        match self.change_and_propagate(deadline, |base| {
                Ok(with_session_key(with_access(base, change)?, &key))
            })
            .await
        {
            Ok(epoch) => Ok(epoch),
            Err(UpdateError::Refused(refused)) => {
                Err(GatewayError::field("access", refused.to_string()))
            }
            Err(UpdateError::TimedOut) => Err(GatewayError::Interrupted {
                what:
                    "the change may or may not have been applied: the meta range did not respond in time; \
                     check `quorate user list`, `quorate role list` or `quorate auth status`"
                        .to_owned(),
            }),
        }
    }

    /// Converts a requested change to a catalog change.
    pub(crate) async fn to_catalog_change(
        &self,
        principal: &Principal,
        requested: Asked,
    ) -> Result<Change, GatewayError> {
        let no_grant = || GatewayError::field("grant", "specify a keyspace and permissions");
        Ok(match requested {
            Asked::Enable(true) => Change::Enable {
                // Fall back to the certificate's name, so that the error can name the missing user.
                caller: self.user_name(principal).or_else(|| principal.certificate_name()),
            },
            Asked::Enable(false) => Change::Disable,
            Asked::AddUser(add) => Change::AddUser { name: add.name, roles: add.roles },
            Asked::RemoveUser(name) => Change::RemoveUser(name),
            Asked::SetPassword(set) => {
                let hash = match set.password {
                    none if none.is_empty() => String::new(),
                    password => self.passwords.hash(password, random_bytes(&self.node)).await?,
                };
                Change::SetPassword {
                    user: set.user,
                    hash,
                    session_key: Bytes::copy_from_slice(&random_bytes::<32>(&self.node)),
                }
            }
            Asked::GrantRole(UserRole { user, role }) => Change::GrantRole { user, role },
            Asked::RevokeRole(UserRole { user, role }) => Change::RevokeRole { user, role },
            Asked::SetLimits(set) => {
                Change::SetLimits { user: set.user, limits: set.limits.unwrap_or_default() }
            }
            Asked::AddRole(name) => Change::AddRole(name),
            Asked::RemoveRole(name) => Change::RemoveRole(name),
            Asked::Grant(RoleGrant { role, grant }) => {
                Change::Grant { role, grant: grant.ok_or_else(no_grant)? }
            }
            Asked::Revoke(RoleGrant { role, grant }) => {
                Change::Revoke { role, grant: grant.ok_or_else(no_grant)? }
            }
            Asked::RevokeToken(id) => {
                let is_admin = self.authorize_one(principal, &ADMIN).is_ok();
                let owner = (!is_admin).then(|| self.user_name(principal)).flatten();
                Change::RevokeToken { id, owner }
            }
        })
    }
}

fn user_to_wire(user: &CatalogUser) -> v1::AccessUser {
    v1::AccessUser {
        name: user.name.clone(),
        roles: user.roles.clone(),
        has_password: !user.password.is_empty(),
        limits: user.limits,
        tokens: user.tokens.iter().filter_map(|stored| stored.token.clone()).collect(),
    }
}

/// Returns the root role. It always exists, so the catalog does not store it.
fn root_role() -> v1::AccessRole {
    v1::AccessRole {
        name: ROLE_ROOT.to_owned(),
        grants: vec![v1::Grant {
            keyspace: ALL_KEYSPACES.to_owned(),
            prefix: Bytes::new(),
            end: None,
            permissions: Permission::ALL.map(|it| it.to_wire() as i32).to_vec(),
        }],
    }
}

impl Principal {
    /// Records a change to users or roles. It is audited as an admin action, even for the caller's own user.
    pub fn record_change(&self, description: String) {
        self.record_permission(ADMIN);
        if let Some(noted) = &self.audit_details {
            noted.lock().description =
                Some(description.chars().take(DESCRIPTION_MAX_CHARACTERS).collect());
        }
    }
}

/// Describes a change for the audit log, without its secrets.
pub fn describe_change(requested: &Asked) -> String {
    let describe_grant = |role: &str, grant: &Option<v1::Grant>| {
        let grant = grant.clone().unwrap_or_default();
        let keys = Keys::from_grant(&grant);
        let permissions: Vec<&str> = grant.permissions().map(|it| it.as_str_name()).collect();
        let permissions = permissions.join(" ");
        format!("{role}: {permissions} on {keys} in {}", grant.keyspace)
    };
    match requested {
        Asked::Enable(is_on) => format!("set access control enabled: {is_on}"),
        Asked::AddUser(add) => format!("add user {}: {}", add.name, add.roles.join(" ")),
        Asked::RemoveUser(user) => format!("remove user {user}"),
        Asked::SetPassword(set) => format!("set password of user {}", set.user),
        Asked::GrantRole(change) => format!("user {}: grant role {}", change.user, change.role),
        Asked::RevokeRole(change) => format!("user {}: revoke role {}", change.user, change.role),
        Asked::SetLimits(set) => format!("set limits of user {}", set.user),
        Asked::AddRole(role) => format!("add role {role}"),
        Asked::RemoveRole(role) => format!("remove role {role}"),
        Asked::Grant(change) => {
            format!("grant to role {}", describe_grant(&change.role, &change.grant))
        }
        Asked::Revoke(change) => {
            format!("revoke from role {}", describe_grant(&change.role, &change.grant))
        }
        Asked::RevokeToken(id) => format!("revoke token {id}"),
    }
}

#[tonic::async_trait]
impl Access for AccessService {
    async fn show_access(
        &self,
        request: Request<v1::ShowAccessRequest>,
    ) -> Result<Response<v1::ShowAccessResponse>, Status> {
        let principal = Principal::from_extensions(request.extensions());
        let name = self.0.user_name(&principal).unwrap_or_default();
        let is_admin = self.0.authorize_one(&principal, &ADMIN).is_ok();
        let catalog = self.0.node.catalog();
        let none = CatalogAccess::default();
        let access = catalog.wire().access.as_ref().unwrap_or(&none);
        let users = access.users.iter().filter(|user| is_admin || user.name == name);
        let users: Vec<_> = users.map(user_to_wire).collect();
        let is_visible = |role: &v1::AccessRole| {
            is_admin || users.iter().any(|it| it.roles.contains(&role.name))
        };
        let roles = access.roles.iter().cloned().chain([root_role()]).filter(is_visible);
        Ok(Response::new(v1::ShowAccessResponse {
            enabled: access.enabled,
            user: name,
            roles: roles.collect(),
            receipt: Some(admin_receipt(&self.0.node, catalog.epoch())),
            users,
        }))
    }

    async fn change_access(
        &self,
        request: Request<v1::ChangeAccessRequest>,
    ) -> Result<Response<v1::ChangeAccessResponse>, Status> {
        let deadline = deadline::for_call(request.metadata(), Instant::now())?;
        let principal = Principal::from_extensions(request.extensions());
        let v1::ChangeAccessRequest { change: requested, no_wait } = request.into_inner();
        let requested =
            requested.ok_or_else(|| GatewayError::field("change", "no change specified"))?;
        principal.record_change(describe_change(&requested));
        let is_self_service_call = match &requested {
            Asked::SetPassword(set) => self.0.is_self_service(&principal, &set.user),
            // A caller without admin permission can only match its own tokens: see `to_catalog_change`.
            Asked::RevokeToken(_) => self.0.user_name(&principal).is_some(),
            _ => false,
        };
        if !is_self_service_call {
            self.0.authorize_one(&principal, &ADMIN)?;
        }
        let change = self.0.to_catalog_change(&principal, requested).await?;
        let epoch = self.0.change_access(deadline, &change).await?;
        if change.takes_access_away() && !no_wait {
            await_all_nodes(&self.0.node, epoch, deadline).await?;
        }
        Ok(Response::new(v1::ChangeAccessResponse {}))
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::CreateTokenResponse>, Status> {
        let deadline = deadline::for_call(request.metadata(), Instant::now())?;
        let principal = Principal::from_extensions(request.extensions());
        let requested = request.into_inner();
        let user = match requested.user {
            none if none.is_empty() => self.0.user_name(&principal).ok_or_else(|| {
                GatewayError::field(
                    "user",
                    "you are not authenticated; specify the user to create the token for",
                )
            })?,
            named => named,
        };
        principal.record_change(format!("create token for user {user}"));
        if !self.0.is_self_service(&principal, &user) {
            self.0.authorize_one(&principal, &ADMIN)?;
        }
        let lifetime = match requested.valid_for_ms {
            0 => TOKEN_LIFETIME_DEFAULT,
            millis => Duration::from_millis(millis),
        };
        if lifetime > TOKEN_LIFETIME_MAX {
            let problem = "a token is valid for at most 3660 days";
            return Err(GatewayError::field("valid_for_ms", problem).into());
        }
        let now = self.0.node.wall_clock();
        let new_token = NewToken::generate(|| self.0.node.random());
        let token = v1::AccessToken {
            id: new_token.id,
            label: requested.label,
            ends_at_ms: millis(expiry_after(now, lifetime)),
        };
        let change = Change::AddToken {
            user: user.clone(),
            token: token.clone(),
            hash: hash(&new_token.text),
            // The tokens that have expired by then are deleted.
            now: self.0.node.expiry_clock().wall(),
        };
        self.0.change_access(deadline, &change).await?;
        Ok(Response::new(v1::CreateTokenResponse {
            token: Some(token),
            user,
            secret: new_token.text,
        }))
    }

    async fn login(
        &self,
        request: Request<v1::LoginRequest>,
    ) -> Result<Response<v1::LoginResponse>, Status> {
        let principal = Principal::from_extensions(request.extensions());
        let v1::LoginRequest { user, password } = request.into_inner();
        Ok(Response::new(self.0.login(&principal, &user, password).await?))
    }
}

fn expiry_after(now: Timestamp, time: Duration) -> Timestamp {
    // Round down to milliseconds, the precision of the wire format.
    Timestamp::from_millis(millis(now.saturating_add(time)))
}

fn millis(time: Timestamp) -> u64 {
    time.0 / 1000
}
