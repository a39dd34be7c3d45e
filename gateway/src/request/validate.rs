//! Validates request fields against their limits, before routing. Each error names the field, the limit, and
//! what would be accepted instead.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::limits::{
    BATCH_OPERATIONS_MAX, HISTORY_ENTRIES_MAX, MESSAGE_MAX_BYTES, SCAN_BYTES_MAX, SCAN_ROWS_MAX,
    TTL_MAX, TXN_OPERATIONS_MAX,
};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{KeyspaceOptions, Reason, format_duration};

use crate::request::errors::GatewayError;

/// Maximum bytes of keys and values in one batch or transaction.
pub(crate) const OPERATIONS_MAX_BYTES: usize = MESSAGE_MAX_BYTES - (1 << 20);

fn field_error(
    field: impl Into<Cow<'static, str>>,
    reason: Reason,
    problem: String,
) -> Result<(), GatewayError> {
    Err(GatewayError::Field { field: field.into(), problem, reason })
}

/// Validates the key of a single record.
pub fn key(field: &'static str, key: &[u8], options: &KeyspaceOptions) -> Result<(), GatewayError> {
    if key.is_empty() {
        return field_error(field, Reason::KeyEmpty, "a key must have at least 1 byte".to_owned());
    }
    check_length(field, key, options.key_max_bytes as usize)
}

/// Validates a prefix or an interval bound. It may be empty, or one byte longer than a key, because the first
/// bound above the longest key is.
pub fn bound(
    field: &'static str,
    key: &[u8],
    options: &KeyspaceOptions,
) -> Result<(), GatewayError> {
    check_length(field, key, options.key_max_bytes as usize + 1)
}

fn check_length(field: &'static str, key: &[u8], max: usize) -> Result<(), GatewayError> {
    if key.len() <= max {
        return Ok(());
    }
    let problem = format!("{} bytes exceed the keyspace's limit of {max}", key.len());
    field_error(field, Reason::KeyTooLong, problem)
}

/// A keyspace's options without the rules for new values, which a stored value may predate.
pub(crate) fn for_rewrite(options: &KeyspaceOptions) -> KeyspaceOptions {
    let defaults = KeyspaceOptions::default();
    KeyspaceOptions {
        key_max_bytes: options.key_max_bytes.max(defaults.key_max_bytes),
        value_max_bytes: options.value_max_bytes.max(defaults.value_max_bytes),
        ttl_default: None,
        schemas: defaults.schemas,
        ..options.clone()
    }
}

/// Validates the size of a value.
pub fn value(
    field: &'static str,
    value: &[u8],
    options: &KeyspaceOptions,
) -> Result<(), GatewayError> {
    let max = options.value_max_bytes as usize;
    if value.len() <= max {
        return Ok(());
    }
    let problem = format!("{} bytes exceed the keyspace's limit of {max}", value.len());
    field_error(field, Reason::ValueTooLong, problem)
}

/// The request's TTL, or else the keyspace's default, in microseconds; zero: none.
pub fn ttl(
    field: &'static str,
    ttl_ms: u64,
    options: &KeyspaceOptions,
) -> Result<u64, GatewayError> {
    let ttl = match (ttl_ms, options.ttl_default) {
        (0, None) => return Ok(0),
        (0, Some(ttl)) => ttl,
        (millis, _) => Duration::from_millis(millis),
    };
    if ttl > TTL_MAX {
        let problem = format!(
            "{ttl_ms} ms exceeds the limit of {}; to keep a key longer, omit the TTL",
            format_duration(TTL_MAX)
        );
        field_error(field, Reason::FieldInvalid, problem)?;
    }
    Ok(u64::try_from(ttl.as_micros()).unwrap_or(u64::MAX))
}

/// The TTL of a put in microseconds; zero: none. The keyspace's default does not apply to a key with
/// a lease (`lease` is not zero), nor to Quorate's own records.
pub(crate) fn put_ttl(
    field: &'static str,
    ttl_ms: u64,
    key: &[u8],
    lease: u64,
    options: &KeyspaceOptions,
) -> Result<u64, GatewayError> {
    let is_exempt = lease != 0 || key.starts_with(quorate_types::RESERVED_PREFIX.as_bytes());
    if ttl_ms == 0 && is_exempt && !is_planted(Bug::DefaultTtlForLeasedKeys) {
        return Ok(0);
    }
    ttl(field, ttl_ms, options)
}

/// Validates the client's request ID.
pub fn request_id(id: &v1::RequestId) -> Result<(), GatewayError> {
    let invalid =
        |field, problem: &str| field_error(field, Reason::FieldInvalid, problem.to_owned());
    if id.client == 0 {
        invalid("request_id.client", "must not be 0; generate a random client ID once")?;
    }
    if id.sequence == 0 {
        invalid("request_id.sequence", "sequence numbers start at 1")?;
    }
    if id.first_tried == 0 {
        invalid(
            "request_id.first_tried",
            "specify the time of the first attempt, in microseconds",
        )?;
    }
    Ok(())
}

/// Validates the row and byte limits of a page. Zero selects the server's limit.
pub fn page(limit: u32, bytes_max: u32) -> Result<(usize, usize), GatewayError> {
    let check_limit = |field, requested: u32, max: usize| -> Result<usize, GatewayError> {
        let requested = requested as usize;
        if requested > max {
            field_error(
                field,
                Reason::FieldInvalid,
                format!("{requested} exceeds the limit of {max}; use next_page_token to get more"),
            )?;
        }
        Ok(if requested == 0 { max } else { requested })
    };
    Ok((
        check_limit("limit", limit, SCAN_ROWS_MAX)?,
        check_limit("bytes_max", bytes_max, SCAN_BYTES_MAX)?,
    ))
}

/// Validates the number of versions in a history request. Zero selects the server's limit.
pub(crate) fn history_limit(limit: u32) -> Result<usize, GatewayError> {
    match limit as usize {
        0 => Ok(HISTORY_ENTRIES_MAX),
        requested if requested <= HISTORY_ENTRIES_MAX => Ok(requested),
        requested => {
            let problem = format!("{requested} exceeds the limit of {HISTORY_ENTRIES_MAX}");
            Err(GatewayError::field("limit", problem))
        }
    }
}

/// Rejects `delete: false`, which would delete the field. The protobuf decoder bounds the depth.
pub(crate) fn map_deletes(change: Option<&v1::Change>) -> Result<(), GatewayError> {
    match change.and_then(|change| change.change.as_ref()) {
        Some(v1::change::Change::Delete(false)) => {
            Err(GatewayError::field("change.delete", "must be true; to keep a field, omit it"))
        }
        Some(v1::change::Change::Fields(map)) => {
            map.fields.iter().try_for_each(|field| map_deletes(field.change.as_ref()))
        }
        Some(_) | None => Ok(()),
    }
}

/// Validates the operations of a batch.
pub fn batch(operations: &[v1::Operation], options: &KeyspaceOptions) -> Result<(), GatewayError> {
    count("operations", operations.len(), BATCH_OPERATIONS_MAX)?;
    check_operations("operations", operations, options)
}

/// Validates the compares and operations of a transaction.
pub fn transaction(
    request: &v1::TxnRequest,
    options: &KeyspaceOptions,
) -> Result<(), GatewayError> {
    count("compare", request.compare.len(), TXN_OPERATIONS_MAX)?;
    count("then", request.then.len(), TXN_OPERATIONS_MAX)?;
    count("otherwise", request.otherwise.len(), TXN_OPERATIONS_MAX)?;
    for (index, compare) in request.compare.iter().enumerate() {
        with_list_index("compare", index, key("key", &compare.key, options))?;
        with_list_index("compare", index, expect("expect", compare.expect.as_ref()).map(|_| ()))?;
    }
    check_operations("then", &request.then, options)?;
    check_operations("otherwise", &request.otherwise, options)
}

/// Validates and returns the state that a compare expects.
pub fn expect<'a>(
    field: &'static str,
    expect: Option<&'a v1::Expect>,
) -> Result<&'a v1::expect::State, GatewayError> {
    use v1::expect::State;
    let problem = "specify one of revision (above 0), value, absent: true, present: true";
    match expect.and_then(|expect| expect.state.as_ref()) {
        Some(State::Revision(0) | State::Absent(false) | State::Present(false)) | None => {
            Err(GatewayError::field(field, problem))
        }
        Some(state) => Ok(state),
    }
}

fn count(field: &'static str, count: usize, max: usize) -> Result<(), GatewayError> {
    if count <= max {
        return Ok(());
    }
    field_error(field, Reason::FieldInvalid, format!("{count} entries exceed the limit of {max}"))
}

fn check_operations(
    list: &'static str,
    operations: &[v1::Operation],
    options: &KeyspaceOptions,
) -> Result<(), GatewayError> {
    let mut bytes = 0;
    for (index, operation) in operations.iter().enumerate() {
        with_list_index(list, index, check_operation(operation, options))?;
        bytes += operation_bytes(operation);
    }
    if bytes > OPERATIONS_MAX_BYTES {
        let problem =
            format!("{bytes} bytes of keys and values exceed the limit of {OPERATIONS_MAX_BYTES}");
        field_error(list, Reason::FieldInvalid, problem)?;
    }
    Ok(())
}

fn check_operation(
    operation: &v1::Operation,
    options: &KeyspaceOptions,
) -> Result<(), GatewayError> {
    use v1::operation::Operation as Op;
    match &operation.operation {
        Some(Op::Put(put)) => {
            key("put.key", &put.key, options)?;
            value("put.value", &put.value, options)?;
            ttl("put.ttl_ms", put.ttl_ms, options).map(|_| ())
        }
        Some(Op::Delete(delete)) => key("delete.key", &delete.key, options),
        Some(Op::Get(get)) => key("get.key", &get.key, options),
        None => Err(GatewayError::field("operation", "specify one of put, delete, get")),
    }
}

/// The key of a valid operation.
pub(crate) fn operation_key(operation: &v1::Operation) -> Bytes {
    use v1::operation::Operation as Op;
    match &operation.operation {
        Some(Op::Put(put)) => put.key.clone(),
        Some(Op::Delete(delete)) => delete.key.clone(),
        Some(Op::Get(get)) => get.key.clone(),
        None => Bytes::new(),
    }
}

/// Bytes of key and value that an operation carries.
pub(crate) fn operation_bytes(operation: &v1::Operation) -> usize {
    use v1::operation::Operation as Op;
    match &operation.operation {
        Some(Op::Put(put)) => put.key.len() + put.value.len(),
        Some(Op::Delete(delete)) => delete.key.len(),
        Some(Op::Get(get)) => get.key.len(),
        None => 0,
    }
}

/// Prefixes the field name in an error with the list name and index.
pub fn with_list_index(
    list: &'static str,
    index: usize,
    result: Result<(), GatewayError>,
) -> Result<(), GatewayError> {
    result.map_err(|error| match error {
        GatewayError::Field { field, problem, reason } => GatewayError::Field {
            field: format!("{list}[{index}].{field}").into(),
            problem,
            reason,
        },
        other => other,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn options() -> KeyspaceOptions {
        KeyspaceOptions { key_max_bytes: 8, value_max_bytes: 16, ..KeyspaceOptions::default() }
    }

    fn check(result: Result<(), GatewayError>, reason: Reason, words: &[&str]) {
        let error = result.unwrap_err();
        assert_eq!(error.reason(), Some(reason));
        for word in words {
            assert!(error.to_string().contains(word), "`{error}` lacks `{word}`");
        }
    }

    #[test]
    fn keys_and_values() {
        check(key("key", b"", &options()), Reason::KeyEmpty, &["key"]);
        check(key("key", b"123456789", &options()), Reason::KeyTooLong, &["9 bytes", "8"]);
        check(value("value", &[0; 17], &options()), Reason::ValueTooLong, &["17", "16"]);
        assert!(key("key", &[0xff, 0], &options()).is_ok());
        assert!(bound("prefix", b"", &options()).is_ok());
        assert!(value("value", b"", &options()).is_ok());
    }

    #[test]
    fn times_to_live() {
        assert_eq!(ttl("ttl_ms", 0, &options()).unwrap(), 0);
        assert_eq!(ttl("ttl_ms", 5, &options()).unwrap(), 5000);
        let default = KeyspaceOptions { ttl_default: Some(Duration::from_secs(1)), ..options() };
        assert_eq!(ttl("ttl_ms", 0, &default).unwrap(), 1_000_000);
        check(ttl("ttl_ms", u64::MAX, &options()).map(|_| ()), Reason::FieldInvalid, &["ttl_ms"]);
    }

    #[test]
    fn request_ids() {
        let id = |client, sequence, first_tried| {
            request_id(&v1::RequestId {
                client,
                sequence,
                first_tried,
                retry_age_us: None,
                clock: v1::ClientClock::Unspecified.into(),
            })
        };
        id(1, 1, 1).unwrap();
        for (result, field) in [
            (id(0, 1, 1), "request_id.client"),
            (id(1, 0, 1), "request_id.sequence"),
            (id(1, 1, 0), "request_id.first_tried"),
        ] {
            assert!(result.unwrap_err().to_string().starts_with(field));
        }
    }

    #[test]
    fn pages() {
        assert_eq!(page(0, 0).unwrap(), (SCAN_ROWS_MAX, SCAN_BYTES_MAX));
        assert_eq!(page(7, 9).unwrap(), (7, 9));
        check(page(1_000_000, 0).map(|_| ()), Reason::FieldInvalid, &["limit", "10000"]);
        check(page(0, u32::MAX).map(|_| ()), Reason::FieldInvalid, &["bytes_max"]);
    }

    #[test]
    fn error_identifies_the_invalid_operation_by_index() {
        use v1::operation::{Operation as Op, Put};
        let put = |key: &'static [u8]| v1::Operation {
            operation: Some(Op::Put(Put { key: key.into(), ..Put::default() })),
        };
        check(
            batch(&[put(b"a"), put(b"")], &options()),
            Reason::KeyEmpty,
            &["operations[1].put.key"],
        );
        let empty = v1::Operation { operation: None };
        check(batch(&[empty], &options()), Reason::FieldInvalid, &["operations[0].operation"]);
        let many = vec![put(b"a"); BATCH_OPERATIONS_MAX + 1];
        check(batch(&many, &options()), Reason::FieldInvalid, &["4096"]);
        let txn = v1::TxnRequest {
            compare: vec![v1::Compare { key: "a".into(), expect: None }],
            ..v1::TxnRequest::default()
        };
        check(transaction(&txn, &options()), Reason::FieldInvalid, &["compare[0].expect"]);
    }
}
