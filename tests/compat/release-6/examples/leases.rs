//! Grants many leases with one key each and renews them at a third of their TTL, so that the cost shows in
//! the nodes' CPU time. Then stops renewing and reports how long the keys remain.
//!
//! `quorate keyspace create jobs --mode strong`, then
//! `cargo run --release -p quorate-client --example leases -- 127.0.0.1:7450 100000 60`:
//! The arguments are endpoints, leases and seconds. The TTL is 30 s.
#![allow(clippy::print_stdout)]

use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use quorate_client::{Client, ClientOptions, ScanOptions, WriteOptions};
use quorate_types::LeaseId;
use tokio::time::Instant;

const TTL: Duration = Duration::from_secs(30);
const IN_FLIGHT: usize = 256;
const IDS_PER_REQUEST: usize = 1_000;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, leases, seconds] = &arguments[..] else {
        return Err("usage: ENDPOINTS LEASES SECONDS".into());
    };
    let client = Client::connect(ClientOptions {
        endpoints: endpoints.split(',').map(str::to_owned).collect(),
        keyspace: "jobs".to_owned(),
        timeout: Duration::from_secs(20),
        ..ClientOptions::default()
    })?;
    let ids: Vec<LeaseId> = (1..=leases.parse()?).map(LeaseId).collect();
    let started = Instant::now();
    grant_all(&client, &ids).await?;
    println!("{} leases with keys in {:.1?}", ids.len(), started.elapsed());
    let deadline = Instant::now() + Duration::from_secs(seconds.parse()?);
    let mut rounds = 0;
    while Instant::now() < deadline {
        let round_started = Instant::now();
        renew_all(&client, &ids).await?;
        rounds += 1;
        println!("round {rounds}: renewed in {:.1?}", round_started.elapsed());
        tokio::time::sleep_until(round_started + TTL / 3).await;
    }
    let last = Instant::now();
    renew_all(&client, &ids).await?;
    println!("stopped renewing");
    loop {
        let remaining = count(&client).await?;
        println!("{:.1?}: {remaining} keys", last.elapsed());
        if remaining == 0 {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_secs(if last.elapsed() < TTL { 5 } else { 1 })).await;
    }
}

/// Grants leases in waves and renews the earlier ones, because granting all takes longer than the TTL.
async fn grant_all(client: &Client, ids: &[LeaseId]) -> Result<(), quorate_client::ClientError> {
    let pipeline = client.pipeline();
    for (wave, chunk) in ids.chunks(20_000).enumerate() {
        let grants = chunk.iter().map(|id| {
            let pipeline = pipeline.clone();
            async move {
                pipeline.grant_lease(TTL, Some(*id)).await?;
                let options = WriteOptions { lease: Some(*id), ..WriteOptions::default() };
                pipeline.put_with(format!("leased/{id}"), "v", options).await
            }
        });
        let granted = stream::iter(grants).buffer_unordered(IN_FLIGHT);
        granted.try_for_each(|_| async { Ok(()) }).await?;
        renew_all(client, &ids[..wave * 20_000]).await?;
    }
    Ok(())
}

async fn renew_all(client: &Client, ids: &[LeaseId]) -> Result<(), quorate_client::ClientError> {
    let renewals = ids.chunks(IDS_PER_REQUEST).map(|chunk| client.renew_leases(chunk, None));
    let renewed = stream::iter(renewals).buffer_unordered(8);
    let lost = |ttls: &Vec<Option<Duration>>| ttls.iter().filter(|ttl| ttl.is_none()).count();
    let lost: usize = renewed
        .map_ok(|ttls| lost(&ttls))
        .try_fold(0, |total, one| async move { Ok(total + one) })
        .await?;
    if lost > 0 {
        println!("{lost} leases have expired");
    }
    Ok(())
}

async fn count(client: &Client) -> Result<usize, quorate_client::ClientError> {
    let options = ScanOptions { keys_only: true, ..ScanOptions::prefix("leased/") };
    let rows = client.scan_all(options);
    rows.try_fold(0, |total, _| async move { Ok(total + 1) }).await
}
