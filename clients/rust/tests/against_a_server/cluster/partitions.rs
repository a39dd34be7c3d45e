//! What the scripted servers refuse or serve at a later rung: in a partition, and in a `strong` keyspace.

use quorate_client::{Code, Request, Response};
use quorate_proto::v1;

use super::{Cluster, Reply, STRONG_KEYSPACE, Server, is_eventual, refusal};

impl Cluster {
    /// Makes exactly these servers serve only the last rung of a ladder, and refuse other requests.
    pub fn isolate(&self, servers: impl IntoIterator<Item = usize>) {
        self.shared.state.lock().isolated = servers.into_iter().collect();
    }

    /// Sets the region of each server.
    pub fn set_regions(&self, regions: &[&'static str]) {
        self.shared.state.lock().regions = regions.to_vec();
    }

    /// Refuses all gets, as for a user who may only write.
    pub fn deny_gets(&self) {
        self.shared.state.lock().denies_gets = true;
    }
}

impl Server {
    /// Serves a request that has no scripted fault.
    pub(super) fn serve(&self, request: Request) -> Reply {
        let (is_isolated, denies_gets) = {
            let state = self.shared.state.lock();
            (state.isolated.contains(&self.index), state.denies_gets)
        };
        let refuse = |code: Code, reason| {
            Reply::Error(v1::Error { code: code as u32, ..refusal(reason, "none") })
        };
        let rungs = request.consistency().map_or(0, |it| it.rungs.len() as u32);
        if denies_gets && matches!(request, Request::Get(_)) {
            return refuse(Code::PermissionDenied, "PERMISSION_DENIED");
        }
        if request.keyspace() == Some(STRONG_KEYSPACE) && is_eventual(request.consistency()) {
            return refuse(Code::FailedPrecondition, "LEVEL_NOT_SERVED");
        }
        if is_isolated && rungs < 2 {
            return refuse(Code::Unavailable, "NO_MAJORITY");
        }
        let mut response = self.shared.apply(request);
        if is_isolated
            && let Response::Get(v1::GetResponse { receipt: Some(receipt), .. })
            | Response::Put(v1::PutResponse { receipt: Some(receipt), .. })
            | Response::Scan(v1::ScanResponse { receipt: Some(receipt), .. }) = &mut response
        {
            receipt.rung = rungs - 1;
        }
        Reply::Response(Box::new(response))
    }
}
