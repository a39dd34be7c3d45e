//! Tests of tokens that another implementation signed with each algorithm, and of invalid tokens and keys.

#![allow(clippy::unwrap_used)]

use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::json;

use super::*;

const NOW: Timestamp = Timestamp::from_millis(1_000_000);
/// Generated with PyJWT; the private keys were discarded. Each line of `TOKENS` is a token for user `app`.
const KEYS: &str = include_str!("../../../tests/jwt/keys.json");
const TOKENS: &str = include_str!("../../../tests/jwt/tokens.txt");

fn accept(jwts: &JwtVerifier, file: &[u8]) {
    let options = JwtOptions {
        issuer: "issuer".to_owned(),
        audience: "quorate".to_owned(),
        user_claim: "sub".to_owned(),
    };
    jwts.set_keys(options, JwtKeys::parse(file).unwrap());
}

fn key_pair() -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap()
}

fn generated_key_set() -> Vec<u8> {
    let x = URL_SAFE_NO_PAD.encode(key_pair().public_key());
    json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": x}]}).to_string().into()
}

/// Asserts the result for an otherwise valid token with one header field or claim replaced.
fn check(field: &str, value: Value, expected: &str) {
    let mut header = json!({"alg": "EdDSA"});
    let mut claims = json!({"iss": "issuer", "aud": "quorate", "sub": "app", "exp": 1001});
    match field {
        "alg" | "crit" => header[field] = value,
        _ => claims[field] = value,
    }
    let message = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let signature = URL_SAFE_NO_PAD.encode(key_pair().sign(message.as_bytes()));
    let jwts = JwtVerifier::default();
    accept(&jwts, &generated_key_set());
    let result = format!("{:?}", jwts.authenticate(&format!("{message}.{signature}"), NOW));
    assert!(result.contains(expected), "{field}: {result}");
}

#[test]
fn every_claim_is_validated() {
    check("sub", json!("other"), r#"Ok("other")"#);
    check("aud", json!(["other", "quorate"]), "Ok");
    check("nbf", json!(1030), "Ok");
    check("aud", json!(["other"]), "`aud`");
    check("aud", Value::Null, "`aud`");
    check("iss", json!("other"), "`iss`");
    check("exp", json!(1000), "expired");
    check("exp", json!(-1), "expired");
    check("exp", json!("9999"), "`exp`");
    check("exp", Value::Null, "`exp`");
    check("nbf", json!(2000), "not valid yet");
    check("nbf", json!("2000"), "`nbf`");
    check("sub", json!(7), "--jwt-user-claim");
    check("crit", json!(["b64"]), "`crit`");
    for algorithm in ["none", "HS256", "ES256", ""] {
        check("alg", json!(algorithm), "no key");
    }
}

#[test]
fn token_is_rejected_if_expired_tampered_or_key_removed() {
    assert_eq!(TOKENS.lines().count(), 9);
    for token in TOKENS.lines() {
        let jwts = JwtVerifier::default();
        assert!(is_jwt(token) && jwts.authenticate(token, NOW).is_err());
        accept(&jwts, KEYS.as_bytes());
        assert_eq!(jwts.authenticate(token, NOW), Ok("app".into()));
        assert!(jwts.authenticate(token, Timestamp(u64::MAX)).is_err());
        let claims = token.split('.').nth(1).unwrap();
        let other =
            String::from_utf8(decode_base64(claims).unwrap()).unwrap().replace("app", "ann");
        let forged = token.replace(claims, &URL_SAFE_NO_PAD.encode(other));
        assert!(jwts.authenticate(&forged, NOW).is_err());
        accept(&jwts, &generated_key_set());
        assert!(jwts.authenticate(token, NOW).is_err());
    }
}

#[test]
fn key_sets_parse_in_any_encoding_or_fail_with_a_reason() {
    let with_bom = format!("\u{feff}{}", KEYS.replace('\n', "\r\n"));
    let utf16: Vec<u8> = with_bom.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for file in [with_bom.as_bytes(), &utf16] {
        let jwts = JwtVerifier::default();
        accept(&jwts, file);
        assert!(TOKENS.lines().all(|token| jwts.authenticate(token, NOW).is_ok()));
    }
    let parse_error = |file: &str| JwtKeys::parse(file.as_bytes()).unwrap_err().to_string();
    assert!(parse_error("-----BEGIN PUBLIC KEY-----").contains("JSON Web Key Set"));
    assert!(parse_error(r#"{"keys":[{"kty":"oct","k":"AA"}]}"#).contains("has 0 public keys"));
}

#[test]
fn spiffe_token_without_issuer_must_belong_to_the_trust_domain() {
    let is_accepted = |issuer: &str, subject: &str| {
        let options = JwtOptions {
            issuer: issuer.to_owned(),
            audience: "quorate".to_owned(),
            user_claim: "sub".to_owned(),
        };
        let issuer = Issuer {
            options,
            keys: JwtKeys::parse(&generated_key_set()).unwrap(),
            verified: Mutex::default(),
        };
        let claims = json!({"aud": ["quorate"], "sub": subject, "exp": 1001});
        issuer.validate_claims(&claims).is_ok()
    };
    assert!(is_accepted("spiffe://a.org", "spiffe://a.org/app"));
    assert!(!is_accepted("spiffe://a.org", "spiffe://a.org.example/app"));
    assert!(!is_accepted("https://a.org", "https://a.org/app"));
}
