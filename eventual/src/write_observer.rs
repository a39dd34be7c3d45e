//! A hook through which simulations observe every write that a coordinator creates.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use quorate_types::RangeId;

type ObserverFn = dyn Fn(RangeId, &Bytes, &[Bytes]) + Send + Sync;

/// Called with the range, encoded key and deltas of every write that a coordinator creates, before it is
/// acknowledged.
#[doc(hidden)]
#[derive(Clone, Default)]
pub struct WriteObserver(pub Option<Arc<ObserverFn>>);

impl fmt::Debug for WriteObserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Witness")
    }
}

impl WriteObserver {
    pub(crate) fn observe(&self, range: RangeId, key: &Bytes, deltas: &[Bytes]) {
        if let Some(observer) = &self.0 {
            observer(range, key, deltas);
        }
    }
}
