//! Validates values against the JSON Schemas of key prefixes. Schemas are keyspace options, so each gateway
//! gets them from the catalog. Compiled schemas are cached.
//!
//! The work of a check is bounded. It first runs on the caller's thread with a small budget. If that is not
//! enough, it runs again on a thread of its own.

pub mod documents;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;

use quorate_proto::v1;
use quorate_schema::budget::{self, Exceeded, Mode};
use quorate_schema::{Compiled, DocumentSchema, parse_value};
use quorate_types::config_keys::{DOCUMENT_SCHEMA_PREFIX, has_value_schema};
use quorate_types::memory::{Budget, MemoryLimit};
use quorate_types::{Api, KeyspaceOptions, RESERVED_PREFIX, Reason};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tracing_mutex::parkinglot::Mutex;

use crate::request::errors::GatewayError;
use crate::request::secret_cipher::is_sealed;
use crate::request::secret_marks::is_secret;
use crate::request::validate::with_list_index;

/// Maximum number of cached schemas. A full cache is cleared.
const CACHED_MAX: usize = 1024;
/// The number of full checks that run at a time: half the CPU cores, within these limits.
const FULL_CHECKS_MIN: usize = 2;
const FULL_CHECKS_MAX: usize = 8;

/// A compiled schema, or why it cannot be compiled.
type Compilation = Result<Arc<Compiled>, String>;

#[derive(Default)]
struct Cache {
    by_text: HashMap<String, Compilation>,
    size_bytes: usize,
}

/// Runs the schema checks of a node and caches compiled schemas.
pub struct Schemas {
    cache: Mutex<Cache>,
    cache_max_bytes: usize,
    full_checks: Semaphore,
}

impl Default for Schemas {
    fn default() -> Schemas {
        Schemas::new(MemoryLimit::default())
    }
}

impl Schemas {
    pub(crate) fn new(memory: MemoryLimit) -> Schemas {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Schemas {
            cache: Mutex::default(),
            cache_max_bytes: memory.bytes(Budget::Schemas),
            full_checks: Semaphore::new((cores / 2).clamp(FULL_CHECKS_MIN, FULL_CHECKS_MAX)),
        }
    }

    /// The estimated memory of the cache.
    pub(crate) fn cached_bytes(&self) -> usize {
        self.cache.lock().size_bytes
    }

    /// Checks that the schemas in `options` compile, except those that `previous` already has.
    ///
    /// # Errors
    ///
    /// `FIELD_INVALID` for an invalid or too expensive schema; `TIMED_OUT`.
    pub async fn check_new(
        &self,
        options: &KeyspaceOptions,
        previous: Option<&KeyspaceOptions>,
        deadline: Instant,
    ) -> Result<(), GatewayError> {
        documents::check_options(options)?;
        for (name, text) in &options.schemas {
            if previous.is_some_and(|previous| previous.schemas.get(name) == Some(text)) {
                continue;
            }
            let (prefix, text) = match name.strip_prefix(DOCUMENT_SCHEMA_PREFIX) {
                Some(prefix) => (prefix, DocumentSchema::decode(text).map(|it| it.schema)),
                None => (name.as_str(), Ok(text.clone())),
            };
            let compile = |_: &mut Checker<'_>| {
                let compiled = budget::attempt(|| self.compile(text.as_ref()?));
                let compiled = compiled.unwrap_or_else(|exceeded| Err(compile_failure(exceeded)));
                compiled.map(drop).map_err(|problem| {
                    GatewayError::field(
                        "options.schemas",
                        format!("invalid schema for `{prefix}`: {problem}"),
                    )
                })
            };
            self.check(options, deadline, compile).await?;
        }
        Ok(())
    }

    /// Checks the values of one request, which share a budget. `work` may run twice.
    ///
    /// # Errors
    ///
    /// The error of `work`; `TIMED_OUT` if `deadline` passes first.
    pub async fn check(
        &self,
        options: &KeyspaceOptions,
        deadline: Instant,
        work: impl Fn(&mut Checker<'_>) -> Result<(), GatewayError> + Sync,
    ) -> Result<(), GatewayError> {
        if options.schemas.is_empty() {
            return Ok(());
        }
        let run = |mode| {
            budget::start(mode);
            work(&mut Checker { schemas: self, options, compiled: HashMap::new() })
        };
        let quick = run(Mode::Quick);
        if !budget::was_exceeded() {
            return quick;
        }
        // A simulation has one thread and a paused clock.
        if Handle::current().runtime_flavor() != RuntimeFlavor::MultiThread {
            return on_large_stack(|| run(Mode::Untimed));
        }
        let permit = timeout_at(deadline, self.full_checks.acquire()).await;
        let _permit = permit.map_err(|_| GatewayError::TimedOut)?;
        let remaining = deadline.saturating_duration_since(Instant::now());
        let full = tokio::task::block_in_place(|| on_large_stack(|| run(Mode::Full { remaining })));
        match full {
            Err(_) if Instant::now() >= deadline => Err(GatewayError::TimedOut),
            full => full,
        }
    }

    /// Returns a schema from the cache, or compiles it. Must run inside [`budget::attempt`].
    fn compile(&self, text: &str) -> Compilation {
        if let Some(cached) = self.cache.lock().by_text.get(text) {
            return cached.clone();
        }
        let compilation = match budget::attempt(|| Compiled::new(text)) {
            Ok(compiled) => compiled.map(Arc::new),
            Err(exceeded @ Exceeded::Compilation) => Err(compile_failure(exceeded)),
            // Another request may have more of its budget left.
            Err(exceeded) => budget::stop(exceeded),
        };
        let compiled_bytes = compilation.as_ref().map_or(0, |schema| schema.size_bytes);
        let size_bytes = text.len() + compiled_bytes;
        let mut cache = self.cache.lock();
        let is_full = cache.by_text.len() >= CACHED_MAX
            || cache.size_bytes + size_bytes > self.cache_max_bytes;
        let evicted = is_full.then(|| std::mem::take(&mut *cache));
        cache.by_text.insert(text.to_owned(), compilation.clone());
        cache.size_bytes += size_bytes;
        // Freeing the evicted schemas takes time, so release the lock first.
        drop(cache);
        drop(evicted);
        compilation
    }
}

fn compile_failure(exceeded: Exceeded) -> String {
    format!("failed to compile it: {exceeded}")
}

fn on_large_stack(
    work: impl FnOnce() -> Result<(), GatewayError> + Send,
) -> Result<(), GatewayError> {
    budget::on_large_stack(work).map_err(|problem| GatewayError::Internal {
        what: format!("failed to check a schema: {problem}"),
        effect: quorate_types::Effect::None,
    })?
}

/// Checks values against the schemas of one keyspace, within one request's budget.
pub struct Checker<'a> {
    schemas: &'a Schemas,
    options: &'a KeyspaceOptions,
    /// The schemas that this request has used, by prefix.
    compiled: HashMap<&'a str, Compilation>,
}

impl Checker<'_> {
    /// Checks a value against all schemas of its key.
    ///
    /// # Errors
    ///
    /// `SCHEMA_VIOLATED` if the value is invalid, or too expensive to check.
    pub fn value(
        &mut self,
        field: &'static str,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), GatewayError> {
        // A secret is checked before it is encrypted.
        let is_checked = self.options.api == Api::Quorate && is_sealed(value);
        if is_checked || key.starts_with(RESERVED_PREFIX.as_bytes()) {
            return Ok(());
        }
        let schemas = self.options.schemas.iter();
        let schemas = schemas.filter(|(prefix, _)| has_value_schema(prefix, key));
        let mut parsed = None;
        for (prefix, text) in schemas {
            let checked = budget::attempt(|| {
                let schema = self.compiled.entry(prefix);
                let schema = schema.or_insert_with(|| self.schemas.compile(text));
                let readings = parsed.get_or_insert_with(|| parse_value(key, value));
                match (schema, readings) {
                    (Ok(schema), Ok(readings)) => schema.violations(readings),
                    (Ok(_), Err(problem)) => Some(problem.clone()),
                    // Schemas are checked before they are stored, so another version must have accepted it.
                    (Err(problem), _) => Some(format!("the schema cannot be used: {problem}")),
                }
            });
            let problem = match checked {
                Ok(None) => continue,
                Ok(Some(_)) if is_secret(self.options, key) => format!(
                    "the secret `{}` does not match the schema of `{prefix}`; details would reveal it",
                    key.escape_ascii()
                ),
                Ok(Some(problem)) => format!("does not match the schema of `{prefix}`: {problem}"),
                Err(exceeded) => {
                    format!("failed to check it against the schema of `{prefix}`: {exceeded}")
                }
            };
            return Err(GatewayError::Field {
                field: field.into(),
                problem,
                reason: Reason::SchemaViolated,
            });
        }
        Ok(())
    }

    /// Checks the values that operations put.
    ///
    /// # Errors
    ///
    /// As [`Checker::value`], with the operation's index in `list`.
    pub(crate) fn operations(
        &mut self,
        list: &'static str,
        operations: &[v1::Operation],
    ) -> Result<(), GatewayError> {
        for (index, operation) in operations.iter().enumerate() {
            if let Some(v1::operation::Operation::Put(put)) = &operation.operation {
                with_list_index(list, index, self.value("put.value", &put.key, &put.value))?;
            }
        }
        Ok(())
    }
}
