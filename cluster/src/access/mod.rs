//! Who may do what: users, the roles that they have, and the grants of those.
//!
//! [`view`] judges by one epoch of the catalog, [`change`] makes the next one, [`secret`] has the
//! texts that users show in place of a certificate. Nothing is allowed that no grant allows.
//!
//! Plain code over values. Not here: what each call needs, and where that is checked (the gateway),
//! and hashing passwords, which takes its time.

pub mod change;
pub mod keys;
pub mod secret;
#[cfg(test)]
mod tests;
pub mod view;

use std::fmt;

use quorate_proto::v1;
use quorate_types::FieldError;

/// The role that is always there: it may do everything.
pub const ROLE_ROOT: &str = "root";
/// Of a grant: all keyspaces.
pub const EVERY_KEYSPACE: &str = "*";
/// Longest name of a user (X.520) or a role.
const NAME_MAX_BYTES: usize = 64;

/// What a grant allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Seeing keys, their values and their history.
    Read,
    /// Changing and deleting keys.
    Write,
    /// Keyspaces and their options; on everything: nodes, ranges, users and roles.
    Admin,
}

impl Permission {
    /// All of them.
    pub const ALL: [Permission; 3] = [Permission::Read, Permission::Write, Permission::Admin];

    /// As it travels.
    pub fn to_wire(self) -> v1::Permission {
        match self {
            Permission::Read => v1::Permission::Read,
            Permission::Write => v1::Permission::Write,
            Permission::Admin => v1::Permission::Admin,
        }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Permission::Read => "read",
            Permission::Write => "write",
            Permission::Admin => "admin",
        })
    }
}

/// Whether a text can name a user or a role. It stands in certificates, files' names and headers.
///
/// # Errors
///
/// What is wrong, and what is wanted.
pub fn validate_name(field: &'static str, text: &str) -> Result<(), FieldError> {
    let is_name = (1..=NAME_MAX_BYTES).contains(&text.len())
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-._@:".contains(&byte));
    if is_name {
        return Ok(());
    }
    let problem = format!(
        "`{text}` is no {field}; wanted: up to {NAME_MAX_BYTES} letters, digits, `-`, `.`, `_`, `:` and `@`, \
         beginning with a letter or digit"
    );
    Err(FieldError::new(field, problem))
}
