//! The users and roles of one catalog epoch, indexed for authentication and authorization.

use std::borrow::Cow;
use std::collections::HashMap;

use bytes::Bytes;
use quorate_proto::internal as wire;
use quorate_proto::v1;
use quorate_types::config_keys::{config_folders, owner_of_key_dir};
use quorate_types::{Author, Timestamp};
use thiserror::Error;

use super::advice::grant_advice;
use super::keys::Keys;
use super::secret::{self, ParsedSecret};
use super::{ALL_KEYSPACES, Permission, ROLE_ROOT, name_as_argument, validate_user_name};

/// The credentials that a request presents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim<'a> {
    /// No credentials.
    Anonymous,
    /// A user name authenticated by a certificate or a JWT.
    Verified(&'a str),
    /// An access token, or a session's text.
    Secret(&'a str),
}

/// Why a request is denied. It reveals nothing about the stored data.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum AccessError {
    /// The request has no credentials.
    #[error(
        "authentication required: connect with a client certificate, or provide an access token \
         (`--access-token-file`, QUORATE_ACCESS_TOKEN)"
    )]
    Unauthenticated,
    /// The token or session is invalid, expired or revoked.
    #[error(
        "the access token is not valid: it has expired, was revoked, or belongs to another cluster; \
         create one with `quorate token create` or `quorate login USER --print`, \
         or start a session with `quorate login USER`"
    )]
    BadSecret,
    /// The JWT is invalid.
    #[error("invalid JWT: {reason}")]
    BadJwt {
        /// Why the JWT was rejected.
        reason: &'static str,
    },
    /// A login that failed.
    #[error("invalid user name or password")]
    BadPassword,
    /// A certificate or JWT names a user that does not exist.
    #[error("{}", describe_unknown_user(user))]
    UnknownUser {
        /// The name in the certificate or JWT.
        user: String,
    },
    /// No grant allows the request.
    #[error("user `{user}` has no {permission} permission for {resource}; {advice}")]
    PermissionDenied {
        /// The caller's user name.
        user: String,
        /// The keyspace, or `*` for all keyspaces.
        keyspace: String,
        /// A description of the keys and keyspace.
        resource: String,
        /// How to get access, such as the narrowest grant that allows the request.
        advice: Box<str>,
        /// The missing permission.
        permission: Permission,
    },
}

fn describe_unknown_user(user: &str) -> String {
    if user.is_empty() {
        return "the certificate or JWT names no user; a certificate needs a common name (CN) or a SPIFFE ID"
            .to_owned();
    }
    match validate_user_name(user) {
        Ok(()) => format!(
            "user `{user}` from the certificate or JWT does not exist; add it with `quorate user add {}`",
            name_as_argument(user)
        ),
        Err(error) => format!("the certificate or JWT has an {}", error.problem),
    }
}

/// The authorization that a request requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Requirement<'a> {
    /// Any authenticated user, even one without permissions.
    User,
    /// A permission on all the given keys of a keyspace.
    Keys(Cow<'a, str>, Keys, Permission),
    /// A permission on at least one key of a keyspace.
    Any(Cow<'a, str>, Permission),
    /// A permission on all keys of all keyspaces, including future ones.
    Everything(Permission),
}

impl Requirement<'_> {
    /// Converts to an owned value that can outlive the request.
    pub fn into_owned(self) -> Requirement<'static> {
        match self {
            Requirement::User => Requirement::User,
            Requirement::Keys(keyspace, keys, permission) => {
                Requirement::Keys(keyspace.into_owned().into(), keys, permission)
            }
            Requirement::Any(keyspace, permission) => {
                Requirement::Any(keyspace.into_owned().into(), permission)
            }
            Requirement::Everything(permission) => Requirement::Everything(permission),
        }
    }
}

/// One grant, parsed for permission checks.
#[derive(Clone, Debug)]
struct ParsedGrant {
    /// `None` means all keyspaces.
    keyspace: Option<String>,
    keys: Keys,
    permissions: Vec<Permission>,
}

impl ParsedGrant {
    fn from_wire(grant: &v1::Grant) -> ParsedGrant {
        let is_granted = |it: &Permission| grant.permissions.contains(&(it.to_wire() as i32));
        ParsedGrant {
            keyspace: (grant.keyspace != ALL_KEYSPACES).then(|| grant.keyspace.clone()),
            keys: Keys::from_grant(grant),
            permissions: Permission::ALL.into_iter().filter(is_granted).collect(),
        }
    }

    /// The same permissions on the configuration history that belongs to these keys.
    fn for_configuration(&self) -> impl Iterator<Item = ParsedGrant> {
        let dirs = match &self.keys {
            Keys::Prefix(prefix) => Some(config_folders(prefix)),
            Keys::One(_) | Keys::Interval(..) => None,
        };
        dirs.into_iter()
            .flatten()
            .map(|prefix| ParsedGrant { keys: Keys::Prefix(prefix), ..self.clone() })
    }

    fn everything() -> ParsedGrant {
        ParsedGrant { keyspace: None, keys: Keys::ALL, permissions: Permission::ALL.to_vec() }
    }

    fn applies_to(&self, keyspace: &str) -> bool {
        self.keyspace.as_deref().is_none_or(|name| name == keyspace)
    }
}

/// The single key, such as a flag, to whose steps all of `keys` belong. A permission on it applies to them.
fn owner_of_steps(keys: &Keys) -> Option<Keys> {
    match keys {
        Keys::One(start) | Keys::Prefix(start) => owner_of_key_dir(start).map(Keys::One),
        Keys::Interval(..) => None,
    }
}

/// A user and the combined grants of their roles.
#[derive(Clone, Debug)]
pub struct User {
    name: String,
    author: Author,
    generation: u64,
    password: String,
    granted: Vec<ParsedGrant>,
    limits: Option<v1::UserLimits>,
}

/// The stored data needed to verify an access token.
#[derive(Clone, Debug)]
struct Token {
    user: String,
    hash: Bytes,
    expires_at: Timestamp,
}

impl User {
    /// The user's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The number that identifies the user in stored versions.
    pub fn author(&self) -> Author {
        self.author
    }

    /// The user's limits on each node. `None` if unlimited.
    pub fn limits(&self) -> Option<v1::UserLimits> {
        self.limits
    }

    /// Increases with each password change. Sessions of another generation are invalid.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The password hash as a PHC string. Empty if the user has no password.
    pub fn password(&self) -> &str {
        &self.password
    }

    /// Checks that the user's roles satisfy `requirement`.
    ///
    /// # Errors
    ///
    /// [`AccessError::PermissionDenied`].
    pub fn authorize(&self, requirement: &Requirement<'_>) -> Result<(), AccessError> {
        let (keyspace, resource, permission) = match requirement {
            Requirement::User => return Ok(()),
            Requirement::Keys(keyspace, keys, permission) => {
                let granted = self.grants_in(keyspace, *permission);
                let granted = granted.map(|granted| &granted.keys);
                if keys.is_covered_by(granted.clone())
                    || owner_of_steps(keys).is_some_and(|key| key.is_covered_by(granted))
                {
                    return Ok(());
                }
                let resource = format!("{keys} in keyspace `{keyspace}`");
                (&**keyspace, resource, *permission)
            }
            Requirement::Any(keyspace, permission) => {
                if self.grants_in(keyspace, *permission).next().is_some() {
                    return Ok(());
                }
                let resource = format!("any key in keyspace `{keyspace}`");
                (&**keyspace, resource, *permission)
            }
            Requirement::Everything(permission) => {
                if self.has_global_permission(*permission) {
                    return Ok(());
                }
                let resource = "all keys in all keyspaces".to_owned();
                (ALL_KEYSPACES, resource, *permission)
            }
        };
        Err(AccessError::PermissionDenied {
            user: self.name.clone(),
            keyspace: keyspace.to_owned(),
            resource,
            advice: grant_advice(requirement).into(),
            permission,
        })
    }

    fn grants_in<'a>(
        &'a self,
        keyspace: &'a str,
        permission: Permission,
    ) -> impl Iterator<Item = &'a ParsedGrant> + Clone {
        let granted = self.granted.iter();
        granted.filter(move |it| it.applies_to(keyspace) && it.permissions.contains(&permission))
    }

    /// The keys of each grant that gives the user a permission in a keyspace. They may overlap.
    pub fn granted_keys(&self, keyspace: &str, permission: Permission) -> Vec<Keys> {
        self.grants_in(keyspace, permission).map(|granted| granted.keys.clone()).collect()
    }

    /// Whether the user has a permission on all keys of all keyspaces.
    pub fn has_global_permission(&self, permission: Permission) -> bool {
        let mut granted = self.granted.iter();
        granted.any(|it| {
            it.keyspace.is_none() && it.keys == Keys::ALL && it.permissions.contains(&permission)
        })
    }

    /// Whether any grant, with any permission, overlaps the keys of a prefix.
    pub fn has_grant_overlapping(&self, keyspace: &str, prefix: &[u8]) -> bool {
        let mut granted = self.granted.iter();
        granted.any(|it| {
            let overlaps = it.keys.overlaps_prefix(&Bytes::copy_from_slice(prefix));
            it.applies_to(keyspace) && !it.permissions.is_empty() && overlaps
        })
    }
}

/// All users and their credentials.
#[derive(Clone, Debug, Default)]
pub struct AccessView {
    enabled: bool,
    users: HashMap<String, User>,
    /// Access tokens by ID.
    tokens: HashMap<String, Token>,
    session_key: Bytes,
    authors: Vec<String>,
}

impl AccessView {
    /// Indexes a catalog's users and roles.
    pub fn new(access: &wire::CatalogAccess) -> AccessView {
        let role_grants = |role: &v1::AccessRole| {
            let grants = role.grants.iter().map(ParsedGrant::from_wire);
            let grants = grants.flat_map(|grant| {
                grant.for_configuration().chain([grant.clone()]).collect::<Vec<_>>()
            });
            grants.collect()
        };
        let roles = access.roles.iter().map(|role| (&*role.name, role_grants(role)));
        let roles: HashMap<&str, Vec<ParsedGrant>> = roles.collect();
        let granted = |user: &wire::CatalogUser| {
            let role_grants = |role: &String| match &**role {
                ROLE_ROOT => vec![ParsedGrant::everything()],
                role => roles.get(role).cloned().unwrap_or_default(),
            };
            user.roles.iter().flat_map(role_grants).collect()
        };
        let authors: HashMap<&String, Author> =
            access.authors.iter().zip((1..).map(Author)).collect();
        let users = access.users.iter().map(|user| {
            let view = User {
                name: user.name.clone(),
                author: authors.get(&user.name).copied().unwrap_or_default(),
                generation: user.generation,
                password: user.password.clone(),
                granted: granted(user),
                limits: user.limits,
            };
            (user.name.clone(), view)
        });
        let tokens = access.users.iter().flat_map(|user| {
            let stored = |stored: &wire::CatalogToken| {
                let token = stored.token.as_ref()?;
                let view = Token {
                    user: user.name.clone(),
                    hash: stored.hash.clone(),
                    expires_at: Timestamp::from_millis(token.ends_at_ms),
                };
                Some((token.id.clone(), view))
            };
            user.tokens.iter().filter_map(stored)
        });
        AccessView {
            enabled: access.enabled,
            users: users.collect(),
            tokens: tokens.collect(),
            session_key: access.session_key.clone(),
            authors: access.authors.clone(),
        }
    }

    /// Whether access control is on.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// A user by name.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    /// The name of the current or former user with this author number.
    pub fn author_name(&self, author: Author) -> Option<&str> {
        let at = author.0.checked_sub(1)?;
        self.authors.get(at as usize).map(String::as_str)
    }

    /// The key that signs sessions. Empty if none has been set yet.
    pub fn session_key(&self) -> &Bytes {
        &self.session_key
    }

    /// Whether any user may change users and roles.
    pub fn has_administrator(&self) -> bool {
        let mut users = self.users.values();
        users.any(|user| user.has_global_permission(Permission::Admin))
    }

    /// Authenticates a request and returns its user.
    ///
    /// # Errors
    ///
    /// [`AccessError::Unauthenticated`], [`AccessError::UnknownUser`] or [`AccessError::BadSecret`].
    pub fn authenticate(&self, claim: Claim<'_>, now: Timestamp) -> Result<&User, AccessError> {
        match claim {
            Claim::Anonymous => Err(AccessError::Unauthenticated),
            Claim::Verified(name) => {
                self.user(name).ok_or_else(|| AccessError::UnknownUser { user: name.to_owned() })
            }
            Claim::Secret(text) => self.user_for_secret(text, now).ok_or(AccessError::BadSecret),
        }
    }

    fn user_for_secret(&self, text: &str, now: Timestamp) -> Option<&User> {
        match secret::read(text)? {
            ParsedSecret::Token { id } => {
                let token = self.tokens.get(id)?;
                let hash_matches = secret::constant_time_eq(&secret::hash(text), &token.hash);
                (hash_matches && now < token.expires_at).then(|| self.user(&token.user))?
            }
            ParsedSecret::Session { session, mac } => {
                let name = secret::decode_user(session.user)?;
                let session = secret::Session { user: &name, ..session };
                let is_signed = session.is_signed(mac, &self.session_key);
                let user = self.user(session.user).filter(|_| is_signed)?;
                let is_current = user.generation == session.generation && now < session.expires_at;
                is_current.then_some(user)
            }
        }
    }
}
