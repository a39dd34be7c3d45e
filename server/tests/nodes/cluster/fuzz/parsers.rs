//! Fuzzes our parsers of text, documents and encodings, starting from valid samples.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use quorate_documents::{Form, parse, text_of, write};
use quorate_gateway::{AuditPolicy, JwtKeys};
use quorate_types::causal::{Delta, Dots, KeyState};
use quorate_types::rng::SeededRng;
use quorate_types::{
    Actor, Author, Dot, Ladder, LeaseId, Partitioning, RequestHandle, Timestamp, parse_duration,
};
use tokio::time::Instant;

use super::capped::capped;
use super::{each_seed, mutated};

const ROUNDS: usize = 2000;
const PARSE_TIME_MAX: Duration = Duration::from_secs(10);

/// Fuzzes a parser; `accepts` returns whether it accepts an input. Accepted inputs are mutated further.
fn check(seed: u64, sample: impl AsRef<[u8]>, accepts: impl Fn(&Bytes) -> bool) {
    let (mut rng, sample) = (SeededRng::new(seed), Bytes::copy_from_slice(sample.as_ref()));
    assert!(accepts(&sample), "{sample:?}");
    let mut last = sample.clone();
    for _ in 0..ROUNDS {
        let from = if rng.percent(50) { &sample } else { &last };
        let (input, started) = (Bytes::from(mutated(&mut rng, from)), Instant::now());
        let result = catch_unwind(AssertUnwindSafe(|| accepts(&input)));
        assert!(result.is_ok() && started.elapsed() < PARSE_TIME_MAX, "{input:?}");
        if result.is_ok_and(|is_accepted| is_accepted) && input.len() < 4096 {
            last = input;
        }
    }
}

fn each_seed_capped(play: impl Fn(u64)) {
    capped(|| each_seed(play));
}

fn parses_as<T: FromStr>(input: &Bytes) -> bool {
    String::from_utf8_lossy(input).parse::<T>().is_ok()
}

#[test]
fn texts() {
    each_seed_capped(|seed| {
        check(seed, "linearizable@200ms > bounded:5s@1s > eventual:2", parses_as::<Ladder>);
        check(seed, "eventual:quorum,strict,memory", parses_as::<Ladder>);
        check(seed, "r7-00c0ffee00000001-42", parses_as::<RequestHandle>);
        check(seed, "00c0ffee00000001", parses_as::<LeaseId>);
        check(seed, "hash(16)", parses_as::<Partitioning>);
        check(seed, "admin,orders=writes,orders/pay/=all", parses_as::<AuditPolicy>);
        check(seed, "90m", |input| parse_duration(&String::from_utf8_lossy(input)).is_ok());
        check(seed, include_str!("../../../../../gateway/tests/jwt/keys.json"), |input| {
            JwtKeys::parse(input).is_ok()
        });
    });
}

#[test]
fn documents() {
    let samples = [
        (Form::Json, r#"{"a":[1,-2.50e3,true,null,{"b":"\u00e4\n"}],"c":[[{}]]}"#),
        (
            Form::Yaml,
            "a: &a [1, 0x1f, 1.0e+3, ~]\nb:\n  - *a\n  - !!str 'x'\nc: |\n  text\n<<: {d: no}\n",
        ),
        (Form::Toml, "a = [1_0, 0o7, 2.5e3, {b = 'x'}]\n[c.d]\ne = 2020-01-02T03:04:05Z\n[[f]]\n"),
    ];
    each_seed_capped(|seed| {
        for (form, sample) in samples {
            check(seed, sample, |input| {
                let document = text_of(input).ok().and_then(|text| parse(&text, form).ok());
                // Conversion may fail: the formats differ in what they can express.
                document.map(|document| samples.map(|(form, _)| write(&document, form))).is_some()
            });
        }
    });
}

#[test]
fn encodings_are_canonical() {
    let dot = |disk, counter| Dot::new(Actor { disk, start: 2 }, counter);
    let mut context = Dots::new();
    for seen in [dot(1, 1), dot(1, 2), dot(1, 9), dot(3, 300)] {
        context.insert(seen);
    }
    let put = Delta {
        dot: dot(1, 10),
        context,
        value: Some("value".into()),
        timestamp: Timestamp(1 << 50),
        expiry: Some(Timestamp(1 << 51)),
        author: Author(300),
        basis: None,
        attempt: None,
    };
    let delete = Delta { value: None, expiry: None, ..put.clone() };
    each_seed_capped(|seed| {
        check(seed, put.context.to_bytes(), |input| {
            Dots::from_bytes(input).map(|read| assert_eq!(read.to_bytes(), input)).is_ok()
        });
        for delta in [&put, &delete] {
            assert_eq!(Delta::decode(&delta.encode()).as_ref(), Ok(delta));
            check(seed, delta.encode(), |input| {
                Delta::decode(input).map(|read| assert_eq!(read.encode(), input)).is_ok()
            });
            check(seed, delta.state().encode(), |input| {
                KeyState::decode(input).map(|read| assert_eq!(read.encode(), input)).is_ok()
            });
        }
    });
}
