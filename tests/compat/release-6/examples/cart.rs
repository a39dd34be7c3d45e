//! A shopping cart that stays writable in a partition. `cart USER [ITEM]` adds the item, and prints the cart.
//!
//! `QUORATE_ENDPOINTS` overrides the default endpoints.
#![allow(clippy::print_stdout)]

use std::collections::BTreeSet;
use std::error::Error;

use quorate_client::{Client, ClientOptions, Entry, ReadOptions, WriteOptions};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const LEVEL: &str = "linearizable@500ms > eventual:one";

fn union<'a>(carts: impl IntoIterator<Item = &'a Entry>) -> Result<BTreeSet<String>> {
    let mut items = BTreeSet::new();
    for cart in carts {
        items.extend(serde_json::from_slice::<Vec<String>>(&cart.value)?);
    }
    Ok(items)
}

async fn add(client: &Client, user: &str, item: &str) -> Result<BTreeSet<String>> {
    let options = WriteOptions { ladder: Some(LEVEL.parse()?), ..WriteOptions::default() };
    let mut items = BTreeSet::new();
    let merge = |carts: &[Entry]| -> Result<_> {
        items = union(carts)?;
        items.insert(item.to_owned());
        Ok(serde_json::to_vec(&items)?)
    };
    client.try_read_modify_write(format!("cart/{user}"), options, merge).await?;
    Ok(items)
}

async fn read(client: &Client, user: &str) -> Result<BTreeSet<String>> {
    let options = ReadOptions { ladder: Some(LEVEL.parse()?), ..ReadOptions::default() };
    union(client.get_with(format!("cart/{user}"), options).await?.values_by_dot())
}

#[tokio::main]
async fn main() -> Result<()> {
    let mut options = ClientOptions::default();
    if let Ok(endpoints) = std::env::var("QUORATE_ENDPOINTS") {
        options.endpoints = endpoints.split(',').map(str::to_owned).collect();
    }
    let client = Client::connect(options)?;
    let items = match &std::env::args().collect::<Vec<_>>()[1..] {
        [user] => read(&client, user).await?,
        [user, item] => add(&client, user, item).await?,
        _ => return Err("usage: cart USER [ITEM]".into()),
    };
    println!("{}", Vec::from_iter(items).join(","));
    Ok(())
}
