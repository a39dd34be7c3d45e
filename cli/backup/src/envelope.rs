//! The envelope of each backup object: format version, optional encryption, and a checksum that
//! distinguishes corruption from a wrong key.

use bytes::Bytes;
use quorate_types::hex;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom, SystemRandom};

use crate::BackupError;

const MAGIC: &[u8; 8] = b"QUORBAK\n";
const FORMAT: u8 = 2;
const SALT_BYTES: usize = 32;
/// Keys are not stretched, so a short one could be guessed.
const KEY_MIN_BYTES: usize = 32;

/// A backup encryption key.
pub struct Key(String);

impl Key {
    /// Parses a key file: one line of random text, in any encoding that editors commonly use.
    ///
    /// # Errors
    /// The file is not one line of printable ASCII, or has fewer than 32 characters.
    pub fn from_file(bytes: &[u8]) -> Result<Key, BackupError> {
        let text = quorate_documents::text_of(bytes).unwrap_or_default();
        let text = text.trim();
        if text.len() < KEY_MIN_BYTES
            || !text.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ')
        {
            let problem = format!(
                "the key must be one line of at least {KEY_MIN_BYTES} random ASCII characters"
            );
            return Err(BackupError::refused(
                problem,
                "`head -c 32 /dev/urandom | base64 > backup.key` generates one",
            ));
        }
        Ok(Key(text.to_owned()))
    }

    /// Derives a separate key for each object, which makes a fixed nonce safe.
    fn derive_object_key(&self, salt: &[u8]) -> (LessSafeKey, Nonce) {
        let secret = Salt::new(HKDF_SHA256, salt).extract(self.0.as_bytes());
        let key = secret
            .expand(&[MAGIC], &AES_256_GCM)
            .expect("an AES-256 key is within HKDF's output limit");
        (LessSafeKey::new(key.into()), Nonce::assume_unique_for_key([0; 12]))
    }
}

pub(crate) fn random<const COUNT: usize>() -> [u8; COUNT] {
    let mut bytes = [0; COUNT];
    SystemRandom::new().fill(&mut bytes).expect("the system RNG is available");
    bytes
}

/// The checksum that a sealed object ends with.
pub(crate) fn checksum_hex(sealed: &[u8]) -> String {
    hex::encode(&sealed[sealed.len().saturating_sub(SHA256_OUTPUT_LEN)..])
}

/// Wraps `content` in the envelope. An encrypted object can be decrypted only under the same
/// `name`.
pub(crate) fn seal(name: &str, mut content: Vec<u8>, key: Option<&Key>) -> Bytes {
    let mut sealed = [&MAGIC[..], &[FORMAT, key.is_some().into()]].concat();
    if let Some(key) = key {
        let salt = random::<SALT_BYTES>();
        let (key, nonce) = key.derive_object_key(&salt);
        key.seal_in_place_append_tag(nonce, Aad::from(name), &mut content)
            .expect("objects are far below 64 GiB");
        sealed.extend(salt);
    }
    sealed.reserve_exact(content.len() + SHA256_OUTPUT_LEN);
    sealed.extend_from_slice(&content);
    sealed.extend_from_slice(digest(&SHA256, &sealed).as_ref());
    sealed.into()
}

pub(crate) fn open(name: &str, sealed: &Bytes, key: Option<&Key>) -> Result<Bytes, BackupError> {
    let checked = sealed
        .split_last_chunk::<SHA256_OUTPUT_LEN>()
        .filter(|(body, checksum)| digest(&SHA256, body).as_ref() == *checksum);
    let Some([format, encrypted, body @ ..]) =
        checked.and_then(|(body, _)| body.strip_prefix(MAGIC))
    else {
        return Err(BackupError::corrupt(name, "checksum mismatch"));
    };
    let refused = |problem: &str, hint| BackupError::refused(format!("{name} {problem}"), hint);
    if *format != FORMAT {
        return Err(refused(
            &format!("has format {format}, but this version supports format {FORMAT}"),
            "use a newer version of quorate",
        ));
    }
    match (*encrypted != 0, key) {
        (false, None) => Ok(sealed.slice_ref(body)),
        (false, Some(_)) => Err(refused(
            "is not encrypted",
            "omit --key-file, or keep encrypted backups in a separate location",
        )),
        (true, None) => Err(refused("is encrypted", "specify its key with --key-file")),
        (true, Some(key)) => {
            let (salt, content) = body.split_at(SALT_BYTES.min(body.len()));
            let ((key, nonce), mut content) = (key.derive_object_key(salt), content.to_vec());
            let opened =
                key.open_in_place(nonce, Aad::from(name), &mut content).map(|plain| plain.len());
            content.truncate(opened.map_err(|_| {
                refused(
                    "was encrypted with a different key or has been renamed",
                    "specify its key with --key-file",
                )
            })?);
            Ok(content.into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "0123456789abcdefghijklmnopqrstuv";

    #[test]
    fn any_changed_or_missing_byte_is_detected() {
        for key in [None, Key::from_file(TEXT.as_bytes()).ok()] {
            let sealed = seal("a", b"secret".to_vec(), key.as_ref());
            assert_eq!(open("a", &sealed, key.as_ref()).unwrap(), "secret");
            assert_eq!(sealed.windows(6).any(|part| part == b"secret"), key.is_none());
            for at in 0..sealed.len() {
                let mut changed = sealed.to_vec();
                changed[at] ^= 1;
                for wrong in [changed.into(), sealed.slice(..at)] {
                    assert!(matches!(
                        open("a", &wrong, key.as_ref()),
                        Err(BackupError::Corrupt { .. })
                    ));
                }
            }
        }
    }

    #[test]
    fn key_is_independent_of_file_encoding() {
        let sealed = seal("a", Vec::new(), Key::from_file(TEXT.as_bytes()).ok().as_ref());
        let opens =
            |name, file: &[u8]| open(name, &sealed, Some(&Key::from_file(file).unwrap())).is_ok();
        let saved = format!("\u{feff}{TEXT}\r\n");
        assert!(opens("a", saved.as_bytes()));
        assert!(opens("a", &saved.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()));
        assert!(!opens("a", TEXT.to_uppercase().as_bytes()));
        assert!(!opens("b", TEXT.as_bytes()));
        assert!(Key::from_file(b"password").is_err());
    }
}
