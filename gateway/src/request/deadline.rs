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
const ANSWER_SHARE: u32 = 20;
/// Maximum time reserved for that.
const ANSWER_TIME_MAX: Duration = Duration::from_millis(50);

/// The deadline of a unary call.
///
/// # Errors
///
/// The header is malformed, or exceeds [`TIMEOUT_MAX_SECONDS`].
pub fn of_call(metadata: &MetadataMap, now: Instant) -> Result<Instant, GatewayError> {
    let Some(timeout) = asked(metadata)? else {
        return Ok(now + TIMEOUT_DEFAULT);
    };
    within_limit(TIMEOUT_HEADER, timeout)?;
    Ok(now + less_answer_time(timeout))
}

/// The client's timeout for a call; `None` if it sent none.
///
/// # Errors
///
/// The header is malformed.
pub fn asked(metadata: &MetadataMap) -> Result<Option<Duration>, GatewayError> {
    let Some(value) = metadata.get(TIMEOUT_HEADER) else {
        return Ok(None);
    };
    let timeout = value.to_str().ok().and_then(parse_header);
    let refused = || {
        let problem =
            "invalid timeout: expected 1 to 8 digits, without a sign, and one of H, M, S, m, u, n";
        GatewayError::field(TIMEOUT_HEADER, problem)
    };
    timeout.ok_or_else(refused).map(Some)
}

/// The deadline of a pipelined request.
///
/// # Errors
///
/// The timeout exceeds [`TIMEOUT_MAX_SECONDS`].
pub(crate) fn of_pipelined(timeout_ms: u32, now: Instant) -> Result<Instant, GatewayError> {
    if timeout_ms == 0 {
        return Ok(now + TIMEOUT_DEFAULT);
    }
    let timeout = Duration::from_millis(u64::from(timeout_ms));
    within_limit("timeout_ms", timeout)?;
    Ok(now + timeout)
}

fn within_limit(field: &'static str, timeout: Duration) -> Result<(), GatewayError> {
    let max = Duration::from_secs(TIMEOUT_MAX_SECONDS);
    if timeout <= max {
        return Ok(());
    }
    let problem = format!(
        "{} s exceeds the limit of {TIMEOUT_MAX_SECONDS} s",
        timeout.as_secs()
    );
    Err(GatewayError::field(field, problem))
}

/// Subtracts the time reserved for sending the response from a client's timeout.
pub fn less_answer_time(timeout: Duration) -> Duration {
    timeout - (timeout / ANSWER_SHARE).min(ANSWER_TIME_MAX)
}

/// Parses digits and a unit, as defined by the gRPC-over-HTTP/2 specification.
fn parse_header(text: &str) -> Option<Duration> {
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

    fn given(header: &str) -> Result<Duration, String> {
        let mut metadata = MetadataMap::new();
        metadata.insert(TIMEOUT_HEADER, header.parse().unwrap());
        let now = Instant::now();
        of_call(&metadata, now)
            .map(|at| at - now)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn headers_as_grpc_has_them() {
        assert_eq!(given("5S"), Ok(Duration::from_millis(4950)));
        assert_eq!(given("100m"), Ok(Duration::from_millis(95)));
        assert_eq!(given("0S"), Ok(Duration::ZERO));
        assert_eq!(given("1H"), Ok(Duration::from_millis(3_599_950)));
        for refused in ["-5S", "5", "S", "5s", "123456789S", "1.5S", ""] {
            assert!(
                given(refused).unwrap_err().contains(TIMEOUT_HEADER),
                "{refused}"
            );
        }
    }

    #[test]
    fn huge_timeouts_name_the_limit() {
        assert!(given("2H").unwrap_err().contains("3600 s"));
        assert!(given("99999999H").unwrap_err().contains("3600 s"));
        let error = of_pipelined(u32::MAX, Instant::now()).unwrap_err();
        assert!(error.to_string().starts_with("timeout_ms"));
    }

    #[test]
    fn none_is_the_default() {
        let now = Instant::now();
        assert_eq!(
            of_call(&MetadataMap::new(), now).unwrap() - now,
            TIMEOUT_DEFAULT
        );
        assert_eq!(of_pipelined(0, now).unwrap() - now, TIMEOUT_DEFAULT);
    }
}
