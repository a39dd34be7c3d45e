//! The encoding of dots in messages between nodes.

use bytes::Bytes;
use quorate_types::causal::Dots;

use crate::error::EventualError;

/// Encodes dots for the wire. The empty set takes no bytes.
pub(crate) fn dots_to_wire(dots: &Dots) -> Bytes {
    if dots.is_empty() { Bytes::new() } else { dots.to_bytes() }
}

/// Decodes the output of [`dots_to_wire`].
pub(crate) fn dots_from_wire(bytes: &Bytes) -> Result<Dots, EventualError> {
    if bytes.is_empty() { Ok(Dots::new()) } else { Ok(Dots::from_bytes(bytes)?) }
}
