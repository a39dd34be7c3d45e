//! The envelope of opaque tokens that clients send back: a version, a kind, the cluster and a checksum around
//! the body. It detects misuse and corruption. It does not prevent forgery and need not, because a token
//! grants no permissions. Parts of a body that the client must not read are encrypted.
//!
//! Layout: version (`u8`), kind (`u8`), cluster (`u64` BE), body, CRC-32 (`u32` BE) of all preceding bytes.

use bytes::{BufMut, Bytes, BytesMut};
use ring::{aead, hmac};

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 2 + size_of::<u64>();
const CRC_BYTES: usize = size_of::<u32>();
/// Enough for most tokens.
const TYPICAL_BYTES: usize = 512;
const SALT_BYTES: usize = 16;
/// A plaintext is padded to a multiple of this size, to hide its exact length.
const PADDING_BLOCK_BYTES: usize = 128;
/// Starts the padding, as in ISO/IEC 7816-4. Zeros follow.
const PADDING_START: u8 = 0x80;

/// The purpose of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// A session's reads and writes.
    Session = 1,
    /// The position at which a scan resumes.
    Scan = 2,
    /// The position at which a prefix deletion resumes.
    DeletePrefix = 3,
    /// The position at which an index query resumes.
    Query = 4,
    /// The remaining work of an aggregate.
    Aggregate = 5,
    /// Like `Query`, with an encrypted position.
    EncryptedQuery = 6,
    /// The revision at which a history resumes.
    History = 7,
}

/// The short identity of a cluster that is put into tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterTag(u64);

impl ClusterTag {
    /// Hashes the cluster ID from the catalog.
    pub fn from_id(cluster: &[u8]) -> ClusterTag {
        ClusterTag(quorate_types::stable_hash(cluster))
    }
}

/// Wraps the bytes that `body` writes in an envelope.
pub fn seal(kind: Kind, cluster: ClusterTag, body: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut sealed = BytesMut::with_capacity(TYPICAL_BYTES);
    sealed.put_u8(VERSION);
    sealed.put_u8(kind as u8);
    sealed.put_u64(cluster.0);
    body(&mut sealed);
    let crc = crc32fast::hash(&sealed);
    sealed.put_u32(crc);
    sealed.freeze()
}

/// Returns the body of a token, or the reason why the token is invalid.
pub fn open(kind: Kind, cluster: ClusterTag, sealed: &Bytes) -> Result<Bytes, &'static str> {
    if sealed.len() < HEADER_BYTES + CRC_BYTES {
        return Err("token is too short");
    }
    let (content, crc) = sealed.split_at(sealed.len() - CRC_BYTES);
    // Check the version first: a later version may use another trailer, and must not be reported as corrupt.
    if content[0] != VERSION {
        return Err("unsupported token version, or not a Quorate token");
    }
    if crc != crc32fast::hash(content).to_be_bytes() {
        return Err("token is corrupt, or not a Quorate token");
    }
    if content[1] != kind as u8 {
        return Err("token belongs to another kind of request");
    }
    if content[2..HEADER_BYTES] != cluster.0.to_be_bytes() {
        return Err("token belongs to another cluster");
    }
    Ok(sealed.slice(HEADER_BYTES..content.len()))
}

/// Whether a token claims to be of this kind. [`open`] checks the claim.
pub fn has_kind(sealed: &[u8], kind: Kind) -> bool {
    sealed.get(1) == Some(&(kind as u8))
}

/// Derives a key that is used for one token only, so the nonce can be constant.
fn cipher(secret: &[u8], salt: &[u8]) -> (aead::LessSafeKey, aead::Nonce) {
    // The zero byte separates these inputs from the sessions that the same secret signs.
    let input = [b"\0page token", salt].concat();
    let key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), &input);
    let key = aead::UnboundKey::new(&aead::CHACHA20_POLY1305, key.as_ref());
    let key = aead::LessSafeKey::new(key.expect("a SHA-256 hash has the size of a key"));
    (key, aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN]))
}

/// Encrypts and authenticates bytes with ChaCha20-Poly1305. `salt` must be random.
pub fn encrypt(secret: &[u8], salt: [u8; SALT_BYTES], plaintext: &[u8]) -> Bytes {
    let mut text = [plaintext, &[PADDING_START]].concat();
    text.resize(text.len().next_multiple_of(PADDING_BLOCK_BYTES), 0);
    let (key, nonce) = cipher(secret, &salt);
    let sealed = key.seal_in_place_append_tag(nonce, aead::Aad::empty(), &mut text);
    sealed.expect("a token is shorter than the cipher's limit");
    [&salt[..], &text].concat().into()
}

/// Reverses [`encrypt`]. `None` if the bytes were altered, or encrypted with another secret.
pub fn decrypt(secret: &[u8], encrypted: &[u8]) -> Option<Bytes> {
    let (salt, text) = encrypted.split_at_checked(SALT_BYTES)?;
    let (key, nonce) = cipher(secret, salt);
    let mut text = text.to_vec();
    let padded = key.open_in_place(nonce, aead::Aad::empty(), &mut text).ok()?;
    let length = padded.iter().rposition(|byte| *byte == PADDING_START)?;
    Some(Bytes::copy_from_slice(&padded[..length]))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn only_the_same_secret_decrypts() {
        let short = encrypt(b"secret", [1; SALT_BYTES], b"");
        assert_eq!(decrypt(b"secret", &short).unwrap(), "");
        let plaintext = b"private\x80\0";
        let encrypted = encrypt(b"secret", [2; SALT_BYTES], plaintext);
        assert_eq!(encrypted.len(), short.len());
        assert!(!encrypted.windows(7).any(|bytes| bytes == b"private"));
        assert_eq!(decrypt(b"secret", &encrypted).unwrap(), plaintext[..]);
        assert_eq!(decrypt(b"other", &encrypted), None);
        for length in 0..encrypted.len() {
            assert_eq!(decrypt(b"secret", &encrypted[..length]), None);
        }
    }

    #[test]
    fn rejects_wrong_kind_wrong_cluster_and_corruption() {
        let cluster = ClusterTag::from_id(b"one");
        let sealed = seal(Kind::Scan, cluster, |body| body.put_slice(b"hello"));
        assert_eq!(open(Kind::Scan, cluster, &sealed).unwrap(), "hello");
        assert_eq!(
            open(Kind::Session, cluster, &sealed),
            Err("token belongs to another kind of request")
        );
        assert_eq!(
            open(Kind::Scan, ClusterTag::from_id(b"two"), &sealed),
            Err("token belongs to another cluster")
        );
        let mut future = sealed.to_vec();
        future[0] = VERSION + 1;
        assert_eq!(
            open(Kind::Scan, cluster, &future.into()),
            Err("unsupported token version, or not a Quorate token")
        );
        for bit in 0..sealed.len() * 8 {
            let mut damaged = sealed.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(open(Kind::Scan, cluster, &damaged.into()).is_err());
        }
        for length in 0..sealed.len() {
            assert!(open(Kind::Scan, cluster, &sealed.slice(..length)).is_err());
        }
    }
}
