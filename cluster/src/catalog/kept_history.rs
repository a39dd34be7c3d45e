//! History retention for backups, so that a backup can run longer than a keyspace's own history and
//! can resume after an interruption. Requests are stored in the catalog's `settings`, which all
//! versions preserve.

use std::time::Duration;

use quorate_proto::{internal as wire, v1};
use quorate_types::{Revision, Timestamp};

use crate::catalog::{CatalogError, CatalogView, KeyspaceView, advance};

/// Prefix of the setting's name, followed by the holder's ID. The value lists the expiry time, the
/// oldest revision to keep, and the keyspace incarnations.
const SETTING: &str = "keep-history/";
/// Lifetime of a request: a crashed backup retains history for this long.
const KEPT_FOR: Duration = Duration::from_secs(3600);
const HOLDERS_MAX: usize = 64;

/// The numbers of a setting after its expiry time. `None` if it has expired.
fn while_valid(said: &str, now: Timestamp) -> Option<impl Iterator<Item = u64>> {
    let mut numbers = said.split(' ').filter_map(|number| number.parse().ok());
    (numbers.next()? > now.0).then_some(numbers)
}

fn requests(catalog: &wire::Catalog) -> impl Iterator<Item = &String> {
    let from = catalog.settings.range(SETTING.to_owned()..);
    from.map_while(|(name, said)| name.starts_with(SETTING).then_some(said))
}

impl CatalogView {
    /// The oldest revision of a keyspace that a backup needs.
    pub fn kept_from(&self, keyspace: &KeyspaceView, now: Timestamp) -> Option<Revision> {
        let needed = requests(self.wire()).filter_map(|said| {
            let mut numbers = while_valid(said, now)?;
            let from = numbers.next()?;
            numbers
                .any(|one| one == keyspace.incarnation)
                .then_some(Revision(from))
        });
        needed.min()
    }
}

/// The next catalog, where this request replaces its holder's previous one.
///
/// # Errors
/// [`CatalogError::Refused`] if too many backups are running.
pub fn with_history_kept(
    base: &wire::Catalog,
    request: &v1::KeepHistoryRequest,
    now: Timestamp,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = advance(base);
    let own = format!("{SETTING}{:016x}", request.holder);
    next.settings.retain(|name, said| {
        !name.starts_with(SETTING) || *name != own && while_valid(said, now).is_some()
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
    let numbers = [now.saturating_add(KEPT_FOR).0, request.from]
        .into_iter()
        .chain(wanted);
    let numbers: Vec<String> = numbers.map(|number| number.to_string()).collect();
    next.settings.insert(own, numbers.join(" "));
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{first_catalog, tests::nodes};

    #[test]
    fn the_oldest_request_counts_until_it_is_lifted_or_over() {
        let mut catalog = first_catalog("c", nodes(1), &[]).unwrap();
        let all = [catalog.keyspaces[0].incarnation];
        let mut keep = |holder, from, incarnations: &[u64], now| {
            let request = v1::KeepHistoryRequest {
                holder,
                from,
                incarnations: incarnations.to_vec(),
            };
            catalog = with_history_kept(&catalog, &request, now).unwrap();
            let view = CatalogView::new(catalog.clone()).unwrap();
            view.kept_from(&view.keyspaces()[0], now).map(|from| from.0)
        };
        let now = Timestamp(100);
        assert_eq!(keep(1, 50, &all, now), Some(50));
        assert_eq!(keep(2, 70, &all, now), Some(50));
        assert_eq!(keep(1, 0, &[], now), Some(70));
        assert_eq!(keep(1, 0, &[], now.saturating_add(KEPT_FOR)), None);
    }
}
