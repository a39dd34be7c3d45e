//! A device that reports every ten minutes, with hourly summaries computed by the replicas.
//!
//! After `quorate dev` and the commands of `docs/guide/uses/devices.md`:
//! `cargo run -p quorate-client --example devices`.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::Write;

use bytes::Bytes;
use quorate_client::{AggregateOptions, Client, ClientOptions, ScanOptions, WriteOptions};
use quorate_types::query::Summary;
use serde_json::json;

const LEVEL: &str = "eventual:quorum";

async fn report(readings: &Client, key: String, bar: u32) -> Result<(), Box<dyn Error>> {
    let options = WriteOptions { ladder: Some(LEVEL.parse()?), ..WriteOptions::default() };
    let value = json!({"bar": bar}).to_string();
    readings.put_with(key, value, options).await?;
    Ok(())
}

/// Summarizes one device's pressure readings by hour. An hour may span several pages.
async fn hours(
    readings: &Client,
    device: &str,
) -> Result<BTreeMap<Bytes, Summary>, Box<dyn Error>> {
    let mut options = AggregateOptions::default();
    options.group_by = vec!["substr(split_part(key, '/', 2), 1, 13)".to_owned()];
    options.summarize = vec!["$.bar".to_owned()];
    options.scan = ScanOptions::prefix(format!("{device}/"));
    options.scan.read.ladder = Some(LEVEL.parse()?);
    let mut summaries: BTreeMap<Bytes, Summary> = BTreeMap::new();
    loop {
        let page = readings.aggregate(options.clone()).await?;
        for group in page.groups {
            let hour = group.terms[0].clone().ok_or("a key without a time")?;
            let summary = summaries.entry(hour.into_text()).or_default();
            summary.join(&group.summaries[0]);
        }
        if page.next_page_token.is_empty() {
            return Ok(summaries);
        }
        options.scan.page_token = page.next_page_token;
    }
}

/// Writes and summarizes two hours of readings from one pump.
pub async fn run(client: &Client, out: &mut impl Write) -> Result<(), Box<dyn Error>> {
    let readings = client.keyspace("readings")?;
    for number in 0..12 {
        let key = format!("pump-9/2026-12-24T1{}:{}0:00Z", number / 6, number % 6);
        report(&readings, key, number).await?;
    }
    for (hour, bars) in hours(&readings, "pump-9").await? {
        let (hour, highest) = (str::from_utf8(&hour)?, bars.max.ok_or("no pressure")?);
        writeln!(out, "{hour}: {} readings, up to {highest} bar", bars.count)?;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::connect(ClientOptions::default())?;
    run(&client, &mut std::io::stdout()).await
}
