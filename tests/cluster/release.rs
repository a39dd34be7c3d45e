//! Checks of a release build. `QUORATE_RELEASED` is the path of the binary.

use std::path::Path;

use crate::cli::BINARY;

#[test]
#[ignore = "slow; needs release"]
fn a_released_program_has_no_planted_bug() {
    let released = std::env::var_os("QUORATE_RELEASED")
        .expect("set QUORATE_RELEASED to the binary built by `cargo build --release`");
    // Every planted bug calls this function, so its symbol shows that they are compiled in.
    let symbol = b"switches10is_planted";
    let has_symbol = |path: &Path| {
        let program = std::fs::read(path).unwrap();
        program.windows(symbol.len()).any(|part| part == symbol)
    };
    assert!(
        has_symbol(Path::new(BINARY)),
        "the function was renamed: update the symbol in this test"
    );
    assert!(!has_symbol(Path::new(&released)), "{released:?}");
}
