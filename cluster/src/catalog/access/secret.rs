//! Bearer credentials. The catalog stores access tokens as hashes. It does not store sessions: they
//! are signed, so that any node can verify them locally.

use std::borrow::Cow;

use hmac::{Hmac, Mac};
use quorate_types::Timestamp;
use quorate_types::hex;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use super::is_plain_name;

const TOKEN: &str = "qt";
const SESSION: &str = "qs";
const SEPARATOR: char = '_';
/// Precedes a user name in hexadecimal. A session must fit in a header, and a name may be any text.
const ENCODED_USER: char = '%';
/// Number of hexadecimal digits in a token's ID.
const ID_DIGITS: usize = 12;
/// Size of a token's secret, in 64-bit words.
const SECRET_WORDS: usize = 4;

/// A new access token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewToken {
    /// The token's ID, which is not secret.
    pub id: String,
    /// The full token that the user presents.
    pub text: String,
}

impl NewToken {
    /// Generates a token from a source of random bits.
    pub fn generate(mut random: impl FnMut() -> u64) -> NewToken {
        let id = format!("{:0ID_DIGITS$x}", random() >> 16);
        let secret: String = (0..SECRET_WORDS).map(|_| format!("{:016x}", random())).collect();
        let text = format!("{TOKEN}{SEPARATOR}{id}{SEPARATOR}{secret}");
        NewToken { id, text }
    }
}

/// The signed fields of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session<'a> {
    /// The user's name.
    pub user: &'a str,
    /// The user's password generation at login.
    pub generation: u64,
    /// When the session expires.
    pub expires_at: Timestamp,
}

/// A parsed credential that has not been verified yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ParsedSecret<'a> {
    Token { id: &'a str },
    Session { session: Session<'a>, mac: &'a str },
}

pub(super) fn read(text: &str) -> Option<ParsedSecret<'_>> {
    let (kind, rest) = text.split_once(SEPARATOR)?;
    match kind {
        TOKEN => {
            let (id, _) = rest.split_once(SEPARATOR)?;
            (id.len() <= ID_DIGITS).then_some(ParsedSecret::Token { id })
        }
        SESSION => {
            // The user name comes last because it may contain separators.
            let mut parts = rest.splitn(4, SEPARATOR);
            let mac = parts.next()?;
            let generation = parts.next()?.parse().ok()?;
            let expires_at = Timestamp::from_millis(parts.next()?.parse().ok()?);
            let user = parts.next()?;
            let session = Session { user, generation, expires_at };
            Some(ParsedSecret::Session { session, mac })
        }
        _ => None,
    }
}

fn encode_user(name: &str) -> Cow<'_, str> {
    if is_plain_name(name) {
        return name.into();
    }
    format!("{ENCODED_USER}{}", hex::encode(name.as_bytes())).into()
}

/// Decodes the user name of a session that [`read`] has parsed. `None` if it is malformed.
pub(super) fn decode_user(text: &str) -> Option<Cow<'_, str>> {
    let Some(digits) = text.strip_prefix(ENCODED_USER) else {
        return Some(text.into());
    };
    let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    let bytes: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte).collect();
    String::from_utf8(bytes?).ok().map(Cow::Owned)
}

impl Session<'_> {
    /// The session's text, signed with the catalog's key.
    pub fn sign(&self, key: &[u8]) -> String {
        let mac = self.mac(key);
        let content = self.content();
        format!("{SESSION}{SEPARATOR}{mac}{SEPARATOR}{content}")
    }

    /// Whether it was signed with this key.
    pub(super) fn is_signed(&self, mac: &str, key: &[u8]) -> bool {
        // An empty key means that no key is set.
        !key.is_empty() && constant_time_eq(self.mac(key).as_bytes(), mac.as_bytes())
    }

    fn content(&self) -> String {
        let expires_at = self.expires_at.0 / 1000;
        format!("{}{SEPARATOR}{expires_at}{SEPARATOR}{}", self.generation, encode_user(self.user))
    }

    fn mac(&self, key: &[u8]) -> String {
        let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts keys of any length");
        mac.update(self.content().as_bytes());
        hex::encode(&mac.finalize().into_bytes())
    }
}

/// Whether a credential has the form of an access token rather than a session.
pub fn is_token(text: &str) -> bool {
    matches!(read(text), Some(ParsedSecret::Token { .. }))
}

/// Describes a credential for logs, without its secret. A token is identified by its ID.
pub fn kind(text: &str) -> String {
    match read(text) {
        Some(ParsedSecret::Token { id }) => format!("token {}", id.escape_default()),
        Some(ParsedSecret::Session { .. }) => "session".to_owned(),
        None => "malformed token".to_owned(),
    }
}

/// The SHA-256 hash of a token, as stored in the catalog.
pub fn hash(text: &str) -> [u8; 32] {
    Sha256::digest(text.as_bytes()).into()
}

/// Compares in constant time for inputs of equal length.
pub(super) fn constant_time_eq(one: &[u8], other: &[u8]) -> bool {
    one.ct_eq(other).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_signature_covers_user_generation_and_expiry() {
        let session =
            Session { user: "a_b@c", generation: 7, expires_at: Timestamp::from_millis(99) };
        let text = session.sign(b"key");
        let Some(ParsedSecret::Session { session: read, mac }) = read(&text) else {
            panic!("{text}");
        };
        assert_eq!(read, session);
        assert!(read.is_signed(mac, b"key"));
        assert!(!read.is_signed(mac, b"other"));
        let forged = [
            Session { user: "a_b", ..read.clone() },
            Session { generation: 8, ..read.clone() },
            Session { expires_at: Timestamp::from_millis(100), ..read.clone() },
        ];
        assert!(forged.iter().all(|session| !session.is_signed(mac, b"key")));
        assert!(!read.is_signed(&session.mac(b""), b""));
    }

    #[test]
    fn tokens_are_unique_and_contain_their_id() {
        let mut count = 0;
        let mut random = || {
            count += 1;
            count << 32
        };
        let (one, other) = (NewToken::generate(&mut random), NewToken::generate(&mut random));
        assert_ne!(one.text, other.text);
        assert_eq!(read(&one.text), Some(ParsedSecret::Token { id: &one.id }));
        for malformed in ["", "qt", "qt_1", "x_1_2", "qs_m_1_2", "qs_m_x_2_u"] {
            assert_eq!(read(malformed), None, "{malformed}");
        }
    }
}
