//! Encodings are canonical: each value has exactly one, and all other input is rejected.

use std::fmt::Debug;

use bytes::Bytes;
use quorate_types::causal::{
    Binding, Clock, Context, ContextError, ContextSource, DecodeError, Delta, Dots, KeyState, Part,
    Record,
};
use quorate_types::{Actor, Dot, RangeId};

use crate::causal_properties::for_all;
use crate::causal_properties::joins::{deltas, store_of};
use crate::causal_properties::random::Random;

const BINDING: Binding<'_> = Binding { cluster: b"cluster", keyspace: b"keyspace", key: b"key" };

/// A random number of random bit length.
fn wide(random: &mut Random) -> u64 {
    random.0.next_u64() >> random.below(64)
}

fn wide_dots(random: &mut Random) -> Dots {
    let mut clock = Clock::default();
    for _ in 0..random.below(3) {
        clock.close(random.below(3) as u64, wide(random) as u32);
    }
    let mut dots = clock.dots().clone();
    for _ in 0..random.below(6) {
        let disk = if random.below(2) == 0 { random.below(3) as u64 } else { wide(random) };
        let start = if random.below(2) == 0 { random.below(3) as u32 } else { wide(random) as u32 };
        let first = wide(random).max(1);
        for counter in first..first.saturating_add(random.below(3) as u64) {
            dots.insert(Dot::new(Actor { disk, start }, counter));
        }
    }
    dots
}

/// Checks the round trip, truncation and a few changed bytes. Any accepted input must re-encode to the same
/// bytes, so no two inputs decode to the same value.
fn check_encoding<T: Debug + PartialEq>(
    random: &mut Random,
    value: &T,
    encode: impl Fn(&T) -> Bytes,
    decode: impl Fn(&Bytes) -> Result<T, DecodeError>,
) {
    let encoded = encode(value);
    assert_eq!(decode(&encoded).as_ref(), Ok(value));
    let at = random.below(encoded.len());
    assert!(decode(&encoded.slice(..at)).is_err(), "truncated at {at}");
    let longer = [&encoded[..], &[0]].concat();
    assert!(decode(&Bytes::from(longer)).is_err());
    let mut changed = encoded.to_vec();
    for _ in 0..=random.below(3) {
        let at = random.below(changed.len());
        changed[at] = random.0.next_u64() as u8;
    }
    let changed = Bytes::from(changed);
    if let Ok(other) = decode(&changed) {
        assert_eq!(encode(&other), changed);
    }
    let mut other_version = encoded.to_vec();
    other_version[0] ^= 0x80;
    let refused = decode(&Bytes::from(other_version));
    assert!(matches!(refused, Err(DecodeError::Version { .. })));
}

#[test]
fn clocks_round_trip() {
    for_all(|random| {
        let clock = Clock::from_dots(wide_dots(random));
        check_encoding(random, &clock, Clock::encode, Clock::decode);
    });
}

#[test]
fn deltas_round_trip() {
    for_all(|random| {
        for (_, mut delta) in deltas(random) {
            delta.context = wide_dots(random);
            check_encoding(random, &delta, Delta::encode, Delta::decode);
            delta.basis = Some(Box::new(delta.state()));
            check_encoding(random, &delta, Delta::encode, Delta::decode);
        }
    });
}

#[test]
fn records_and_states_round_trip() {
    for_all(|random| {
        let store = store_of(&deltas(random));
        for key in [b"a", b"b"] {
            let record = store.record(key);
            check_encoding(random, &record, Record::encode, Record::decode);
            check_encoding(random, &store.state(key), KeyState::encode, KeyState::decode);
        }
    });
}

#[test]
fn random_bytes_are_rejected_or_round_trip() {
    for_all(|random| {
        let mut noise: Vec<u8> = (0..random.below(40)).map(|_| random.0.next_u64() as u8).collect();
        if let Some(first) = noise.first_mut() {
            *first = 1;
        }
        let noise = Bytes::from(noise);
        if let Ok(clock) = Clock::decode(&noise) {
            assert_eq!(clock.encode(), noise);
        }
        if let Ok(record) = Record::decode(&noise) {
            assert_eq!(record.encode(), noise);
        }
        if let Ok(delta) = Delta::decode(&noise) {
            assert_eq!(delta.encode(), noise);
        }
        if let Ok(state) = KeyState::decode(&noise) {
            assert_eq!(state.encode(), noise);
        }
        if let Ok(part) = Part::decode(&noise) {
            assert_eq!(part.encode(), noise);
        }
        assert!(Context(noise).open(&BINDING).is_err());
    });
}

#[test]
fn a_claim_of_a_huge_set_takes_no_memory() {
    // A count of 2^63 disks, actors, intervals, live values, in a few bytes.
    let huge = [0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x01];
    for prefix in [&[1][..], &[1, 1, 7, 0], &[1, 1, 7, 0, 1, 0, 0], &[1, 0]] {
        let hostile = Bytes::from([prefix, &huge].concat());
        assert!(Clock::decode(&hostile).is_err());
        assert!(Record::decode(&hostile).is_err());
        assert!(KeyState::decode(&hostile).is_err());
    }
}

#[test]
fn contexts_round_trip() {
    for_all(|random| {
        let seen = wide_dots(random);
        let source = ContextSource { range: RangeId(wide(random)), shown: None };
        let context = Context::seal(&seen, &BINDING, source);
        assert_eq!(context.source(BINDING.cluster), Some(source));
        assert_eq!(context.open(&BINDING), Ok(seen));
        let at = random.below(context.0.len());
        let truncated = Context(context.0.slice(..at)).open(&BINDING);
        assert!(matches!(truncated, Err(ContextError::Truncated { .. })), "{truncated:?}");
        let mut forged = context.0.to_vec();
        forged[at] ^= 1 << random.below(8);
        let refused = Context(Bytes::from(forged)).open(&BINDING);
        assert!(refused.is_err(), "changed at {at}");
    });
}

/// Contexts from before cluster version 9 end after their dots.
#[test]
fn a_context_without_a_source_opens() {
    let context = Context(Bytes::from_static(
        b"\x01\x1b\xb7\x53\xcb\x8a\xa2\xfc\x21\x02\x1e\xd1\x90\xc5\x48\x7e\xb6\xf7\xe0\xea\x7e\x7c\x01\x03\x00\x01\x02\x01\x00",
    ));
    let seen = Dots::from_iter([Dot::new(Actor { disk: 3, start: 2 }, 1)]);
    assert_eq!(context.open(&BINDING), Ok(seen));
    assert_eq!(context.source(BINDING.cluster), None);
}

#[test]
fn parts_round_trip() {
    for_all(|random| {
        let bytes = Bytes::from(wide(random).to_be_bytes().to_vec());
        let mut part = match random.below(4) {
            0 => Part::Amount(random.0.next_u64() as i64),
            1 => Part::Element(bytes),
            2 => Part::Register(bytes),
            _ => Part::Latest(bytes),
        };
        for _ in 0..random.below(8) {
            part = Part::Field(Bytes::from_static(b"field"), Box::new(part));
        }
        assert_eq!(Part::decode(&part.encode()), Ok(part));
    });
}
