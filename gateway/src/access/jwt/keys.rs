//! The public keys of whoever signs JWTs, from a JSON Web Key Set (RFC 7517). A key serves the algorithms
//! of its own kind alone, whatever a token says of itself.

use quorate_documents::{TextError, text_of};
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde_json::Value;
use thiserror::Error;

use super::decoded;

/// Keys of one set: a token that names none is tried with all.
const KEYS_MAX: usize = 32;
/// Shortest modulus: 2,048 bits.
const RSA_MIN_BYTES: usize = 256;
/// Begins a point of a curve that has both coordinates.
const UNCOMPRESSED: u8 = 4;

/// Why a file gives no keys.
#[derive(Debug, Error)]
pub enum JwtKeysError {
    /// It is no text.
    #[error(transparent)]
    Text(#[from] TextError),
    /// It is no JSON.
    #[error("wanted: a JSON Web Key Set, as an issuer has it at its `jwks_uri`")]
    Json(#[from] serde_json::Error),
    /// Nothing in it can be used, or too much.
    #[error(
        "`keys` has {0} public keys for signatures; wanted: 1 to {KEYS_MAX}, of RSA with 2,048 bits \
         or more, P-256, P-384 or Ed25519"
    )]
    Count(usize),
}

#[derive(Debug)]
enum Public {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    /// With the name of its one algorithm.
    Curve(&'static str, UnparsedPublicKey<Vec<u8>>),
}

#[derive(Debug)]
struct Key {
    id: Option<String>,
    /// The one that it is for; none: all of its kind.
    algorithm: Option<String>,
    public: Public,
}

impl Key {
    /// None: it is of another kind, or for another use.
    fn of(key: &Value) -> Option<Key> {
        let text = |name: &str| key[name].as_str();
        let bytes = |name: &str| decoded(text(name)?.trim_end_matches('='));
        let point = || Some([vec![UNCOMPRESSED], bytes("x")?, bytes("y")?].concat());
        let curve = |name, algorithm: &'static dyn VerificationAlgorithm, point| {
            Public::Curve(name, UnparsedPublicKey::new(algorithm, point))
        };
        let public = match (text("kty")?, text("crv")) {
            ("RSA", _) => {
                // Some issuers write a zero in front, as for a sign.
                let n: Vec<u8> = bytes("n")?
                    .into_iter()
                    .skip_while(|byte| *byte == 0)
                    .collect();
                let e = bytes("e").filter(|_| n.len() >= RSA_MIN_BYTES)?;
                Public::Rsa(RsaPublicKeyComponents { n, e })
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

    fn has_signed(&self, algorithm: &str, message: &[u8], signed: &[u8]) -> bool {
        if self.algorithm.as_ref().is_some_and(|own| own != algorithm) {
            return false;
        }
        match &self.public {
            Public::Curve(name, key) => *name == algorithm && key.verify(message, signed).is_ok(),
            Public::Rsa(key) => {
                let parameters = match algorithm {
                    "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
                    "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
                    "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return false,
                };
                key.verify(parameters, message, signed).is_ok()
            }
        }
    }
}

/// The keys of one issuer.
#[derive(Debug)]
pub struct JwtKeys(Vec<Key>);

impl JwtKeys {
    /// Reads a file's bytes. Keys of other kinds and uses are passed over, as the format wants it.
    ///
    /// # Errors
    ///
    /// [`JwtKeysError`].
    pub fn parse(file: &[u8]) -> Result<JwtKeys, JwtKeysError> {
        let set: Value = serde_json::from_str(&text_of(file)?)?;
        let keys: Vec<Key> = set["keys"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Key::of)
            .collect();
        match keys.len() {
            1..=KEYS_MAX => Ok(JwtKeys(keys)),
            count => Err(JwtKeysError::Count(count)),
        }
    }

    /// Whether one of them made a signature, as a token's header describes it.
    pub(super) fn have_signed(&self, header: &Value, message: &[u8], signed: &[u8]) -> bool {
        let (id, algorithm) = (
            header["kid"].as_str(),
            header["alg"].as_str().unwrap_or_default(),
        );
        let may_be = |key: &&Key| key.id.as_deref().zip(id).is_none_or(|(own, id)| own == id);
        self.0
            .iter()
            .filter(may_be)
            .any(|key| key.has_signed(algorithm, message, signed))
    }
}
