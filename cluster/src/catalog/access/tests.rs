//! Tests of users and roles in the catalog, from creation to permission checks.

use quorate_proto::internal as wire;
use quorate_proto::v1;
use quorate_types::Timestamp;

use super::change::{Change, with_access};
use super::keys::Keys;
use super::secret::{NewToken, Session, hash};
use super::view::{AccessView, Claim, Need, Refusal};
use super::{Permission, ROLE_ROOT};
use crate::catalog::version::{ACCESS_VERSION, with_version_raised};
use crate::catalog::{CatalogError, first_catalog, tests::nodes};

const NOW: Timestamp = Timestamp::from_millis(1_000);

fn catalog() -> wire::Catalog {
    let first = first_catalog("c", nodes(1), &[]).unwrap();
    with_version_raised(&first, |_| Some(ACCESS_VERSION)).unwrap()
}

fn after(base: &wire::Catalog, changes: &[Change]) -> wire::Catalog {
    let made = changes.iter();
    made.fold(base.clone(), |base, change| {
        with_access(&base, change).unwrap()
    })
}

fn refusal(base: &wire::Catalog, change: &Change) -> String {
    match with_access(base, change) {
        Err(CatalogError::Refused(why)) => why,
        other => panic!("{other:?}"),
    }
}

fn view(catalog: &wire::Catalog) -> AccessView {
    AccessView::new(catalog.access.as_ref().unwrap())
}

fn add_user(name: &str, roles: &[&str]) -> Change {
    Change::AddUser {
        name: name.to_owned(),
        roles: roles.iter().copied().map(str::to_owned).collect(),
    }
}

fn grant(role: &str, keyspace: &str, prefix: &'static str, permissions: &[Permission]) -> Change {
    Change::Grant {
        role: role.to_owned(),
        grant: v1::Grant {
            keyspace: keyspace.to_owned(),
            prefix: prefix.into(),
            permissions: permissions.iter().map(|it| it.to_wire() as i32).collect(),
            end: None,
        },
    }
}

fn may(view: &AccessView, user: &str, keyspace: &str, keys: Keys, permission: Permission) -> bool {
    let need = Need::Keys(keyspace.into(), keys, permission);
    view.user(user).unwrap().may(&need).is_ok()
}

#[test]
fn nothing_is_allowed_that_no_grant_allows() {
    use Permission::{Admin, Read, Write};
    let changes = [
        Change::AddRole("app".to_owned()),
        grant("app", "orders", "app/", &[Read, Write]),
        grant("app", "*", "public/", &[Read]),
        add_user("bob", &["app"]),
        add_user("eve", &[]),
    ];
    let view = view(&after(&catalog(), &changes));
    let key = || Keys::One("app/k".into());
    assert!(may(&view, "bob", "orders", key(), Write));
    assert!(may(
        &view,
        "bob",
        "other",
        Keys::Prefix("public/".into()),
        Read
    ));
    for (user, keyspace, keys, permission) in [
        ("bob", "orders", key(), Admin),
        ("bob", "other", key(), Read),
        ("bob", "orders", Keys::ALL, Read),
        ("bob", "other", Keys::Prefix("public/".into()), Write),
        ("eve", "orders", key(), Read),
    ] {
        assert!(!may(&view, user, keyspace, keys, permission), "{user}");
    }
    let bob = view.user("bob").unwrap();
    assert!(bob.may(&Need::Everything(Read)).is_err());
    let steps = |folder: &str| Keys::Prefix(format!(".quorate/config/prefix/{folder}").into());
    for (folder, expected) in [
        ("app/", true),
        ("app%2Fweb/", true),
        ("apple/", false),
        ("", false),
    ] {
        let found = may(&view, "bob", "orders", steps(folder), Write);
        assert_eq!(found, expected, "{folder}");
    }
    assert!(bob.may(&Need::Any("orders".into(), Write)).is_ok());
    assert!(bob.may(&Need::Any("other".into(), Write)).is_err());
    let missing = bob
        .may(&Need::Keys("other".into(), key(), Write))
        .unwrap_err()
        .to_string();
    for part in ["`bob`", "`other`", "`app/k`", "write"] {
        assert!(missing.contains(part), "{missing}");
    }
}

#[test]
fn what_is_revoked_is_gone_and_the_rest_stays() {
    use Permission::{Read, Write};
    let base = after(
        &catalog(),
        &[
            Change::AddRole("app".to_owned()),
            grant("app", "k", "", &[Read, Write]),
            add_user("bob", &["app"]),
        ],
    );
    let Change::Grant { role, grant } = grant("app", "k", "", &[Write]) else {
        unreachable!()
    };
    let less = after(&base, &[Change::Revoke { role, grant }]);
    assert!(may(&view(&less), "bob", "k", Keys::ALL, Read));
    assert!(!may(&view(&less), "bob", "k", Keys::ALL, Write));
    let none = after(&base, &[Change::RemoveRole("app".to_owned())]);
    assert!(!may(&view(&none), "bob", "k", Keys::ALL, Read));
    // A new role with the same name is a different role.
    let again = after(&none, &[Change::AddRole("app".to_owned())]);
    assert!(again.access.unwrap().users[0].roles.is_empty());
}

#[test]
fn it_is_not_switched_on_where_somebody_would_be_locked_out() {
    let enable = |by: Option<&str>| Change::Enable {
        by: by.map(str::to_owned),
    };
    let base = catalog();
    assert!(refusal(&base, &enable(Some("ann"))).contains("quorate user add NAME --role root"));
    let base = after(
        &base,
        &[add_user("ann", &[ROLE_ROOT]), add_user("bob", &[])],
    );
    assert!(refusal(&base, &enable(None)).contains("quorate token create"));
    assert!(refusal(&base, &enable(Some("bob"))).contains("quorate user grant-role bob root"));
    assert!(refusal(&base, &enable(Some("eve"))).contains("quorate user add eve --role root"));
    let on = after(&base, &[enable(Some("ann"))]);
    assert!(view(&on).is_enabled());
    let revoke = Change::RevokeRole {
        user: "ann".to_owned(),
        role: ROLE_ROOT.to_owned(),
    };
    assert!(refusal(&on, &revoke).contains("no user would be left"));
    assert!(refusal(&on, &Change::RemoveUser("ann".to_owned())).contains("no user would be left"));
    let off = after(&on, &[Change::Disable, revoke]);
    assert!(!view(&off).is_enabled());
}

#[test]
fn old_programs_would_lose_it() {
    let old = first_catalog("c", nodes(1), &[]).unwrap();
    assert!(refusal(&old, &add_user("ann", &[])).contains("quorate upgrade finish"));
}

#[test]
fn a_token_holds_until_it_ends_or_is_revoked() {
    let made = NewToken::of({
        let mut count = 0;
        move || {
            count += 1;
            count << 20
        }
    });
    let add = Change::AddToken {
        user: "bob".to_owned(),
        token: v1::AccessToken {
            id: made.id.clone(),
            ends_at_ms: 2_000,
            ..v1::AccessToken::default()
        },
        hash: hash(&made.text),
        now: NOW,
    };
    let base = after(&catalog(), &[add_user("bob", &[]), add]);
    let holder = |catalog: &wire::Catalog, text: &str, now| {
        let view = view(catalog);
        let user = view.identify(Claim::Secret(text), now);
        user.map(|user| user.name().to_owned())
    };
    assert_eq!(holder(&base, &made.text, NOW), Ok("bob".to_owned()));
    let other = made.text.replace('0', "1");
    let ended = Timestamp::from_millis(2_000);
    for (text, now) in [
        (&*made.text, ended),
        (&other, NOW),
        (&made.id, NOW),
        ("", NOW),
    ] {
        assert_eq!(holder(&base, text, now), Err(Refusal::BadSecret), "{text}");
    }
    let revoke = |of: &str| Change::RevokeToken {
        id: made.id.clone(),
        of: Some(of.to_owned()),
    };
    assert!(refusal(&base, &revoke("eve")).contains("does not exist"));
    let revoked = after(&base, &[revoke("bob")]);
    assert_eq!(holder(&revoked, &made.text, NOW), Err(Refusal::BadSecret));
}

#[test]
fn a_session_is_over_with_its_password_and_with_its_user() {
    let password = |hash: &str| Change::SetPassword {
        user: "bob".to_owned(),
        hash: hash.to_owned(),
        session_key: "random".into(),
    };
    let base = after(&catalog(), &[add_user("bob", &[]), password("one")]);
    let text = {
        let view = view(&base);
        let session = Session {
            user: "bob",
            generation: view.user("bob").unwrap().generation(),
            ends: Timestamp::from_millis(2_000),
        };
        session.signed(view.session_key())
    };
    let is_known =
        |catalog: &wire::Catalog, now| view(catalog).identify(Claim::Secret(&text), now).is_ok();
    assert!(is_known(&base, NOW));
    assert!(!is_known(&base, Timestamp::from_millis(2_000)));
    assert!(!is_known(&after(&base, &[password("two")]), NOW));
    let again = [Change::RemoveUser("bob".to_owned()), add_user("bob", &[])];
    assert!(!is_known(&after(&base, &again), NOW));
}
