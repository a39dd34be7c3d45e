//! Clients that run in the background of `losses`: a writer, and caches that follow a watch.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, ClientError, ScanOptions, WatchKind, WatchOptions};
use quorate_types::Revision;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::run::POLL_INTERVAL;
use crate::writes::KEYS;

const WRITE_PAUSE: Duration = Duration::from_millis(150);
/// A feed is stopped for this long at a time, and runs for as long.
const FEED_PERIOD: Duration = Duration::from_secs(2);

pub type Values = BTreeMap<Bytes, Bytes>;

/// Reads all keys, and returns them with their revision.
pub async fn snapshot(client: &Client) -> Result<(Values, Revision), ClientError> {
    let (mut options, mut values) = (ScanOptions::default(), Values::new());
    loop {
        let page = client.scan(options.clone()).await?;
        values.extend(page.entries.into_iter().map(|it| (it.key, it.value)));
        if page.next_page_token.is_empty() {
            return Ok((values, page.at));
        }
        options.page_token = page.next_page_token;
    }
}

/// The acknowledged puts, in order.
pub type Puts = Vec<(String, Revision)>;

/// Overwrites a few keys and creates new ones, except while `puts` is locked.
pub fn start_writer(tasks: &mut JoinSet<()>, client: Client) -> Rc<Mutex<Puts>> {
    let puts = Rc::new(Mutex::new(Puts::new()));
    let shared = puts.clone();
    tasks.spawn_local(async move {
        for number in 0_usize.. {
            let mut puts = shared.lock().await;
            let key = match number % 3 {
                0 => format!("{}/{number}", KEYS[number / 3 % KEYS.len()]),
                _ => KEYS[number / 2 % KEYS.len()].to_owned(),
            };
            if let Ok(written) = client.put(key.clone(), number.to_string()).await {
                puts.push((key, written.revision));
            }
            drop(puts);
            sleep(WRITE_PAUSE).await;
        }
    });
    puts
}

/// Keeps a cache that reads all keys again only after an error. As a feed, it often stops and resumes at its positions.
pub fn start_cache(tasks: &mut JoinSet<()>, client: Client, is_feed: bool) -> Rc<RefCell<Values>> {
    let cache = Rc::new(RefCell::new(Values::new()));
    let shared = cache.clone();
    tasks.spawn_local(async move {
        loop {
            let Err(_) = follow(&client, &shared, is_feed).await;
            sleep(POLL_INTERVAL).await;
        }
    });
    cache
}

async fn follow(
    client: &Client,
    cache: &RefCell<Values>,
    is_feed: bool,
) -> Result<Infallible, ClientError> {
    let (values, at) = snapshot(client).await?;
    cache.replace(values);
    let mut options = WatchOptions::default().from(Revision(at.0 + 1));
    loop {
        let mut watch = if is_feed {
            client.watch_per_range(options).await?
        } else {
            client.watch(options).await?
        };
        let duration = if is_feed { FEED_PERIOD } else { Duration::from_secs(86_400) };
        let until = Instant::now() + duration;
        while let Ok(batch) = timeout_at(until, watch.next_batch()).await {
            for event in batch?.events {
                let (key, mut cache) = (event.entry.key, cache.borrow_mut());
                match event.kind {
                    WatchKind::Put => cache.insert(key, event.entry.value),
                    WatchKind::Delete => cache.remove(&key),
                };
            }
        }
        options = WatchOptions { positions: watch.positions(), ..WatchOptions::default() };
        drop(watch);
        sleep(FEED_PERIOD).await;
    }
}
