//! The file of `--jwt-keys`: read at a node's start, and again whenever it changes.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_gateway::{Gateway, JwtKeys, JwtOptions};
use quorate_types::chain;

const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// No more of the file is read.
const FILE_MAX_BYTES: u64 = 1 << 20;

/// Whose JWTs a node accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtSource {
    /// A JSON Web Key Set.
    pub file: PathBuf,
    /// What tokens must say.
    pub options: JwtOptions,
}

/// A file's bytes, and the keys in them.
///
/// # Errors
///
/// Why it cannot be read, or has no keys.
pub fn read(file: &Path) -> io::Result<(Vec<u8>, JwtKeys)> {
    let mut bytes = Vec::new();
    File::open(file)?
        .take(FILE_MAX_BYTES)
        .read_to_end(&mut bytes)?;
    let keys = JwtKeys::parse(&bytes).map_err(io::Error::other)?;
    Ok((bytes, keys))
}

/// Has a gateway go by the file from now until it stops. A file that cannot be used leaves the last keys
/// in use, and the log says why.
pub fn follow(gateway: Gateway, source: JwtSource) {
    let mut last = take_up(&gateway, &source, None);
    tokio::spawn(async move {
        while !gateway.is_stopping() {
            tokio::time::sleep(LOOK_INTERVAL).await;
            let (gateway, source) = (gateway.clone(), source.clone());
            let looking = move || take_up(&gateway, &source, Some(&last));
            let Ok(found) = tokio::task::spawn_blocking(looking).await else {
                return;
            };
            last = found;
        }
    });
}

/// A file's bytes, or what is wrong with it.
type Found = Result<Vec<u8>, String>;

fn take_up(gateway: &Gateway, source: &JwtSource, last: Option<&Found>) -> Found {
    let (found, keys) = match read(&source.file) {
        Ok((bytes, keys)) => (Ok(bytes), Some(keys)),
        Err(error) => (Err(chain(&error)), None),
    };
    if last != Some(&found) {
        let file = source.file.display();
        if let Some(keys) = keys {
            gateway.accept_jwts(source.options.clone(), keys);
            tracing::info!(%file, "keys for JWTs are in use");
        } else if let Err(problem) = &found {
            tracing::error!(%file, "new keys for JWTs are not used, the last ones still are: {problem}");
        }
    }
    found
}
