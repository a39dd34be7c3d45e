//! `quorate config export`: writes a prefix as a directory, or in any format that `config apply` reads.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use quorate_client::config::Config;
use quorate_client::private_files;
use quorate_client::secrets::Secrets;
use quorate_config::{flatten, nest};
use quorate_documents::{Node, SettingsForm, write};
use quorate_transfer::{Target, TransferError, display_key, marks};
use serde_json::json;

use super::level::ReadLevel;
use super::read::{no_keys_error, values};
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::output::{Output, write_private_file};

/// Values by relative key, each with its revision if known.
type Values = BTreeMap<Bytes, (Bytes, Option<u64>)>;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate config export app ./conf.d
  quorate config export app app.yaml
  quorate config export app app.json --step 12

Exporting to a directory writes each value to a file, byte for byte. A path that ends in .yaml,
.toml, .json, .properties or .env produces a single document.
In a .env file, db/host is DB_HOST. If the last step was applied from a document in the same
format, only the settings that have changed since are rewritten in it. Other keys become nested
maps: values that parse as a number, boolean, list or map get that type, and all others are
strings. The output gets its final name only once it is complete.")]
pub(in crate::cli) struct ExportArgs {
    /// Key prefix
    prefix: OsString,
    /// Directory, or .yaml, .yml, .toml, .json, .jsonc, .properties or .env file to create; must not exist
    path: PathBuf,
    /// Export the state after this step instead of the current state
    #[arg(long, value_name = "STEP", value_parser = clap::value_parser!(u64).range(1..))]
    step: Option<u64>,
    #[command(flatten)]
    level: ReadLevel,
}

pub(super) async fn run(args: ExportArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let config = args.level.config(&client, &args.prefix)?;
    let values = values(&config, args.step).await?;
    if values.is_empty() {
        return Err(no_keys_error(config.prefix()));
    }
    let secrets = client.secrets().await?.under(config.prefix().as_str());
    let name = args.path.as_os_str().as_encoded_bytes().rsplit(|byte| *byte == b'/').next();
    let has_secrets = values.keys().any(|key| secrets.covers(key));
    match name.and_then(SettingsForm::of_name).filter(|_| !args.path.is_dir()) {
        Some(SettingsForm::Env | SettingsForm::Properties) if args.path.exists() => {
            return Err(TransferError::TargetExists { path: args.path }.into());
        }
        Some(form) => {
            let applied = source(&config, args.step).await?;
            let text = document_text(form, &values, applied, &output)?;
            write_document(&args.path, &text, &marks_in(form, &values, &secrets))?;
        }
        None => export_dir(&args.path, &values, has_secrets.then_some(secrets))?,
    }
    if has_secrets {
        output.notice("secrets are exported unencrypted, readable only by you");
    }
    let (keys, path) = (values.len(), args.path.display().to_string());
    let message = format!("{keys} key(s) to {path}");
    output.text_or_json(message, &json!({"keys": keys, "path": path}))?;
    output.flush()
}

fn export_dir(path: &Path, values: &Values, secrets: Option<Secrets>) -> Result<(), CliError> {
    let mut target = Target::create(path, b"")?;
    if let Some(secrets) = secrets {
        target.protect(secrets)?;
    }
    for (key, (value, _)) in values {
        if let Err(reason) = target.put(key, value)? {
            return Err(CliError::refused(
                Exit::Failed,
                format!("cannot export key {:?} as a file: {reason}", display_key(key)),
                "`quorate export PREFIX --to FILE.jsonl` supports all keys",
            ));
        }
    }
    Ok(target.finish()?)
}

/// Encodes a source document for storage with its step: a line with the format name, then the text.
pub(super) fn encode_document((form, text): (SettingsForm, String)) -> Bytes {
    Bytes::from(format!("{}\n{text}", form.name()))
}

/// The original document that a step was applied from, if known.
async fn source(
    config: &Config,
    step: Option<u64>,
) -> Result<Option<(SettingsForm, String, Node)>, CliError> {
    let steps = config.steps(usize::from(step.is_none())).await?;
    let mut steps = steps.iter();
    let Some(step) = steps.find(|info| step.is_none_or(|number| info.number == number)) else {
        return Ok(None);
    };
    let Some(stored) = config.document(step).await? else {
        return Ok(None);
    };
    let stored = String::from_utf8_lossy(&stored);
    Ok(stored.split_once('\n').and_then(|(name, text)| {
        let form = SettingsForm::of_name(format!(".{name}").as_bytes())?;
        let document = form.parse(text).ok()?;
        Some((form, text.to_owned(), document))
    }))
}

fn document_text(
    form: SettingsForm,
    values: &Values,
    source: Option<(SettingsForm, String, Node)>,
    output: &Output,
) -> Result<String, CliError> {
    let original = source.as_ref().filter(|(source_form, ..)| *source_form == form);
    let edited = |wanted: &Node| form.edit(&original?.1, wanted);
    let warn_if_rewritten = |is_rewritten: bool| {
        if is_rewritten && original.is_some() {
            output.notice("warning: the changes do not fit the layout of the applied file, so the export lacks its comments and formatting");
        }
    };
    let SettingsForm::Document(document_form) = form else {
        let text = flat_text(form, values)?;
        let in_place = form.parse(&text).ok().as_ref().and_then(edited);
        warn_if_rewritten(in_place.is_none());
        return Ok(in_place.unwrap_or(text));
    };
    let keys = values.iter().map(|(key, (value, _))| (key, value));
    let document =
        nest(keys, source.as_ref().map(|(_, _, document)| document)).map_err(|error| {
            CliError::refused(Exit::Failed, error.to_string(), "export to a directory instead")
        })?;
    // An edit treats numbers of equal value as unchanged, but their text is stored.
    let has_values =
        |text: &String| form.parse(text).is_ok_and(|parsed| flatten(&parsed) == flatten(&document));
    let text = edited(&document).filter(has_values);
    warn_if_rewritten(text.is_none());
    text.map_or_else(|| write(&document, document_form), Ok).map_err(|error| {
        let hint = "export to a .json file or a directory instead";
        CliError::refused(Exit::Failed, error.to_string(), hint)
    })
}

/// The name of a key in a document. A key that a `.env` file cannot have gets the name of its variable.
fn name_in(form: SettingsForm, key: &[u8]) -> String {
    let name = String::from_utf8_lossy(key);
    if form == SettingsForm::Env && form.flat_entry(&name, "").is_none() {
        return name.replace(|next: char| !next.is_ascii_alphanumeric(), "_").to_ascii_uppercase();
    }
    name.into_owned()
}

fn flat_text(form: SettingsForm, values: &Values) -> Result<String, CliError> {
    let (mut text, mut keys) = (String::new(), BTreeMap::new());
    let error =
        |message: String| CliError::refused(Exit::Failed, message, "export to a directory instead");
    for (key, (value, _)) in values {
        let (name, shown) = (name_in(form, key), display_key(key));
        let value = str::from_utf8(key).and(str::from_utf8(value)).ok();
        let entry = value.and_then(|value| form.flat_entry(&name, value));
        text += &entry
            .ok_or_else(|| error(format!("key {shown:?} or its value is not valid UTF-8")))?;
        if let Some(other) = keys.insert(name.clone(), shown.clone()) {
            return Err(error(format!("the keys {other:?} and {shown:?} would both be {name}")));
        }
    }
    Ok(text)
}

/// The marks that protect the secrets under their names in a document.
fn marks_in(form: SettingsForm, values: &Values, secrets: &Secrets) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for key in values.keys() {
        let name = name_in(form, key);
        let marks = marks::relative(secrets, key, b"").into_iter();
        all.extend(marks.map(|mark| if name.starts_with(&mark) { mark } else { name.clone() }));
    }
    all
}

fn write_document(path: &Path, text: &str, marks: &BTreeSet<String>) -> Result<(), CliError> {
    marks::write(path, marks)?;
    // A replaced file would keep its mode, but an export with secrets is always private.
    if !marks.is_empty() && path.is_file() {
        private_files::restrict(path).map_err(|error| CliError::file("protect", path, error))?;
    }
    write_private_file(path, text.as_bytes())
}
