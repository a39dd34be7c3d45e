//! The public keys of a JWT issuer, read from a JSON Web Key Set (RFC 7517). A key verifies only the
//! algorithms of its own key type, whatever the token's header claims.

use quorate_documents::{TextError, text_of};
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde_json::Value;
use thiserror::Error;

use super::decode_base64;

/// Maximum number of keys in a set. A token without a key ID is tried against all of them.
const KEYS_MAX: usize = 32;
/// Minimum size of an RSA modulus: 2,048 bits.
const RSA_MIN_BYTES: usize = 256;
/// The first byte of an uncompressed elliptic curve point.
const UNCOMPRESSED: u8 = 4;

/// An error reading a key set file.
#[derive(Debug, Error)]
pub enum JwtKeysError {
    /// The file is not text.
    #[error(transparent)]
    Text(#[from] TextError),
    /// The file is not valid JSON.
    #[error("expected a JSON Web Key Set, as published at the issuer's `jwks_uri`")]
    Json(#[from] serde_json::Error),
    /// The file has no usable keys, or too many.
    #[error(
        "`keys` has {0} public keys for signatures; expected 1 to {KEYS_MAX} of type RSA (at least 2,048 \
         bits), P-256, P-384 or Ed25519"
    )]
    Count(usize),
}

#[derive(Debug)]
enum PublicKey {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    /// An elliptic curve key, with the name of the only algorithm it supports.
    Curve(&'static str, UnparsedPublicKey<Vec<u8>>),
}

#[derive(Debug)]
struct Key {
    id: Option<String>,
    /// The algorithm that the key is restricted to. `None` allows all algorithms of its key type.
    algorithm: Option<String>,
    public: PublicKey,
}

impl Key {
    /// Parses a key. Returns `None` if it is malformed, unsupported, or not meant for signatures.
    fn parse(key: &Value) -> Option<Key> {
        let text = |name: &str| key[name].as_str();
        let bytes = |name: &str| decode_base64(text(name)?.trim_end_matches('='));
        let point = || Some([vec![UNCOMPRESSED], bytes("x")?, bytes("y")?].concat());
        let curve = |name, algorithm: &'static dyn VerificationAlgorithm, point| {
            PublicKey::Curve(name, UnparsedPublicKey::new(algorithm, point))
        };
        let public = match (text("kty")?, text("crv")) {
            ("RSA", _) => {
                // Some issuers prepend a zero byte, as for a signed integer.
                let n: Vec<u8> = bytes("n")?.into_iter().skip_while(|byte| *byte == 0).collect();
                let e = bytes("e").filter(|_| n.len() >= RSA_MIN_BYTES)?;
                PublicKey::Rsa(RsaPublicKeyComponents { n, e })
            }
            ("EC", Some("P-256")) => curve("ES256", &signature::ECDSA_P256_SHA256_FIXED, point()?),
            ("EC", Some("P-384")) => curve("ES384", &signature::ECDSA_P384_SHA384_FIXED, point()?),
            ("OKP", Some("Ed25519")) => curve("EdDSA", &signature::ED25519, bytes("x")?),
            _ => return None,
        };
        matches!(text("use"), None | Some("sig" | "jwt-svid")).then(|| Key {
            id: text("kid").map(str::to_owned),
            algorithm: text("alg").map(str::to_owned),
            public,
        })
    }

    fn verify(&self, algorithm: &str, message: &[u8], signature_bytes: &[u8]) -> bool {
        if self.algorithm.as_ref().is_some_and(|allowed| allowed != algorithm) {
            return false;
        }
        match &self.public {
            PublicKey::Curve(name, key) => {
                *name == algorithm && key.verify(message, signature_bytes).is_ok()
            }
            PublicKey::Rsa(key) => {
                let parameters = match algorithm {
                    "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
                    "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
                    "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return false,
                };
                key.verify(parameters, message, signature_bytes).is_ok()
            }
        }
    }
}

/// The keys of one issuer.
#[derive(Debug)]
pub struct JwtKeys(Vec<Key>);

impl JwtKeys {
    /// Parses a key set file. Keys of other types or uses are ignored, as the format requires.
    ///
    /// # Errors
    ///
    /// See [`JwtKeysError`].
    pub fn parse(file: &[u8]) -> Result<JwtKeys, JwtKeysError> {
        let set: Value = serde_json::from_str(&text_of(file)?)?;
        let keys: Vec<Key> =
            set["keys"].as_array().into_iter().flatten().filter_map(Key::parse).collect();
        match keys.len() {
            1..=KEYS_MAX => Ok(JwtKeys(keys)),
            count => Err(JwtKeysError::Count(count)),
        }
    }

    /// Whether one of the keys verifies the signature, given the key ID and algorithm in the token's header.
    pub(super) fn verify(&self, header: &Value, message: &[u8], signature_bytes: &[u8]) -> bool {
        let (id, algorithm) = (header["kid"].as_str(), header["alg"].as_str().unwrap_or_default());
        let matches_id =
            |key: &&Key| key.id.as_deref().zip(id).is_none_or(|(key_id, id)| key_id == id);
        self.0.iter().filter(matches_id).any(|key| key.verify(algorithm, message, signature_bytes))
    }
}
