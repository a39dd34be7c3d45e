//! Texts that prove who a user is: access tokens, which the catalog keeps as hashes, and sessions,
//! which it does not keep at all: they are signed, so that any node accepts them by itself.

use hmac::{Hmac, Mac};
use quorate_types::Timestamp;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

const TOKEN: &str = "qt";
const SESSION: &str = "qs";
const SEPARATOR: char = '_';
/// Of a token's id.
const ID_DIGITS: usize = 12;
/// Bits of a token's id and secret, in 64-bit words.
const SECRET_WORDS: usize = 4;

/// A new access token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewToken {
    /// Names it, and is no secret.
    pub id: String,
    /// What its user shows.
    pub text: String,
}

impl NewToken {
    /// Of random bits.
    pub fn of(mut random: impl FnMut() -> u64) -> NewToken {
        let id = format!("{:0ID_DIGITS$x}", random() >> 16);
        let secret: String = (0..SECRET_WORDS)
            .map(|_| format!("{:016x}", random()))
            .collect();
        let text = format!("{TOKEN}{SEPARATOR}{id}{SEPARATOR}{secret}");
        NewToken { id, text }
    }
}

/// A session as it is signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session<'a> {
    /// Whose.
    pub user: &'a str,
    /// Of the user's password then.
    pub generation: u64,
    /// When it is over.
    pub ends: Timestamp,
}

/// What a text says it is, before anything of it is believed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Shown<'a> {
    Token { id: &'a str },
    Session { session: Session<'a>, mac: &'a str },
}

pub(super) fn read(text: &str) -> Option<Shown<'_>> {
    let (kind, rest) = text.split_once(SEPARATOR)?;
    match kind {
        TOKEN => {
            let (id, _) = rest.split_once(SEPARATOR)?;
            (id.len() <= ID_DIGITS).then_some(Shown::Token { id })
        }
        SESSION => {
            // The user's name stands last: it may have separators in it.
            let mut parts = rest.splitn(4, SEPARATOR);
            let mac = parts.next()?;
            let generation = parts.next()?.parse().ok()?;
            let ends = Timestamp::from_millis(parts.next()?.parse().ok()?);
            let user = parts.next()?;
            let session = Session {
                user,
                generation,
                ends,
            };
            Some(Shown::Session { session, mac })
        }
        _ => None,
    }
}

impl Session<'_> {
    /// Its text, signed with the catalog's key.
    pub fn signed(&self, key: &[u8]) -> String {
        let mac = self.mac(key);
        let content = self.content();
        format!("{SESSION}{SEPARATOR}{mac}{SEPARATOR}{content}")
    }

    /// Whether it was signed with this key.
    pub(super) fn is_signed(&self, mac: &str, key: &[u8]) -> bool {
        // An empty key is none.
        !key.is_empty() && is_same(self.mac(key).as_bytes(), mac.as_bytes())
    }

    fn content(&self) -> String {
        let ends = self.ends.0 / 1000;
        format!(
            "{}{SEPARATOR}{ends}{SEPARATOR}{}",
            self.generation, self.user
        )
    }

    fn mac(&self, key: &[u8]) -> String {
        let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("a key has any length");
        mac.update(self.content().as_bytes());
        hex(&mac.finalize().into_bytes())
    }
}

/// Whether a text is an access token, and not a session's.
pub fn is_token(text: &str) -> bool {
    matches!(read(text), Some(Shown::Token { .. }))
}

/// What a text is, as a log may say it: a token by its id, which is no secret.
pub fn kind(text: &str) -> String {
    match read(text) {
        Some(Shown::Token { id }) => format!("token {}", id.escape_default()),
        Some(Shown::Session { .. }) => "session".to_owned(),
        None => "something that is no token".to_owned(),
    }
}

/// What the catalog keeps of a token.
pub fn hash(text: &str) -> [u8; 32] {
    Sha256::digest(text.as_bytes()).into()
}

/// Takes the same time for all of one length.
pub(super) fn is_same(one: &[u8], other: &[u8]) -> bool {
    one.ct_eq(other).into()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_is_signed_for_one_user_one_password_and_one_end() {
        let session = Session {
            user: "a_b@c",
            generation: 7,
            ends: Timestamp::from_millis(99),
        };
        let text = session.signed(b"key");
        let Some(Shown::Session { session: read, mac }) = read(&text) else {
            panic!("{text}");
        };
        assert_eq!(read, session);
        assert!(read.is_signed(mac, b"key"));
        assert!(!read.is_signed(mac, b"other"));
        let forged = [
            Session {
                user: "a_b",
                ..read.clone()
            },
            Session {
                generation: 8,
                ..read.clone()
            },
            Session {
                ends: Timestamp::from_millis(100),
                ..read.clone()
            },
        ];
        assert!(forged.iter().all(|session| !session.is_signed(mac, b"key")));
        assert!(!read.is_signed(&session.mac(b""), b""));
    }

    #[test]
    fn tokens_name_themselves_and_differ() {
        let mut count = 0;
        let mut random = || {
            count += 1;
            count << 32
        };
        let (one, other) = (NewToken::of(&mut random), NewToken::of(&mut random));
        assert_ne!(one.text, other.text);
        assert_eq!(read(&one.text), Some(Shown::Token { id: &one.id }));
        for none in ["", "qt", "qt_1", "x_1_2", "qs_m_1_2", "qs_m_x_2_u"] {
            assert_eq!(read(none), None, "{none}");
        }
    }
}
