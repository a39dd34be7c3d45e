//! Computes a request's deadline from gRPC's `grpc-timeout` header, a pipelined request's `timeout_ms`, or
//! the default. Each processing step enforces the deadline itself.

use std::time::Duration;

use quorate_types::limits::{TIMEOUT_DEFAULT, TIMEOUT_MAX_SECONDS};
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

use crate::request::errors::GatewayError;

/// The name of gRPC's timeout header.
pub const TIMEOUT_HEADER: &str = "grpc-timeout";
/// Maximum number of digits in its value, as the gRPC specification requires.
const TIMEOUT_DIGITS_MAX: usize = 8;
/// The timeout divided by this is reserved for sending the response to the client.
const RESPONSE_TIME_DIVISOR: u32 = 20;
/// Maximum time reserved for that.
const RESPONSE_TIME_MAX: Duration = Duration::from_millis(50);

/// The deadline of a unary call.
///
/// # Errors
///
/// The header is malformed, or exceeds [`TIMEOUT_MAX_SECONDS`].
pub fn for_call(metadata: &MetadataMap, now: Instant) -> Result<Instant, GatewayError> {
    let Some(timeout) = requested_timeout(metadata)? else {
        return Ok(now + TIMEOUT_DEFAULT);
    };
    check_limit(TIMEOUT_HEADER, timeout)?;
    Ok(now + without_response_time(timeout))
}

/// The client's timeout for a call; `None` if it sent none.
///
/// # Errors
///
/// The header is malformed.
pub fn requested_timeout(metadata: &MetadataMap) -> Result<Option<Duration>, GatewayError> {
    let Some(value) = metadata.get(TIMEOUT_HEADER) else {
        return Ok(None);
    };
    let timeout = value.to_str().ok().and_then(parse_header);
    let invalid = || {
        let problem =
            "invalid timeout: expected 1 to 8 digits, without a sign, and one of H, M, S, m, u, n";
        GatewayError::field(TIMEOUT_HEADER, problem)
    };
    timeout.ok_or_else(invalid).map(Some)
}

/// The deadline of a pipelined request.
///
/// # Errors
///
/// The timeout exceeds [`TIMEOUT_MAX_SECONDS`].
pub(crate) fn for_pipelined(timeout_ms: u32, now: Instant) -> Result<Instant, GatewayError> {
    if timeout_ms == 0 {
        return Ok(now + TIMEOUT_DEFAULT);
    }
    let timeout = Duration::from_millis(u64::from(timeout_ms));
    check_limit("timeout_ms", timeout)?;
    Ok(now + timeout)
}

fn check_limit(field: &'static str, timeout: Duration) -> Result<(), GatewayError> {
    let max = Duration::from_secs(TIMEOUT_MAX_SECONDS);
    if timeout <= max {
        return Ok(());
    }
    let problem = format!("{} s exceeds the limit of {TIMEOUT_MAX_SECONDS} s", timeout.as_secs());
    Err(GatewayError::field(field, problem))
}

/// Subtracts the time reserved for sending the response from a client's timeout.
pub fn without_response_time(timeout: Duration) -> Duration {
    timeout - (timeout / RESPONSE_TIME_DIVISOR).min(RESPONSE_TIME_MAX)
}

/// The deadline of a step that has a fallback: after `limit`, but early enough to leave the fallback half of the time.
pub fn before_fallback(deadline: Instant, limit: Duration) -> Instant {
    let now = Instant::now();
    now + limit.min((deadline - now) / 2)
}

/// Parses digits and a unit, as defined by the gRPC-over-HTTP/2 specification.
pub(crate) fn parse_header(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > TIMEOUT_DIGITS_MAX {
        return None;
    }
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let amount: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(amount * 3600),
        "M" => Duration::from_secs(amount * 60),
        "S" => Duration::from_secs(amount),
        "m" => Duration::from_millis(amount),
        "u" => Duration::from_micros(amount),
        "n" => Duration::from_nanos(amount),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn timeout_for(header: &str) -> Result<Duration, String> {
        let mut metadata = MetadataMap::new();
        metadata.insert(TIMEOUT_HEADER, header.parse().unwrap());
        let now = Instant::now();
        for_call(&metadata, now).map(|at| at - now).map_err(|error| error.to_string())
    }

    #[test]
    fn parses_grpc_timeout_headers() {
        assert_eq!(timeout_for("5S"), Ok(Duration::from_millis(4950)));
        assert_eq!(timeout_for("100m"), Ok(Duration::from_millis(95)));
        assert_eq!(timeout_for("0S"), Ok(Duration::ZERO));
        assert_eq!(timeout_for("1H"), Ok(Duration::from_millis(3_599_950)));
        for invalid in ["-5S", "5", "S", "5s", "123456789S", "1.5S", ""] {
            assert!(timeout_for(invalid).unwrap_err().contains(TIMEOUT_HEADER), "{invalid}");
        }
    }

    #[test]
    fn excessive_timeout_error_states_the_limit() {
        assert!(timeout_for("2H").unwrap_err().contains("3600 s"));
        assert!(timeout_for("99999999H").unwrap_err().contains("3600 s"));
        let error = for_pipelined(u32::MAX, Instant::now()).unwrap_err();
        assert!(error.to_string().starts_with("timeout_ms"));
    }

    #[test]
    fn missing_timeout_uses_the_default() {
        let now = Instant::now();
        assert_eq!(for_call(&MetadataMap::new(), now).unwrap() - now, TIMEOUT_DEFAULT);
        assert_eq!(for_pipelined(0, now).unwrap() - now, TIMEOUT_DEFAULT);
    }
}
