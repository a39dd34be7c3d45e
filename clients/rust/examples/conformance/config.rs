//! A program that follows a configuration, and rejects versions that contain the name `reject`.

use quorate_client::Client;
use quorate_client::config::{ConfigValues, LiveConfig, LiveEvent};
use serde_json::Value;

use crate::{Command, Outcome, text};

const REJECTED: &str = "the program rejected the values";

/// Reports and returns whether the program accepts a version.
fn load(live: &LiveConfig, values: &ConfigValues) -> bool {
    let is_valid = !values.contains_key(&b"reject"[..]);
    live.report(values, if is_valid { Ok(()) } else { Err(REJECTED) });
    is_valid
}

pub(crate) struct Program {
    pub(crate) live: LiveConfig,
    accepted: ConfigValues,
}

impl Program {
    pub(crate) async fn start(client: &Client, command: Command) -> Outcome<Self> {
        let ladder = format!("linearizable > cached:{}ms", command.max_age_ms).parse()?;
        let layers = Vec::from_iter(command.layers.iter().map(String::as_str));
        let cache_dir = Some(command.cache_dir.into());
        let mut live =
            client.live_config_with_layers(&command.key, &layers, cache_dir, ladder).await?;
        // After a rejection, the last-known-good copy is current.
        for _ in 0..2 {
            let accepted = live.current();
            if load(&live, &accepted) {
                return Ok(Self { live, accepted });
            }
        }
        Err(REJECTED.into())
    }

    /// Handles the next event. Cancel safe.
    pub(crate) async fn receive(&mut self) {
        match self.live.next().await {
            LiveEvent::Changed(values) if load(&self.live, &values) => self.accepted = values,
            LiveEvent::Changed(_) => {}
            LiveEvent::Warning(warning) => eprintln!("{warning}"),
        }
    }

    pub(crate) fn values(&self) -> Value {
        self.accepted.iter().map(|(name, value)| (text(name), text(value))).collect()
    }

    pub(crate) fn report(&self, failure: &str) {
        let health = if failure.is_empty() { Ok(()) } else { Err(failure) };
        self.live.report(&self.accepted, health);
    }
}
