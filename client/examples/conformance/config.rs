//! A program that follows a configuration, and rejects versions that contain the name `reject`.

use quorate_client::Client;
use quorate_client::config::{ConfigValues, LiveConfig, LiveEvent};
use serde_json::Value;

use crate::{Command, Outcome, text};

pub(crate) struct Program {
    pub(crate) live: LiveConfig,
    accepted: ConfigValues,
}

impl Program {
    pub(crate) async fn start(client: &Client, command: Command) -> Outcome<Self> {
        let ladder = format!("linearizable > cached:{}ms", command.max_age_ms).parse()?;
        let mut live = client
            .live_config(&command.key, Some(command.cache_dir.into()), ladder)
            .await?;
        let accepted = live.current();
        live.report(&accepted, Ok(()));
        Ok(Self { live, accepted })
    }

    /// Handles the next event. Cancel safe.
    pub(crate) async fn receive(&mut self) {
        let LiveEvent::Changed(values) = self.live.next().await else {
            return;
        };
        if values.contains_key(&b"reject"[..]) {
            self.live
                .report(&values, Err("the program rejected the values"));
        } else {
            self.live.report(&values, Ok(()));
            self.accepted = values;
        }
    }

    pub(crate) fn values(&self) -> Value {
        self.accepted
            .iter()
            .map(|(name, value)| (text(name), text(value)))
            .collect()
    }

    pub(crate) fn report(&self, failure: &str) {
        let health = if failure.is_empty() {
            Ok(())
        } else {
            Err(failure)
        };
        self.live.report(&self.accepted, health);
    }
}
