//! A read-through cache in front of a slow backend.
//!
//! After `quorate dev` and the commands of `docs/guide/uses/cache.md`:
//! `cargo run -p quorate-client --example cache`.

use std::error::Error;
use std::io::Write;

use bytes::Bytes;
use quorate_client::{Client, ClientOptions, ReadOptions, WriteOptions};

/// Returns a page and whether it was cached. A cache error counts as a miss.
async fn page(pages: &Client, path: &'static str) -> Result<(Bytes, bool), Box<dyn Error>> {
    let read = ReadOptions { ladder: Some("eventual:one".parse()?), ..ReadOptions::default() };
    let cached = pages.get_with(path, read).await;
    if let Some(entry) = cached.ok().and_then(|got| got.entry) {
        return Ok((entry.value, true));
    }
    let rendered = Bytes::from(format!("<h1>{path}</h1>"));
    let write =
        WriteOptions { ladder: Some("eventual:one,memory".parse()?), ..WriteOptions::default() };
    let _ = pages.put_with(path, rendered.clone(), write).await;
    Ok((rendered, false))
}

/// Requests the same page twice.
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
