//! Splits a request body into JSON objects as it arrives, without parsing their contents. A unary call reads
//! the first object, and a streaming call reads all.

use axum::body::{Body, BodyDataStream};
use bytes::{Buf, Bytes, BytesMut};
use futures::StreamExt;
use tonic::Status;

/// Maximum size of one object. etcd accepts requests of 1.5 MiB, base64 adds a third, and field names add
/// more.
pub(super) const OBJECT_MAX_BYTES: usize = 4 << 20;

/// Reads the JSON objects of a body one at a time.
pub(super) struct ObjectReader {
    body: BodyDataStream,
    splitter: ObjectSplitter,
}

/// Finds object boundaries in bytes that arrive in chunks. It examines each byte once.
#[derive(Debug, Default)]
struct ObjectSplitter {
    bytes: BytesMut,
    /// The number of buffered bytes already examined.
    scanned: usize,
    /// The number of open braces and brackets.
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl ObjectReader {
    pub(super) fn new(body: Body) -> ObjectReader {
        ObjectReader { body: body.into_data_stream(), splitter: ObjectSplitter::default() }
    }

    /// Returns the next object, or `None` at the end of the body.
    ///
    /// # Errors
    ///
    /// The input is not an object, the body ends early or fails, or an object is too large.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(object) = self.splitter.next_object()? {
                return Ok(Some(object));
            }
            match self.body.next().await {
                Some(Ok(bytes)) => self.splitter.bytes.extend_from_slice(&bytes),
                None if self.splitter.bytes.is_empty() => return Ok(None),
                // etcd's message.
                None => return Err(Status::invalid_argument("unexpected EOF")),
                Some(Err(error)) => return Err(Status::cancelled(error.to_string())),
            }
        }
    }
}

impl ObjectSplitter {
    /// Returns the next object, if it has arrived completely.
    fn next_object(&mut self) -> Result<Option<Bytes>, Status> {
        if self.scanned == 0 {
            let blank = |byte: &&u8| byte.is_ascii_whitespace();
            self.bytes.advance(self.bytes.iter().take_while(blank).count());
            if self.bytes.first().is_some_and(|byte| *byte != b'{') {
                return Err(Status::invalid_argument("json: request must be an object: {…}"));
            }
        }
        while let Some(byte) = self.bytes.get(self.scanned) {
            self.scanned += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' if self.in_string => self.is_escaped = true,
                b'"' => self.in_string = !self.in_string,
                _ if self.in_string => {}
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' => self.depth -= 1,
                _ => {}
            }
            if self.depth == 0 {
                let object = self.bytes.split_to(self.scanned).freeze();
                self.scanned = 0;
                return Ok(Some(object));
            }
            if self.scanned > OBJECT_MAX_BYTES {
                return Err(Status::resource_exhausted(format!(
                    "etcdserver: request exceeds {OBJECT_MAX_BYTES} bytes of JSON"
                )));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::convert::Infallible;

    use futures::stream;
    use tonic::Code;

    use super::*;

    /// Splits a body that arrives in chunks of `piece` bytes.
    async fn split_body(body: &str, piece: usize) -> Result<Vec<String>, Status> {
        let pieces = body.as_bytes().chunks(piece);
        let pieces: Vec<_> =
            pieces.map(|piece| Ok::<_, Infallible>(Bytes::copy_from_slice(piece))).collect();
        let mut objects = ObjectReader::new(Body::from_stream(stream::iter(pieces)));
        let mut found = Vec::new();
        while let Some(object) = objects.next().await? {
            found.push(String::from_utf8(object.to_vec()).unwrap());
        }
        Ok(found)
    }

    #[tokio::test]
    async fn object_boundaries_do_not_depend_on_chunking() {
        let body = "\n {\"a\":[{},\"}\"]}{\"\\\"}\":\"\\\\\"}\r\n\t{} ";
        for piece in 1..=body.len() {
            let found = split_body(body, piece).await.unwrap();
            assert_eq!(found, ["{\"a\":[{},\"}\"]}", "{\"\\\"}\":\"\\\\\"}", "{}"]);
        }
        assert!(split_body(" \n", 1).await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn non_objects_are_rejected() {
        for body in ["[]", "null", "{}x", "{\"a\":\"", "{", "\"{}\""] {
            let refused = split_body(body, 2).await.unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument, "{body}");
        }
    }

    #[tokio::test]
    async fn oversized_object_is_rejected() {
        let long = format!("{{\"a\":\"{}", "x".repeat(OBJECT_MAX_BYTES));
        let refused = split_body(&long, 1 << 16).await.unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted);
    }
}
