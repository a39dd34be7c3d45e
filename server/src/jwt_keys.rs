//! Loads the `--jwt-keys` file at startup, and reloads it whenever it changes.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_gateway::{Gateway, JwtKeys, JwtOptions};
use quorate_types::chain;

/// The target of this module's log events. Operators' log filters name it, so it must not change.
const LOG_TARGET: &str = "quorate::jwt_keys";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of bytes read from the file.
const FILE_MAX_BYTES: u64 = 1 << 20;

/// The issuer whose JWTs a node accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtSource {
    /// Path to a JSON Web Key Set.
    pub file: PathBuf,
    /// The claims that tokens must have.
    pub options: JwtOptions,
}

/// Returns the file's raw contents and the parsed keys.
///
/// # Errors
///
/// Fails if the file cannot be read or contains no keys.
pub fn read(file: &Path) -> io::Result<(Vec<u8>, JwtKeys)> {
    let mut bytes = Vec::new();
    File::open(file)?.take(FILE_MAX_BYTES).read_to_end(&mut bytes)?;
    let keys = JwtKeys::parse(&bytes).map_err(io::Error::other)?;
    Ok((bytes, keys))
}

/// Keeps the gateway's keys in sync with the file until the gateway stops. If the file is invalid, the error
/// is logged and the previous keys stay in use.
pub fn watch_file(gateway: Gateway, source: JwtSource) {
    let mut last = reload(&gateway, &source, None);
    tokio::spawn(async move {
        while !gateway.is_stopping() {
            quorate_timers::next_round(POLL_INTERVAL).await;
            let (gateway, source) = (gateway.clone(), source.clone());
            let reload_job = move || reload(&gateway, &source, Some(&last));
            let Ok(state) = tokio::task::spawn_blocking(reload_job).await else {
                return;
            };
            last = state;
        }
    });
}

/// The file's contents, or an error message.
type FileState = Result<Vec<u8>, String>;

fn reload(gateway: &Gateway, source: &JwtSource, last: Option<&FileState>) -> FileState {
    let (state, keys) = match read(&source.file) {
        Ok((bytes, keys)) => (Ok(bytes), Some(keys)),
        Err(error) => (Err(chain(&error)), None),
    };
    if last != Some(&state) {
        let file = source.file.display();
        if let Some(keys) = keys {
            gateway.authorizer().accept_jwts(source.options.clone(), keys);
            tracing::info!(target: LOG_TARGET, %file, "loaded JWT keys");
        } else if let Err(problem) = &state {
            tracing::error!(target: LOG_TARGET, %file, "failed to reload JWT keys, keeping the previous ones: {problem}");
        }
    }
    state
}
