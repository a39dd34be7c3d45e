//! Runs the planner to completion on catalogs that grow, shrink and lose nodes.

use quorate_proto::v1;
use quorate_types::NodeId;

use super::*;
use crate::catalog::dead_nodes::{with_dead, with_lost};
use crate::catalog::first_catalog;
use crate::catalog::keyspace_rules::{Settings, with_keyspace_altered, with_keyspace_created};
use crate::catalog::moves::{
    with_fill_finished, with_handoff_finished, with_move, with_move_ended,
};
use crate::catalog::placement::{Costs, check_drainable, plan_moves};
use crate::catalog::restores::with_restore_started;
use crate::catalog::tests::nodes;

const DEFAULT_RANGE: RangeId = RangeId(2);

fn cluster(count: u64) -> wire::Catalog {
    let voters = Vec::from_iter((1..=count).map(NodeId));
    first_catalog("c", nodes(count), &voters).unwrap()
}

fn settle(mut catalog: wire::Catalog) -> CatalogView {
    for _ in 0..100 {
        let view = CatalogView::new(catalog.clone()).unwrap();
        if let Some(grown) = with_replication_adjusted(&view) {
            catalog = grown;
            continue;
        }
        let Some(step) = plan_moves(&view, &Costs::default(), |it| !view.is_dead(it)).pop() else {
            return view;
        };
        let id = (view.moves(step.range).count + 1, 0);
        catalog = with_move_ended(&step.start(&catalog).unwrap(), step.range, id, true).unwrap();
        catalog = with_fill_finished(&catalog, step.range, step.to).unwrap_or(catalog);
        if !view.is_dead(step.from) {
            catalog = with_handoff_finished(&catalog, step.range, step.from).unwrap_or(catalog);
        }
    }
    panic!("the planner does not settle: {catalog:?}");
}

fn options(replication: u8) -> KeyspaceOptions {
    KeyspaceOptions { replication, ..KeyspaceOptions::default() }
}

fn chosen() -> Settings<'static> {
    Settings { chooses_replication: true, ..Settings::default() }
}

#[test]
fn an_etcd_keyspace_follows_the_members_unless_it_is_older_or_has_a_chosen_factor() {
    let etcd = KeyspaceOptions { api: Api::Etcd, mode: quorate_types::Mode::Strong, ..options(3) };
    let create = |base: &wire::Catalog, name, settings| {
        with_keyspace_created(base, name, &etcd, settings).unwrap()
    };
    let sizes = |view: &CatalogView, names: [&str; 3]| {
        names.map(|name| view.keyspace(name).unwrap().ranges[0].replicas.len())
    };
    // Keyspaces that were created before cluster version 12 lack the setting.
    let mut base = create(&cluster(3), "older", Settings::default());
    base.settings.remove(&members_setting(base.next_keyspace - 1)).unwrap();
    base = create(&create(&base, "pinned", chosen()), "early", Settings::default());
    for (count, replicas) in [(4, 3), (7, 5), (5, 5)] {
        base.nodes = nodes(count);
        assert_eq!(sizes(&settle(base.clone()), ["older", "pinned", "early"]), [3, 3, replicas]);
    }
    let mut view =
        CatalogView::new(create(settle(base).wire(), "late", Settings::default())).unwrap();
    assert_eq!(sizes(&view, ["pinned", "early", "late"]), [3, 5, 5]);
    for node in [5, 4].map(NodeId) {
        check_drainable(view.wire(), node).unwrap();
        view = settle(crate::catalog::moves::with_draining(view.wire(), node, true).unwrap());
        assert_eq!(sizes(&view, ["pinned", "early", "late"]), [3, 3, 3]);
        assert!(!view.keyspace("late").unwrap().ranges[0].replicas.contains(&node));
    }
    check_drainable(view.wire(), NodeId(3)).unwrap_err();
}

#[test]
fn only_keyspaces_without_a_chosen_factor_grow_also_after_a_restore() {
    let mut base = with_keyspace_created(&cluster(1), "pinned", &options(1), chosen()).unwrap();
    base = with_keyspace_created(&base, "plain", &options(1), Settings::default()).unwrap();
    for keyspace in settle(base.clone()).keyspaces() {
        let name = format!("{}-copy", keyspace.name);
        let saved = v1::SavedKeyspace { name, origin: "backup".to_owned(), ..keyspace.saved() };
        base = with_restore_started(&base, &saved, &[], None).unwrap();
    }
    for (count, voters, grown) in [(2, 1, 1), (3, 3, 3), (4, 3, 3), (6, 5, 3)] {
        base.nodes = nodes(count);
        let view = settle(base.clone());
        assert_eq!(view.meta_voters().len(), voters);
        let sizes = Vec::from_iter(view.keyspaces().iter().map(|it| it.ranges[0].replicas.len()));
        assert_eq!(sizes, [grown, 1, grown, grown, 1, grown]);
    }
}

#[test]
fn the_catalog_survives_what_a_keyspace_survives() {
    for domain in ["region", "zone"] {
        for (places, voters) in [("aaabc", 3), ("aaabbc", 5), ("aaaaabc", 3)] {
            let mut base = cluster(5);
            base.nodes = nodes(places.len() as u64);
            for (node, place) in base.nodes.iter_mut().zip(places.chars()) {
                node.zone = place.to_string();
                node.region.extend((domain == "region").then_some(place));
            }
            let geography =
                v1::Geography { survive: Some(domain.to_owned()), ..Default::default() };
            let settings = Settings { geography: Some(&geography), ..chosen() };
            let view = settle(with_keyspace_created(&base, "k", &options(3), settings).unwrap());
            let in_first =
                view.meta_voters().into_iter().filter(|it| view.node(*it).unwrap().zone == "a");
            assert_eq!(
                (view.meta_voters().len(), in_first.count()),
                (voters, voters / 2),
                "{domain} {places}"
            );
            assert!(with_keyspace_altered(view.wire(), "k", &options(2), chosen()).is_err());
        }
    }
}

#[test]
fn a_dead_node_is_fenced_and_gets_no_replica_before_its_handoff() {
    let before = settle(cluster(5));
    let [dead, live, _] = before.replicas(DEFAULT_RANGE).try_into().unwrap();
    let view = settle(with_dead(before.wire(), dead, true));
    assert!(!view.replicas(DEFAULT_RANGE).contains(&dead));
    let returned = settle(with_dead(view.wire(), dead, false));
    assert!(returned.accepts_generation(DEFAULT_RANGE, live, 0));
    assert!(!returned.accepts_generation(DEFAULT_RANGE, dead, 0));
    assert!(with_move(returned.wire(), DEFAULT_RANGE, live, dead).is_err());
}

#[test]
fn the_catalog_sheds_dead_voters_down_to_three_and_takes_them_back() {
    let mut view = settle(cluster(5));
    for (node, is_dead, voters) in
        [(1, true, 4), (2, true, 3), (3, true, 3), (3, false, 3), (2, false, 3), (1, false, 5)]
    {
        view = settle(with_dead(view.wire(), NodeId(node), is_dead));
        assert_eq!(view.meta_voters().len(), voters, "node {node}, {is_dead}");
        assert_eq!(view.wanted_replicas(RangeId::META), voters);
    }
}

#[test]
fn a_lost_node_of_three_is_emptied_after_the_factor_is_lowered() {
    let (base, lost) = (cluster(3), NodeId(1));
    let refused = with_lost(&base, lost).unwrap_err().to_string();
    assert!(refused.contains("keyspace alter default --replication"), "{refused}");
    assert!(with_keyspace_altered(&base, KEYSPACE_DEFAULT, &options(4), chosen()).is_err());
    let lowered = with_keyspace_altered(&base, KEYSPACE_DEFAULT, &options(2), chosen()).unwrap();
    assert_eq!(settle(with_lost(&lowered, lost).unwrap()).ranges_to_rebuild(lost), 0);
}
