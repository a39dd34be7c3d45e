//! `explain`: reports for each level whether a get or put of a key could be served now, through which nodes,
//! at what latency and staleness, and which failures would prevent it. It applies the rules that serve
//! requests (`read_point` and the eventual store's coordinator) to this node's view, and contacts no other
//! node.

use std::time::Duration;

use quorate_availability::range_state::{LevelQuery, RangeState, all_levels};
use quorate_availability::{Layout, LayoutNode, LayoutRange};
use quorate_cluster::catalog::{CatalogView, KeyspaceView, RangeView};
use quorate_eventual::staleness::{ReplicaMeasurements, visible_after};
use quorate_gateway::as_micros;
use quorate_gateway::request::consistency::ladder_to_wire;
use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::request::key::any_keyspace;
use quorate_proto::v1;
use quorate_types::{Copies, Level, Mode, per_mille};

use crate::admin::Admin;

/// The layout of a keyspace in which every node is up, and all ranges have the same weight.
pub fn layout_of(catalog: &CatalogView, keyspace: &KeyspaceView) -> Layout {
    let nodes = catalog.nodes().iter().filter(|node| !node.removed).map(|node| LayoutNode {
        id: node.id,
        zone: node.zone.clone(),
        region: node.region.clone(),
        is_up: true,
    });
    let ranges = keyspace.ranges.iter();
    let ranges = ranges.map(|range| LayoutRange { primaries: range.replicas.clone(), weight: 1.0 });
    Layout { mode: keyspace.options.mode, nodes: nodes.collect(), ranges: ranges.collect() }
}

impl Admin<'_> {
    /// Returns the current outlook of each level for a key, or for the least available range of a keyspace.
    ///
    /// # Errors
    ///
    /// `KEYSPACE_NOT_FOUND`.
    pub fn explain(
        &self,
        request: &v1::ExplainRequest,
    ) -> Result<v1::ExplainResponse, GatewayError> {
        let catalog = self.node().catalog();
        let keyspace = any_keyspace(&catalog, &request.keyspace)?;
        let ranges: Vec<&RangeView> = match &request.key {
            Some(key) => vec![keyspace.route(key).0],
            None => keyspace.ranges.iter().collect(),
        };
        let explained = ranges.into_iter().map(|range| self.explain_range(keyspace, range));
        let refused_count = |response: &v1::ExplainResponse| {
            let levels = response.levels.iter();
            levels.filter(|level| !level.servable).count()
        };
        explained
            .max_by_key(refused_count)
            .ok_or_else(|| GatewayError::internal("keyspace has no ranges"))
    }

    fn explain_range(&self, keyspace: &KeyspaceView, range: &RangeView) -> v1::ExplainResponse {
        let state = self.gateway.health().range_state(range.id, &range.replicas);
        let measured = self.gateway.health().measurements(range.id, &range.replicas);
        let mode = keyspace.options.mode;
        let levels = all_levels().into_iter().filter(|query| query.is_served_by(mode));
        let mut levels: Vec<_> =
            levels.map(|query| self.level_outlook(&query, &state, &measured)).collect();
        levels.extend(self.local_levels(mode, &state));
        levels.sort_by_key(|level| level.operation == "put");
        let holders = measured.iter().map(|holder| self.holder_outlook(holder, &state));
        v1::ExplainResponse {
            answered_by: self.node().node_id().0,
            mode: mode.to_string(),
            range: range.id.0,
            holders: holders.collect(),
            levels,
            // Finding the hot key needs other nodes: see `explained_hot_key`.
            hot_key: None,
            geography: Some(keyspace.geography.to_wire()),
        }
    }

    /// Returns the outlook of the region-local levels, if the range has primaries in this node's region.
    fn local_levels(&self, mode: Mode, state: &RangeState) -> Vec<v1::LevelOutlook> {
        let distances = self.node().distances();
        let mut regional = state.clone();
        regional.holders.retain(|holder| distances.round_trip_to(holder.node).is_zero());
        if !distances.has_regions() || mode == Mode::Strong || regional.primaries() == 0 {
            return Vec::new();
        }
        let levels_for = |is_put| {
            // No estimate of visibility: writes from other regions must reach this one first.
            [Copies::Local, Copies::LocalQuorum].map(|copies| {
                let query = LevelQuery { is_put, level: Level::eventual(copies) };
                self.level_outlook(&query, &regional, &[])
            })
        };
        [false, true].into_iter().flat_map(levels_for).collect()
    }

    fn holder_outlook(
        &self,
        holder: &ReplicaMeasurements,
        state: &RangeState,
    ) -> v1::HolderOutlook {
        let micros = |latencies: &[Duration], p| per_mille(latencies.to_vec(), p).map(as_micros);
        v1::HolderOutlook {
            node: holder.node.0,
            region: self.node().catalog().region_of(holder.node).to_owned(),
            distance_us: as_micros(self.node().distances().round_trip_to(holder.node)),
            primary: holder.is_primary,
            reachable: holder.reachable,
            leader: state.leader == Some(holder.node),
            read_p50_us: micros(&holder.reads, 500),
            read_p99_us: micros(&holder.reads, 990),
            copy_p50_us: micros(&holder.copies, 500),
            copy_p99_us: micros(&holder.copies, 990),
        }
    }

    fn level_outlook(
        &self,
        query: &LevelQuery,
        state: &RangeState,
        measured: &[ReplicaMeasurements],
    ) -> v1::LevelOutlook {
        let availability = state.availability(query);
        let rung = ladder_to_wire(&query.level.into())[0];
        let recent = self.gateway.recent_latencies(query.is_put, &rung);
        let servable = availability.problem.is_none();
        let age = match query.level {
            _ if query.is_put || !servable => None,
            Level::Linearizable => Some(Duration::ZERO),
            Level::Bounded(bound) => Some(bound),
            Level::Session | Level::Stale => state.age,
            Level::Eventual { .. } => None,
        };
        let required = query.required_copies(state.primaries());
        let visible =
            (query.level.is_eventual() && !query.is_put && servable && !measured.is_empty())
                .then(|| visible_after(self.node().node_id(), measured, required))
                .flatten();
        v1::LevelOutlook {
            operation: if query.is_put { "put" } else { "get" }.to_owned(),
            level: Some(rung),
            servable,
            problem: availability.problem.unwrap_or_default(),
            through: availability.through.iter().map(|node| node.0).collect(),
            refused_if: availability.refused_if,
            p50_us: per_mille(recent.clone(), 500).map(as_micros),
            p99_us: per_mille(recent, 990).map(as_micros),
            staleness_ms: age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            visible_after_us: visible.map(as_micros),
        }
    }
}
