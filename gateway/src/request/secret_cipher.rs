//! The stored form of a secret, and the keys that encrypt it. No I/O.
//!
//! A stored secret is `MAGIC`, a key ID, a random salt, and the value encrypted with AES-256-GCM. As in
//! backups, HKDF derives a separate key from each salt, which makes a fixed nonce safe. The entry's key is
//! authenticated, so a value cannot be moved to another one. Its keyspace is not: a restore may rename it.

use bytes::Bytes;
use quorate_documents::text_of;
use quorate_types::hex;
use quorate_types::sealed::{KEY_ID_BYTES, MAGIC};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;
use thiserror::Error;

const SALT_BYTES: usize = 32;
/// By how much a stored secret is longer than its value.
pub(crate) const OVERHEAD_BYTES: usize =
    MAGIC.len() + KEY_ID_BYTES + SALT_BYTES + ring::aead::MAX_TAG_LEN;
/// Keys are not stretched, so a short one could be guessed.
const KEY_MIN_CHARACTERS: usize = 32;

/// Whether a stored value is an encrypted secret.
pub(crate) fn is_sealed(value: &[u8]) -> bool {
    value.starts_with(MAGIC)
}

/// Why a key file is invalid. The message never contains a key.
#[derive(Debug, Error)]
#[error("{0}; `head -c 32 /dev/urandom | base64` generates a key")]
pub struct SecretKeysError(String);

/// Why a secret cannot be decrypted.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum OpenError {
    /// The key with this ID is not loaded.
    KeyMissing(String),
    Corrupt,
}

/// A node's encryption keys. All of them decrypt.
#[derive(Default)]
pub struct SecretKeys(Vec<Key>);

struct Key {
    id: Vec<u8>,
    text: String,
}

impl Key {
    fn derive(&self, salt: &[u8]) -> (LessSafeKey, Nonce) {
        let secret = Salt::new(HKDF_SHA256, salt).extract(self.text.as_bytes());
        let key = secret
            .expand(&[MAGIC], &AES_256_GCM)
            .expect("an AES-256 key is within HKDF's output limit");
        (LessSafeKey::new(key.into()), Nonce::assume_unique_for_key([0; 12]))
    }
}

impl SecretKeys {
    /// Parses a key file: one key per line. Blank lines and lines that start with `#` are ignored.
    ///
    /// # Errors
    ///
    /// The file is not text, has no key, or has a line that is not a key.
    pub fn parse(file: &[u8]) -> Result<SecretKeys, SecretKeysError> {
        let text = text_of(file)
            .map_err(|_| SecretKeysError("the file is not UTF-8 or UTF-16 text".to_owned()))?;
        let text = text.replace("\r\n", "\n");
        let mut keys = Vec::new();
        for (line, number) in text.split(['\n', '\r']).map(str::trim).zip(1..) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            if line.len() < KEY_MIN_CHARACTERS || !line.bytes().all(|byte| byte.is_ascii_graphic())
            {
                return Err(SecretKeysError(format!(
                    "line {number}: a key must be at least {KEY_MIN_CHARACTERS} random ASCII characters, without spaces"
                )));
            }
            let id = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, line.as_bytes()), b"key ID");
            keys.push(Key { id: id.as_ref()[..KEY_ID_BYTES].to_vec(), text: line.to_owned() });
        }
        if keys.is_empty() {
            return Err(SecretKeysError("the file has no key".to_owned()));
        }
        Ok(SecretKeys(keys))
    }

    /// The IDs of the keys, in file order. They are safe to log.
    pub fn ids(&self) -> Vec<String> {
        self.0.iter().map(|key| hex::encode(&key.id)).collect()
    }

    /// Encrypts the value of the entry `name` with the key `id`, if it is loaded. `salt` must be random.
    pub(crate) fn seal(
        &self,
        id: &str,
        name: &[u8],
        value: &[u8],
        salt: [u8; SALT_BYTES],
    ) -> Option<Bytes> {
        let key = self.0.iter().find(|key| hex::encode(&key.id) == id)?;
        let ((cipher, nonce), mut body) = (key.derive(&salt), value.to_vec());
        cipher
            .seal_in_place_append_tag(nonce, Aad::from(name), &mut body)
            .expect("values are far below 64 GiB");
        Some([&MAGIC[..], &key.id, &salt, &body].concat().into())
    }

    /// Decrypts the value of the entry `name`.
    pub(crate) fn open(&self, name: &[u8], sealed: &[u8]) -> Result<Bytes, OpenError> {
        let rest = sealed.strip_prefix(MAGIC).ok_or(OpenError::Corrupt)?;
        let (id, rest) = rest.split_at_checked(KEY_ID_BYTES).ok_or(OpenError::Corrupt)?;
        let (salt, body) = rest.split_at_checked(SALT_BYTES).ok_or(OpenError::Corrupt)?;
        let key = self.0.iter().find(|key| key.id == id);
        let key = key.ok_or_else(|| OpenError::KeyMissing(hex::encode(id)))?;
        let ((cipher, nonce), mut body) = (key.derive(salt), body.to_vec());
        let plain = cipher.open_in_place(nonce, Aad::from(name), &mut body);
        let length = plain.map_err(|_| OpenError::Corrupt)?.len();
        body.truncate(length);
        Ok(body.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "0123456789abcdefghijklmnopqrstuv";

    fn sealed() -> Bytes {
        SecretKeys::parse(KEY.as_bytes())
            .unwrap()
            .seal("93710759fdb27403", b"a", b"secret", [7; SALT_BYTES])
            .unwrap()
    }

    #[test]
    fn the_format_is_stable() {
        // Computed with Python's `cryptography` package.
        assert_eq!(hex::encode(&sealed()[16..24]), "93710759fdb27403");
        assert_eq!(hex::encode(&sealed()[56..]), "027fcc5534698e9bbdb8a81bc70c3f3e0f34b5c14572");
    }

    #[test]
    fn changed_truncated_and_moved_values_are_rejected() {
        let (keys, sealed) = (SecretKeys::parse(KEY.as_bytes()).unwrap(), sealed());
        assert_eq!(keys.open(b"b", &sealed), Err(OpenError::Corrupt));
        for index in 0..sealed.len() {
            let mut changed = sealed.to_vec();
            changed[index] ^= 1;
            keys.open(b"a", &changed).unwrap_err();
            keys.open(b"a", &sealed[..index]).unwrap_err();
        }
    }

    #[test]
    fn key_files_are_read_as_editors_save_them() {
        let text = format!("\u{feff}# new\r\n{}\r\n\r\n {KEY} \r", KEY.to_uppercase());
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [text.as_bytes(), &utf16] {
            assert_eq!(SecretKeys::parse(file).unwrap().open(b"a", &sealed()).unwrap(), "secret");
        }
        for file in ["", "# none", "password", &format!("{KEY} # old")] {
            assert!(SecretKeys::parse(file.as_bytes()).is_err(), "{file}");
        }
    }
}
