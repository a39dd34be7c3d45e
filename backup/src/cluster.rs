//! Cluster requests for long-running jobs, which must survive elections and restarts.

use std::time::Duration;

use quorate_client::{Admin, ClientError};
use quorate_proto::options::from_wire;
use quorate_proto::v1;
use quorate_types::KeyspaceOptions;
use tokio::time::Instant;

use crate::BackupError;

const PATIENCE: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(200);

/// Retries a request on retryable errors, for up to a minute.
pub(crate) async fn patiently<T, F: Future<Output = Result<T, ClientError>>>(
    doing: &str,
    ask: impl Fn() -> F,
) -> Result<T, BackupError> {
    let until = Instant::now() + PATIENCE;
    loop {
        match ask().await {
            Err(error) if error.is_retryable() && Instant::now() < until => {
                tokio::time::sleep(PAUSE).await
            }
            asked => {
                return asked.map_err(|source| BackupError::Client {
                    doing: doing.to_owned(),
                    source,
                });
            }
        }
    }
}

/// Surveys the cluster at the start of a job. Does not retry, so that a wrong address fails fast.
pub(crate) async fn survey(admin: &Admin) -> Result<v1::SurveyResponse, BackupError> {
    let asked = admin.survey(v1::SurveyRequest {}).await;
    asked.map_err(|source| BackupError::Client {
        doing: "query the cluster".to_owned(),
        source,
    })
}

pub(crate) fn options_of(keyspace: &v1::SavedKeyspace) -> Result<KeyspaceOptions, BackupError> {
    let options = from_wire(
        &keyspace.options.clone().unwrap_or_default(),
        KeyspaceOptions::default(),
    );
    options.map_err(|error| {
        BackupError::refused(
            format!("keyspace {}: {error}", keyspace.name),
            "use a newer version of quorate",
        )
    })
}
