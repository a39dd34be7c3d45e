//! Authentication with JSON Web Tokens (RFC 7519), for workloads that get them from an external issuer. A
//! token proves only the user name; permissions come from the catalog. This module never fetches keys: the
//! server process supplies them.

mod keys;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_cluster::access::secret::hash;
use quorate_cluster::access::view::AccessError;
use quorate_types::Timestamp;
use serde_json::Value;
use tracing_mutex::parkinglot::{Mutex, RwLock};

pub use self::keys::{JwtKeys, JwtKeysError};

const TOKEN_MAX_BYTES: usize = 8 << 10;
/// Maximum number of verified tokens in the cache. The cache is cleared when it is full.
const CACHED_TOKENS_MAX: usize = 10_000;
/// Maximum time by which the issuer's clock may be ahead of this node's.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

/// The claims that a JWT must have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtOptions {
    /// The required `iss` claim.
    pub issuer: String,
    /// The value that the `aud` claim must equal or contain.
    pub audience: String,
    /// The name of the claim that holds the user name.
    pub user_claim: String,
}

/// The user and validity period of a verified token.
#[derive(Clone, Debug)]
struct VerifiedToken {
    user: Arc<str>,
    not_before: Timestamp,
    expires_at: Timestamp,
}

#[derive(Debug)]
struct Issuer {
    options: JwtOptions,
    keys: JwtKeys,
    /// Verified tokens, keyed by token hash.
    verified: Mutex<HashMap<[u8; 32], VerifiedToken>>,
}

/// A node's JWT verifier. It accepts no tokens until keys are set.
#[derive(Debug, Default)]
pub(crate) struct JwtVerifier(RwLock<Option<Issuer>>);

/// Whether a secret looks like a JWT, which starts with a base64-encoded JSON object.
pub(crate) fn is_jwt(text: &str) -> bool {
    text.starts_with('e') && text.contains('.')
}

fn decode_base64(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text).ok()
}

impl JwtVerifier {
    pub(crate) fn set_keys(&self, options: JwtOptions, keys: JwtKeys) {
        *self.0.write() = Some(Issuer { options, keys, verified: Mutex::default() });
    }

    /// Verifies a token at time `now` and returns its user name.
    ///
    /// # Errors
    ///
    /// [`AccessError::BadJwt`], with the reason.
    pub(crate) fn authenticate(
        &self,
        token: &str,
        now: Timestamp,
    ) -> Result<Arc<str>, AccessError> {
        let verified = match &*self.0.read() {
            Some(issuer) => issuer.verified(token),
            None => Err("this node was started without --jwt-keys"),
        };
        let why = match verified {
            Ok(verified) if now >= verified.expires_at => "it has expired",
            Ok(verified) if now.saturating_add(CLOCK_SKEW_MAX) < verified.not_before => {
                "it is not valid yet"
            }
            Ok(verified) => return Ok(verified.user),
            Err(why) => why,
        };
        Err(AccessError::BadJwt { reason: why })
    }
}

impl Issuer {
    fn verified(&self, token: &str) -> Result<VerifiedToken, &'static str> {
        if token.len() > TOKEN_MAX_BYTES {
            return Err("it is larger than 8 KiB");
        }
        let token_hash = hash(token);
        if let Some(cached) = self.verified.lock().get(&token_hash) {
            return Ok(cached.clone());
        }
        let verified = self.validate_claims(&self.verify_signature(token)?)?;
        let mut cached = self.verified.lock();
        if cached.len() >= CACHED_TOKENS_MAX {
            cached.clear();
        }
        cached.insert(token_hash, verified.clone());
        Ok(verified)
    }

    fn verify_signature(&self, token: &str) -> Result<Value, &'static str> {
        const MALFORMED: &str =
            "it is malformed: expected a header, claims and signature in base64url";
        let object = |part| serde_json::from_slice::<Value>(&decode_base64(part)?).ok();
        let (message, signature) = token.rsplit_once('.').ok_or(MALFORMED)?;
        let (header, claims) = message.split_once('.').ok_or(MALFORMED)?;
        let (header, signature) = object(header).zip(decode_base64(signature)).ok_or(MALFORMED)?;
        if !header["crit"].is_null() {
            return Err("it requires an unsupported extension (`crit`)");
        }
        if !self.keys.verify(&header, message.as_bytes(), &signature) {
            return Err("no key in --jwt-keys verifies its signature");
        }
        object(claims).ok_or(MALFORMED)
    }

    fn validate_claims(&self, claims: &Value) -> Result<VerifiedToken, &'static str> {
        let JwtOptions { issuer, audience, user_claim } = &self.options;
        // A SPIFFE JWT-SVID need not have an issuer. The trust domain in its subject stands for one.
        let subject = claims["sub"].as_str().unwrap_or_default();
        let path = subject.strip_prefix(issuer.as_str());
        let is_in_trust_domain =
            issuer.starts_with("spiffe://") && path.is_some_and(|path| path.starts_with('/'));
        if claims["iss"] != *issuer && !(claims["iss"].is_null() && is_in_trust_domain) {
            return Err("its `iss` claim does not match --jwt-issuer");
        }
        let mut audiences = claims["aud"].as_array().into_iter().flatten().chain([&claims["aud"]]);
        if !audiences.any(|claimed| claimed == audience) {
            return Err("its `aud` claim does not include --jwt-audience");
        }
        let time =
            |seconds: &Value| seconds.as_f64().map(|seconds| Timestamp((seconds * 1e6) as u64));
        let not_before = claims.get("nbf").map_or(Some(Timestamp(0)), time);
        let user = claims[user_claim].as_str();
        Ok(VerifiedToken {
            user: user.ok_or("it lacks the claim named by --jwt-user-claim")?.into(),
            not_before: not_before.ok_or("its `nbf` claim is not a number")?,
            expires_at: time(&claims["exp"]).ok_or("its `exp` claim is missing or not a number")?,
        })
    }
}
