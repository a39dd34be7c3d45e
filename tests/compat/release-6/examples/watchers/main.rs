//! Runs many watchers on one prefix while putting at a steady rate. Checks that each watcher receives each
//! event once and in order, and reports the delay after the acknowledgement: first alone, then alongside
//! stalled watchers.
//!
//! `cargo run --release -p quorate-client --example watchers -- 127.0.0.1:7450 1000 1000 60 1`:
//! The arguments are endpoints, watchers, puts per second, seconds, and watchers that are never read.
#![allow(clippy::print_stdout)]

mod measure;

use std::time::Duration;

use quorate_client::{Client, ClientError, ClientOptions};

use self::measure::{BoxError, measure, start_watches};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, watchers, rate, seconds, stalled] = &arguments[..] else {
        return Err("usage: ENDPOINTS WATCHERS RATE SECONDS STALLED".into());
    };
    let endpoints: Vec<String> = endpoints.split(',').map(str::to_owned).collect();
    let (watchers, rate): (usize, u32) = (watchers.parse()?, rate.parse()?);
    let events = rate * seconds.parse::<u32>()?;
    run(&endpoints, watchers, (rate, events)).await?;
    let connect = |first| client(&endpoints, first);
    let stalled = start_watches(connect, stalled.parse()?).await?;
    println!("with {} stalled watchers:", stalled.len());
    run(&endpoints, watchers, (rate, events)).await
}

fn client(endpoints: &[String], first: usize) -> Result<Client, ClientError> {
    let mut endpoints = endpoints.to_vec();
    let first = first % endpoints.len();
    endpoints.rotate_left(first);
    Client::connect(ClientOptions {
        endpoints,
        timeout: Duration::from_secs(20),
        ..ClientOptions::default()
    })
}

async fn run(endpoints: &[String], watchers: usize, load: (u32, u32)) -> Result<(), BoxError> {
    let watches = start_watches(|first| client(endpoints, first), watchers).await?;
    let delays = measure(&client(endpoints, 0)?, watches, load).await?;
    println!(
        "{} puts in {:.1?}, all delivered in {:.1?}",
        load.1, delays.written, delays.delivered
    );
    for (name, share) in [("p50", 0.5), ("p99", 0.99), ("max", 1.0)] {
        let delay = delays.percentile(share);
        println!("{name}: {delay:?} after the acknowledgement");
    }
    Ok(())
}
