//! Tests of users and roles in the catalog, from creation to permission checks.

use quorate_proto::internal as wire;
use quorate_proto::v1;
use quorate_types::Timestamp;

use super::change::{Change, with_access};
use super::keys::Keys;
use super::secret::{NewToken, Session, hash};
use super::view::{AccessError, AccessView, Claim, Requirement};
use super::{Permission, ROLE_ROOT};
use crate::catalog::{CatalogError, first_catalog, tests::nodes};

const NOW: Timestamp = Timestamp::from_millis(1_000);

fn catalog() -> wire::Catalog {
    first_catalog("c", nodes(1), &[]).unwrap()
}

fn apply_changes(base: &wire::Catalog, changes: &[Change]) -> wire::Catalog {
    let remaining = changes.iter();
    remaining.fold(base.clone(), |base, change| with_access(&base, change).unwrap())
}

fn rejection_message(base: &wire::Catalog, change: &Change) -> String {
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

fn is_allowed(
    view: &AccessView,
    user: &str,
    keyspace: &str,
    keys: Keys,
    permission: Permission,
) -> bool {
    let need = Requirement::Keys(keyspace.into(), keys, permission);
    view.user(user).unwrap().authorize(&need).is_ok()
}

#[test]
fn access_is_denied_by_default() {
    use Permission::{Admin, Read, Write};
    let changes = [
        Change::AddRole("app".to_owned()),
        grant("app", "orders", "app/", &[Read, Write]),
        grant("app", "*", "public/", &[Read]),
        add_user("bob", &["app"]),
        add_user("eve", &[]),
    ];
    let view = view(&apply_changes(&catalog(), &changes));
    let key = || Keys::One("app/k".into());
    assert!(is_allowed(&view, "bob", "orders", key(), Write));
    assert!(is_allowed(&view, "bob", "other", Keys::Prefix("public/".into()), Read));
    for (user, keyspace, keys, permission) in [
        ("bob", "orders", key(), Admin),
        ("bob", "other", key(), Read),
        ("bob", "orders", Keys::ALL, Read),
        ("bob", "other", Keys::Prefix("public/".into()), Write),
        ("eve", "orders", key(), Read),
    ] {
        assert!(!is_allowed(&view, user, keyspace, keys, permission), "{user}");
    }
    let bob = view.user("bob").unwrap();
    assert!(bob.authorize(&Requirement::Everything(Read)).is_err());
    let steps = |dir: &str| Keys::Prefix(format!(".quorate/config/prefix/{dir}").into());
    for (dir, expected) in [("app/", true), ("app%2Fweb/", true), ("apple/", false), ("", false)] {
        let found = is_allowed(&view, "bob", "orders", steps(dir), Write);
        assert_eq!(found, expected, "{dir}");
    }
    assert!(bob.authorize(&Requirement::Any("orders".into(), Write)).is_ok());
    assert!(bob.authorize(&Requirement::Any("other".into(), Write)).is_err());
    let missing =
        bob.authorize(&Requirement::Keys("other".into(), key(), Write)).unwrap_err().to_string();
    for part in ["`bob`", "`other`", "`app/k`", "write"] {
        assert!(missing.contains(part), "{missing}");
    }
}

#[test]
fn a_permission_on_one_key_covers_only_the_steps_of_that_key() {
    let mut one = grant("app", "k", "flags/a", &[Permission::Read]);
    if let Change::Grant { grant, .. } = &mut one {
        grant.end = Some("flags/a\0".into());
    }
    let changes = [Change::AddRole("app".to_owned()), one, add_user("bob", &["app"])];
    let view = view(&apply_changes(&catalog(), &changes));
    for (dir, permission, expected) in [
        ("flags%2Fa%/step/", Permission::Read, true),
        ("flags%2Fa%/step/", Permission::Write, false),
        ("flags%2Fab%/step/", Permission::Read, false),
        ("flags%2Fa/step/", Permission::Read, false),
        ("flags%2Fa%", Permission::Read, false),
    ] {
        let keys = Keys::Prefix(format!(".quorate/config/prefix/{dir}").into());
        assert_eq!(is_allowed(&view, "bob", "k", keys, permission), expected, "{dir}");
    }
}

#[test]
fn revoke_removes_only_the_named_permissions() {
    use Permission::{Read, Write};
    let base = apply_changes(
        &catalog(),
        &[
            Change::AddRole("app".to_owned()),
            grant("app", "k", "", &[Read, Write]),
            add_user("bob", &["app"]),
        ],
    );
    let Change::Grant { role, grant } = grant("app", "k", "", &[Write]) else { unreachable!() };
    let less = apply_changes(&base, &[Change::Revoke { role, grant }]);
    assert!(is_allowed(&view(&less), "bob", "k", Keys::ALL, Read));
    assert!(!is_allowed(&view(&less), "bob", "k", Keys::ALL, Write));
    let none = apply_changes(&base, &[Change::RemoveRole("app".to_owned())]);
    assert!(!is_allowed(&view(&none), "bob", "k", Keys::ALL, Read));
    // A new role with the same name is a different role.
    let again = apply_changes(&none, &[Change::AddRole("app".to_owned())]);
    assert!(again.access.unwrap().users[0].roles.is_empty());
}

#[test]
fn changes_that_cause_a_lockout_are_rejected() {
    let enable = |by: Option<&str>| Change::Enable { caller: by.map(str::to_owned) };
    let base = catalog();
    assert!(
        rejection_message(&base, &enable(Some("ann")))
            .contains("quorate user add NAME --role root")
    );
    let base = apply_changes(&base, &[add_user("ann", &[ROLE_ROOT]), add_user("bob", &[])]);
    assert!(rejection_message(&base, &enable(None)).contains("quorate token create"));
    assert!(
        rejection_message(&base, &enable(Some("bob"))).contains("quorate user grant-role bob root")
    );
    assert!(
        rejection_message(&base, &enable(Some("eve"))).contains("quorate user add eve --role root")
    );
    let on = apply_changes(&base, &[enable(Some("ann"))]);
    assert!(view(&on).is_enabled());
    let revoke = Change::RevokeRole { user: "ann".to_owned(), role: ROLE_ROOT.to_owned() };
    assert!(rejection_message(&on, &revoke).contains("no user would be left"));
    assert!(
        rejection_message(&on, &Change::RemoveUser("ann".to_owned()))
            .contains("no user would be left")
    );
    let off = apply_changes(&on, &[Change::Disable, revoke]);
    assert!(!view(&off).is_enabled());
}

#[test]
fn token_is_valid_until_expired_or_revoked() {
    let new_token = NewToken::generate({
        let mut count = 0;
        move || {
            count += 1;
            count << 20
        }
    });
    let add = Change::AddToken {
        user: "bob".to_owned(),
        token: v1::AccessToken {
            id: new_token.id.clone(),
            ends_at_ms: 2_000,
            ..v1::AccessToken::default()
        },
        hash: hash(&new_token.text),
        now: NOW,
    };
    let base = apply_changes(&catalog(), &[add_user("bob", &[]), add]);
    let authenticated_user = |catalog: &wire::Catalog, text: &str, now| {
        let view = view(catalog);
        let user = view.authenticate(Claim::Secret(text), now);
        user.map(|user| user.name().to_owned())
    };
    assert_eq!(authenticated_user(&base, &new_token.text, NOW), Ok("bob".to_owned()));
    let other = new_token.text.replace('0', "1");
    let ended = Timestamp::from_millis(2_000);
    for (text, now) in [(&*new_token.text, ended), (&other, NOW), (&new_token.id, NOW), ("", NOW)] {
        assert_eq!(authenticated_user(&base, text, now), Err(AccessError::BadSecret), "{text}");
    }
    let revoke = |owner: &str| Change::RevokeToken {
        id: new_token.id.clone(),
        owner: Some(owner.to_owned()),
    };
    assert!(rejection_message(&base, &revoke("eve")).contains("does not exist"));
    let revoked = apply_changes(&base, &[revoke("bob")]);
    assert_eq!(authenticated_user(&revoked, &new_token.text, NOW), Err(AccessError::BadSecret));
}

#[test]
fn password_change_or_user_removal_ends_sessions() {
    let password = |hash: &str| Change::SetPassword {
        user: "bob".to_owned(),
        hash: hash.to_owned(),
        session_key: "random".into(),
    };
    let base = apply_changes(&catalog(), &[add_user("bob", &[]), password("one")]);
    let text = {
        let view = view(&base);
        let session = Session {
            user: "bob",
            generation: view.user("bob").unwrap().generation(),
            expires_at: Timestamp::from_millis(2_000),
        };
        session.sign(view.session_key())
    };
    let is_known = |catalog: &wire::Catalog, now| {
        view(catalog).authenticate(Claim::Secret(&text), now).is_ok()
    };
    assert!(is_known(&base, NOW));
    assert!(!is_known(&base, Timestamp::from_millis(2_000)));
    assert!(!is_known(&apply_changes(&base, &[password("two")]), NOW));
    let again = [Change::RemoveUser("bob".to_owned()), add_user("bob", &[])];
    assert!(!is_known(&apply_changes(&base, &again), NOW));
}

#[test]
fn subjects_of_external_issuers_are_users_and_can_log_in() {
    let base = catalog();
    for name in [
        "spiffe://example.org/ns/shop/sa/app",
        "auth0|0123456789abcdef",
        "repo:example/shop:ref:refs/heads/main",
        "-AAAAAAAAAAAAAAAAAAAAIkzqFVrSaSaFHy782bb_aQ",
        "system:serviceaccount:monitoring:prometheus-kube-prometheus-prometheus",
        "Zoë O'Neill",
        "%61",
    ] {
        let password = Change::SetPassword {
            user: name.to_owned(),
            hash: "hash".to_owned(),
            session_key: "key".into(),
        };
        let view = view(&apply_changes(&base, &[add_user(name, &[]), password]));
        let session = Session {
            user: name,
            generation: view.user(name).unwrap().generation(),
            expires_at: Timestamp::from_millis(2_000),
        };
        let text = session.sign(b"key");
        assert!(text.bytes().all(|byte| byte.is_ascii_graphic()), "{text}");
        for claim in [Claim::Verified(name), Claim::Secret(&text)] {
            assert_eq!(view.authenticate(claim, NOW).unwrap().name(), name);
        }
    }
    for name in ["", " a", "a\r", "\u{feff}a", "a\u{1b}b", "a\u{202e}b", &"a".repeat(513)] {
        let refused = rejection_message(&base, &add_user(name, &[]));
        assert!(refused.contains("invalid user name"), "{refused}");
    }
}

#[test]
fn suggested_command_quotes_the_user_name() {
    let user = "auth0|it's".to_owned();
    let message = AccessError::UnknownUser { user }.to_string();
    assert!(message.contains(r"user add -- 'auth0|it'\''s'"), "{message}");
}
