//! A level is never changed silently. Each combination of operation, level and mode is either served as
//! requested, as its receipt confirms, or rejected with a specific reason and no effect.

use quorate_gateway::GatewayError;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::causal::Update;
use quorate_types::{Effect, Level, Mode, Operation, Reason, served};

use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{
    Call, Leveled, NEW_SESSION, batch, compare_and_set, delete, get, history, op_get, op_put, put,
    scan, txn, update, with_policy,
};

const MODES: [(&str, Mode); 3] =
    [("strong", Mode::Strong), ("mixed", Mode::Mixed), ("eventual", Mode::Eventual)];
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
        fn with(consistency: Option<v1::Consistency>, mut request: impl Call + Leveled) -> Request {
            *request.consistency_mut() = consistency;
            request.untyped()
        }
        let (mut get, mut scan, mut delete) =
            (get(keyspace, "k"), scan(keyspace, ""), delete(keyspace, "k"));
        match self {
            RequestKind::GetAt => get.at_revision = revision,
            RequestKind::ScanAt => scan.at_revision = revision,
            RequestKind::DeletePrefix => delete.prefix = true,
            RequestKind::DeleteIf => delete.if_revision = revision,
            _ => {}
        }
        match self {
            RequestKind::Get | RequestKind::GetAt => with(consistency, get),
            RequestKind::Scan | RequestKind::ScanAt => with(consistency, scan),
            RequestKind::History => with(consistency, history(keyspace, "k")),
            RequestKind::BatchOfGets => with(consistency, batch(keyspace, vec![op_get("k")])),
            RequestKind::BatchOfPuts => with(consistency, batch(keyspace, vec![op_put("k", "v")])),
            RequestKind::Put => with(consistency, put(keyspace, "k", "v")),
            RequestKind::Delete | RequestKind::DeletePrefix | RequestKind::DeleteIf => {
                with(consistency, delete)
            }
            RequestKind::CompareAndSet => {
                let present = v1::expect::State::Present(true);
                with(consistency, compare_and_set(keyspace, "k", present, "v"))
            }
            RequestKind::Transaction => with(consistency, txn(keyspace, vec![op_put("k", "v")])),
            RequestKind::Update => {
                let counts = format!("{keyspace}-counts");
                with(consistency, update(&counts, "k", Update::Increment(1)))
            }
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
        Level::Eventual { copies, strict, ack } => {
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
    let reasons = [Reason::LevelNotServed, Reason::FieldInvalid, Reason::NotImplemented];
    error.effect() == Effect::None && error.reason().is_some_and(|reason| reasons.contains(&reason))
}

async fn create_keyspaces(world: &TestCluster) {
    for (name, _) in MODES {
        for (name, conflict) in [(name.to_owned(), ""), (format!("{name}-counts"), "counter")] {
            let options = with_policy(name.split('-').next().unwrap(), conflict);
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
