//! Distributes the cells over clusters. A cluster is reused until a cell needs another layout or fails.

use std::cell::RefCell;
use std::path::PathBuf;
use std::slice::Iter;
use std::sync::Arc;

use futures::FutureExt;
use quorate_types::chain;

use super::cells::Cell;
use super::measure::measure;
use super::plan::{AtlasPlan, CLUSTERS, StorePlan};
use super::report::CSV;
use super::results::{Atlas, Measurement};
use crate::compare::target::{self, Target};
use crate::error::LabError;
use crate::hosts::HostsKind;
use crate::run::{prepare_output_dir, write_files};

/// The file in a cluster's directory that lists the cells that ran on it.
const CELL_LIST: &str = "cells.txt";

/// Runs the cells until all are measured or `stop` completes, and writes the report. Calls `on_progress`
/// with one line after each cell. A cell that cannot be measured makes the atlas inconclusive.
///
/// # Errors
///
/// The output directory cannot be written. No process is left running.
pub async fn run_atlas(
    plan: &AtlasPlan,
    on_progress: impl Fn(&str),
    stop: impl Future<Output = ()>,
) -> Result<Atlas, LabError> {
    let dir = &plan.shared.dir;
    prepare_output_dir(dir, CSV)?;
    let clusters = dir.join(CLUSTERS);
    if clusters.exists() {
        std::fs::remove_dir_all(&clusters).map_err(|error| LabError::file(&clusters, error))?;
    }
    let measurements = RefCell::new(Vec::new());
    let record = |measurement: Measurement| {
        let mut all = measurements.borrow_mut();
        on_progress(&format!(
            "[{}/{}] {}",
            all.len() + 1,
            plan.measurements(),
            measurement.summary()
        ));
        all.push(measurement);
    };
    let stop = stop.shared();
    let mut results = Vec::new();
    // An adapter runs alone, because its processes could take the CPU from the other stores.
    let is_built_in = |store: &StorePlan| store.base.options.adapter.is_none();
    for stores in plan.stores.chunk_by(|one, next| is_built_in(one) && is_built_in(next)) {
        if stop.peek().is_some() {
            break;
        }
        let queues: Vec<_> = stores.iter().map(|store| RefCell::new(store.cells.iter())).collect();
        let mut workers = Vec::new();
        for (store, queue) in stores.iter().zip(&queues) {
            workers.extend(
                (0..plan.options.jobs).map(|_| work(plan, store, queue, &record, stop.clone())),
            );
        }
        results.extend(futures::future::join_all(workers).await);
    }
    let errors = results.into_iter().filter_map(Result::err);
    let mut inconclusive: Vec<String> = errors.map(|error| chain(&error)).collect();
    let mut measurements = measurements.into_inner();
    if measurements.len() < plan.measurements() {
        inconclusive.push(format!(
            "the run stopped after {} of {} measurements",
            measurements.len(),
            plan.measurements()
        ));
    }
    measurements.sort_by_key(|it| (!it.has_obligations, it.store.clone(), it.cell.clone()));
    let atlas = Atlas {
        command: plan.command(),
        fault_ms: plan.shared.partition_time.as_millis() as u64,
        grace_ms: plan.options.grace.as_millis() as u64,
        skipped: plan.skipped.clone(),
        inconclusive,
        measurements,
    };
    atlas.write(dir)?;
    Ok(atlas)
}

/// A running cluster.
struct RunningCluster {
    target: Arc<dyn Target>,
    layout: (usize, HostsKind),
    dir: PathBuf,
    /// The content of [`CELL_LIST`].
    cells: String,
}

impl RunningCluster {
    async fn start(store: &StorePlan, cell: &Cell) -> Result<Self, LabError> {
        let plan = store.cluster(cell);
        prepare_output_dir(&plan.options.dir, CELL_LIST)?;
        Ok(Self {
            target: target::start(&plan).await?,
            layout: store.layout(cell),
            dir: plan.options.dir,
            cells: String::new(),
        })
    }

    async fn close(self, keep_data: bool) -> Result<(), LabError> {
        self.target.close().await;
        write_files(&self.dir, &[(CELL_LIST, &self.cells)], keep_data)
    }
}

/// Measures cells from `queue`, on one cluster at a time.
async fn work(
    plan: &AtlasPlan,
    store: &StorePlan,
    queue: &RefCell<Iter<'_, Cell>>,
    record: &impl Fn(Measurement),
    stop: impl Future<Output = ()> + Clone,
) -> Result<(), LabError> {
    let keep_data = plan.shared.keep_data;
    let take_cell = || queue.borrow_mut().next();
    let mut next = take_cell();
    while let Some(first) = next {
        let mut cluster = tokio::select! {
            cluster = RunningCluster::start(store, first) => cluster?,
            () = stop.clone() => return Ok(()),
        };
        let mut has_failed = false;
        while let Some(cell) =
            next.filter(|cell| !has_failed && store.layout(cell) == cluster.layout)
        {
            let result = tokio::select! {
                result = measure(store, &*cluster.target, cell, &cluster.dir) => result,
                () = stop.clone() => return cluster.close(keep_data).await,
            };
            let measurement = result.unwrap_or_else(|error| Measurement {
                store: cluster.target.name(),
                cell: cell.name.clone(),
                inconclusive: vec![chain(&error)],
                ..Measurement::default()
            });
            cluster.cells += &format!("{} {:?}\n", cell.name, measurement.nodes);
            // The logs and data of a failed cell end with that cell.
            has_failed = !measurement.violations.is_empty() || !measurement.inconclusive.is_empty();
            record(measurement);
            next = take_cell();
        }
        cluster.close(keep_data || has_failed).await?;
    }
    Ok(())
}
