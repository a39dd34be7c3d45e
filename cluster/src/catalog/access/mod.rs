//! Role-based access control (RBAC): users, their roles, and the roles' grants.
//!
//! [`view`] checks requests against one catalog epoch, [`change`] produces the next epoch, and
//! [`secret`] has the tokens and sessions that users present instead of a certificate. Anything not
//! granted is denied.
//!
//! No I/O. The gateway defines and checks the permissions that each call needs. Password hashing,
//! which is slow, is not done here either.

pub mod advice;
pub mod change;
pub mod keys;
pub mod secret;
#[cfg(test)]
mod tests;
pub mod view;

use std::fmt;

use quorate_proto::v1;
use quorate_types::FieldError;

/// The built-in role that has all permissions.
pub const ROLE_ROOT: &str = "root";
/// The keyspace name with which a grant covers all keyspaces.
pub const ALL_KEYSPACES: &str = "*";
/// Maximum length of a plain name, as of a common name in X.520.
const NAME_MAX_BYTES: usize = 64;
/// Maximum length of a user name. Enough for any OpenID Connect subject or Kubernetes service account.
pub const USER_NAME_MAX_BYTES: usize = 512;

/// A kind of access that a grant allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Read keys, their values and their history.
    Read,
    /// Write and delete keys.
    Write,
    /// Manage keyspaces and their options. If granted on everything, also nodes, ranges, users and
    /// roles.
    Admin,
}

impl Permission {
    /// All permissions.
    pub const ALL: [Permission; 3] = [Permission::Read, Permission::Write, Permission::Admin];

    /// Converts to the wire enum.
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

/// Whether a name is safe as it is in file names, headers and shell commands.
fn is_plain_name(text: &str) -> bool {
    (1..=NAME_MAX_BYTES).contains(&text.len())
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._@:".contains(&byte))
}

/// Formats a name as the last arguments of a suggested shell command.
fn name_as_argument(name: &str) -> String {
    if is_plain_name(name) {
        return name.to_owned();
    }
    format!("-- {}", shell_quoted(name))
}

fn shell_quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Whether a character is a control character, or invisibly changes how a name is displayed.
fn is_invisible(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
        )
}

/// Validates a user name. External CAs and JWT issuers choose these, so almost any text is allowed.
///
/// # Errors
///
/// The name is invalid; the error states what is allowed.
pub fn validate_user_name(text: &str) -> Result<(), FieldError> {
    let problem = if text.is_empty() || text.len() > USER_NAME_MAX_BYTES {
        format!("expected 1 to {USER_NAME_MAX_BYTES} bytes")
    } else if text.trim() != text {
        format!("{text:?} begins or ends with white space")
    } else if text.contains(is_invisible) {
        format!("{text:?} has a control character or an invisible one")
    } else {
        return Ok(());
    };
    Err(FieldError::new("user", format!("invalid user name: {problem}")))
}

/// Validates a plain name: that of a role, or of a user in the name of a certificate file.
///
/// # Errors
///
/// The name is invalid; the error states what is allowed.
pub fn validate_name(field: &'static str, text: &str) -> Result<(), FieldError> {
    if is_plain_name(text) {
        return Ok(());
    }
    let problem = format!(
        "invalid {field} `{text}`: expected up to {NAME_MAX_BYTES} letters, digits, `-`, `.`, `_`, `:` \
         and `@`, beginning with a letter or digit"
    );
    Err(FieldError::new(field, problem))
}
