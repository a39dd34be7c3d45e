//! The permissions that an open stream depends on. The auth middleware checks them again whenever
//! users or roles change, and ends the stream if one is revoked.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_cluster::access::view::Requirement;
use tracing_mutex::parkinglot::Mutex;

/// The permissions of one stream, grouped by the message that required them. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct StreamPermissions(Arc<Mutex<Groups>>);

#[derive(Debug, Default)]
struct Groups {
    needs: BTreeMap<u64, Vec<Requirement<'static>>>,
    next_id: u64,
}

/// Keeps the permissions of one message registered with its stream until it is dropped.
#[derive(Debug, Default)]
#[must_use]
pub struct PermissionGuard {
    /// `None` if the call is not a stream.
    stream: Option<StreamPermissions>,
    id: u64,
}

impl StreamPermissions {
    /// Registers permissions until the returned guard is dropped.
    pub(super) fn register(&self, needs: Vec<Requirement<'static>>) -> PermissionGuard {
        let mut groups = self.0.lock();
        let id = groups.next_id;
        groups.next_id += 1;
        groups.needs.insert(id, needs);
        PermissionGuard { stream: Some(self.clone()), id }
    }

    /// Returns all permissions that are registered now.
    pub(super) fn all(&self) -> Vec<Requirement<'static>> {
        self.0.lock().needs.values().flatten().cloned().collect()
    }
}

impl PermissionGuard {
    /// Keeps the permissions registered until the stream ends. Only for a call's first message:
    /// a stream that does this for each of its messages grows without limit.
    pub(super) fn keep_until_stream_ends(mut self) {
        self.stream = None;
    }
}

impl Drop for PermissionGuard {
    fn drop(&mut self) {
        if let Some(stream) = &self.stream {
            stream.0.lock().needs.remove(&self.id);
        }
    }
}
