//! A double panic parks its thread instead of aborting the process. This test needs its own process: the
//! thread stays in the panic hook, which the standard harness tries to replace when it exits.

use quorate_simulate::run_isolated;

struct PanicsAgain;

impl Drop for PanicsAgain {
    fn drop(&mut self) {
        panic!("again");
    }
}

fn main() {
    assert_eq!(run_isolated(|| 1), Some(1));
    let double_panic = || {
        let _again = PanicsAgain;
        panic!("at first");
    };
    assert_eq!(run_isolated::<i32>(double_panic), None);
    assert_eq!(run_isolated(|| 2), Some(2));
}
