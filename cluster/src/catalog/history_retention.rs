//! History retention for backups, so that a backup can run longer than a keyspace's own history and
//! can resume after an interruption. Requests are stored in the catalog's `settings`, which all
//! versions preserve.

use std::time::Duration;

use quorate_proto::{internal as wire, v1};
use quorate_types::causal::Lifetime;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{ExpiryClock, Revision, Timestamp};

use crate::catalog::{CatalogError, CatalogView, KeyspaceView, next_epoch};

/// Prefix of the setting's name, followed by the holder's ID. The value lists the expiry time, the
/// oldest revision to keep, and the keyspace incarnations.
const SETTING: &str = "keep-history/";
/// Lifetime of a request: a crashed backup retains history for this long.
const RETENTION_TTL: Duration = Duration::from_secs(3600);
const HOLDERS_MAX: usize = 64;

/// The numbers of a setting after its expiry time. `None` if it has expired.
fn parse_unexpired(value: &str, now: ExpiryClock) -> Option<impl Iterator<Item = u64>> {
    let mut numbers = value.split(' ').filter_map(|number| number.parse().ok());
    let expiry = Timestamp(numbers.next()?);
    let lifetime =
        Lifetime { timestamp: expiry.saturating_sub(RETENTION_TTL), expiry: Some(expiry) };
    (!now.has_expired(lifetime)).then_some(numbers)
}

fn requests(catalog: &wire::Catalog) -> impl Iterator<Item = &String> {
    let from = catalog.settings.range(SETTING.to_owned()..);
    from.map_while(|(name, value)| name.starts_with(SETTING).then_some(value))
}

impl CatalogView {
    /// The oldest revision of a keyspace that a backup needs.
    pub fn retained_from(&self, keyspace: &KeyspaceView, now: ExpiryClock) -> Option<Revision> {
        let needed = requests(self.wire()).filter_map(|value| {
            let mut numbers = parse_unexpired(value, now)?;
            let from = numbers.next()?;
            numbers.any(|one| one == keyspace.incarnation).then_some(Revision(from))
        });
        needed.min().filter(|_| !is_planted(Bug::BackupKeepsNoHistory))
    }
}

/// The next catalog, where this request replaces its holder's previous one.
///
/// # Errors
/// [`CatalogError::Refused`] if too many backups are running.
pub fn with_history_retained(
    base: &wire::Catalog,
    request: &v1::KeepHistoryRequest,
    now: ExpiryClock,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = next_epoch(base);
    let setting_name = format!("{SETTING}{:016x}", request.holder);
    next.settings.retain(|name, value| {
        !name.starts_with(SETTING) || *name != setting_name && parse_unexpired(value, now).is_some()
    });
    if request.incarnations.is_empty() {
        return Ok(next);
    }
    if requests(&next).count() >= HOLDERS_MAX {
        return Err(CatalogError::Refused(format!(
            "too many backups: {HOLDERS_MAX} are running or were interrupted within the last hour"
        )));
    }
    let known = base.keyspaces.iter().map(|keyspace| keyspace.incarnation);
    let wanted = known.filter(|one| request.incarnations.contains(one));
    let numbers = [now.now.saturating_add(RETENTION_TTL).0, request.from].into_iter().chain(wanted);
    let numbers: Vec<String> = numbers.map(|number| number.to_string()).collect();
    next.settings.insert(setting_name, numbers.join(" "));
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{first_catalog, tests::nodes};

    #[test]
    fn oldest_request_applies_until_released_or_expired() {
        let mut catalog = first_catalog("c", nodes(1), &[]).unwrap();
        let all = [catalog.keyspaces[0].incarnation];
        let mut keep = |holder, from, incarnations: &[u64], now| {
            let request =
                v1::KeepHistoryRequest { holder, from, incarnations: incarnations.to_vec() };
            catalog = with_history_retained(&catalog, &request, now).unwrap();
            let view = CatalogView::new(catalog.clone()).unwrap();
            view.retained_from(&view.keyspaces()[0], now).map(|from| from.0)
        };
        let now = ExpiryClock::from(Timestamp(100));
        assert_eq!(keep(1, 50, &all, now), Some(50));
        assert_eq!(keep(2, 70, &all, now), Some(50));
        assert_eq!(keep(1, 0, &[], now), Some(70));
        let later = now.now.saturating_add(RETENTION_TTL);
        assert_eq!(keep(1, 0, &[], later.into()), None);

        // A request at a wrong time lasts no longer once the clock is corrected.
        let error = 24 * RETENTION_TTL;
        assert_eq!(keep(2, 70, &all, now.now.saturating_add(error).into()), Some(70));
        assert_eq!(keep(1, 0, &[], ExpiryClock::from_wall(later, error)), None);
    }
}
