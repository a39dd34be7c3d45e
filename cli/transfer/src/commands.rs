//! Whole imports and exports of a cluster's keyspace.
//!
//! Generic and async functions are compiled in their caller's crate, and the command line is not optimized.
//! These functions return boxed futures, so that the loops are compiled here.

use futures::future::LocalBoxFuture;
use quorate_client::{Client, ScanOptions};
use quorate_types::KeyspaceOptions;

use crate::{
    ExportSummary, ImportOptions, ImportSummary, Observer, PipelinedStore, Target, TransferError,
    export, import, rows,
};

/// Runs [`import()`] with a cluster's keyspace as the store.
#[inline(never)]
pub fn import_keyspace<'a>(
    store: &'a PipelinedStore,
    options: ImportOptions,
    observer: &'a mut dyn Observer,
    stop: LocalBoxFuture<'a, ()>,
) -> LocalBoxFuture<'a, (ImportSummary, Result<(), TransferError>)> {
    Box::pin(import(store, options, observer, stop))
}

/// Exports a scan of the client's keyspace, whose options are `keyspace`.
///
/// # Errors
///
/// See [`export()`].
#[inline(never)]
pub fn export_keyspace<'a>(
    client: &'a Client,
    keyspace: &'a KeyspaceOptions,
    options: ScanOptions,
    target: Target,
    allow_incomplete: bool,
    observer: &'a mut dyn Observer,
) -> LocalBoxFuture<'a, Result<ExportSummary, TransferError>> {
    Box::pin(async move {
        let rows = rows(client, options, keyspace);
        let (summary, ()) = export(target, rows, allow_incomplete, observer).await?;
        Ok(summary)
    })
}
