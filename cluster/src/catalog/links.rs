//! The catalog's links to other clusters: at most one per keyspace.
//!
//! A link that this cluster drives stores its state in a keyspace of its own. No I/O; the gateway
//! does the replication.

use std::borrow::Cow;

use quorate_proto::internal as wire;
use quorate_proto::v1::Link;
use quorate_proto::v1::link::Kind;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{KeyspaceOptions, Mode, validate_keyspace_name};

use crate::catalog::indexes::check_unique_indexes_again;
use crate::catalog::version::require_upgrade;
use crate::catalog::{
    CatalogError, CatalogView, KeyspaceView, keyspace_mut, link_retention, next_epoch,
    remove_keyspace, with_keyspace,
};

const NAME_MAX_BYTES: usize = 64;

/// The name of the keyspace in which a link records what it has replicated.
pub fn state_keyspace_name(link: &Link) -> String {
    format!("link.{}.{:08x}", link.name, link.id as u32)
}

/// The setting that exists once a keyspace has lost a bidirectional link.
fn former_link_setting(keyspace: u32) -> String {
    format!("was-linked/{keyspace}")
}

/// Removes the settings of a keyspace that is dropped.
pub(crate) fn forget_keyspace(next: &mut wire::Catalog, keyspace: u32) {
    next.settings.remove(&former_link_setting(keyspace));
    next.settings.remove(&link_retention::setting(keyspace));
}

impl CatalogView {
    /// Whether a keyspace has a link, or has had a bidirectional one.
    pub fn was_linked(&self, keyspace: &KeyspaceView) -> bool {
        keyspace.link.is_some()
            || self.wire().settings.contains_key(&former_link_setting(keyspace.id.0))
    }

    /// All links.
    pub fn links(&self) -> impl Iterator<Item = &Link> {
        self.keyspaces().iter().filter_map(|keyspace| keyspace.link.as_ref())
    }
}

impl KeyspaceView {
    /// The link that makes this keyspace a read-only copy, if any.
    pub fn copied_by(&self) -> Option<&Link> {
        self.link.as_ref().filter(|link| link.kind() == Kind::Copy)
    }

    /// The options that writes must satisfy. A read-only copy accepts all that its source has accepted, so
    /// its own limits, quotas, schemas and default TTL apply only once it is promoted.
    pub fn write_options(&self) -> Cow<'_, KeyspaceOptions> {
        match self.copied_by() {
            None => Cow::Borrowed(&self.options),
            Some(_) if is_planted(Bug::CopyAppliesOwnRules) => Cow::Borrowed(&self.options),
            Some(_) => Cow::Owned(self.options.without_write_rules()),
        }
    }
}

/// Checks that a keyspace's link can work with these options.
pub(crate) fn check_options(
    base: &wire::Catalog,
    name: &str,
    options: &KeyspaceOptions,
) -> Result<(), CatalogError> {
    let mut links = base.keyspaces.iter().filter_map(|it| it.link.as_ref());
    match links.find(|link| link.keyspace == name && link.kind() == Kind::Copy) {
        Some(link) if options.history.is_zero() => Err(CatalogError::Field {
            field: "options.history",
            reason: format!(
                "a read-only copy must keep history; run `quorate link promote {}` first",
                link.name
            ),
        }),
        Some(_) | None => Ok(()),
    }
}

/// The next catalog, where a read-only copy is writable. Its unique indexes were not enforced, so they are
/// checked for duplicates again.
pub fn with_copy_promoted(base: &wire::Catalog, link: &Link) -> wire::Catalog {
    let mut next = next_epoch(base);
    check_unique_indexes_again(&mut next, |it| it.link.iter().any(|known| known.id == link.id));
    remove_link(&mut next, link);
    next
}

/// Checks that a link may be created. A keyspace can have only one: two links would mistake each
/// other's writes for new ones.
///
/// # Errors
/// [`CatalogError::Refused`] gives the reason.
pub fn check_can_link(
    base: &wire::Catalog,
    name: &str,
    keyspace: &str,
) -> Result<(), CatalogError> {
    if name.len() > NAME_MAX_BYTES || validate_keyspace_name(name).is_err() {
        let reason =
            format!("a link name must have 1 to {NAME_MAX_BYTES} characters from a-z 0-9 . _ -");
        return Err(CatalogError::Refused(reason));
    }
    let mut links = base.keyspaces.iter().filter_map(|it| it.link.as_ref());
    match links.find(|link| link.name == name || link.keyspace == keyspace) {
        None => Ok(()),
        Some(Link { name, keyspace, .. }) => Err(CatalogError::Refused(format!(
            "link {name} already exists for keyspace {keyspace}; list links with `quorate link list`"
        ))),
    }
}

/// The next catalog, with a link for an existing keyspace.
///
/// # Errors
/// As [`check_can_link`].
pub fn with_link(base: &wire::Catalog, link: &Link) -> Result<wire::Catalog, CatalogError> {
    if link.wins_before > 0 {
        require_upgrade(base, "a link with a winner")?;
    }
    let mut next = next_epoch(base);
    // The same remote keyspace links again, after dropping its end or failing to create it.
    let is_same_remote = |old: &mut Link| {
        link.kind() == Kind::Joined && (old.kind, old.incarnation) == (link.kind, link.incarnation)
    };
    keyspace_mut(&mut next, &link.keyspace)?.link.take_if(is_same_remote);
    check_can_link(&next, &link.name, &link.keyspace)?;
    let keyspace = keyspace_mut(&mut next, &link.keyspace)?;
    keyspace.link = Some(link.clone());
    let (id, replication) = (keyspace.id, keyspace.options.as_ref().map_or(1, |it| it.replication));
    next.settings.remove(&link_retention::setting(id));
    if link.kind() != Kind::Joined {
        let options = KeyspaceOptions {
            mode: Mode::Strong,
            replication: u8::try_from(replication).unwrap_or(1),
            ..KeyspaceOptions::default()
        };
        next = with_keyspace(&next, &state_keyspace_name(link), &options)?;
        next.epoch = base.epoch + 1;
    }
    Ok(next)
}

/// The next catalog, where a link has the endpoints of `link`.
///
/// # Errors
/// [`CatalogError::Refused`] if it has been dropped, or the cluster's upgrade is not finished.
pub fn with_link_endpoints(
    base: &wire::Catalog,
    link: &Link,
) -> Result<wire::Catalog, CatalogError> {
    // A node of the previous release would go on with the old endpoints.
    require_upgrade(base, "changing the endpoints of a link")?;
    let mut next = next_epoch(base);
    let known =
        keyspace_mut(&mut next, &link.keyspace)?.link.as_mut().filter(|it| it.id == link.id);
    let dropped = || CatalogError::Refused(format!("link {} has been dropped", link.name));
    known.ok_or_else(dropped)?.endpoints.clone_from(&link.endpoints);
    Ok(next)
}

/// The next catalog, without a link and its state keyspace.
pub fn without_link(base: &wire::Catalog, link: &Link) -> wire::Catalog {
    let mut next = next_epoch(base);
    remove_link(&mut next, link);
    next
}

fn remove_link(next: &mut wire::Catalog, link: &Link) {
    for keyspace in &mut next.keyspaces {
        if keyspace
            .link
            .take_if(|known| known.id == link.id)
            .is_some_and(|it| it.kind() != Kind::Copy)
        {
            next.settings.remove(&link_retention::setting(keyspace.id));
            next.settings.insert(former_link_setting(keyspace.id), link.name.clone());
        }
    }
    let state_keyspace = state_keyspace_name(link);
    if let Some(id) = next.keyspaces.iter().find(|it| it.name == state_keyspace).map(|it| it.id) {
        remove_keyspace(next, id);
    }
}

/// Dropping a keyspace also drops its link. A link's state keyspace cannot be dropped on its own.
pub(crate) fn before_drop(
    next: &mut wire::Catalog,
    keyspace: &wire::CatalogKeyspace,
) -> Result<(), CatalogError> {
    let mut links = next.keyspaces.iter().filter_map(|it| it.link.as_ref());
    if let Some(Link { name, .. }) = links.find(|link| state_keyspace_name(link) == keyspace.name) {
        let reason = format!(
            "this keyspace stores the replication state of link {name}; drop both with `quorate link \
             drop {name}`"
        );
        return Err(CatalogError::Refused(reason));
    }
    if let Some(link) = &keyspace.link {
        remove_link(next, link);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::regions::tests::catalog;
    use crate::catalog::without_keyspace;

    #[test]
    fn keyspace_has_one_link_that_is_dropped_with_it() {
        let link = |name: &str, kind: Kind| Link {
            name: name.to_owned(),
            keyspace: "k".to_owned(),
            kind: kind.into(),
            id: 7,
            ..Link::default()
        };
        let (base, first) = (catalog(3), link("east", Kind::BothWays));
        let linked = with_link(&base, &first).unwrap();
        assert_eq!(linked.epoch, base.epoch + 1);
        assert!(with_link(&linked, &link("west", Kind::Joined)).is_err());
        assert!(without_keyspace(&linked, &state_keyspace_name(&first)).is_err());
        assert_eq!(without_keyspace(&linked, "k").unwrap().keyspaces.len(), 1);
        assert_eq!(without_link(&linked, &first).keyspaces, base.keyspaces);
        let joined = with_link(&base, &link("west", Kind::Joined)).unwrap();
        assert!(with_link(&joined, &link("west", Kind::Joined)).is_ok());
    }
}
