//! Fences under faults: a fenced read at any node returns every write that a majority of primaries had
//! acknowledged before it began. `QUORATE_TRIALS` sets the number of trials per seed.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use quorate_seeds::number_from;
use quorate_types::causal::Dot;

use crate::mixed::requests::{FENCED, Level, Outcome, WriteContext};
use crate::mixed::run::run_seeds;
use crate::mixed::storm::{Storm, faults};
use crate::mixed::world::{Settings, SharedCluster, TestCluster};
use crate::requests::LINEARIZABLE;

const TRIALS: u64 = 150;
const CLIENTS: u64 = 6;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failed request.
const PAUSE: Duration = Duration::from_millis(20);
const STRICT_QUORUM: Level = "eventual:quorum,strict";

#[derive(Default)]
struct Counts {
    fenced: Cell<u64>,
    plain: Cell<u64>,
    plain_missed: Cell<u64>,
    /// The acknowledged writes.
    acknowledged: RefCell<Vec<(String, Dot)>>,
}

fn count(cell: &Cell<u64>) {
    cell.set(cell.get() + 1);
}

/// An eventual write, and a read of it elsewhere, one in eight without the fence.
async fn trial(world: &TestCluster, key: &str, counts: &Counts) {
    let nothing = WriteContext::empty();
    let put = world.put(world.random_node(), key, "value", STRICT_QUORUM, &nothing);
    let Outcome::Done(stored) = put.await else {
        return tokio::time::sleep(PAUSE).await;
    };
    counts.acknowledged.borrow_mut().push((key.to_owned(), stored.dot));
    let level = match world.random_below(8) {
        0 => LINEARIZABLE,
        _ => FENCED,
    };
    let read = world.read_within(world.random_node(), key, level, 0, REQUEST_TIMEOUT);
    let Outcome::Done(result) = read.await else {
        return tokio::time::sleep(PAUSE).await;
    };
    let is_visible = result.values.contains_key(&stored.dot);
    if level == LINEARIZABLE {
        count(&counts.plain);
        if !is_visible {
            count(&counts.plain_missed);
        }
        return;
    }
    count(&counts.fenced);
    if !is_visible {
        world.report_violation(format!("a fenced read at {} misses {key}", result.node));
    }
}

async fn trials(world: SharedCluster, counts: Rc<Counts>) {
    let wanted = counts.fenced.get() + number_from("QUORATE_TRIALS").unwrap_or(TRIALS);
    let client = async |client: u64| {
        let mut turn = 0;
        while counts.fenced.get() < wanted {
            trial(&world, &format!("key-{client}-{turn}"), &counts).await;
            turn += 1;
        }
    };
    let forever = Storm { faults: u64::MAX, ..Storm::ALL };
    tokio::select! {
        _ = join_all((0..CLIENTS).map(client)) => {}
        () = faults(&world, forever) => {}
    }
    world.all().for_each(|at| world.cut_power(at));
    world.heal_all().await;
    for (key, dot) in counts.acknowledged.take() {
        let read = world.read_within(0, &key, FENCED, 0, REQUEST_TIMEOUT);
        let result = read.await.unwrap();
        if !result.values.contains_key(&dot) {
            world.report_violation(format!("{key} {dot} is lost"));
        }
    }
}

#[test]
fn a_fence_misses_nothing_that_a_majority_acknowledged() {
    let counts = Rc::new(Counts::default());
    run_seeds(&Settings::default(), |world| trials(world, counts.clone()));
    let (fenced, plain) = (counts.fenced.get(), counts.plain.get());
    let missed = counts.plain_missed.get();
    println!("{fenced} fenced reads missed nothing; {missed} of {plain} without a fence did");
    assert!(missed > 0, "control failed: no unfenced read missed a write");
}
