//! A level is never changed silently. Each combination of operation, level and mode is either served as
//! requested, as its receipt confirms, or rejected with a specific reason and no effect.

use bytes::Bytes;
use quorate_gateway::GatewayError;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::{Effect, Level, Mode, Operation, Reason, served};

use crate::cluster::world::{TestCluster, get, put, with_cluster};

const MODES: [(&str, Mode); 3] = [
    ("strong", Mode::Strong),
    ("mixed", Mode::Mixed),
    ("eventual", Mode::Eventual),
];
const LEVELS: [&str; 11] = [
    "linearizable",
    "bounded:3s",
    "session",
    "stale",
    "eventual:one",
    "eventual:quorum",
    "eventual:local_quorum",
    "eventual:all",
    "eventual:2",
    "eventual:2,strict",
    "eventual:quorum,memory",
];
const NEW_SESSION: Bytes = Bytes::from_static(&[0]);

/// The request kinds under test. Each maps to an operation in the table of levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestKind {
    Get,
    GetAt,
    Scan,
    ScanAt,
    History,
    BatchOfGets,
    BatchOfPuts,
    Put,
    Delete,
    DeletePrefix,
    DeleteIf,
    CompareAndSet,
    Transaction,
    Update,
}

impl RequestKind {
    const ALL: [RequestKind; 14] = [
        RequestKind::Get,
        RequestKind::GetAt,
        RequestKind::Scan,
        RequestKind::ScanAt,
        RequestKind::History,
        RequestKind::BatchOfGets,
        RequestKind::BatchOfPuts,
        RequestKind::Put,
        RequestKind::Delete,
        RequestKind::DeletePrefix,
        RequestKind::DeleteIf,
        RequestKind::CompareAndSet,
        RequestKind::Transaction,
        RequestKind::Update,
    ];

    fn operation(self) -> Operation {
        match self {
            RequestKind::Get
            | RequestKind::Scan
            | RequestKind::History
            | RequestKind::BatchOfGets => Operation::Read,
            RequestKind::GetAt | RequestKind::ScanAt => Operation::Snapshot,
            RequestKind::BatchOfPuts
            | RequestKind::Put
            | RequestKind::Delete
            | RequestKind::DeletePrefix
            | RequestKind::Update => Operation::Write,
            RequestKind::DeleteIf | RequestKind::CompareAndSet => Operation::CompareAndSet,
            RequestKind::Transaction => Operation::Transaction,
        }
    }

    /// Whether this version does not implement the combination, although the mode allows it.
    fn is_unimplemented(self, mode: Mode, level: &Level) -> bool {
        match self {
            RequestKind::History => mode == Mode::Eventual || level.is_eventual(),
            RequestKind::Update => mode == Mode::Strong,
            RequestKind::DeletePrefix
            | RequestKind::Get
            | RequestKind::Scan
            | RequestKind::GetAt
            | RequestKind::ScanAt
            | RequestKind::BatchOfGets
            | RequestKind::BatchOfPuts
            | RequestKind::Put
            | RequestKind::Delete
            | RequestKind::DeleteIf
            | RequestKind::CompareAndSet
            | RequestKind::Transaction => false,
        }
    }

    fn request(
        self,
        keyspace: &str,
        revision: u64,
        consistency: Option<v1::Consistency>,
    ) -> Request {
        let (name, key) = (keyspace.to_owned(), Bytes::from_static(b"k"));
        let get_request = get(keyspace, "k");
        let operation = |operation| v1::Operation {
            operation: Some(operation),
        };
        let a_get = || {
            operation(v1::operation::Operation::Get(v1::operation::Get {
                key: key.clone(),
            }))
        };
        let a_put = || {
            operation(v1::operation::Operation::Put(v1::operation::Put {
                key: key.clone(),
                value: Bytes::from_static(b"v"),
                ..v1::operation::Put::default()
            }))
        };
        let scan = v1::ScanRequest {
            keyspace: name.clone(),
            consistency: consistency.clone(),
            ..v1::ScanRequest::default()
        };
        let batch = |one| {
            Request::Batch(v1::BatchRequest {
                keyspace: keyspace.to_owned(),
                operations: vec![one],
                consistency: consistency.clone(),
                request_id: None,
            })
        };
        let delete = v1::DeleteRequest {
            keyspace: name.clone(),
            key: key.clone(),
            consistency: consistency.clone(),
            ..v1::DeleteRequest::default()
        };
        match self {
            RequestKind::Get => Request::Get(v1::GetRequest {
                consistency,
                ..get_request
            }),
            RequestKind::GetAt => Request::Get(v1::GetRequest {
                consistency,
                at_revision: revision,
                ..get_request
            }),
            RequestKind::Scan => Request::Scan(scan),
            RequestKind::ScanAt => Request::Scan(v1::ScanRequest {
                at_revision: revision,
                ..scan
            }),
            RequestKind::History => Request::History(v1::HistoryRequest {
                keyspace: name,
                key,
                limit: 0,
                consistency,
                ..v1::HistoryRequest::default()
            }),
            RequestKind::BatchOfGets => batch(a_get()),
            RequestKind::BatchOfPuts => batch(a_put()),
            RequestKind::Put => {
                let Request::Put(put) = put(keyspace, "k", "v") else {
                    unreachable!()
                };
                Request::Put(v1::PutRequest { consistency, ..put })
            }
            RequestKind::Delete => Request::Delete(delete),
            RequestKind::DeletePrefix => Request::Delete(v1::DeleteRequest {
                prefix: true,
                ..delete
            }),
            RequestKind::DeleteIf => Request::Delete(v1::DeleteRequest {
                if_revision: revision,
                ..delete
            }),
            RequestKind::CompareAndSet => Request::CompareAndSet(v1::CompareAndSetRequest {
                keyspace: name,
                key,
                expect: Some(v1::Expect {
                    state: Some(v1::expect::State::Present(true)),
                }),
                value: Bytes::from_static(b"v"),
                consistency,
                ..v1::CompareAndSetRequest::default()
            }),
            RequestKind::Transaction => Request::Txn(v1::TxnRequest {
                keyspace: name,
                then: vec![a_put()],
                consistency,
                ..v1::TxnRequest::default()
            }),
            RequestKind::Update => Request::Update(v1::UpdateRequest {
                keyspace: format!("{keyspace}-counts"),
                key,
                change: Some(v1::Change {
                    change: Some(v1::change::Change::Increment(1)),
                }),
                consistency,
                ..v1::UpdateRequest::default()
            }),
        }
    }
}

fn receipt_of(response: Response) -> Option<v1::Receipt> {
    match response {
        Response::Get(got) => got.receipt,
        Response::Put(put) => put.receipt,
        Response::Delete(deleted) => deleted.receipt,
        Response::Scan(scan) => scan.receipt,
        Response::Batch(batch) => batch.receipt,
        Response::CompareAndSet(set) => set.receipt,
        Response::Txn(txn) => txn.receipt,
        Response::History(history) => history.receipt,
        Response::Update(update) => update.receipt,
        other => panic!("{other:?}"),
    }
}

/// Converts a level to its protobuf form.
fn rung(level: &Level) -> v1::Rung {
    let mut rung = v1::Rung::default();
    let wire = match level {
        Level::Linearizable => v1::Level::Linearizable,
        Level::Session => v1::Level::Session,
        Level::Stale => v1::Level::Stale,
        Level::Bounded(age) => {
            rung.staleness_max_ms = u32::try_from(age.as_millis()).unwrap();
            v1::Level::Bounded
        }
        Level::Eventual {
            copies,
            strict,
            ack,
        } => {
            use quorate_types::{Ack, Copies};
            rung.copies = match copies {
                Copies::One => v1::Copies::One,
                Copies::Quorum => v1::Copies::Quorum,
                Copies::Local => v1::Copies::Local,
                Copies::LocalQuorum => v1::Copies::LocalQuorum,
                Copies::All => v1::Copies::All,
                Copies::Count(count) => {
                    rung.copies_count = u32::from(*count);
                    v1::Copies::Count
                }
            } as i32;
            rung.strict = *strict;
            rung.ack = i32::from(*ack == Ack::Memory);
            v1::Level::Eventual
        }
    };
    rung.level = wire as i32;
    rung
}

/// Whether the request was rejected without effect, for a reason that identifies the problem.
fn is_clean_rejection(error: &GatewayError) -> bool {
    let reasons = [
        Reason::LevelNotServed,
        Reason::FieldInvalid,
        Reason::NotImplemented,
    ];
    error.effect() == Effect::None
        && error
            .reason()
            .is_some_and(|reason| reasons.contains(&reason))
}

async fn create_keyspaces(world: &TestCluster) {
    for (name, _) in MODES {
        for (name, conflict) in [(name.to_owned(), ""), (format!("{name}-counts"), "counter")] {
            let options = v1::KeyspaceOptions {
                mode: name.split('-').next().unwrap().to_owned(),
                conflict: conflict.to_owned(),
                ..v1::KeyspaceOptions::default()
            };
            if name == "strong-counts" {
                continue;
            }
            world.create(&name, options).await;
        }
    }
}

#[test]
fn every_operation_level_and_mode_is_served_as_requested_or_rejected() {
    with_cluster(91, |world| async move {
        create_keyspaces(&world).await;
        let (mut served_count, mut refused) = (0, 0);
        for (keyspace, mode) in MODES {
            let written = world.put(0, keyspace, "k", "v").await;
            for kind in RequestKind::ALL {
                for text in LEVELS {
                    let level: Level = text.parse().unwrap();
                    let consistency = Some(v1::Consistency {
                        rungs: vec![rung(&level)],
                        session_token: NEW_SESSION,
                        ..v1::Consistency::default()
                    });
                    let request = kind.request(keyspace, written.revision.max(1), consistency);
                    if kind == RequestKind::Update && mode == Mode::Strong {
                        continue;
                    }
                    let allowed = served(mode, kind.operation(), &level).is_ok()
                        && !kind.is_unimplemented(mode, &level);
                    let case = format!("{kind:?} at {text} in {keyspace}");
                    match world.request(1, request).await {
                        Ok(response) => {
                            assert!(allowed, "{case} was served");
                            let reported = receipt_of(response).unwrap().level;
                            assert_eq!(reported, Some(rung(&level)), "{case}");
                            served_count += 1;
                        }
                        // The condition was evaluated, so the level was met.
                        Err(error) if error.reason() == Some(Reason::CompareFailed) => {
                            assert!(allowed, "{case}: {error}");
                            served_count += 1;
                        }
                        Err(error) => {
                            assert!(!allowed, "{case}: {error}");
                            assert!(is_clean_rejection(&error), "{case}: {error:?}");
                            refused += 1;
                        }
                    }
                }
            }
        }
        println!("{served_count} served as requested, {refused} rejected");
        assert!(served_count > 100 && refused > 100);
    });
}

#[test]
fn an_operation_without_a_level_reports_the_default_of_its_mode() {
    with_cluster(92, |world| async move {
        create_keyspaces(&world).await;
        for (keyspace, mode) in MODES {
            let written = world.put(0, keyspace, "k", "v").await;
            for kind in RequestKind::ALL {
                if kind == RequestKind::Update && mode == Mode::Strong {
                    continue;
                }
                let default = quorate_types::default_level(mode, kind.operation());
                let case = format!("{kind:?} in {keyspace}");
                let request = kind.request(keyspace, written.revision.max(1), None);
                match world.request(2, request).await {
                    Ok(response) => {
                        let reported = receipt_of(response).unwrap().level.unwrap();
                        assert_eq!(reported.level, rung(&default).level, "{case}");
                    }
                    Err(error) if error.reason() == Some(Reason::CompareFailed) => {}
                    Err(error) => {
                        assert!(is_clean_rejection(&error), "{case}: {error:?}");
                        let allowed = served(mode, kind.operation(), &default).is_ok();
                        assert!(
                            !allowed || kind.is_unimplemented(mode, &default),
                            "{case}: {error}"
                        );
                    }
                }
            }
        }
    });
}
