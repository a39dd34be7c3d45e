//! Tests of tokens that another implementation signed with each algorithm, and of invalid tokens and keys.

#![allow(clippy::unwrap_used)]

use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::json;

use super::*;

const NOW: Timestamp = Timestamp::from_millis(1_000_000);
/// Generated with PyJWT; the private keys were discarded. Each line of `TOKENS` is a token for user `app`.
const KEYS: &str = include_str!("../../../tests/jwt/keys.json");
const TOKENS: &str = include_str!("../../../tests/jwt/tokens.txt");

fn accept(jwts: &Jwts, file: &[u8]) {
    let options = JwtOptions {
        issuer: "issuer".to_owned(),
        audience: "quorate".to_owned(),
        user_claim: "sub".to_owned(),
    };
    jwts.accept(options, JwtKeys::parse(file).unwrap());
}

fn pair() -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap()
}

fn own_keys() -> Vec<u8> {
    let x = URL_SAFE_NO_PAD.encode(pair().public_key());
    json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": x}]})
        .to_string()
        .into()
}

/// Asserts the result for an otherwise valid token with one header field or claim replaced.
fn check(field: &str, value: Value, expected: &str) {
    let mut header = json!({"alg": "EdDSA"});
    let mut claims = json!({"iss": "issuer", "aud": "quorate", "sub": "app", "exp": 1001});
    match field {
        "alg" | "crit" => header[field] = value,
        _ => claims[field] = value,
    }
    let message = [header, claims]
        .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
        .join(".");
    let signature = URL_SAFE_NO_PAD.encode(pair().sign(message.as_bytes()));
    let jwts = Jwts::default();
    accept(&jwts, &own_keys());
    let found = format!("{:?}", jwts.user_of(&format!("{message}.{signature}"), NOW));
    assert!(found.contains(expected), "{field}: {found}");
}

#[test]
fn each_claim_counts() {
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
fn a_token_holds_unchanged_until_its_end_and_while_its_key_does() {
    assert_eq!(TOKENS.lines().count(), 9);
    for token in TOKENS.lines() {
        let jwts = Jwts::default();
        assert!(is_jwt(token) && jwts.user_of(token, NOW).is_err());
        accept(&jwts, KEYS.as_bytes());
        assert_eq!(jwts.user_of(token, NOW), Ok("app".into()));
        assert!(jwts.user_of(token, Timestamp(u64::MAX)).is_err());
        let claims = token.split('.').nth(1).unwrap();
        let other = String::from_utf8(decoded(claims).unwrap())
            .unwrap()
            .replace("app", "ann");
        let forged = token.replace(claims, &URL_SAFE_NO_PAD.encode(other));
        assert!(jwts.user_of(&forged, NOW).is_err());
        accept(&jwts, &own_keys());
        assert!(jwts.user_of(token, NOW).is_err());
    }
}

#[test]
fn keys_are_read_as_people_save_them_or_refused_by_name() {
    let marked = format!("\u{feff}{}", KEYS.replace('\n', "\r\n"));
    let wide: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for file in [marked.as_bytes(), &wide] {
        let jwts = Jwts::default();
        accept(&jwts, file);
        assert!(TOKENS.lines().all(|token| jwts.user_of(token, NOW).is_ok()));
    }
    let refused = |file: &str| JwtKeys::parse(file.as_bytes()).unwrap_err().to_string();
    assert!(refused("-----BEGIN PUBLIC KEY-----").contains("JSON Web Key Set"));
    assert!(refused(r#"{"keys":[{"kty":"oct","k":"AA"}]}"#).contains("has 0 public keys"));
}
