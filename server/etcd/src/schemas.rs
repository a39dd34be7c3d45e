//! Schema validation of the values that etcd clients put, including those in every branch of a transaction.
//! Invalid values are refused before anything is proposed to the log.

use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::request::schema::Checker;
use quorate_gateway::request::validate::with_list_index;
use quorate_proto::etcd::etcdserverpb::request_op::Request;
use quorate_proto::etcd::etcdserverpb::{PutRequest, TxnRequest};
use tokio::time::Instant;
use tonic::Status;

use super::{EtcdStore, errors, find_keyspace};

impl EtcdStore {
    /// Validates a change against the keyspace's schemas, if it has any.
    ///
    /// # Errors
    ///
    /// `INVALID_ARGUMENT`, with the location of the error in the request and in the value.
    pub(super) async fn check_schemas(
        &self,
        deadline: Instant,
        check: impl Fn(&mut Checker<'_>) -> Result<(), GatewayError> + Sync,
    ) -> Result<(), Status> {
        let catalog = self.gateway.node().catalog();
        let options = &find_keyspace(&catalog, &self.keyspace)?.0.options;
        let checked = self.gateway.schemas().check(options, deadline, check).await;
        checked.map_err(|error| match error {
            GatewayError::TimedOut => errors::timed_out(),
            error => Status::new(error.code(), format!("etcdserver: {error}")),
        })
    }
}

pub(super) fn put(checker: &mut Checker<'_>, put: &PutRequest) -> Result<(), GatewayError> {
    // The existing value was validated when it was written.
    if put.ignore_value {
        return Ok(());
    }
    checker.value("value", &put.key, &put.value)
}

pub(super) fn txn(checker: &mut Checker<'_>, request: &TxnRequest) -> Result<(), GatewayError> {
    for (list, operations) in [("success", &request.success), ("failure", &request.failure)] {
        for (at, operation) in operations.iter().enumerate() {
            let checked = match &operation.request {
                Some(Request::RequestPut(one)) => put(checker, one),
                Some(Request::RequestTxn(inner)) => txn(checker, inner),
                Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => Ok(()),
            };
            with_list_index(list, at, checked)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_proto::etcd::etcdserverpb::RequestOp;

    use quorate_types::KeyspaceOptions;

    use super::*;
    use quorate_gateway::request::schema::Schemas;

    async fn check(
        work: impl Fn(&mut Checker<'_>) -> Result<(), GatewayError> + Sync,
    ) -> Result<(), GatewayError> {
        Schemas::default().check(&options(), Instant::now(), work).await
    }

    fn options() -> KeyspaceOptions {
        let schema = r#"{"type":"integer"}"#.to_owned();
        KeyspaceOptions {
            schemas: [("ports/".to_owned(), schema)].into(),
            ..KeyspaceOptions::default()
        }
    }

    fn put_of(key: &'static str, value: &'static str) -> PutRequest {
        PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
    }

    fn operation(request: Request) -> RequestOp {
        RequestOp { request: Some(request) }
    }

    #[tokio::test]
    async fn schema_error_names_its_path_in_the_transaction() {
        let inner = TxnRequest {
            failure: vec![
                operation(Request::RequestPut(put_of("ports/web", "80"))),
                operation(Request::RequestPut(put_of("ports/web", "eighty"))),
            ],
            ..TxnRequest::default()
        };
        let outer = TxnRequest {
            success: vec![operation(Request::RequestTxn(inner))],
            ..TxnRequest::default()
        };
        let error = check(|checker| txn(checker, &outer)).await.unwrap_err().to_string();
        let path = "success[0].failure[1].value: does not match the schema of `ports/`: /: ";
        assert!(error.starts_with(path), "{error}");
        check(|checker| put(checker, &put_of("other", "eighty"))).await.unwrap();
        let kept = PutRequest { ignore_value: true, ..put_of("ports/web", "") };
        check(|checker| put(checker, &kept)).await.unwrap();
        check(|checker| put(checker, &put_of("ports/web", ""))).await.unwrap_err();
    }
}
