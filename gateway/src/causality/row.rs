//! Rows: a whole key in one `KeyValue`, as every reader other than a get or a watch event returns it.
//!
//! A row has the first value that a get returns and the number of the others, or else the counter, set or map.

use bytes::Bytes;
use prost::Message;
use quorate_eventual::EventualError;
use quorate_proto::v1::{self, typed_value};
use quorate_raft::machine::{TxnResult, VisibleKey, evaluate_key};
use quorate_storage::engine::Version;
use quorate_types::ConflictPolicy;
use quorate_types::limits::RESPONSE_MAX_BYTES;

use crate::causality::typed;
use crate::request::budget::omitted_result;
use crate::request::errors::GatewayError;
use crate::request::errors::range::from_engine_error;
use crate::request::response::key_value;

/// The row of a key for which a get returns `first`, that many siblings, and `typed`.
///
/// A set or map that exceeds a message is left out, so that a reader can get past it. Its parts then count as
/// siblings, which tells the reader that the row is incomplete.
pub(crate) fn row(
    first: v1::KeyValue,
    siblings: usize,
    typed: Option<v1::TypedValue>,
) -> v1::KeyValue {
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let Some(typed) = typed else {
        return v1::KeyValue { siblings: count(siblings), ..first };
    };
    let (value, parts) = match &typed.value {
        Some(typed_value::Value::Counter(sum)) => (sum.to_string().into(), 1),
        Some(typed_value::Value::Set(set)) => (Bytes::new(), set.elements.len()),
        Some(typed_value::Value::Map(map)) => (Bytes::new(), map.fields.len()),
        None => (Bytes::new(), 0),
    };
    if typed.encoded_len() > RESPONSE_MAX_BYTES {
        return v1::KeyValue { value, siblings: count(parts), ..first };
    }
    v1::KeyValue { value, typed: Some(Box::new(typed)), ..first }
}

/// The row of the key that a get has found, if any.
pub(crate) fn row_of_get(got: v1::GetResponse) -> Option<v1::KeyValue> {
    Some(row(got.entry?, got.siblings.len(), got.typed))
}

/// The row of a key's committed state.
///
/// # Errors
///
/// Those of a get of the key, such as `COUNTER_OVERFLOW`.
pub(crate) fn committed_row(key: Bytes, visible: VisibleKey) -> Result<v1::KeyValue, GatewayError> {
    let reading = visible.typed_reading().transpose().map_err(EventualError::from)?;
    let typed = reading.as_ref().and_then(typed::value);
    Ok(row(key_value(key, visible.version), visible.siblings, typed))
}

/// The row of a key's committed state without its contents. The parts of a typed key need not have payloads.
pub(crate) fn committed_key_row(key: Bytes, visible: VisibleKey) -> v1::KeyValue {
    let siblings = if visible.is_typed() { 0 } else { visible.siblings };
    without_contents(row(key_value(key, visible.version), siblings, None))
}

/// A row as `keys_only` returns it.
pub(crate) fn without_contents(row: v1::KeyValue) -> v1::KeyValue {
    v1::KeyValue { value: Bytes::new(), typed: None, ..row }
}

/// The row of a stored version, as a get showed it before any of its values expired.
///
/// # Errors
///
/// As [`committed_row`], or the version cannot be decoded.
pub(crate) fn earlier_row(
    policy: ConflictPolicy,
    key: Bytes,
    version: Version,
) -> Result<v1::KeyValue, GatewayError> {
    let visible = evaluate_key(policy, &key, version, |_| false).map_err(from_engine_error)?;
    visible.map_or_else(|| Ok(v1::KeyValue::default()), |it| committed_row(key, it))
}

/// Converts a range's result of an operation on `key`. If a get of the key would fail, only this result does.
pub(crate) fn operation_result(key: Bytes, result: TxnResult) -> v1::OperationResult {
    if result.is_omitted {
        return omitted_result();
    }
    let (entry, error) = match result.read.map(|(_, it)| committed_row(key, it)).transpose() {
        Ok(entry) => (entry, None),
        Err(error) => (None, Some(error.into())),
    };
    v1::OperationResult { found: result.found, entry, revision: result.revision.0, error }
}
