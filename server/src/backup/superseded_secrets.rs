//! Encrypts the plain versions of a secret on their way into a backup.
//!
//! A value that predates its mark is rewritten, but its plain version stays in the history, which a backup saves.
//! Digests cover only the newest version of a pass, so the others can be saved in another form.

use std::collections::BTreeSet;

use quorate_cluster::catalog::KeyspaceView;
use quorate_gateway::request::secret_marks::{is_secret, marks};
use quorate_gateway::{Gateway, GatewayError};
use quorate_proto::v1;
use quorate_types::sealed::key_id;
use tokio::time::Instant;

/// Encrypts the plain values of secret keys in the versions that a later one of the same pass replaces.
///
/// # Errors
///
/// `SECRET_KEY_MISSING`, if there is such a value and this node lacks the active key.
pub(super) async fn encrypt_superseded(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    page: &mut v1::SavedPage,
    deadline: Instant,
) -> Result<(), GatewayError> {
    // A linked cluster may have no keys at all. Its backups must still succeed.
    if marks(&keyspace.options).next().is_none() || gateway.keyring().check_has_key().is_err() {
        return Ok(());
    }
    // A cursor with a revision continues the versions of the last key.
    let continues = page.next.as_ref().is_some_and(|next| next.revision > 0);
    let last = page.rows.last().filter(|_| continues);
    let mut has_later_version = BTreeSet::from_iter(last.map(|row| row.key.clone()));
    for row in page.rows.iter_mut().rev().filter(|row| is_secret(&keyspace.options, &row.key)) {
        if has_later_version.insert(row.key.clone()) {
            continue;
        }
        for value in row.values.iter_mut().filter(|value| key_id(&value.payload).is_none()) {
            let keyring = gateway.keyring();
            let active = keyring.sealing_key(keyspace, deadline).await?;
            value.payload =
                keyring.seal(&active, &row.key, &value.payload, gateway.random_bytes())?;
        }
    }
    Ok(())
}
