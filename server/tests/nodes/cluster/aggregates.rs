//! Aggregates that replicas compute over their own keys.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::query::{summary_from_wire, term_from_wire};
use quorate_proto::v1;
use quorate_types::query::Term;

use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{hashed, level, text};

/// Per group: key count, sum, minimum and maximum.
type Totals = BTreeMap<String, [i128; 4]>;

fn add(totals: &mut Totals, group: String, [keys, sum, min, max]: [i128; 4]) {
    let old = totals.entry(group).or_insert([0, 0, min, max]);
    *old = [old[0] + keys, old[1] + sum, old[2].min(min), old[3].max(max)];
}

/// Returns the totals and the receipts of all pages. Calls `between` between pages.
async fn totals(
    world: &TestCluster,
    at: &str,
    between: impl AsyncFn(),
) -> (Totals, Vec<v1::Receipt>) {
    let mut request = v1::AggregateRequest {
        keyspace: "meters".to_owned(),
        prefix: "m/".into(),
        group_by: vec!["split_part(key, '/', 2)".to_owned()],
        summarize: vec!["$.watts".to_owned()],
        consistency: level(at),
        ..v1::AggregateRequest::default()
    };
    let (mut totals, mut receipts) = (Totals::new(), Vec::new());
    loop {
        let page = world.call(receipts.len() % 4, request.clone()).await;
        for mut group in page.groups {
            let name = term_from_wire(group.terms.pop()).unwrap().unwrap();
            let name = text(&name.into_text());
            let summary = group.summaries.pop().unwrap();
            assert_eq!(summary_from_wire(summary.clone()).unwrap().count, group.keys);
            let [sum, min, max] = [summary.sum, summary.min, summary.max].map(|term| {
                let Ok(Some(Term::Integer(integer))) = term_from_wire(term) else {
                    panic!("not an integer");
                };
                integer
            });
            add(&mut totals, name, [group.keys.into(), sum, min, max]);
        }
        receipts.extend(page.receipt);
        if page.next_page_token.is_empty() {
            return (totals, receipts);
        }
        request.page_token = page.next_page_token;
        between().await;
    }
}

#[test]
fn aggregates_match_the_data_and_followers_serve_stale_ones() {
    with_cluster(96, |world| async move {
        // More ranges than one page covers.
        world.create("meters", hashed(12)).await;
        let mut expected = Totals::new();
        for number in 0..60_i128 {
            let (meter, watts) = (format!("n{}", number % 5), number * number % 37 - 9);
            // Large values are evaluated on another path.
            let padding = " ".repeat(if number % 20 == 0 { 100_000 } else { 0 });
            let value = format!(r#"{{"watts": {watts}{padding}}}"#);
            let key = format!("m/{meter}/{number}");
            world.put(0, "meters", &key, &value).await;
            add(&mut expected, meter, [1, watts, watts, watts]);
        }
        world.put(0, "meters", "other", r#"{"watts": 1}"#).await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        for at in ["linearizable", "bounded:5000", "stale", "eventual:one"] {
            let (found, receipts) = totals(&world, at, async || ()).await;
            assert_eq!(found, expected, "{at}");
            assert!(receipts.len() > 1);
            let is_by_followers = receipts.iter().all(|it| it.role() == v1::Role::Follower);
            assert!(at != "stale" || is_by_followers, "{receipts:?}");
        }
        // Writes after the first page do not appear in later pages.
        let writing = async || {
            for number in 0..24 {
                let key = format!("m/n0/new{number}");
                world.put(1, "meters", &key, r#"{"watts": 1}"#).await;
            }
        };
        assert_eq!(totals(&world, "linearizable", writing).await.0, expected);
    });
}
