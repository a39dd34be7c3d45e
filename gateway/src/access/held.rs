//! The permissions that an open stream depends on. The auth middleware checks them again whenever
//! users or roles change, and ends the stream if one is revoked.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_cluster::access::view::Need;

/// The permissions of one stream, grouped by the message that required them. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct HeldNeeds(Arc<Mutex<Groups>>);

#[derive(Debug, Default)]
struct Groups {
    needs: BTreeMap<u64, Vec<Need<'static>>>,
    next_id: u64,
}

/// Keeps the permissions of one message registered with its stream until it is dropped.
#[derive(Debug, Default)]
#[must_use]
pub struct Hold {
    /// `None` if the call is not a stream.
    stream: Option<HeldNeeds>,
    id: u64,
}

impl HeldNeeds {
    /// Registers permissions until the returned guard is dropped.
    pub(super) fn hold(&self, needs: Vec<Need<'static>>) -> Hold {
        let mut groups = self.0.lock();
        let id = groups.next_id;
        groups.next_id += 1;
        groups.needs.insert(id, needs);
        Hold {
            stream: Some(self.clone()),
            id,
        }
    }

    /// Returns all permissions that are registered now.
    pub(super) fn all(&self) -> Vec<Need<'static>> {
        self.0.lock().needs.values().flatten().cloned().collect()
    }
}

impl Hold {
    /// Keeps the permissions registered until the stream ends. Only for a call's first message:
    /// a stream that does this for each of its messages grows without limit.
    pub(super) fn until_stream_ends(mut self) {
        self.stream = None;
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        if let Some(stream) = &self.stream {
            stream.0.lock().needs.remove(&self.id);
        }
    }
}
