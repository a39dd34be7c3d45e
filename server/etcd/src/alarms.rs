//! Alarms of an etcd keyspace. Clients activate, list and deactivate them with `Maintenance.Alarm`, and an
//! active alarm blocks certain requests. The list also has `NOSPACE` for each node whose disk is full.
//!
//! Alarms are stored in the catalog's settings, so every node has a copy and enforces a change shortly after.

use std::ops::Bound;

use quorate_cluster::catalog::CatalogError;
use quorate_cluster::etcd_alarms::{SETTINGS, prefix_of};
use quorate_proto::etcd::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::etcd::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use quorate_proto::internal::{Catalog, command};
use quorate_raft::{Footprint, UpdateError};
use tokio::time::Instant;
use tonic::Status;
use tracing_mutex::parkinglot::Mutex;

use super::read_only::ReadOnlyTxn;
use super::{EtcdStore, errors, find_keyspace};

/// Maximum number of active alarms per keyspace.
const ALARMS_MAX: usize = 64;

fn setting_of(keyspace: u32, alarm: AlarmMember) -> String {
    format!("{}{}/{}", prefix_of(keyspace), alarm.alarm, alarm.member_id)
}

/// Returns the active alarms of a keyspace.
fn alarms_in(catalog: &Catalog, keyspace: u32) -> Vec<AlarmMember> {
    let from = (Bound::Included(SETTINGS), Bound::Unbounded);
    let settings = catalog.settings.range::<str, _>(from);
    let settings = settings.take_while(|(name, _)| name.starts_with(SETTINGS));
    let suffixes = settings.filter_map(|(name, _)| name.strip_prefix(&prefix_of(keyspace)));
    let read = |name: &str| {
        let (alarm, member) = name.split_once('/')?;
        Some(AlarmMember { member_id: member.parse().ok()?, alarm: alarm.parse().ok()? })
    };
    suffixes.filter_map(read).collect()
}

/// Applies an alarm action. Returns the next catalog, or `None` if nothing changes.
fn apply_action(
    base: &Catalog,
    keyspace: u32,
    action: AlarmAction,
    alarm: AlarmMember,
) -> Result<Option<Catalog>, Status> {
    let name = setting_of(keyspace, alarm);
    let mut next = base.clone();
    next.epoch += 1;
    let is_changed = match action {
        AlarmAction::Get => false,
        AlarmAction::Activate if base.settings.contains_key(&name) => false,
        AlarmAction::Activate if alarms_in(base, keyspace).len() >= ALARMS_MAX => {
            return Err(Status::resource_exhausted(format!(
                "etcdserver: too many active alarms (limit {ALARMS_MAX})"
            )));
        }
        AlarmAction::Activate => next.settings.insert(name, String::new()).is_none(),
        AlarmAction::Deactivate => next.settings.remove(&name).is_some(),
    };
    Ok(is_changed.then_some(next))
}

impl EtcdStore {
    /// Returns the alarms in this node's copy of the catalog.
    pub(super) fn alarms(&self) -> Result<Vec<AlarmMember>, Status> {
        let catalog = self.gateway.node().catalog();
        let keyspace = find_keyspace(&catalog, &self.keyspace)?.0.id.0;
        Ok(alarms_in(catalog.wire(), keyspace))
    }

    /// Adds `NOSPACE` for each node whose disk is full. The replicas enforce these alarms, and they clear themselves.
    pub(super) fn with_full_disks(&self, mut alarms: Vec<AlarmMember>) -> Vec<AlarmMember> {
        let local = self.gateway.node();
        for node in local.catalog().nodes() {
            let alarm = AlarmMember { member_id: node.id.0, alarm: AlarmType::Nospace.into() };
            if local.is_disk_full(node.id) && !alarms.contains(&alarm) {
                alarms.push(alarm);
            }
        }
        alarms
    }

    /// Activates, deactivates or lists alarms.
    ///
    /// # Errors
    ///
    /// Too many alarms are active, or the catalog update timed out.
    pub(super) async fn alarm(
        &self,
        request: AlarmRequest,
        deadline: Instant,
    ) -> Result<Vec<AlarmMember>, Status> {
        let keyspace = {
            let catalog = self.gateway.node().catalog();
            find_keyspace(&catalog, &self.keyspace)?.0.id.0
        };
        let action = AlarmAction::try_from(request.action).unwrap_or(AlarmAction::Get);
        let requested = AlarmMember { member_id: request.member_id, alarm: request.alarm };
        let is_any = requested.alarm == i32::from(AlarmType::None);
        if is_any && action != AlarmAction::Get {
            return Ok(Vec::new());
        }
        // The alarms that the last attempt saw, and its error, if any.
        let last_attempt = Mutex::new((Vec::new(), None));
        let change = |base: &Catalog| {
            let next = apply_action(base, keyspace, action, requested);
            let refusal = next.as_ref().err().cloned();
            *last_attempt.lock() = (alarms_in(base, keyspace), refusal);
            let unchanged = || CatalogError::Refused("alarms are unchanged".to_owned());
            next.ok().flatten().ok_or_else(unchanged)
        };
        let updated = self.gateway.node().update_catalog(deadline, change).await;
        let (before, refusal) = last_attempt.into_inner();
        match (updated, action) {
            (Err(UpdateError::TimedOut), _) => Err(errors::timed_out()),
            (_, AlarmAction::Get) => Ok(self
                .with_full_disks(before)
                .into_iter()
                .filter(|alarm| is_any || alarm.alarm == requested.alarm)
                .collect()),
            (Err(UpdateError::Refused(_)), _) if refusal.is_some() => {
                Err(refusal.unwrap_or_else(errors::timed_out))
            }
            // As in etcd, activating an active alarm returns it, and deactivating an inactive one returns
            // nothing.
            (Err(UpdateError::Refused(_)), AlarmAction::Deactivate) => Ok(Vec::new()),
            (Ok(_) | Err(UpdateError::Refused(_)), _) => Ok(vec![requested]),
        }
    }

    /// Checks whether an active alarm blocks an operation.
    ///
    /// # Errors
    ///
    /// etcd's "database space exceeded" for an operation that needs space, or "corrupt cluster".
    pub(super) fn check_alarms(&self, operation: &command::Operation) -> Result<(), Status> {
        let alarms = self.alarms()?;
        let is_raised = |alarm: AlarmType| alarms.iter().any(|one| one.alarm == i32::from(alarm));
        if is_raised(AlarmType::Corrupt) && ReadOnlyTxn::from_operation(operation).is_none() {
            return Err(errors::corrupt());
        }
        if is_raised(AlarmType::Nospace) && Footprint::of(operation).adds_data() {
            Err(errors::no_space())
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_cluster::etcd_alarms::without_alarms;

    use super::*;

    const FULL: AlarmMember = AlarmMember { member_id: 7, alarm: AlarmType::Nospace as i32 };

    #[test]
    fn alarms_are_per_keyspace_and_dropped_with_it() {
        let raise = |base: &Catalog, keyspace| {
            apply_action(base, keyspace, AlarmAction::Activate, FULL).unwrap()
        };
        let mut base = Catalog::default();
        base.settings.insert("window".to_owned(), "9".to_owned());
        let one = raise(&base, 1).unwrap();
        assert_eq!(one.epoch, 1);
        assert!(raise(&one, 1).is_none());
        let both = raise(&one, 12).unwrap();
        assert_eq!(alarms_in(&both, 1), [FULL]);
        assert_eq!(alarms_in(&both, 12), [FULL]);
        let without = without_alarms(both.clone(), 12);
        assert_eq!(without.settings, one.settings);
        let ended = apply_action(&one, 1, AlarmAction::Deactivate, FULL).unwrap();
        assert_eq!(ended.unwrap().settings, base.settings);
        let other = AlarmMember { member_id: 8, ..FULL };
        assert!(matches!(apply_action(&one, 1, AlarmAction::Deactivate, other), Ok(None)));
    }

    #[test]
    fn number_of_alarms_is_limited() {
        let mut catalog = Catalog::default();
        for member_id in 0..ALARMS_MAX as u64 {
            let alarm = AlarmMember { member_id, ..FULL };
            let next = apply_action(&catalog, 1, AlarmAction::Activate, alarm).unwrap();
            catalog = next.unwrap();
        }
        apply_action(&catalog, 1, AlarmAction::Activate, AlarmMember { member_id: 99, ..FULL })
            .unwrap_err();
    }
}
