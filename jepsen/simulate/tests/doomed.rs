//! A double panic parks its thread instead of aborting the process. This test needs its own process: the
//! thread stays in the panic hook, which the standard harness tries to replace when it exits.

use quorate_simulate::apart;

struct PanicsAgain;

impl Drop for PanicsAgain {
    fn drop(&mut self) {
        panic!("again");
    }
}

fn main() {
    assert_eq!(apart(|| 1), Some(1));
    let doomed = || {
        let _again = PanicsAgain;
        panic!("at first");
    };
    assert_eq!(apart::<i32>(doomed), None);
    assert_eq!(apart(|| 2), Some(2));
}
