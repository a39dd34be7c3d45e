//! The `Access` service: users, roles, tokens and login. The changes themselves are implemented in the
//! catalog (`quorate_cluster::access`).

use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::access::change::{Change, with_access};
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::secret::{NewToken, Session, hash};
use quorate_cluster::access::view::{Need, Refusal};
use quorate_cluster::access::{EVERY_KEYSPACE, Permission, ROLE_ROOT};
use quorate_cluster::catalog::CatalogError;
use quorate_proto::internal::{Catalog, CatalogAccess, CatalogUser};
use quorate_proto::v1;
use quorate_proto::v1::access_server::Access;
use quorate_proto::v1::change_access_request::{Change as Asked, RoleGrant, UserRole};
use quorate_raft::UpdateError;
use quorate_types::Timestamp;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::Asker;
use crate::gateway::Gateway;
use crate::request::deadline;
use crate::request::errors::GatewayError;

/// The default and maximum lifetime of an access token.
const TOKEN_VALID_DEFAULT: Duration = Duration::from_secs(90 * 24 * 3600);
const TOKEN_VALID_MAX: Duration = Duration::from_secs(10 * 366 * 24 * 3600);
/// Maximum time that a change waits for the other nodes to receive it.
const SPREAD_MAX: Duration = Duration::from_secs(1);
/// Maximum length of the `about` field in the audit log.
const ABOUT_MAX_CHARACTERS: usize = 512;
/// The lifetime of a login session.
const SESSION_VALID: Duration = Duration::from_secs(12 * 3600);

/// One node's implementation of the `Access` service.
#[derive(Clone, Debug)]
pub(crate) struct AccessService(pub(crate) Gateway);

/// The permission needed to change users and roles.
pub const ADMIN: Need<'static> = Need::Everything(Permission::Admin);

impl Gateway {
    /// Returns the caller's user name, or `None` if the caller is not a known user.
    pub fn name_of_asker(&self, asker: &Asker) -> Option<String> {
        self.of_user(asker, |user| user.name().to_owned())
    }

    /// Whether the caller is `user` and did not authenticate with an access token or JWT. A token must not be
    /// able to create credentials that outlive it.
    fn is_about_self(&self, asker: &Asker, user: &str) -> bool {
        !asker.shows_token() && self.name_of_asker(asker).is_some_and(|name| name == user)
    }

    /// Changes the catalog, then waits up to [`SPREAD_MAX`] for all reachable nodes to have the new version.
    pub(crate) async fn change_everywhere(
        &self,
        deadline: Instant,
        change: impl Fn(&Catalog) -> Result<Catalog, CatalogError> + Send + Sync,
    ) -> Result<(), UpdateError> {
        let epoch = self.node().update_catalog(deadline, change).await?.epoch();
        let until = deadline.min(Instant::now() + SPREAD_MAX);
        self.node().await_catalog_everywhere(epoch, until).await;
        Ok(())
    }

    /// Verifies a user name and password against this node's catalog, and returns a session.
    ///
    /// # Errors
    ///
    /// `UNAUTHENTICATED`, or `OVERLOADED` after too many failed logins.
    pub(crate) async fn login(
        &self,
        asker: &Asker,
        user: &str,
        password: String,
    ) -> Result<v1::LoginResponse, GatewayError> {
        let catalog = self.node().catalog();
        let known = catalog.access().user(user);
        // Do not log an unknown name: it may be a password typed into the wrong field.
        asker.note_change(format!(
            "login as {}",
            known.map_or("unknown user", |_| user)
        ));
        let hash = known.map(|known| known.password().to_owned());
        let address = asker.from.map(|from| from.ip());
        let is_right = self
            .passwords()
            .is_right(address, user, password, hash)
            .await?;
        let Some(known) = known.filter(|_| is_right) else {
            let error = Refusal::BadPassword.into();
            asker.note_refusal(&error);
            return Err(error);
        };
        let ends = after(self.node().now(), SESSION_VALID);
        let session = Session {
            user,
            generation: known.generation(),
            ends,
        };
        Ok(v1::LoginResponse {
            secret: session.signed(catalog.access().session_key()),
            ends_at_ms: millis(ends),
        })
    }

    async fn change_access(&self, deadline: Instant, change: &Change) -> Result<(), GatewayError> {
        match self
            .change_everywhere(deadline, |base| with_access(base, change))
            .await
        {
            Ok(()) => Ok(()),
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
    pub(crate) async fn change_of(
        &self,
        asker: &Asker,
        asked: Asked,
    ) -> Result<Change, GatewayError> {
        let no_grant = || GatewayError::field("grant", "specify a keyspace and permissions");
        Ok(match asked {
            Asked::Enable(true) => Change::Enable {
                // Fall back to the certificate's name, so that the error can name the missing user.
                by: self
                    .name_of_asker(asker)
                    .or_else(|| asker.certificate_name()),
            },
            Asked::Enable(false) => Change::Disable,
            Asked::AddUser(add) => Change::AddUser {
                name: add.name,
                roles: add.roles,
            },
            Asked::RemoveUser(name) => Change::RemoveUser(name),
            Asked::SetPassword(set) => {
                let hash = match set.password {
                    none if none.is_empty() => String::new(),
                    password => self.passwords().hash(password, self.random_bytes()).await?,
                };
                Change::SetPassword {
                    user: set.user,
                    hash,
                    session_key: Bytes::copy_from_slice(&self.random_bytes::<32>()),
                }
            }
            Asked::GrantRole(UserRole { user, role }) => Change::GrantRole { user, role },
            Asked::RevokeRole(UserRole { user, role }) => Change::RevokeRole { user, role },
            Asked::SetLimits(set) => Change::SetLimits {
                user: set.user,
                limits: set.limits.unwrap_or_default(),
            },
            Asked::AddRole(name) => Change::AddRole(name),
            Asked::RemoveRole(name) => Change::RemoveRole(name),
            Asked::Grant(RoleGrant { role, grant }) => Change::Grant {
                role,
                grant: grant.ok_or_else(no_grant)?,
            },
            Asked::Revoke(RoleGrant { role, grant }) => Change::Revoke {
                role,
                grant: grant.ok_or_else(no_grant)?,
            },
            Asked::RevokeToken(id) => {
                let may_all = self.permit_one(asker, &ADMIN).is_ok();
                let of = (!may_all).then(|| self.name_of_asker(asker)).flatten();
                Change::RevokeToken { id, of }
            }
        })
    }

    /// Returns random bytes from the node's source of randomness.
    pub fn random_bytes<const COUNT: usize>(&self) -> [u8; COUNT] {
        let mut bytes = [0; COUNT];
        for part in bytes.chunks_mut(size_of::<u64>()) {
            part.copy_from_slice(&self.node().random().to_be_bytes()[..part.len()]);
        }
        bytes
    }
}

fn user_shown(user: &CatalogUser) -> v1::AccessUser {
    v1::AccessUser {
        name: user.name.clone(),
        roles: user.roles.clone(),
        has_password: !user.password.is_empty(),
        limits: user.limits,
        tokens: user
            .tokens
            .iter()
            .filter_map(|kept| kept.token.clone())
            .collect(),
    }
}

/// Returns the root role. It always exists, so the catalog does not store it.
fn root() -> v1::AccessRole {
    v1::AccessRole {
        name: ROLE_ROOT.to_owned(),
        grants: vec![v1::Grant {
            keyspace: EVERY_KEYSPACE.to_owned(),
            prefix: Bytes::new(),
            end: None,
            permissions: Permission::ALL.map(|it| it.to_wire() as i32).to_vec(),
        }],
    }
}

impl Asker {
    /// Records a change to users or roles. It is audited as an admin action, even for the caller's own user.
    pub fn note_change(&self, about: String) {
        self.note(ADMIN);
        if let Some(noted) = &self.noted {
            noted.lock().about = Some(about.chars().take(ABOUT_MAX_CHARACTERS).collect());
        }
    }
}

/// Describes a change for the audit log, without its secrets.
pub fn about(asked: &Asked) -> String {
    let granted = |role: &str, grant: &Option<v1::Grant>| {
        let grant = grant.clone().unwrap_or_default();
        let keys = Keys::of_grant(&grant);
        let permissions: Vec<&str> = grant.permissions().map(|it| it.as_str_name()).collect();
        let permissions = permissions.join(" ");
        format!("{role}: {permissions} on {keys} in {}", grant.keyspace)
    };
    match asked {
        Asked::Enable(is_on) => format!("set access control enabled: {is_on}"),
        Asked::AddUser(add) => format!("add user {}: {}", add.name, add.roles.join(" ")),
        Asked::RemoveUser(user) => format!("remove user {user}"),
        Asked::SetPassword(set) => format!("set password of user {}", set.user),
        Asked::GrantRole(of) => format!("user {}: grant role {}", of.user, of.role),
        Asked::RevokeRole(of) => format!("user {}: revoke role {}", of.user, of.role),
        Asked::SetLimits(set) => format!("set limits of user {}", set.user),
        Asked::AddRole(role) => format!("add role {role}"),
        Asked::RemoveRole(role) => format!("remove role {role}"),
        Asked::Grant(of) => format!("grant to role {}", granted(&of.role, &of.grant)),
        Asked::Revoke(of) => format!("revoke from role {}", granted(&of.role, &of.grant)),
        Asked::RevokeToken(id) => format!("revoke token {id}"),
    }
}

#[tonic::async_trait]
impl Access for AccessService {
    async fn show_access(
        &self,
        request: Request<v1::ShowAccessRequest>,
    ) -> Result<Response<v1::ShowAccessResponse>, Status> {
        let asker = Asker::of_call(request.extensions());
        let name = self.0.name_of_asker(&asker).unwrap_or_default();
        let may_all = self.0.permit_one(&asker, &ADMIN).is_ok();
        let catalog = self.0.node().catalog();
        let none = CatalogAccess::default();
        let access = catalog.wire().access.as_ref().unwrap_or(&none);
        let users = access
            .users
            .iter()
            .filter(|user| may_all || user.name == name);
        let users: Vec<_> = users.map(user_shown).collect();
        let has =
            |role: &v1::AccessRole| may_all || users.iter().any(|it| it.roles.contains(&role.name));
        let roles = access.roles.iter().cloned().chain([root()]).filter(has);
        Ok(Response::new(v1::ShowAccessResponse {
            enabled: access.enabled,
            user: name,
            roles: roles.collect(),
            receipt: Some(self.0.admin_receipt(catalog.epoch())),
            users,
        }))
    }

    async fn change_access(
        &self,
        request: Request<v1::ChangeAccessRequest>,
    ) -> Result<Response<v1::ChangeAccessResponse>, Status> {
        let deadline = deadline::of_call(request.metadata(), Instant::now())?;
        let asker = Asker::of_call(request.extensions());
        let asked = request.into_inner().change;
        let asked = asked.ok_or_else(|| GatewayError::field("change", "no change specified"))?;
        asker.note_change(about(&asked));
        let is_own = match &asked {
            Asked::SetPassword(set) => self.0.is_about_self(&asker, &set.user),
            // A caller without admin permission can only match its own tokens: see `to_catalog_change`.
            Asked::RevokeToken(_) => self.0.name_of_asker(&asker).is_some(),
            _ => false,
        };
        if !is_own {
            self.0.permit_one(&asker, &ADMIN)?;
        }
        let change = self.0.change_of(&asker, asked).await?;
        self.0.change_access(deadline, &change).await?;
        Ok(Response::new(v1::ChangeAccessResponse {}))
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::CreateTokenResponse>, Status> {
        let deadline = deadline::of_call(request.metadata(), Instant::now())?;
        let asker = Asker::of_call(request.extensions());
        let asked = request.into_inner();
        let user = match asked.user {
            none if none.is_empty() => self.0.name_of_asker(&asker).ok_or_else(|| {
                GatewayError::field(
                    "user",
                    "you are not authenticated; specify the user to create the token for",
                )
            })?,
            named => named,
        };
        asker.note_change(format!("create token for user {user}"));
        if !self.0.is_about_self(&asker, &user) {
            self.0.permit_one(&asker, &ADMIN)?;
        }
        let valid = match asked.valid_for_ms {
            0 => TOKEN_VALID_DEFAULT,
            millis => Duration::from_millis(millis),
        };
        if valid > TOKEN_VALID_MAX {
            let problem = "a token is valid for at most 3660 days";
            return Err(GatewayError::field("valid_for_ms", problem).into());
        }
        let now = self.0.node().now();
        let made = NewToken::of(|| self.0.node().random());
        let token = v1::AccessToken {
            id: made.id,
            label: asked.label,
            ends_at_ms: millis(after(now, valid)),
        };
        let change = Change::AddToken {
            user: user.clone(),
            token: token.clone(),
            hash: hash(&made.text),
            now,
        };
        self.0.change_access(deadline, &change).await?;
        Ok(Response::new(v1::CreateTokenResponse {
            token: Some(token),
            user,
            secret: made.text,
        }))
    }

    async fn login(
        &self,
        request: Request<v1::LoginRequest>,
    ) -> Result<Response<v1::LoginResponse>, Status> {
        let asker = Asker::of_call(request.extensions());
        let v1::LoginRequest { user, password } = request.into_inner();
        Ok(Response::new(self.0.login(&asker, &user, password).await?))
    }
}

fn after(now: Timestamp, time: Duration) -> Timestamp {
    // Round down to milliseconds, the precision of the wire format.
    Timestamp::from_millis(millis(now.saturating_add(time)))
}

fn millis(time: Timestamp) -> u64 {
    time.0 / 1000
}
