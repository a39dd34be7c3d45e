//! Loads the `--secret-keys` file at startup, and reloads it whenever it changes.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_gateway::request::secret_cipher::SecretKeys;
use quorate_gateway::{Gateway, WeakGateway};
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(5);
const FILE_MAX_BYTES: u64 = 64 << 10;

/// The IDs of the file's keys, or an error message.
type FileState = Result<Vec<String>, String>;

/// Checks a key file before the node starts.
///
/// # Errors
///
/// The file is unreadable, invalid, or inside the data directory.
pub fn check(file: &Path, data_dir: &Path) -> io::Result<()> {
    read(file)?;
    let file = file.canonicalize()?;
    if data_dir.canonicalize().is_ok_and(|dir| file.starts_with(dir)) {
        return Err(io::Error::other(
            "the file is inside the data directory that it protects; move it",
        ));
    }
    Ok(())
}

/// Reads a key file.
///
/// # Errors
///
/// The file is unreadable or invalid.
pub fn read(file: &Path) -> io::Result<SecretKeys> {
    let mut bytes = Vec::new();
    File::open(file)?.take(FILE_MAX_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_MAX_BYTES {
        return Err(io::Error::other(format!(
            "the file exceeds the limit of {FILE_MAX_BYTES} bytes"
        )));
    }
    SecretKeys::parse(&bytes).map_err(io::Error::other)
}

fn state_of(keys: &io::Result<SecretKeys>) -> FileState {
    keys.as_ref().map(SecretKeys::ids).map_err(ToString::to_string)
}

/// Keeps the gateway's keys in sync with the file until the gateway stops. A change takes effect once two
/// consecutive reads agree: a value encrypted with a half-written key could never be decrypted.
pub(crate) fn watch_file(gateway: Gateway, file: PathBuf) {
    let mut applied = apply(&gateway, &file, read(&file));
    let path = file.clone();
    gateway.keyring().set_file(Arc::new(move || state_of(&read(&path)).ok()));
    tokio::spawn(async move {
        let mut previous = applied.clone();
        while !gateway.is_stopping() {
            quorate_timers::next_round(POLL_INTERVAL).await;
            let path = file.clone();
            let Ok(keys) = tokio::task::spawn_blocking(move || read(&path)).await else {
                return;
            };
            let state = state_of(&keys);
            if state == previous && state != applied {
                applied = apply(&gateway, &file, keys);
            }
            previous = state;
        }
    });
}

/// Compares the loaded keys with the cluster's until the gateway stops. A node without a file needs this too.
pub(crate) async fn maintain(gateway: WeakGateway) {
    while let Some(gateway) = gateway.upgrade().filter(|it| !it.is_stopping()) {
        gateway.keyring().maintain(Instant::now() + AGREEMENT_TIMEOUT).await;
        drop(gateway);
        quorate_timers::next_round(POLL_INTERVAL).await;
    }
}

fn apply(gateway: &Gateway, file: &Path, keys: io::Result<SecretKeys>) -> FileState {
    let (state, file) = (state_of(&keys), file.display());
    match keys {
        Ok(keys) => {
            let ids = keys.ids().join(",");
            gateway.keyring().set_keys(keys);
            tracing::info!(%file, %ids, "loaded secret keys");
        }
        Err(error) => {
            tracing::error!(%file, %error, "failed to load secret keys, keeping the previous ones")
        }
    }
    state
}
