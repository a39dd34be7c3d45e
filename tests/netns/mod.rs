//! Runs the scripts in `tests/netns`, which test nodes that address each other by host name over
//! high-latency links. A script that cannot run reports what it needs.

use std::process::Command;

#[test]
#[ignore = "slow; needs root"]
fn four_nodes_80_ms_apart_put_get_lose_one_and_replace_it() {
    check("run", "80");
}

#[test]
#[ignore = "slow; needs root"]
fn certificates_and_the_ca_of_three_hosts_are_replaced_under_load() {
    check("secure", "2");
}

fn check(script: &str, round_trip_ms: &str) {
    let script = format!("{}/tests/netns/{script}", env!("CARGO_MANIFEST_DIR"));
    let output =
        Command::new(script).args([env!("CARGO_BIN_EXE_quorate"), round_trip_ms]).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    eprintln!("{stdout}{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && stdout.contains("all is well"));
}
