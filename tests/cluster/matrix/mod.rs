//! The value matrix: a key in every [`State`] passes through every reader and every [`Copier`]. Each cell must
//! equal a get of the key, or be a refusal that names its cause.
//!
//! To add a state, reader or copier, add a variant to its enum. The compiler then asks for its cells. The other
//! client libraries have theirs in `clients/conformance/test_values.py`.

/// Declares an enum, and `ALL` with its variants, so that no variant can be left out of the matrix.
macro_rules! cases {
    ($(#[$doc:meta])* enum $name:ident { $($(#[$case_doc:meta])* $case:ident,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name { $($(#[$case_doc])* $case,)* }

        impl $name {
            pub const ALL: &[$name] = &[$($name::$case,)*];
        }
    };
}

mod copiers;
mod front_ends;
mod readers;
mod seen;
pub mod source;
pub mod states;

use std::collections::BTreeSet;

use prost_reflect::DescriptorPool;
use quorate_client::{AggregateOptions, Operation, Txn, WriteOptions};
use quorate_types::Mode;

use self::copiers::Copier;
use self::front_ends::FrontEnd;
use self::readers::Reader;
use self::seen::{Seen, check_cell};
use self::source::{SPLIT_KEY, Source};
use self::states::{State, TTL};

#[track_caller]
fn assert_no_failures(failures: &[String]) {
    assert!(failures.is_empty(), "{} cells failed:\n{}", failures.len(), failures.join("\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_reader_shows_what_a_get_does() {
    let source = Source::start().await;
    let mut failures = Vec::new();
    for key in &source.keys {
        for reader in Reader::ALL {
            let cell = check_cell(reader.read(&source, key).await, reader.expected(key));
            failures.extend(cell.err().map(|problem| format!("{reader:?} of {key}: {problem}")));
        }
        // Front ends format what the readers return, whatever the mode.
        for front_end in FrontEnd::ALL.iter().filter(|_| key.mode == Mode::Mixed) {
            let cell = check_cell(front_end.read(&source, key).await, front_end.expected(key));
            failures.extend(cell.err().map(|problem| format!("{front_end:?} of {key}: {problem}")));
        }
    }
    assert_no_failures(&failures);
    check_own_write_across_ranges(&source).await;
    check_aggregates(&source).await;
}

/// A get after a put in the same transaction shows the key as later gets do, in any of its ranges.
async fn check_own_write_across_ranges(source: &Source) {
    let client = source.client.keyspace("strong-siblings").unwrap();
    for key in ["a", SPLIT_KEY] {
        let put =
            Operation::Put { key: key.into(), value: "v".into(), ttl: Some(TTL), lease: None };
        let txn =
            Txn::default().then(put).then(Operation::get("a")).then(Operation::get(SPLIT_KEY));
        let done = client.txn(txn, WriteOptions::default()).await.unwrap();
        let mut rows = done.results.into_iter().filter_map(|result| result.entry);
        let row = rows.find(|row| row.key == key).unwrap();
        let got = Seen::of_got(&client.get(key).await.unwrap()).unwrap();
        assert_eq!(Seen::of_row(&row).compare(&got), Ok(()), "{key}");
    }
}

/// Expressions cannot read a set or map, and must not take it for empty.
async fn check_aggregates(source: &Source) {
    for key in source.keys.iter().filter(|key| matches!(key.state, State::Set | State::Map)) {
        let mut options = AggregateOptions::default();
        options.group_by = vec!["value".to_owned()];
        let refusal = source.client(key).aggregate(options).await.unwrap_err().to_string();
        assert!(refusal.contains("expressions cannot read"), "{key}: {refusal}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_copy_equals_its_source() {
    let mut source = Source::start().await;
    let mut failures = Vec::new();
    for copier in Copier::ALL {
        let problems = Box::pin(copier.check(&mut source)).await;
        failures.extend(problems.iter().map(|problem| format!("{copier:?} of {problem}")));
    }
    assert_no_failures(&failures);
}

#[test]
fn every_field_of_the_api_that_carries_a_value_has_a_reader() {
    let pool = DescriptorPool::decode(quorate_proto::FILE_DESCRIPTOR_SET).unwrap();
    let mut fields = BTreeSet::new();
    for field in pool.all_messages().flat_map(|message| Vec::from_iter(message.fields())) {
        let kind = field.kind();
        let carriers = ["KeyValue", "TypedValue", "OperationResult"];
        if kind.as_message().is_some_and(|it| carriers.contains(&it.name())) {
            fields.insert(field.full_name().trim_start_matches("quorate.v1.").to_owned());
        }
    }
    let read = Reader::ALL.iter().flat_map(|reader| reader.fields());
    // `State::store` checks the response of an update.
    let covered = read.chain(&["UpdateResponse.typed"]).map(ToString::to_string);
    assert_eq!(fields, BTreeSet::from_iter(covered));
}
