//! A primary whose flushes have fallen behind refuses further writes, and gets them later.

use std::time::Duration;

use quorate_eventual::WriteRung;
use quorate_types::Copies;
use quorate_types::causal::Update;
use quorate_types::memory::MemoryLimit;
use tokio::time::sleep;

use crate::clients::{key, rung, write_request};
use crate::network::FaultRates;
use crate::run::run;
use crate::world::{SIBLINGS, Settings};

const TIMEOUT: Duration = Duration::from_millis(300);
const ENGINE_SYNC_TIME: Duration = Duration::from_secs(10);

#[test]
fn a_primary_with_full_memtables_refuses_writes_and_catches_up() {
    let mut settings = Settings { quality: FaultRates::GOOD, ..Settings::default() };
    settings.options.memory = MemoryLimit::new(8 * settings.memory_bytes as u64);
    let value = Update::Put(vec![7; settings.memory_bytes / 8].into());
    let outcome = run(1, settings, async |world| {
        sleep(Duration::from_secs(2)).await;
        world.disk(1).slow_down_files("engine", ENGINE_SYNC_TIME);
        let mut is_stored = Vec::new();
        for number in 0..24 {
            let rung = WriteRung { strict: true, ..rung(Copies::All, TIMEOUT) };
            let request = write_request(SIBLINGS, key(number), value.clone(), rung);
            is_stored.push(world.node(0).unwrap().write(&request).await.is_ok());
            sleep(TIMEOUT).await;
        }
        assert_eq!((is_stored.first(), is_stored.last()), (Some(&true), Some(&false)));
        world.disk(1).slow_down_files("engine", Duration::ZERO);
        sleep(6 * ENGINE_SYNC_TIME).await;
        world.converge(SIBLINGS).await;
    });
    assert_eq!(outcome.violations, Vec::<String>::new());
}
