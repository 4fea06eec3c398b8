//! Tests of tenants and their API keys, through `apply`.

use std::time::Duration;

use crate::support::{apply, cluster, model, region, spec, tenant};
use helixflow_model::{Epoch, KeyId, ModelSpec, TenantId, UnixMillis};
use helixflow_policy::check::check;
use helixflow_policy::routing::{GatewayPosition, admit};
use helixflow_policy::state::{
    ClusterState, Command, CommandOutcome, CommandRefusal, Field, Key, KeyDigest, MAX_TENANTS,
    TenantSettings, VersionSettings,
};

fn put(state: &mut ClusterState, id: &TenantId, name: &str, expected: Option<u64>) -> CommandOutcome {
    let command = Command::PutTenant {
        tenant: id.clone(),
        display_name: name.to_owned(),
        expected: expected.map(Epoch),
    };
    apply(state, command)
}

fn put_key(state: &mut ClusterState, id: &str, of: &str, secret: [u8; 32]) -> CommandOutcome {
    let key = Key {
        creator: None,
        tenant: tenant(of),
        digest: KeyDigest(secret),
        expires: Some(UnixMillis(1)),
        read_only: false,
        owner: None,
    };
    apply(state, Command::PutKey { id: KeyId::new(id).unwrap(), key })
}

#[test]
fn a_tenants_revision_rises_with_each_put_even_after_a_removal() {
    let mut state = cluster(&[]);
    let acme = tenant("acme");
    let mut last = Epoch(0);
    for removed in [false, false, true, false] {
        if removed {
            assert_eq!(
                apply(&mut state, Command::RemoveTenant { tenant: acme.clone() }),
                CommandOutcome::Applied
            );
        }

        let CommandOutcome::Put { revision } = put(&mut state, &acme, "Acme", None) else {
            panic!("not put")
        };

        assert_eq!(state.tenants()[&acme].revision, revision);
        assert!(revision > last);

        last = revision;
    }
}

#[test]
fn a_put_with_an_outdated_revision_is_refused() {
    let mut state = cluster(&[]);
    let acme = tenant("acme");
    let CommandOutcome::Put { revision } = put(&mut state, &acme, "one", Some(0)) else { panic!("not put") };

    let differs = |expected| CommandOutcome::Refused {
        reason: CommandRefusal::RevisionDiffers {
            tenant: tenant("acme"),
            expected: Epoch(expected),
            found: revision,
        },
    };

    assert_eq!(put(&mut state, &acme, "two", Some(0)), differs(0));
    assert_eq!(put(&mut state, &acme, "two", Some(revision.0 + 1)), differs(revision.0 + 1));
    assert_eq!(state.tenants()[&acme].display_name, "one");
    assert!(matches!(put(&mut state, &acme, "two", Some(revision.0)), CommandOutcome::Put { .. }));
}

#[test]
fn a_display_name_has_a_maximum_length() {
    let mut state = cluster(&[]);
    let acme = tenant("acme");
    let reason = CommandRefusal::InvalidField { field: Field::DisplayName };
    assert_eq!(put(&mut state, &acme, &"x".repeat(257), None), CommandOutcome::Refused { reason });
    assert!(matches!(put(&mut state, &acme, &"x".repeat(256), None), CommandOutcome::Put { .. }));
}

#[test]
fn a_key_belongs_to_a_tenant_and_is_removed_with_it() {
    let mut state = cluster(&[]);
    let reason = CommandRefusal::UnknownTenant { tenant: tenant("acme") };
    assert_eq!(put_key(&mut state, "k", "acme", [1; 32]), CommandOutcome::Refused { reason });

    put(&mut state, &tenant("acme"), "Acme", None);
    assert_eq!(put_key(&mut state, "k", "acme", [1; 32]), CommandOutcome::Applied);
    assert_eq!(put_key(&mut state, "k", "acme", [1; 32]), CommandOutcome::Unchanged);

    apply(&mut state, Command::RemoveTenant { tenant: tenant("acme") });
    assert!(state.keys().is_empty());
    assert_eq!(check(&state), []);
}

#[test]
fn two_keys_never_have_the_same_secret() {
    let mut state = cluster(&[]);
    put(&mut state, &tenant("acme"), "Acme", None);
    put_key(&mut state, "first", "acme", [1; 32]);

    let reason = CommandRefusal::DuplicateSecret { key: KeyId::new("first").unwrap() };
    assert_eq!(put_key(&mut state, "second", "acme", [1; 32]), CommandOutcome::Refused { reason });
    assert_eq!(put_key(&mut state, "first", "acme", [2; 32]), CommandOutcome::Applied);
    assert_eq!(put_key(&mut state, "second", "acme", [1; 32]), CommandOutcome::Applied);
}

#[test]
fn the_number_of_tenants_is_limited() {
    let mut state = cluster(&[]);
    for n in 0..MAX_TENANTS {
        assert!(matches!(put(&mut state, &tenant(&format!("t{n}")), "", None), CommandOutcome::Put { .. }));
    }

    let one_more = put(&mut state, &tenant("one-more"), "", None);
    assert!(
        matches!(one_more, CommandOutcome::Refused { reason: CommandRefusal::TooMany { .. } }),
        "{one_more:?}"
    );
    assert!(matches!(put(&mut state, &tenant("t0"), "again", None), CommandOutcome::Put { .. }));
    assert_eq!(check(&state), []);
}

#[test]
fn a_tenants_regions_are_those_set_last_and_end_with_it() {
    let mut state = cluster(&[]);
    let acme = tenant("acme");
    let set = |state: &mut ClusterState, names: &[&str]| {
        let regions = names.iter().map(|name| region(name)).collect();
        let settings = TenantSettings { regions, ..Default::default() };
        apply(state, Command::RestrictTenant { tenant: tenant("acme"), settings })
    };

    let unknown = CommandRefusal::UnknownTenant { tenant: acme.clone() };
    assert_eq!(set(&mut state, &["a"]), CommandOutcome::Refused { reason: unknown });

    put(&mut state, &acme, "Acme", None);
    assert_eq!(set(&mut state, &["a", "b"]), CommandOutcome::Applied);
    assert_eq!(set(&mut state, &["b", "a"]), CommandOutcome::Unchanged);
    assert_eq!(state.tenant_settings()[&acme].regions, [region("a"), region("b")].into());

    put(&mut state, &acme, "Acme Inc.", None);
    assert!(state.tenant_settings().contains_key(&acme), "another name changes no region");
    assert_eq!(set(&mut state, &[]), CommandOutcome::Applied);
    assert!(state.tenant_settings().is_empty());

    set(&mut state, &["a"]);
    apply(&mut state, Command::RemoveTenant { tenant: acme });
    assert!(state.tenant_settings().is_empty());
}

#[test]
fn a_gateway_serves_a_tenant_in_its_regions_and_while_it_is_fresh_enough() {
    let mut state = cluster(&[("a", 1)]);
    let acme = tenant("acme");
    put(&mut state, &acme, "Acme", None);

    let settings = VersionSettings { max_staleness_s: Some(60), ..VersionSettings::default() };
    for version in ["1", "2"] {
        let spec = ModelSpec { version: version.to_owned(), ..spec("m", 1, 1) };
        let settings = if version == "1" { settings.clone() } else { VersionSettings::default() };
        apply(&mut state, Command::AddVersion { spec, settings: Some(settings.into()) });
    }

    let is_served =
        |state: &ClusterState, tenant: &TenantId, model_id: &str, in_region: &str, age: Option<u64>| {
            let region = region(in_region);
            let gateway = GatewayPosition { region: &region, quorum_age: age.map(Duration::from_secs) };
            admit(state, gateway, tenant, &model(model_id)).is_ok()
        };

    let anybody = TenantId::default();
    for (model, age, expected) in [
        ("m", Some(0), true),
        ("m", Some(60), true),
        ("m", Some(61), false),
        ("m", None, false),
        ("n", None, true),
    ] {
        assert_eq!(is_served(&state, &anybody, model, "a", age), expected, "{model} {age:?}");
    }

    let settings =
        TenantSettings { regions: [region("a")].into(), max_staleness_s: Some(5), ..Default::default() };
    apply(&mut state, Command::RestrictTenant { tenant: acme.clone(), settings });

    for (place, age, expected) in [("a", Some(5), true), ("a", Some(6), false), ("b", Some(0), false)] {
        assert_eq!(is_served(&state, &acme, "n", place, age), expected, "{place} {age:?}");
        assert!(is_served(&state, &anybody, "n", place, age));
    }
}
