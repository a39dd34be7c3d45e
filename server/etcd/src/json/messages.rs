//! Converts messages to and from JSON using their descriptors. Bytes are base64 and 64-bit integers are
//! strings. Input may use either the proto or the JSON name of a field. Unknown fields are ignored, and unset
//! fields are omitted.

use bytes::Bytes;
use prost::Message;
use prost_reflect::{DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Parses a message from JSON.
///
/// # Errors
///
/// `INVALID_ARGUMENT` if the input is not JSON or does not match the message type.
pub(super) fn from_json(
    descriptor: MessageDescriptor,
    json: &[u8],
) -> Result<DynamicMessage, Status> {
    let mut json = serde_json::Deserializer::from_slice(json);
    let lenient = DeserializeOptions::new().deny_unknown_fields(false);
    let parsed = DynamicMessage::deserialize_with_options(descriptor, &mut json, &lenient);
    parsed
        .and_then(|message| json.end().map(|()| message))
        .map_err(|error| Status::invalid_argument(format!("json: {error}")))
}

/// Serializes a message to JSON.
///
/// # Errors
///
/// `INTERNAL`, which is not expected: every etcd message can be serialized.
pub(super) fn to_json(message: &DynamicMessage) -> Result<Bytes, Status> {
    let mut json = Vec::new();
    let as_etcd = SerializeOptions::new().use_proto_field_name(true);
    message
        .serialize_with_options(&mut serde_json::Serializer::new(&mut json), &as_etcd)
        .map_err(|error| Status::internal(error.to_string()))?;
    Ok(json.into())
}

/// A gRPC codec for messages whose type is known only at runtime. It holds the descriptor of the response
/// type.
#[derive(Clone, Debug)]
pub(super) struct DynamicCodec(pub(super) MessageDescriptor);

impl Codec for DynamicCodec {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = DynamicCodec;
    type Decoder = DynamicCodec;

    fn encoder(&mut self) -> DynamicCodec {
        self.clone()
    }

    fn decoder(&mut self) -> DynamicCodec {
        self.clone()
    }
}

impl Encoder for DynamicCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, message: DynamicMessage, bytes: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let encoded = message.encode(bytes);
        encoded.map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for DynamicCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        let decoded = DynamicMessage::decode(self.0.clone(), bytes);
        decoded.map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use prost_reflect::DescriptorPool;
    use quorate_proto::ETCD_DESCRIPTOR_SET;
    use tonic::Code;

    use super::*;

    /// Asserts the result of parsing and reserializing JSON, which is `refused` if parsing fails.
    fn check(descriptor: &str, json: &str, expected: &str) {
        let pool = DescriptorPool::decode(ETCD_DESCRIPTOR_SET).unwrap();
        let descriptor = format!("etcdserverpb.{descriptor}");
        let descriptor = pool.get_message_by_name(&descriptor).unwrap();
        let found = match from_json(descriptor, json.as_bytes()) {
            Ok(message) => String::from_utf8(to_json(&message).unwrap().to_vec()).unwrap(),
            Err(status) => {
                assert_eq!(status.code(), Code::InvalidArgument);
                "refused".to_owned()
            }
        };
        assert_eq!(found, expected, "{json}");
    }

    #[test]
    fn json_round_trip_matches_etcd() {
        check("PutRequest", "{}", "{}");
        check(
            "PutRequest",
            r#"{"prevKv":true,"key":"Zm9v","lease":7}"#,
            r#"{"key":"Zm9v","lease":"7","prev_kv":true}"#,
        );
        check(
            "PutRequest",
            r#"{"prev_kv":false,"lease":"-7","unknown":[{}]}"#,
            r#"{"lease":"-7"}"#,
        );
        check("PutRequest", r#"{"key":"_-8"}"#, r#"{"key":"/+8="}"#);
        check("PutRequest", r#"{"key":null}"#, "{}");
        check("LeaseGrantRequest", r#"{"TTL":5,"ID":"3"}"#, r#"{"TTL":"5","ID":"3"}"#);
        check("HashResponse", r#"{"hash":4000000000}"#, r#"{"hash":4000000000}"#);
        check(
            "RangeRequest",
            r#"{"sort_order":"DESCEND","sortTarget":3,"serializable":true}"#,
            r#"{"sort_order":"DESCEND","sort_target":"MOD","serializable":true}"#,
        );
        check("RangeRequest", r#"{"sort_order":"WRONG"}"#, "{}");
        check(
            "Compare",
            r#"{"target":"MOD","mod_revision":"0"}"#,
            r#"{"target":"MOD","mod_revision":"0"}"#,
        );
        check(
            "TxnRequest",
            r#"{"success":[{"request_put":{"key":"AA=="}},{"requestTxn":{}}]}"#,
            r#"{"success":[{"request_put":{"key":"AA=="}},{"request_txn":{}}]}"#,
        );
    }

    #[test]
    fn invalid_json_is_rejected() {
        for json in [
            "",
            "[]",
            "null",
            r#"{"key":"Zm9v""#,
            r#"{"key":"*"}"#,
            r#"{"key":"Zg==="}"#,
            r#"{"key":5}"#,
            r#"{"limit":"x"}"#,
            r#"{"limit":1.5}"#,
            r#"{"limit":9223372036854775808}"#,
            r#"{"serializable":"true"}"#,
            r#"{} {}"#,
        ] {
            check("RangeRequest", json, "refused");
        }
        let two = r#"{"request_put":{},"request_range":{}}"#;
        check("RequestOp", two, "refused");
        let deep = "{\"success\":[{\"request_txn\":".repeat(500);
        check("TxnRequest", &deep, "refused");
    }
}
