//! Limits the number of list entries in a gRPC request before it is decoded.
//!
//! An empty entry takes 2 bytes on the wire and up to 200 when decoded, so a message within the size
//! limit could take gigabytes before validation sees its lists. This module scans the wire format of
//! large messages as they arrive. It buffers nothing, and only counts the bytes of small messages.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use http_body::Frame;
use prost_reflect::DescriptorPool;
use quorate_proto::{ETCD_DESCRIPTOR_SET, FILE_DESCRIPTOR_SET, Rpc};
use tonic::Status;

use crate::request::errors::GatewayError;

/// A message may have this many list entries at all levels, and one more per [`BYTES_PER_ENTRY`].
const ENTRIES_BASE: u64 = 131_072;
const BYTES_PER_ENTRY: u64 = 32;
/// A message up to this size cannot exceed the limit.
const UNSCANNED_MAX_BYTES: u64 = 2 * ENTRIES_BASE;
/// Maximum nesting of messages. The decoder's own limit is lower.
const DEPTH_MAX: usize = 128;
/// The gRPC frame header: a compression flag and a 32-bit length.
const HEADER_BYTES: u32 = 5;

const MALFORMED: &str = "it is not a valid protobuf message";

#[derive(Clone, Copy, Default)]
struct Field {
    is_repeated: bool,
    /// The index of its type in [`Types::messages`], if it is a message.
    message: Option<usize>,
}

/// The message types of all services.
#[derive(Default)]
struct Types {
    /// The fields of each type, by number.
    messages: Vec<BTreeMap<u64, Field>>,
    /// The request type of each method, by its path.
    requests: BTreeMap<String, usize>,
}

static TYPES: LazyLock<Types> = LazyLock::new(|| {
    let mut types = Types::default();
    for descriptors in [FILE_DESCRIPTOR_SET, ETCD_DESCRIPTOR_SET] {
        types.add(
            &DescriptorPool::decode(descriptors)
                .expect("the descriptors generated at build time are valid"),
        );
    }
    types
});

impl Types {
    fn add(&mut self, pool: &DescriptorPool) {
        let names = pool.all_messages().map(|message| message.full_name().to_owned());
        let indexes: BTreeMap<String, usize> = names.zip(self.messages.len()..).collect();
        for message in pool.all_messages() {
            let fields = message.fields().map(|field| {
                let kind = field.kind();
                let description = Field {
                    is_repeated: field.is_list() || field.is_map(),
                    message: kind.as_message().map(|inner| indexes[inner.full_name()]),
                };
                (u64::from(field.number()), description)
            });
            self.messages.push(fields.collect());
        }
        for service in pool.services() {
            for method in service.methods() {
                let path = format!("/{}/{}", service.full_name(), method.name());
                self.requests.insert(path, indexes[method.input().full_name()]);
            }
        }
    }
}

/// The next element that the scanner expects.
#[derive(Clone, Copy)]
enum Expected {
    Header,
    Key,
    Varint,
    Length(Field),
}

struct OpenMessage {
    type_index: usize,
    /// The offset in the stream at which it ends.
    end: u64,
}

/// Scans the messages of one call.
struct Scanner {
    rpc: Rpc,
    expected: Expected,
    /// The header or varint that is being read, and how many of its bytes have arrived.
    number: u64,
    number_bytes: u32,
    /// The offset in the stream of the next byte to look at, and of the next byte to arrive.
    offset: u64,
    received: u64,
    open: Vec<OpenMessage>,
    entries_left: u64,
}

impl Scanner {
    fn new(rpc: Rpc) -> Scanner {
        Scanner {
            rpc,
            expected: Expected::Header,
            number: 0,
            number_bytes: 0,
            offset: 0,
            received: 0,
            open: Vec::new(),
            entries_left: 0,
        }
    }

    pub(crate) fn scan(&mut self, chunk: &[u8]) -> Result<(), &'static str> {
        let start = self.received;
        self.received += chunk.len() as u64;
        while self.offset < self.received {
            let byte = chunk[(self.offset - start) as usize];
            self.offset += 1;
            let is_complete = if matches!(self.expected, Expected::Header) {
                self.number = self.number << 8 | u64::from(byte);
                self.number_bytes + 1 == HEADER_BYTES
            } else {
                let bits = u64::from(byte & 0x7f).checked_shl(7 * self.number_bytes);
                self.number |= bits.ok_or(MALFORMED)?;
                byte < 0x80
            };
            self.number_bytes += 1;
            if is_complete {
                self.number_bytes = 0;
                let number = std::mem::take(&mut self.number);
                self.expected = self.advance(number)?;
            }
        }
        Ok(())
    }

    /// Handles a complete header or varint, and returns what follows it.
    fn advance(&mut self, number: u64) -> Result<Expected, &'static str> {
        match (self.expected, self.open.last()) {
            (Expected::Header, _) | (_, None) => {
                let size_bytes = number & u64::from(u32::MAX);
                self.entries_left = ENTRIES_BASE + size_bytes / BYTES_PER_ENTRY;
                let is_large = size_bytes > UNSCANNED_MAX_BYTES;
                let request = is_large.then(|| TYPES.requests.get(self.rpc.path()).copied());
                self.enter_or_skip(request.flatten(), size_bytes)?;
            }
            (Expected::Key, Some(message)) => match number & 7 {
                0 => return Ok(Expected::Varint),
                1 => self.offset += 8,
                2 => {
                    let field = TYPES.messages[message.type_index].get(&(number >> 3));
                    return Ok(Expected::Length(field.copied().unwrap_or_default()));
                }
                5 => self.offset += 4,
                // No message has groups.
                _ => return Err(MALFORMED),
            },
            (Expected::Varint, _) => {}
            (Expected::Length(field), _) => {
                let left = self.entries_left.checked_sub(field.is_repeated.into());
                self.entries_left =
                    left.ok_or("its lists have too many entries; send fewer at a time")?;
                self.enter_or_skip(field.message, number)?;
            }
        }
        while let Some(message) = self.open.pop_if(|message| message.end <= self.offset) {
            if message.end < self.offset {
                return Err(MALFORMED);
            }
        }
        Ok(if self.open.is_empty() { Expected::Header } else { Expected::Key })
    }

    fn enter_or_skip(
        &mut self,
        type_index: Option<usize>,
        size_bytes: u64,
    ) -> Result<(), &'static str> {
        let end = self.offset.checked_add(size_bytes).ok_or(MALFORMED)?;
        if self.open.len() >= DEPTH_MAX || self.open.last().is_some_and(|outer| outer.end < end) {
            return Err(MALFORMED);
        }
        match type_index {
            Some(type_index) => self.open.push(OpenMessage { type_index, end }),
            None => self.offset = end,
        }
        Ok(())
    }
}

/// Wraps the body of a call. Reading it fails with the status from `to_status` at a message that has
/// too many list entries.
pub(crate) fn limit_body(body: Body, rpc: Rpc, to_status: fn(GatewayError) -> Status) -> Body {
    Body::new(LimitedBody { body, scanner: Some(Scanner::new(rpc)), to_status })
}

struct LimitedBody {
    body: Body,
    /// `None` after an error.
    scanner: Option<Scanner>,
    to_status: fn(GatewayError) -> Status,
}

impl HttpBody for LimitedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        let Some(scanner) = &mut this.scanner else {
            return Poll::Ready(None);
        };
        let frame = ready!(Pin::new(&mut this.body).poll_frame(task));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
            && let Err(problem) = scanner.scan(data)
        {
            this.scanner = None;
            let status = (this.to_status)(GatewayError::field("message", problem));
            return Poll::Ready(Some(Err(axum::Error::new(status))));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use quorate_proto::v1;

    use super::*;

    /// A pipelined batch of a large put and of empty operations, with its frame header.
    fn framed_batch(empty_operations: usize) -> Vec<u8> {
        let put = v1::operation::Operation::Put(v1::operation::Put {
            value: vec![0x12; 300_000].into(),
            ttl_ms: u64::MAX,
            ..Default::default()
        });
        let mut operations = vec![v1::Operation::default(); empty_operations];
        operations.push(v1::Operation { operation: Some(put) });
        let request = v1::PipelineRequest {
            request: Some(v1::pipeline_request::Request::Batch(v1::BatchRequest {
                operations,
                ..Default::default()
            })),
            ..Default::default()
        };
        let message = request.encode_to_vec();
        [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
    }

    #[test]
    fn entries_are_counted_per_message_however_the_bytes_arrive() {
        let (allowed, refused, empty) = (framed_batch(140_000), framed_batch(160_000), [0; 5]);
        for chunk_bytes in [1, 7, 1 << 20] {
            let mut scanner = Scanner::new(Rpc::KvPipeline);
            let mut scan =
                |bytes: &[u8]| bytes.chunks(chunk_bytes).try_for_each(|chunk| scanner.scan(chunk));
            assert_eq!(scan(&[&allowed[..], &empty, &allowed].concat()), Ok(()));
            assert!(scan(&refused).unwrap_err().contains("too many entries"));
        }
    }
}
