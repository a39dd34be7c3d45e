//! Lists the name of every `probe!` in the product, so that a sweep can report those that it did not reach.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// The crates that may have probes. `quorate-tidy` rejects a probe in any other.
const CRATES: [&str; 5] = ["storage", "cluster", "raft", "eventual", "gateway"];

fn main() -> io::Result<()> {
    let mut names = Vec::new();
    for sources in CRATES.map(|name| format!("../../{name}/src")) {
        println!("cargo:rerun-if-changed={sources}");
        collect(Path::new(&sources), &mut names)?;
    }
    names.sort();
    names.windows(2).for_each(|pair| assert_ne!(pair[0], pair[1], "two probes have one name"));
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    fs::write(out.join("probes.rs"), format!("{names:?}"))
}

fn collect(path: &Path, names: &mut Vec<String>) -> io::Result<()> {
    if path.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| collect(&entry?.path(), names))?;
    } else if path.extension().is_some_and(|it| it == "rs") {
        let text = fs::read_to_string(path)?;
        let calls = text.split("probe!(").skip(1);
        names.extend(calls.filter_map(|call| call.split('"').nth(1)).map(str::to_owned));
    }
    Ok(())
}
