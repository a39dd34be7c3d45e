//! `quorate config history` of one setting.

use quorate_client::Client;
use quorate_client::config::{Config, SettingVersion};
use quorate_transfer::display_key;
use serde_json::{Map, Value};

use super::read::{row, step_json};
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::output::Output;
use crate::cli::output::table::table;
use crate::value_json::put_bytes;

/// Longer values are truncated in the table.
const VALUE_SHOWN_CHARACTERS: usize = 60;

#[derive(Clone, Copy)]
pub(super) struct Options {
    /// Maximum number of values, or 0 for all.
    pub limit: usize,
    /// Whether to show the values of a secret.
    pub reveal: bool,
}

pub(super) async fn print(
    client: &Client,
    config: &Config,
    name: &[u8],
    options: Options,
    mut output: Output,
) -> Result<(), CliError> {
    let key = config.prefix().key(name);
    let mut versions = config.setting_history(name, options.limit).await?;
    if versions.is_empty() {
        return Err(CliError::refused(
            Exit::NotFound,
            format!("no setting {:?}, and no step has changed it", display_key(&key)),
            "`quorate config show PREFIX` lists the settings",
        ));
    }
    if !options.reveal {
        let secrets = client.secrets().await?;
        let values = versions.iter_mut().filter_map(|version| version.value.as_mut());
        values.for_each(|value| secrets.mask(&key, value));
    }
    if output.is_json() {
        versions.iter().try_for_each(|version| output.json(&version_json(version)))?;
    } else {
        let headers = ["step", "time", "author", "value", "what for"];
        output.line(table(&headers, versions.iter().map(version_row)))?;
    }
    output.flush()
}

fn version_row(version: &SettingVersion) -> [String; 5] {
    let mut value = version.value.as_ref().map_or("(removed)".to_owned(), |it| display_key(it));
    if let Some((end, _)) = value.char_indices().nth(VALUE_SHOWN_CHARACTERS) {
        value.replace_range(end.., "…");
    }
    match version.step.as_ref().map(row) {
        Some([number, time, author, .., purpose]) => [number, time, author, value, purpose],
        None => ["-", "", "", &value, "[outside a step]"].map(str::to_owned),
    }
}

fn version_json(version: &SettingVersion) -> Value {
    let mut object = match version.step.as_ref().map(step_json) {
        Some(Value::Object(step)) => step,
        _ => Map::from_iter([("step".to_owned(), Value::Null)]),
    };
    match &version.value {
        Some(value) => put_bytes(&mut object, "value", value),
        None => drop(object.insert("deleted".to_owned(), true.into())),
    }
    object.into()
}
