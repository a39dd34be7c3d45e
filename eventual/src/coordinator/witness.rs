//! A hook through which simulations observe every write that a coordinator creates.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use quorate_types::RangeId;

type Hears = dyn Fn(RangeId, &Bytes, &[Bytes]) + Send + Sync;

/// Called with the range, encoded key and deltas of every write that a coordinator creates, before it is
/// acknowledged.
#[doc(hidden)]
#[derive(Clone, Default)]
pub struct Witness(pub Option<Arc<Hears>>);

impl fmt::Debug for Witness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Witness")
    }
}

impl Witness {
    pub(crate) fn saw(&self, range: RangeId, key: &Bytes, deltas: &[Bytes]) {
        if let Some(witness) = &self.0 {
            witness(range, key, deltas);
        }
    }
}
