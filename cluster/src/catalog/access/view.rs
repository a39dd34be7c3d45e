//! The users and roles of one catalog epoch, indexed for authentication and authorization.

use std::borrow::Cow;
use std::collections::HashMap;

use bytes::Bytes;
use quorate_proto::internal as wire;
use quorate_proto::v1;
use quorate_types::config_keys::config_folders;
use quorate_types::{Author, Timestamp};
use thiserror::Error;

use super::keys::Keys;
use super::secret::{self, Shown};
use super::{EVERY_KEYSPACE, Permission, ROLE_ROOT};

/// The credentials that a request presents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim<'a> {
    /// No credentials.
    Nobody,
    /// A user name authenticated by a certificate or a JWT.
    Proved(&'a str),
    /// An access token, or a session's text.
    Secret(&'a str),
}

/// Why a request is denied. It reveals nothing about the stored data.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Refusal {
    /// The request has no credentials.
    #[error(
        "authentication required: connect with a client certificate, or provide an access token \
         (`--access-token-file`, QUORATE_ACCESS_TOKEN)"
    )]
    Unknown,
    /// The token or session is invalid, expired or revoked.
    #[error(
        "the access token is not valid: it has expired, was revoked, or belongs to another cluster; \
         create one with `quorate token create`, or start a session with `quorate login USER`"
    )]
    BadSecret,
    /// The JWT is invalid.
    #[error("invalid JWT: {why}")]
    BadJwt {
        /// Why the JWT was rejected.
        why: &'static str,
    },
    /// A login that failed.
    #[error("invalid user name or password")]
    BadPassword,
    /// A certificate or JWT names a user that does not exist.
    #[error(
        "user `{user}` from the certificate or JWT does not exist; add it with `quorate user add {user}`"
    )]
    NoUser {
        /// The name in the certificate or JWT.
        user: String,
    },
    /// No grant allows the request.
    #[error(
        "user `{user}` has no {permission} permission for {what}; grant it to a role with `quorate role \
         grant ROLE {} {permission}`",
        if keyspace == EVERY_KEYSPACE { "--all-keyspaces".to_owned() } else { format!("--keyspace {keyspace}") }
    )]
    Missing {
        /// The caller's user name.
        user: String,
        /// The keyspace, or `*` for all keyspaces.
        keyspace: String,
        /// A description of the keys and keyspace.
        what: String,
        /// The missing permission.
        permission: Permission,
    },
}

/// The authorization that a request requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Need<'a> {
    /// Any authenticated user, even one without permissions.
    User,
    /// A permission on all the given keys of a keyspace.
    Keys(Cow<'a, str>, Keys, Permission),
    /// A permission on at least one key of a keyspace.
    Any(Cow<'a, str>, Permission),
    /// A permission on all keys of all keyspaces, including future ones.
    Everything(Permission),
}

impl Need<'_> {
    /// Converts to an owned value that can outlive the request.
    pub fn into_owned(self) -> Need<'static> {
        match self {
            Need::User => Need::User,
            Need::Keys(keyspace, keys, permission) => {
                Need::Keys(keyspace.into_owned().into(), keys, permission)
            }
            Need::Any(keyspace, permission) => Need::Any(keyspace.into_owned().into(), permission),
            Need::Everything(permission) => Need::Everything(permission),
        }
    }
}

/// One grant, parsed for permission checks.
#[derive(Clone, Debug)]
struct Granted {
    /// `None` means all keyspaces.
    keyspace: Option<String>,
    keys: Keys,
    permissions: Vec<Permission>,
}

impl Granted {
    fn of(grant: &v1::Grant) -> Granted {
        let is_granted = |it: &Permission| grant.permissions.contains(&(it.to_wire() as i32));
        Granted {
            keyspace: (grant.keyspace != EVERY_KEYSPACE).then(|| grant.keyspace.clone()),
            keys: Keys::of_grant(grant),
            permissions: Permission::ALL.into_iter().filter(is_granted).collect(),
        }
    }

    /// The same permissions on the configuration history that belongs to these keys.
    fn for_configuration(&self) -> impl Iterator<Item = Granted> {
        let folders = match &self.keys {
            Keys::Prefix(prefix) => Some(config_folders(prefix)),
            Keys::One(_) | Keys::Interval(..) => None,
        };
        folders.into_iter().flatten().map(|prefix| Granted {
            keys: Keys::Prefix(prefix),
            ..self.clone()
        })
    }

    fn everything() -> Granted {
        Granted {
            keyspace: None,
            keys: Keys::ALL,
            permissions: Permission::ALL.to_vec(),
        }
    }

    fn is_for(&self, keyspace: &str) -> bool {
        self.keyspace.as_deref().is_none_or(|of| of == keyspace)
    }
}

/// A user and the combined grants of their roles.
#[derive(Clone, Debug)]
pub struct User {
    name: String,
    author: Author,
    generation: u64,
    password: String,
    granted: Vec<Granted>,
    limits: Option<v1::UserLimits>,
}

/// The stored data needed to verify an access token.
#[derive(Clone, Debug)]
struct Token {
    user: String,
    hash: Bytes,
    ends: Timestamp,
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

    /// Checks that the user's roles satisfy `need`.
    ///
    /// # Errors
    ///
    /// [`Refusal::Missing`].
    pub fn may(&self, need: &Need<'_>) -> Result<(), Refusal> {
        let (keyspace, what, permission) = match need {
            Need::User => return Ok(()),
            Need::Keys(keyspace, keys, permission) => {
                let granted = self.granted_in(keyspace, *permission);
                if keys.are_within(granted.map(|granted| &granted.keys)) {
                    return Ok(());
                }
                let what = format!("{keys} in keyspace `{keyspace}`");
                (&**keyspace, what, *permission)
            }
            Need::Any(keyspace, permission) => {
                if self.granted_in(keyspace, *permission).next().is_some() {
                    return Ok(());
                }
                let what = format!("any key in keyspace `{keyspace}`");
                (&**keyspace, what, *permission)
            }
            Need::Everything(permission) => {
                if self.has_everywhere(*permission) {
                    return Ok(());
                }
                let what = "all keys in all keyspaces".to_owned();
                (EVERY_KEYSPACE, what, *permission)
            }
        };
        Err(Refusal::Missing {
            user: self.name.clone(),
            keyspace: keyspace.to_owned(),
            what,
            permission,
        })
    }

    fn granted_in<'a>(
        &'a self,
        keyspace: &'a str,
        permission: Permission,
    ) -> impl Iterator<Item = &'a Granted> + Clone {
        let granted = self.granted.iter();
        granted.filter(move |it| it.is_for(keyspace) && it.permissions.contains(&permission))
    }

    fn has_everywhere(&self, permission: Permission) -> bool {
        let mut granted = self.granted.iter();
        granted.any(|it| {
            it.keyspace.is_none() && it.keys == Keys::ALL && it.permissions.contains(&permission)
        })
    }

    /// Whether any grant, with any permission, overlaps the keys of a prefix.
    pub fn knows_of(&self, keyspace: &str, prefix: &[u8]) -> bool {
        let mut granted = self.granted.iter();
        granted.any(|it| {
            let meets = it.keys.meets(&Bytes::copy_from_slice(prefix));
            it.is_for(keyspace) && !it.permissions.is_empty() && meets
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
        let of_role = |role: &v1::AccessRole| {
            let grants = role.grants.iter().map(Granted::of);
            let grants = grants.flat_map(|grant| {
                grant
                    .for_configuration()
                    .chain([grant.clone()])
                    .collect::<Vec<_>>()
            });
            grants.collect()
        };
        let roles = access.roles.iter().map(|role| (&*role.name, of_role(role)));
        let roles: HashMap<&str, Vec<Granted>> = roles.collect();
        let granted = |user: &wire::CatalogUser| {
            let of_role = |role: &String| match &**role {
                ROLE_ROOT => vec![Granted::everything()],
                role => roles.get(role).cloned().unwrap_or_default(),
            };
            user.roles.iter().flat_map(of_role).collect()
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
            let kept = |kept: &wire::CatalogToken| {
                let token = kept.token.as_ref()?;
                let view = Token {
                    user: user.name.clone(),
                    hash: kept.hash.clone(),
                    ends: Timestamp::from_millis(token.ends_at_ms),
                };
                Some((token.id.clone(), view))
            };
            user.tokens.iter().filter_map(kept)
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
    pub fn name_of(&self, author: Author) -> Option<&str> {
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
        users.any(|user| user.has_everywhere(Permission::Admin))
    }

    /// Authenticates a request and returns its user.
    ///
    /// # Errors
    ///
    /// [`Refusal::Unknown`], [`Refusal::NoUser`] or [`Refusal::BadSecret`].
    pub fn identify(&self, claim: Claim<'_>, now: Timestamp) -> Result<&User, Refusal> {
        match claim {
            Claim::Nobody => Err(Refusal::Unknown),
            Claim::Proved(name) => self.user(name).ok_or_else(|| Refusal::NoUser {
                user: name.to_owned(),
            }),
            Claim::Secret(text) => self.holder(text, now).ok_or(Refusal::BadSecret),
        }
    }

    fn holder(&self, text: &str, now: Timestamp) -> Option<&User> {
        match secret::read(text)? {
            Shown::Token { id } => {
                let token = self.tokens.get(id)?;
                let is_it = secret::is_same(&secret::hash(text), &token.hash);
                (is_it && now < token.ends).then(|| self.user(&token.user))?
            }
            Shown::Session { session, mac } => {
                let is_signed = session.is_signed(mac, &self.session_key);
                let user = self.user(session.user).filter(|_| is_signed)?;
                let is_of_now = user.generation == session.generation && now < session.ends;
                is_of_now.then_some(user)
            }
        }
    }
}
