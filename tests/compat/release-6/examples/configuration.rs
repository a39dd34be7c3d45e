//! A service that watches its settings and keeps the last known values while no node responds.
//!
//! After `quorate dev` and the commands of `docs/guide/uses/configuration.md`:
//! `cargo run -p quorate-client --example configuration`.

use std::error::Error;
use std::io::Write;

use quorate_client::cached::{Cached, CachedOptions};
use quorate_client::{Client, ClientOptions};

const WORKERS: &str = "services/shop/workers";

/// Reads the number of workers from the cluster, falling back to the local copy.
async fn workers(settings: &Cached) -> Result<u32, Box<dyn Error>> {
    let ladder = "linearizable@2s > cached:10m".parse()?;
    let (entry, _) = settings.get(WORKERS.as_bytes(), &ladder).await?;
    Ok(str::from_utf8(&entry.ok_or("workers are not set")?.value)?.parse()?)
}

/// Reads the settings at startup, then waits for one change.
pub async fn run(client: &Client, out: &mut impl Write) -> Result<(), Box<dyn Error>> {
    let client = client.keyspace("settings")?;
    // If `folder` is set, the copy also survives a restart.
    let options = CachedOptions { prefix: "services/shop/".into(), folder: None };
    let mut settings = client.cached(options).await?;
    let before = workers(&settings).await?;
    writeln!(out, "starting with {before} workers")?;
    settings.follow();

    // Simulate an operator's change.
    let changed = client.put(WORKERS, (before + 1).to_string()).await?;
    let mut changes = settings.changes();
    changes.wait_for(|at| *at >= changed.revision).await?;
    writeln!(out, "going on with {} workers", workers(&settings).await?)?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::connect(ClientOptions::default())?;
    run(&client, &mut std::io::stdout()).await
}
