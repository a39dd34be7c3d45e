//! A cache in front of something slow.
//!
//! After `quorate dev` and the commands of `docs/uses/cache.md`: `cargo run -p quorate-client --example cache`.

use std::error::Error;
use std::io::Write;

use bytes::Bytes;
use quorate_client::{Client, ClientOptions, ReadOptions, WriteOptions};

/// A page, and whether the cache had it. A cache that does not answer is one that has nothing.
async fn page(pages: &Client, path: &'static str) -> Result<(Bytes, bool), Box<dyn Error>> {
    let read = ReadOptions {
        ladder: Some("eventual:one".parse()?),
        ..ReadOptions::default()
    };
    let cached = pages.get_with(path, read).await;
    if let Some(entry) = cached.ok().and_then(|got| got.entry) {
        return Ok((entry.value, true));
    }
    let made = Bytes::from(format!("<h1>{path}</h1>"));
    let write = WriteOptions {
        ladder: Some("eventual:one,memory".parse()?),
        ..WriteOptions::default()
    };
    let _ = pages.put_with(path, made.clone(), write).await;
    Ok((made, false))
}

/// Asks for one page twice.
pub async fn run(client: &Client, out: &mut impl Write) -> Result<(), Box<dyn Error>> {
    let pages = client.keyspace("pages")?;
    for _ in 0..2 {
        let (page, was_cached) = page(&pages, "/prices").await?;
        let from = if was_cached { "cached" } else { "made" };
        writeln!(out, "{from}: {}", String::from_utf8_lossy(&page))?;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::connect(ClientOptions::default())?;
    run(&client, &mut std::io::stdout()).await
}
