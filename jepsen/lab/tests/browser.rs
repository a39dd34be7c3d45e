//! Renders a comparison report in Chromium, and checks that there are no console errors and that the
//! screenshot has the colours of the charts, in both the light and the dark theme.
//!
//! The report is made of recorded results, so no cluster runs here.

#![allow(clippy::unwrap_used, clippy::print_stderr)]

mod chromium;

use std::fmt::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_lab::compare::{Atlas, Comparison, html};
use tempfile::TempDir;

use chromium::chromium;

/// Results recorded by `quorate jepsen compare`.
const RECORDED: &str = include_str!("recorded/compare.json");
/// The timeout after which the browser is considered hung.
const BROWSER_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The window size in pixels, tall enough for the whole page.
const WINDOW: (usize, usize) = (1160, 12_000);
/// The RGB colours of served and rejected calls, in the light and the dark theme.
const DONE: [&str; 2] = ["0,114,178", "74,168,232"];
const REFUSED: [&str; 2] = ["230,159,0", "240,178,60"];
const UNSERVED: [&str; 2] = ["163,64,14", "234,122,78"];

/// The browser's standard output and standard error.
struct BrowserOutput {
    out: String,
    log: String,
}

impl BrowserOutput {
    /// The page's console messages, such as script errors and failed loads.
    fn console_messages(&self) -> Vec<&str> {
        let lines = self.log.lines();
        lines.filter(|line| line.contains(":CONSOLE")).collect()
    }
}

/// Renders a page in a new browser process with a fresh profile.
fn browse(chromium: &Path, page: &Path, arguments: &[&str]) -> BrowserOutput {
    let profile = TempDir::new().unwrap();
    let log = profile.path().join("log");
    let out = profile.path().join("out");
    let mut browser = Command::new(chromium)
        .args(["--headless=new", "--no-sandbox", "--disable-gpu", "--hide-scrollbars"])
        .args(["--virtual-time-budget=5000", "--enable-logging=stderr"])
        .arg(format!("--user-data-dir={}", profile.path().display()))
        .arg(format!("--window-size={},{}", WINDOW.0, WINDOW.1))
        .args(arguments)
        .arg(format!("file://{}", page.display()))
        .stdin(Stdio::null())
        .stdout(std::fs::File::create(&out).unwrap())
        .stderr(std::fs::File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let begin = Instant::now();
    let ended = loop {
        if let Some(status) = browser.try_wait().unwrap() {
            break Some(status);
        }
        if begin.elapsed() > BROWSER_TIMEOUT {
            browser.kill().unwrap();
            browser.wait().unwrap();
            break None;
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    let read = |path| String::from_utf8_lossy(&std::fs::read(path).unwrap()).into_owned();
    let output = BrowserOutput { out: read(&out), log: read(&log) };
    let status = ended.unwrap_or_else(|| panic!("the browser timed out: {}", output.log));
    assert!(status.success(), "{status}: {}", output.log);
    output
}

/// Takes a screenshot of a page.
fn take_screenshot(
    chromium: &Path,
    dir: &Path,
    page: &str,
    arguments: &[&str],
) -> (Vec<u8>, BrowserOutput) {
    let (path, picture) = (dir.join("page.html"), dir.join("page.png"));
    std::fs::write(&path, page).unwrap();
    let screenshot = format!("--screenshot={}", picture.display());
    let output = browse(chromium, &path, &[&[screenshot.as_str()], arguments].concat());
    (std::fs::read(picture).unwrap(), output)
}

/// Counts the pixels of each colour. A helper page decodes the PNG, so the test needs no decoder.
fn colours(chromium: &Path, dir: &Path, png: &[u8]) -> Vec<(String, usize)> {
    let mut page = "<!doctype html><meta charset=\"utf-8\"><pre id=\"told\"></pre><script>\
        const image=new Image();image.onload=()=>{const canvas=document.createElement('canvas');\
        canvas.width=image.width;canvas.height=image.height;const context=canvas.getContext('2d');\
        context.drawImage(image,0,0);\
        const data=context.getImageData(0,0,image.width,image.height).data;const seen=new Map();\
        for(let at=0;at<data.length;at+=4){const colour=(data[at]<<16)|(data[at+1]<<8)|data[at+2];\
        seen.set(colour,(seen.get(colour)||0)+1)}\
        const lines=[...seen].map(([c,n])=>`${c>>16},${(c>>8)&255},${c&255} ${n}`);\
        document.getElementById('told').textContent='BEGIN\\n'+lines.join('\\n')+'\\nEND'};"
        .to_owned();
    let encoded = STANDARD.encode(png);
    write!(page, "image.src='data:image/png;base64,{encoded}'</script>").unwrap();
    let path = dir.join("colours.html");
    std::fs::write(&path, page).unwrap();
    let output = browse(chromium, &path, &["--dump-dom"]);
    let (_, rest) = output.out.split_once("BEGIN\n").unwrap_or_else(|| panic!("{}", output.log));
    let lines = rest.split_once("\nEND").unwrap().0.lines();
    let counted = lines.map(|line| {
        let (colour, count) = line.rsplit_once(' ').unwrap();
        (colour.to_owned(), count.parse().unwrap())
    });
    counted.collect()
}

fn report() -> String {
    let comparison = Comparison::parse(RECORDED).unwrap();
    html(&comparison, std::slice::from_ref(&comparison))
}

#[test]
#[ignore = "needs chromium"]
fn report_renders_without_console_errors() {
    check_rendering(&report(), [DONE, REFUSED]);
}

#[test]
#[ignore = "slow; needs chromium"]
fn atlas_renders_without_console_errors() {
    let atlas: Atlas = serde_json::from_str(include_str!("recorded/atlas.json")).unwrap();
    check_rendering(&atlas.html(), [DONE, UNSERVED]);
}

/// Checks that a page shows both colours in each theme.
fn check_rendering(page: &str, expected: [[&str; 2]; 2]) {
    let chromium = chromium();
    for (theme, dark) in [false, true].into_iter().enumerate() {
        let dir = TempDir::new().unwrap();
        let arguments: &[&str] =
            if !dark { &[] } else { &["--blink-settings=preferredColorScheme=0"] };
        let (png, output) = take_screenshot(&chromium, dir.path(), page, arguments);
        assert_eq!(output.console_messages(), [""; 0]);
        assert!(png.starts_with(b"\x89PNG\r\n\x1a\n"), "{} bytes", png.len());
        let colours = colours(&chromium, dir.path(), &png);
        let total: usize = colours.iter().map(|(_, count)| count).sum();
        assert_eq!(total, WINDOW.0 * WINDOW.1);
        assert!(colours.len() > 50, "{} colours", colours.len());
        // The charts were drawn, with both served and rejected calls.
        for colour in expected.map(|colours| colours[theme]) {
            let count = colours.iter().find(|(name, _)| name == colour).map(|(_, count)| *count);
            assert!(count > Some(2_000), "dark: {dark}, {colour}: {count:?}");
        }
    }
}

/// Negative control: the checks detect a script error and a blank page.
#[test]
#[ignore = "needs chromium"]
fn script_errors_are_detected() {
    let chromium = chromium();
    let dir = TempDir::new().unwrap();
    let page = "<!doctype html><script>noSuchFunction()</script>";
    let (png, output) = take_screenshot(&chromium, dir.path(), page, &[]);
    assert_eq!(output.console_messages().len(), 1, "{}", output.log);
    let empty = colours(&chromium, dir.path(), &png);
    assert_eq!(empty.len(), 1, "{empty:?}");
}
