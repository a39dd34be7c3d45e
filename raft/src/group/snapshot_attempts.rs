//! Reports the attempts of writes whose values a replica has received in a snapshot, and not in log entries. Its node
//! may be the only one that knows of another attempt, which a client has replaced since.

use bytes::Bytes;
use quorate_storage::engine::{EngineError, ScanRequest};

use crate::group::Group;
use crate::machine::{AppliedAttempt, live_values};

impl Group {
    /// Reads all values, a page at a time, and reports those whose write the eventual store knows.
    ///
    /// # Errors
    /// [`EngineError`] if the stored data cannot be read.
    pub(crate) async fn report_stored_attempts(&self) -> Result<(), EngineError> {
        let (link, mut start) = (&self.shared.overlay, Some(Bytes::new()));
        while let Some(from) = start {
            let page =
                self.shared.table.scan(&ScanRequest { start: from, ..Default::default() })?;
            let mut known = Vec::new();
            for (key, version) in page.rows {
                for (dot, value) in live_values(&key, Some(version))? {
                    if let Some(attempt) = value.attempt.filter(|it| link.knows_write(it.tag)) {
                        // A slice would keep the whole page in memory.
                        let key = Bytes::copy_from_slice(&key);
                        known.push(AppliedAttempt { key, dot, attempt, is_linearizable: false });
                    }
                }
            }
            link.add_attempts(known);
            start = page.resume;
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}
