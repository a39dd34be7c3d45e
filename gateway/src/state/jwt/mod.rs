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
use parking_lot::{Mutex, RwLock};
use quorate_cluster::access::secret::hash;
use quorate_cluster::access::view::Refusal;
use quorate_types::Timestamp;
use serde_json::Value;

pub use self::keys::{JwtKeys, JwtKeysError};

const TOKEN_MAX_BYTES: usize = 8 << 10;
/// Maximum number of verified tokens in the cache. The cache is cleared when it is full.
const PROVED_MAX: usize = 10_000;
/// Maximum time by which the issuer's clock may be ahead of this node's.
const AHEAD_MAX: Duration = Duration::from_secs(60);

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
struct Proved {
    user: Arc<str>,
    begins: Timestamp,
    ends: Timestamp,
}

#[derive(Debug)]
struct Issuer {
    options: JwtOptions,
    keys: JwtKeys,
    /// Verified tokens, keyed by token hash.
    proved: Mutex<HashMap<[u8; 32], Proved>>,
}

/// A node's JWT verifier. It accepts no tokens until keys are set.
#[derive(Debug, Default)]
pub(crate) struct Jwts(RwLock<Option<Issuer>>);

/// Whether a secret looks like a JWT, which starts with a base64-encoded JSON object.
pub(crate) fn is_jwt(text: &str) -> bool {
    text.starts_with('e') && text.contains('.')
}

fn decoded(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text).ok()
}

impl Jwts {
    pub(crate) fn accept(&self, options: JwtOptions, keys: JwtKeys) {
        *self.0.write() = Some(Issuer {
            options,
            keys,
            proved: Mutex::default(),
        });
    }

    /// Verifies a token at time `now` and returns its user name.
    ///
    /// # Errors
    ///
    /// [`Refusal::BadJwt`], with the reason.
    pub(crate) fn user_of(&self, token: &str, now: Timestamp) -> Result<Arc<str>, Refusal> {
        let proved = match &*self.0.read() {
            Some(issuer) => issuer.proved(token),
            None => Err("this node was started without --jwt-keys"),
        };
        let why = match proved {
            Ok(proved) if now >= proved.ends => "it has expired",
            Ok(proved) if now.saturating_add(AHEAD_MAX) < proved.begins => "it is not valid yet",
            Ok(proved) => return Ok(proved.user),
            Err(why) => why,
        };
        Err(Refusal::BadJwt { why })
    }
}

impl Issuer {
    fn proved(&self, token: &str) -> Result<Proved, &'static str> {
        if token.len() > TOKEN_MAX_BYTES {
            return Err("it is larger than 8 KiB");
        }
        let name = hash(token);
        if let Some(known) = self.proved.lock().get(&name) {
            return Ok(known.clone());
        }
        let proved = self.judge(&self.signed_claims(token)?)?;
        let mut known = self.proved.lock();
        if known.len() >= PROVED_MAX {
            known.clear();
        }
        known.insert(name, proved.clone());
        Ok(proved)
    }

    fn signed_claims(&self, token: &str) -> Result<Value, &'static str> {
        const MALFORMED: &str =
            "it is malformed: expected a header, claims and signature in base64url";
        let object = |part| serde_json::from_slice::<Value>(&decoded(part)?).ok();
        let (message, signature) = token.rsplit_once('.').ok_or(MALFORMED)?;
        let (header, claims) = message.split_once('.').ok_or(MALFORMED)?;
        let (header, signature) = object(header).zip(decoded(signature)).ok_or(MALFORMED)?;
        if !header["crit"].is_null() {
            return Err("it requires an unsupported extension (`crit`)");
        }
        if !self
            .keys
            .have_signed(&header, message.as_bytes(), &signature)
        {
            return Err("no key in --jwt-keys verifies its signature");
        }
        object(claims).ok_or(MALFORMED)
    }

    fn judge(&self, claims: &Value) -> Result<Proved, &'static str> {
        let JwtOptions {
            issuer,
            audience,
            user_claim,
        } = &self.options;
        if claims["iss"] != *issuer {
            return Err("its `iss` claim does not match --jwt-issuer");
        }
        let mut audiences = claims["aud"]
            .as_array()
            .into_iter()
            .flatten()
            .chain([&claims["aud"]]);
        if !audiences.any(|named| named == audience) {
            return Err("its `aud` claim does not include --jwt-audience");
        }
        let time = |seconds: &Value| {
            seconds
                .as_f64()
                .map(|seconds| Timestamp((seconds * 1e6) as u64))
        };
        let begins = claims.get("nbf").map_or(Some(Timestamp(0)), time);
        let user = claims[user_claim].as_str();
        Ok(Proved {
            user: user
                .ok_or("it lacks the claim named by --jwt-user-claim")?
                .into(),
            begins: begins.ok_or("its `nbf` claim is not a number")?,
            ends: time(&claims["exp"]).ok_or("its `exp` claim is missing or not a number")?,
        })
    }
}
