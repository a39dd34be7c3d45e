//! An object store over a directory or bucket. Object writes are atomic.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use object_store::aws::AmazonS3ConfigKey;
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ClientConfigKey, Error, ObjectStore, ObjectStoreExt, PutMode};
use quorate_client::private_files;
use tokio::sync::OnceCell;

use crate::BackupError;
use crate::archive::is_backup_id;
use crate::bucket::s3_builder;

/// The attempts to create an object. `object_store` itself retries only requests that are safe to repeat.
const CREATE_ATTEMPTS: u32 = 3;
const CREATE_RETRY_DELAY: Duration = Duration::from_millis(400);
/// A bucket must respond within this time, and then not pause for longer.
const SILENCE_MAX: &str = "30s";
/// The limit for a whole transfer, in which a chunk of 8 MiB needs 40 kbit/s. A broken connection fails sooner.
const TRANSFER_TIME_MAX: &str = "30m";

/// A directory or bucket that holds objects.
pub(crate) struct Store {
    objects: Arc<dyn ObjectStore>,
    /// The same objects, for puts. Their response starts only after the upload, so `SILENCE_MAX` cannot apply.
    uploads: Arc<dyn ObjectStore>,
    /// The path within the bucket.
    root: Path,
    /// The path that release 2 used instead, with `%` escapes for characters such as `ö` and `~`.
    escaped_root: Path,
    /// Whether the backups are under `escaped_root`.
    is_escaped: OnceCell<bool>,
    /// The location as the operator specified it.
    pub(crate) url: String,
}

fn shared(store: impl ObjectStore) -> Arc<dyn ObjectStore> {
    Arc::new(store)
}

/// Whether an error says that conditional puts are disabled, or that a file system has no hard links.
fn lacks_atomic_creation(error: &Error) -> bool {
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |it| it.source());
    let mut kinds = causes.filter_map(|it| it.downcast_ref().map(std::io::Error::kind));
    matches!(error, Error::NotImplemented { .. })
        || kinds.any(|kind| matches!(kind, ErrorKind::PermissionDenied | ErrorKind::Unsupported))
}

impl Store {
    /// Opens a store, with credentials from each provider's usual environment variables. If `create_dir`
    /// is set, creates a missing directory with mode 0700.
    pub(crate) fn open(url: &str, create_dir: bool) -> Result<Store, BackupError> {
        quorate_tls::install_crypto_provider();
        let (scheme, rest) = url.split_once("://").unwrap_or(("file", url));
        let (bucket, mut path) = rest.split_once('/').unwrap_or((rest, ""));
        let scheme = scheme.to_ascii_lowercase();
        if scheme == "file" {
            if create_dir {
                let result = private_files::create_dir_all(rest.as_ref());
                result.map_err(BackupError::external(format!("create {rest}")))?;
                // Some file systems have no permissions.
                let _ = private_files::restrict_entries(rest.as_ref(), is_backup_id);
            }
            std::fs::read_dir(rest).map_err(BackupError::external(format!("read {rest}")))?;
            path = "";
        }
        let provider = [("gs", "GOOGLE"), ("az", "AZURE")].into_iter().find(|it| it.0 == scheme);
        let timeout = |name: &str, default: &str| {
            let chosen = std::env::var(format!("{}_{name}", provider.map_or("AWS", |it| it.1)));
            let chosen = chosen.ok().filter(|it| !it.trim().is_empty());
            chosen.as_deref().unwrap_or(default).trim().to_owned()
        };
        let transfer_time_max = timeout("TIMEOUT", TRANSFER_TIME_MAX);
        let connect = |silence_max: &str| {
            let (whole, read) = (ClientConfigKey::Timeout, ClientConfigKey::ReadTimeout);
            let objects = match &*scheme {
                "s3" => {
                    let variables = std::env::vars_os().filter_map(|(name, value)| {
                        name.into_string().ok().zip(value.into_string().ok())
                    });
                    s3_builder(bucket, variables)?
                        .with_config(AmazonS3ConfigKey::Client(whole), &transfer_time_max)
                        .with_config(AmazonS3ConfigKey::Client(read), silence_max)
                        .build()
                        .map(shared)
                }
                "gs" => (GoogleCloudStorageBuilder::from_env().with_url(url))
                    .with_config(GoogleConfigKey::Client(whole), &transfer_time_max)
                    .with_config(GoogleConfigKey::Client(read), silence_max)
                    .build()
                    .map(shared),
                "az" => (MicrosoftAzureBuilder::from_env().with_url(url))
                    .with_config(AzureConfigKey::Client(whole), &transfer_time_max)
                    .with_config(AzureConfigKey::Client(read), silence_max)
                    .build()
                    .map(shared),
                "file" => LocalFileSystem::new_with_prefix(rest)
                    .map(|dir| shared(dir.with_fsync(true).with_automatic_cleanup(true))),
                _ => {
                    return Err(BackupError::refused(
                        format!("unsupported backup location {scheme}://"),
                        "specify a directory, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH",
                    ));
                }
            };
            objects.map_err(BackupError::external(format!("use {url}")))
        };
        let store = Store::new(connect(&timeout("READ_TIMEOUT", SILENCE_MAX))?, path, url);
        Ok(Store { uploads: connect(&transfer_time_max)?, ..store })
    }

    /// Creates an empty store in memory.
    pub(crate) fn in_memory() -> Store {
        Store::new(shared(object_store::memory::InMemory::new()), "", "memory")
    }

    fn new(objects: Arc<dyn ObjectStore>, path: &str, url: &str) -> Store {
        let segments: Vec<&str> = path.split('/').filter(|it| !it.is_empty()).collect();
        Store {
            uploads: objects.clone(),
            objects,
            root: Path::parse(segments.join("/")).unwrap_or_else(|_| Path::from(path)),
            escaped_root: Path::from(path),
            is_escaped: OnceCell::new(),
            url: url.trim_end_matches('/').to_owned(),
        }
    }

    /// The full path of an object. The escaped root is used only if it alone has objects.
    async fn path(&self, name: &str) -> Result<Path, BackupError> {
        let is_escaped = self.is_escaped.get_or_try_init(|| async {
            Ok::<_, BackupError>(
                self.root != self.escaped_root
                    && self.list_path(&self.root, "").await?.is_empty()
                    && !self.list_path(&self.escaped_root, "").await?.is_empty(),
            )
        });
        let root = if *is_escaped.await? { &self.escaped_root } else { &self.root };
        Ok(root.parts().chain(Path::from(name).parts()).collect())
    }

    /// Keeps only the error's message, because `object_store` messages already include their
    /// sources.
    fn store_error(&self, action: &str, name: &str, error: &Error) -> BackupError {
        BackupError::external(format!("{action} {}/{name}", self.url))(error.to_string())
    }

    /// Reads an object. Returns `None` if it does not exist.
    pub(crate) async fn get(&self, name: &str) -> Result<Option<Bytes>, BackupError> {
        let path = self.path(name).await?;
        match async { self.objects.get(&path).await?.bytes().await }.await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.store_error("read", name, &error)),
        }
    }

    /// Returns once the object is durable.
    pub(crate) async fn put(&self, name: &str, bytes: Bytes) -> Result<(), BackupError> {
        let put = self.uploads.put(&self.path(name).await?, bytes.into()).await;
        put.map(drop).map_err(|error| self.store_error("write", name, &error))
    }

    /// Like `put`, but fails with [`BackupError::ConcurrentWrite`] if a different object has the name. A
    /// store that cannot create an object atomically is checked just before the write instead.
    pub(crate) async fn create(&self, name: &str, bytes: Bytes) -> Result<(), BackupError> {
        let (path, mut attempts) = (self.path(name).await?, 1);
        loop {
            let put = self.uploads.put_opts(&path, bytes.clone().into(), PutMode::Create.into());
            let Err(error) = put.await else { return Ok(()) };
            match self.get(name).await? {
                // The write succeeded, and only the response was lost.
                Some(existing) if existing == bytes => return Ok(()),
                Some(_) => return Err(BackupError::ConcurrentWrite { name: name.to_owned() }),
                None if lacks_atomic_creation(&error) => return self.put(name, bytes).await,
                None if attempts < CREATE_ATTEMPTS => attempts += 1,
                None if self.url.to_ascii_lowercase().starts_with("s3://") => {
                    return Err(BackupError::external(format!("write {}/{name}", self.url))(
                        format!(
                            "{error}; if the server lacks conditional puts, set AWS_CONDITIONAL_PUT=disabled"
                        ),
                    ));
                }
                None => return Err(self.store_error("write", name, &error)),
            }
            tokio::time::sleep(CREATE_RETRY_DELAY).await;
        }
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<(), BackupError> {
        match self.objects.delete(&self.path(name).await?).await {
            Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.store_error("remove", name, &error)),
        }
    }

    /// Lists the objects and subdirectories in a directory, sorted by name.
    pub(crate) async fn list(&self, dir: &str) -> Result<Vec<String>, BackupError> {
        self.list_path(&self.path(dir).await?, dir).await
    }

    async fn list_path(&self, path: &Path, dir: &str) -> Result<Vec<String>, BackupError> {
        let listed = self.objects.list_with_delimiter(Some(path)).await;
        let listed = listed.map_err(|error| self.store_error("list", dir, &error))?;
        let paths =
            listed.objects.iter().map(|object| &object.location).chain(&listed.common_prefixes);
        let mut names: Vec<String> = paths.filter_map(Path::filename).map(str::to_owned).collect();
        names.sort();
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;

    #[test]
    fn a_transient_failure_does_not_permit_an_overwrite() {
        let failure = |kind: ErrorKind| Error::Generic {
            store: "test",
            source: Box::new(std::io::Error::from(kind)),
        };
        assert!(lacks_atomic_creation(&failure(ErrorKind::Unsupported)));
        assert!(!lacks_atomic_creation(&failure(ErrorKind::ConnectionReset)));
    }

    #[tokio::test]
    async fn path_is_used_as_given_unless_only_its_escaped_form_has_objects() {
        let bucket: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
        let open = |path| Store::new(bucket.clone(), path, "s3://b");
        let escaped = Path::from("zürich/old");
        bucket.put(&escaped, "1".into()).await.unwrap();
        assert_eq!(open("zürich").list("").await.unwrap(), ["old"]);

        open("köln//").put("new", "2".into()).await.unwrap();
        bucket.head(&Path::parse("köln/new").unwrap()).await.unwrap();
    }
}
