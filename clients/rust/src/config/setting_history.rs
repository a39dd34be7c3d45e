//! The history of one setting, from the change lists of a prefix's steps.

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};

use super::error::ConfigError;
use super::layout::ConfigPrefix;
use super::step::{ChangeList, StepInfo};
use super::store::Config;

/// Maximum number of steps whose changes are fetched concurrently.
const CONCURRENT_STEPS_MAX: usize = 16;

/// One value that a setting has had.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SettingVersion {
    /// The value. `None` if the setting was removed.
    pub value: Option<Bytes>,
    /// The step that wrote it. `None` if it was written outside the retained steps, such as by a put.
    pub step: Option<StepInfo>,
}

impl Config {
    /// Takes this prefix for the key of a setting. Returns the closest configuration with steps that contains the
    /// key, and the key's name in it. `None` if there is none, or if an enclosing prefix cannot be read.
    pub async fn enclosing(&self) -> Option<(Config, String)> {
        let key = self.prefix.as_str().trim_end_matches('/');
        let mut lengths: Vec<usize> = key.rmatch_indices('/').map(|(slash, _)| slash + 1).collect();
        lengths.push(0);
        for length in lengths {
            let (prefix, name) = key.split_at(length);
            let config = Config { prefix: ConfigPrefix::new(prefix).ok()?, ..self.clone() };
            if !config.steps(1).await.ok()?.is_empty() {
                return Some((config, name.to_owned()));
            }
        }
        None
    }

    /// Lists up to `limit` versions of the setting `name`, newest first; 0 lists all. Of consecutive writes
    /// outside steps, only the last is known.
    ///
    /// # Errors
    ///
    /// See [`ConfigError`].
    pub async fn setting_history(
        &self,
        name: &[u8],
        limit: usize,
    ) -> Result<Vec<SettingVersion>, ConfigError> {
        let limit = if limit == 0 { usize::MAX } else { limit };
        let current = self.client.get_with(self.prefix.key(name), self.read_options()).await?;
        // The value that the next newer version replaced.
        let mut later = current.entry.map(|entry| entry.value);
        let changes = stream::iter(self.steps(0).await?).map(|step| async move {
            let text = self.read_chunks(&step.changes).await?;
            let mut list = ChangeList::decode(&text).ok_or_else(|| self.corrupt(step.number))?;
            Ok::<_, ConfigError>((list.0.remove(name), step))
        });
        let (mut changes, mut versions) = (changes.buffered(CONCURRENT_STEPS_MAX), Vec::new());
        while versions.len() < limit
            && let Some((change, step)) = changes.try_next().await?
        {
            let Some(change) = change else { continue };
            let value = self.optional_content(change.after).await?;
            if later != value {
                versions.push(SettingVersion { value: later, step: None });
            }
            versions.push(SettingVersion { value, step: Some(step) });
            later = self.optional_content(change.before).await?;
        }
        if later.is_some() {
            versions.push(SettingVersion { value: later, step: None });
        }
        versions.truncate(limit);
        Ok(versions)
    }

    async fn optional_content(&self, name: Option<String>) -> Result<Option<Bytes>, ConfigError> {
        match name {
            Some(name) => self.content(&name).await.map(Some),
            None => Ok(None),
        }
    }
}
