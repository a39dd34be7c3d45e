//! Finds the stored values that violate a schema which has just been set. The nodes check only writes.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use quorate_client::config::RESERVED;
use quorate_client::secrets::Secrets;
use quorate_client::{Client, ScanOptions};
use quorate_schema::budget::{self, Mode};
use quorate_schema::{
    Compiled, DOCUMENT_KEYS_MAX, DOCUMENT_MAX_BYTES, DocumentSchema, Settings, parse_value,
};
use quorate_transfer::display_key;
use quorate_types::config_keys::has_value_schema;

use crate::cli::error::CliError;
use crate::cli::exit::Exit;

/// Maximum number of violations that are listed. The others are only counted.
const LISTED_MAX: usize = 100;
/// A check ends within its own budget. This stands in for the deadline of a request.
const CHECK_TIMEOUT: Duration = Duration::from_secs(600);
/// The problem of a setting that would vanish without a check.
const EXPIRES: &str = "has a TTL or a lease, so it will expire; apply or put it again without one";

/// The violations among the stored values.
#[derive(Default)]
pub(super) struct SchemaReport {
    /// The first violations, each as its subject and its problem.
    pub(super) listed: Vec<(String, String)>,
    pub(super) count: usize,
    /// The layers that the schema names, and that have no keys.
    pub(super) empty_layers: Vec<String>,
}

impl SchemaReport {
    /// Checks each value of a prefix, a page at a time.
    pub(super) async fn of_values(
        client: &Client,
        prefix: &str,
        schema: &str,
    ) -> Result<SchemaReport, CliError> {
        let (secrets, compiled) = (client.secrets().await?, compile(schema)?);
        let mut report = SchemaReport::default();
        let own_key = prefix.strip_suffix('/').map(str::to_owned);
        // A user may have permissions on the prefix alone.
        if let Some(key) = own_key
            && let Some(entry) = client.get(key).await.ok().and_then(|got| got.entry)
        {
            on_large_stack(|| report.add_value(&compiled, &secrets, &entry.key, &entry.value))?;
        }
        let mut pages = Box::pin(client.scan_pages(ScanOptions::prefix(prefix.to_owned())));
        while let Some(page) = pages.try_next().await? {
            let entries = page.entries.iter().filter(|entry| {
                has_value_schema(prefix, &entry.key) && !entry.key.starts_with(RESERVED.as_bytes())
            });
            on_large_stack(|| {
                entries.for_each(|it| report.add_value(&compiled, &secrets, &it.key, &it.value));
            })?;
        }
        Ok(report)
    }

    /// Checks each stack of a document schema that has any setting.
    pub(super) async fn of_document(
        client: &Client,
        prefix: &str,
        document: &DocumentSchema,
    ) -> Result<SchemaReport, CliError> {
        let (secrets, compiled) =
            (client.secrets().await?.under(prefix), compile(&document.schema)?);
        let (stored, expiring) = read_settings(client, prefix).await?;
        let settings: Settings<'_> =
            stored.iter().map(|(key, value)| (&key[..], &value[..])).collect();
        let mut report = SchemaReport::default();
        let stacks = document.stacks();
        for name in expiring.iter().filter(|name| stacks.iter().any(|it| it.contains(name))) {
            let key = [prefix.as_bytes(), &name[..]].concat();
            report.add(display_key(&key), EXPIRES.to_owned());
        }
        for stack in stacks {
            let empty = stack.empty_layers(&settings);
            let named = empty.iter().filter(|layer| !layer.is_empty());
            report.empty_layers.extend(named.map(|layer| layer.trim_end_matches('/').to_owned()));
            if empty.len() == stack.directories().len() {
                continue;
            }
            let subject = Some(stack.name()).filter(|name| !name.is_empty());
            let subject = subject.unwrap_or_else(|| prefix.to_owned());
            match on_large_stack(|| attempt(|| stack.violations(&compiled, &settings)))? {
                Err(problem) => report.add(subject, problem),
                Ok(violations) => violations.iter().for_each(|violation| {
                    let is_secret = violation.key.as_ref().is_some_and(|key| secrets.covers(key));
                    report.add(subject.clone(), violation.describe(!is_secret));
                }),
            }
        }
        report.empty_layers.sort();
        report.empty_layers.dedup();
        Ok(report)
    }

    fn add_value(&mut self, schema: &Compiled, secrets: &Secrets, key: &[u8], value: &[u8]) {
        let checked =
            attempt(|| parse_value(key, value).map_or_else(Some, |it| schema.violations(&it)));
        match checked.unwrap_or_else(Some) {
            None => {}
            Some(_) if secrets.covers(key) => {
                self.add(display_key(key), "details would reveal the secret".to_owned());
            }
            Some(problem) => self.add(display_key(key), problem),
        }
    }

    fn add(&mut self, subject: String, problem: String) {
        self.count += 1;
        if self.listed.len() < LISTED_MAX {
            self.listed.push((subject, problem));
        }
    }
}

/// Reads the values of a prefix, by relative key, and lists those of the keys that have a TTL or a lease.
async fn read_settings(
    client: &Client,
    prefix: &str,
) -> Result<(BTreeMap<Bytes, Bytes>, Vec<Bytes>), CliError> {
    let (mut settings, mut expiring, mut bytes) = (BTreeMap::new(), Vec::new(), 0);
    let mut entries = Box::pin(client.scan_all(ScanOptions::prefix(prefix.to_owned())));
    while let Some(entry) = entries.try_next().await? {
        if entry.key.starts_with(RESERVED.as_bytes()) {
            continue;
        }
        bytes += entry.key.len() + entry.value.len();
        if settings.len() == DOCUMENT_KEYS_MAX || bytes > DOCUMENT_MAX_BYTES {
            return Err(failure(format!(
                "the prefix has more than {DOCUMENT_KEYS_MAX} keys or {DOCUMENT_MAX_BYTES} bytes"
            )));
        }
        let name = entry.key.slice(prefix.len()..);
        if entry.expires_at.is_some() || entry.lease.is_some() {
            expiring.push(name.clone());
        }
        settings.insert(name, entry.value);
    }
    Ok((settings, expiring))
}

fn compile(schema: &str) -> Result<Compiled, CliError> {
    on_large_stack(|| attempt(|| Compiled::new(schema)))?
        .and_then(|compiled| compiled)
        .map_err(failure)
}

/// Runs one check with a new budget.
fn attempt<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    budget::start(Mode::Full { remaining: CHECK_TIMEOUT });
    budget::attempt(work).map_err(|exceeded| format!("failed to check it: {exceeded}"))
}

fn on_large_stack<T: Send>(work: impl FnOnce() -> T + Send) -> Result<T, CliError> {
    budget::on_large_stack(work).map_err(failure)
}

fn failure(problem: String) -> CliError {
    CliError::refused(Exit::Failed, problem, "")
}
