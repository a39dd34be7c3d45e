//! Two clients write concurrently and a third merges their values: a shopping cart with one article
//! per line.
//!
//! `quorate dev` in one terminal, `cargo run -p quorate-client --example merge` in another;
//! `QUORATE_ENDPOINTS` overrides the default endpoints.
#![allow(clippy::print_stdout)]

use bytes::Bytes;
use quorate_client::{Client, ClientOptions, Entry, ReadOptions, WriteOptions};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut options = ClientOptions::default();
    if let Ok(endpoints) = std::env::var("QUORATE_ENDPOINTS") {
        options.endpoints = endpoints.split(',').map(str::to_owned).collect();
    }
    let client = Client::connect(options)?;
    let eventual =
        WriteOptions { ladder: Some("eventual:quorum".parse()?), ..WriteOptions::default() };

    // An empty context means that neither write has seen the other's value.
    for article in ["apples", "pears"] {
        let unseen = WriteOptions { context: Some(Bytes::new()), ..eventual.clone() };
        client.put_with("cart", article, unseen).await?;
    }
    client.read_modify_write("cart", eventual, union).await?;

    let read = ReadOptions { ladder: Some("eventual:quorum".parse()?), ..ReadOptions::default() };
    let got = client.get_with("cart", read).await?;
    let cart = got.entry.map(|entry| entry.value).unwrap_or_default();
    println!("{}", String::from_utf8_lossy(&cart));
    Ok(())
}

/// Returns the union of the articles in all carts.
fn union(carts: &[Entry]) -> Vec<u8> {
    let lines = carts.iter().flat_map(|it| it.value.split(|it| *it == b'\n'));
    let mut articles: Vec<&[u8]> = lines.filter(|line| !line.is_empty()).collect();
    articles.sort_unstable();
    articles.dedup();
    articles.join(&b'\n')
}
