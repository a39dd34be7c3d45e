//! Cluster requests for long-running jobs, which must survive elections and restarts.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::TryFutureExt;
use quorate_client::{Admin, ClientError};
use quorate_proto::options::from_wire;
use quorate_proto::v1;
use quorate_types::KeyspaceOptions;
use tokio::time::Instant;

use crate::{BackupError, Observer};

const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Retries a request on retryable errors, for up to a minute.
pub(crate) async fn with_retries<T, F: Future<Output = Result<T, ClientError>>>(
    action: &str,
    send: impl Fn() -> F,
) -> Result<T, BackupError> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        match send().await {
            Err(error) if error.is_retryable() && Instant::now() < deadline => {
                tokio::time::sleep(RETRY_DELAY).await
            }
            result => {
                return result
                    .map_err(|source| BackupError::Client { action: action.to_owned(), source });
            }
        }
    }
}

/// Like [`with_retries`], but reports the first failure, because the retries can take long.
pub(crate) async fn with_reported_retries<T, F: Future<Output = Result<T, ClientError>>>(
    action: &str,
    observer: &dyn Observer,
    send: impl Fn() -> F,
) -> Result<T, BackupError> {
    let is_reported = AtomicBool::new(false);
    let report = |error: &ClientError| {
        if error.is_retryable() && !is_reported.swap(true, Ordering::Relaxed) {
            observer.on_message(&format!("waiting to {action}: {error}; see `quorate advise`"));
        }
    };
    with_retries(action, || send().inspect_err(report)).await
}

/// Surveys the cluster at the start of a job. Does not retry, so that a wrong address fails fast.
pub(crate) async fn survey(admin: &Admin) -> Result<v1::SurveyResponse, BackupError> {
    let result = admin.survey(v1::SurveyRequest {}).await;
    result.map_err(|source| BackupError::Client { action: "query the cluster".to_owned(), source })
}

pub(crate) fn keyspace_options(
    keyspace: &v1::SavedKeyspace,
) -> Result<KeyspaceOptions, BackupError> {
    let options =
        from_wire(&keyspace.options.clone().unwrap_or_default(), KeyspaceOptions::default());
    options.map_err(|error| {
        BackupError::refused(
            format!("keyspace {}: {error}", keyspace.name),
            "use a newer version of quorate",
        )
    })
}
