//! The first read of an instance. It leaves the last-known-good copy unchanged until the values have worked.

use quorate_types::chain;

use super::state::InstanceState;
use super::versions::{Version, Versions};
use super::{ConfigValues, LiveConfig};
use crate::cached::{Cached, CachedError, CachedLadder, file};
use crate::response::Receipt;

/// The values with which a program starts. For Quorate's own programs; not part of the client's API.
#[doc(hidden)]
pub struct Startup {
    cached: Cached,
    ladder: CachedLadder,
    versions: Versions,
    /// How the values were read.
    pub receipt: Receipt,
    /// Why the copy was used although a server responded.
    pub refusal: Option<String>,
}

impl Startup {
    /// Reads the values from a server, or else from the copy.
    ///
    /// # Errors
    ///
    /// See [`CachedError`].
    pub async fn read(cached: Cached, ladder: CachedLadder) -> Result<Self, CachedError> {
        cached.use_for_instance();
        let is_usable = cached.age().is_some_and(|age| Some(age) <= ladder.max_age);
        let copy = is_usable.then(|| cached.version());
        let (state, refusal) = cached.read_with_refusal(&ladder).await?;
        let versions = Versions::new(cached.version(), copy);
        let startup = Self {
            cached,
            ladder,
            versions,
            receipt: state.receipt,
            refusal,
        };
        if startup.fallback().is_none() {
            // There is nothing to lose. A failure is reported when the values are saved again.
            let _ = startup.save().await;
        }
        Ok(startup)
    }

    /// The values to try first.
    pub fn values(&self) -> &ConfigValues {
        &self.versions.applied.values
    }

    /// The values of the last-known-good copy, if it is usable and differs.
    pub fn fallback(&self) -> Option<&ConfigValues> {
        self.versions
            .fallback()
            .filter(|copy| *copy != self.values())
    }

    /// Saves [`values`](Self::values) as the copy.
    ///
    /// # Errors
    ///
    /// A warning for the user.
    pub async fn save(&self) -> Result<(), String> {
        match self
            .cached
            .path()
            .zip(self.versions.applied.snapshot.clone())
        {
            Some((path, snapshot)) if self.receipt.cached_age.is_none() => {
                file::write(path, snapshot)
                    .await
                    .map_err(|error| chain(&error))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Starts to follow the prefix. A supervisor reports on every version, and decides when to fall back.
    pub fn follow(self, is_supervisor: bool) -> LiveConfig {
        let state = InstanceState::new(self.versions, is_supervisor);
        LiveConfig::spawn(self.cached, self.ladder, state)
    }
}

impl Cached {
    /// The copy in memory.
    pub(super) fn version(&self) -> Version {
        let snapshot = self.snapshot();
        let entries = snapshot.iter().flat_map(|snapshot| &snapshot.entries);
        let values =
            self.relative_values(entries.map(|(key, (value, _))| (key.clone(), value.clone())));
        Version { values, snapshot }
    }
}
