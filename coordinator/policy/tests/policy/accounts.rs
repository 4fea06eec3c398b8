//! People who are known by their accounts: their names, their revocation, and the limits that keep them from crowding others out.

use std::collections::BTreeSet;
use std::time::Duration;

use helixflow_model::{CoordinatorId, FeatureLevel, Identity, KeyId, UnixMillis};
use helixflow_policy::change_rate::{CHANGE_BURST, ChangeRates};
use helixflow_policy::state::{
    AccountId, BatchChange, BatchFile, BatchRecord, ClusterState, Command, CommandOutcome, ConsoleRole,
    Consumer, Coordinator, FEATURE_LEVEL, FileKind, FileParts, Inviter, Key, KeyDigest, MAX_CONSUMERS,
    MAX_KEYS, MAX_USAGES, Month, PeopleChange, Person, PrivateKey, Quota, SignIn, TenantQuotas,
};

use crate::support::{apply, cluster, region, round_trip, tenant};

const NEVER: UnixMillis = UnixMillis(u64::MAX);
const RELEASE_0_1_5: FeatureLevel = FeatureLevel(12);

fn digest(text: &str) -> KeyDigest {
    let mut bytes = [0; 32];
    bytes[..text.len()].copy_from_slice(text.as_bytes());
    KeyDigest(bytes)
}

fn account(subject: &str) -> AccountId {
    AccountId(digest(subject))
}

fn person(name: &str) -> Person {
    Person { name: name.to_owned(), tenant: tenant("acme"), role: ConsoleRole::Member, account: None }
}

/// A cluster in which each sign-in's secret, each key and each batch has a word as its name.
struct Office(ClusterState);

impl Office {
    fn at_level(level: FeatureLevel) -> Self {
        let mut office = Self(cluster(&[]));
        office.set_level(level);

        let authority = Command::AddAuthority {
            certificate: "ca".to_owned(),
            key: PrivateKey("key".to_owned()),
            certificate_life_ms: 1,
            after: 0,
        };
        apply(&mut office.0, authority);
        office
    }

    fn new() -> Self {
        Self::at_level(FEATURE_LEVEL)
    }

    fn set_level(&mut self, level: FeatureLevel) {
        let coordinator =
            Coordinator { region: region("eu-1"), grpc: "a:1".to_owned(), raft: "a:2".to_owned(), level };
        apply(&mut self.0, Command::RegisterCoordinator { id: CoordinatorId(1), coordinator });
    }

    fn change(&mut self, change: PeopleChange) -> CommandOutcome {
        apply(&mut self.0, Command::ChangePeople { change: Box::new(change) })
    }

    /// Signs somebody in as 0.1.5 has done.
    fn sign_in_by_name(&mut self, secret: &str, name: &str) {
        let sign_in = SignIn {
            person: person(name),
            expires: NEVER,
            is_link: false,
            groups: Vec::new(),
            inviter: None,
        };
        self.change(PeopleChange::Add(digest(secret), sign_in));
    }

    /// Signs somebody in through a group, whose tenant has the same name.
    fn sign_in(&mut self, secret: &str, subject: &str, name: &str, group: &str) {
        let person = Person { tenant: tenant(group), account: Some(account(subject)), ..person(name) };
        let sign_in =
            SignIn { person, expires: NEVER, is_link: false, groups: vec![group.to_owned()], inviter: None };
        assert_eq!(self.change(PeopleChange::Add(digest(secret), sign_in)), CommandOutcome::Applied);
    }

    fn print_link(&mut self, secret: &str, admin: &str, name: &str) -> CommandOutcome {
        let inviter = Some(Inviter { name: admin.to_owned(), certificate: 1 });
        let link =
            SignIn { person: person(name), expires: NEVER, is_link: true, groups: Vec::new(), inviter };
        self.change(PeopleChange::Add(digest(secret), link))
    }

    fn invite(&mut self, secret: &str, admin: &str, name: &str) {
        self.print_link("link", admin, name);
        self.change(PeopleChange::UseLink {
            link: digest("link"),
            sign_in_digest: digest(secret),
            expires: NEVER,
        });
    }

    fn add_key(&mut self, secret: &str, id: &str) {
        assert_eq!(self.change(new_key(secret, id)), CommandOutcome::Applied);
    }

    fn add_batch(&mut self, id: &str, user: &str, key: Option<&str>) -> CommandOutcome {
        let file = BatchFile {
            id: "file".to_owned(),
            tenant: tenant("acme"),
            name: String::new(),
            kind: FileKind::Input,
            bytes: 1,
            created: UnixMillis(0),
            expires: NEVER,
            parts: FileParts::default(),
        };
        let batch = BatchRecord {
            id: id.to_owned(),
            tenant: tenant("acme"),
            user: Some(user.to_owned()),
            key: key.map(|key| KeyId::new(key).unwrap()),
            input_id: file.id.clone(),
            deadline: NEVER,
            ..BatchRecord::default()
        };

        let mut write = |change| {
            apply(&mut self.0, Command::ChangeBatches { change: Box::new(change), now: UnixMillis(0) })
        };
        write(BatchChange::AddFile(file, None));
        write(BatchChange::AddBatch(Box::new(batch)))
    }

    fn revoke_admin(&mut self, name: &str) {
        let identity = Identity::operator(name).unwrap();
        assert_eq!(apply(&mut self.0, Command::RevokeCertificates { identity }), CommandOutcome::Applied);
    }

    fn signed_in(&self, secret: &str) -> &Person {
        &self.0.sign_ins().get(&digest(secret)).unwrap().person
    }

    fn secrets(&self) -> Vec<String> {
        let word = |digest: &KeyDigest| String::from_utf8_lossy(&digest.0).trim_end_matches('\0').to_owned();
        self.0.sign_ins().keys().map(word).collect()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().keys().map(KeyId::as_str).collect()
    }

    fn keys_seen_by(&self, secret: &str) -> Vec<&str> {
        let own = self.0.keys().iter().filter(|(_, key)| self.signed_in(secret).owns(key));
        own.map(|(id, _)| id.as_str()).collect()
    }

    fn running_batches(&self) -> Vec<&str> {
        self.0
            .batches()
            .open()
            .filter(|batch| batch.cancelling.is_none())
            .map(|batch| batch.id.as_str())
            .collect()
    }

    fn limit_each_user(&mut self, of: &str) {
        apply(
            &mut self.0,
            Command::PutTenant { tenant: tenant(of), display_name: String::new(), expected: None },
        );

        let each_user = Quota { tokens_per_month: Some(100), ..Quota::default() };
        let quotas = TenantQuotas { each_user, ..TenantQuotas::default() };
        apply(&mut self.0, Command::SetQuotas { tenant: tenant(of), quotas });
    }

    fn count(&mut self, consumers: impl IntoIterator<Item = Consumer>) {
        let all: Vec<(Consumer, u64)> = consumers.into_iter().map(|consumer| (consumer, 7)).collect();
        for tokens in all.chunks(MAX_USAGES) {
            apply(&mut self.0, Command::RecordUsage { month: Month(0), tokens: tokens.to_vec() });
        }
    }
}

fn new_key(secret: &str, id: &str) -> PeopleChange {
    PeopleChange::AddKey {
        sign_in_digest: digest(secret),
        id: KeyId::new(id).unwrap(),
        digest: digest(id),
        label: "laptop".to_owned(),
        expires: NEVER,
    }
}

fn user(of: &str, name: &str) -> Consumer {
    Consumer::User(tenant(of), name.to_owned())
}

#[test]
fn a_person_of_the_earlier_release_is_bound_at_the_next_sign_in() {
    let mut office = Office::at_level(RELEASE_0_1_5);
    office.sign_in_by_name("old", "Ann@example.com");
    office.add_key("old", "laptop");

    office.set_level(FEATURE_LEVEL);
    office.sign_in("first", "1", "ann@example.com", "acme");
    office.sign_in("renamed", "1", "doe@example.com", "acme");

    assert_eq!(office.keys_seen_by("renamed"), ["laptop"]);
    assert_eq!(round_trip(&office.0), office.0);
}

#[test]
fn a_new_address_keeps_the_tokens_of_the_month() {
    let mut office = Office::new();
    office.limit_each_user("acme");
    office.sign_in("first", "1", "roe", "acme");
    office.count([user("acme", "roe")]);

    office.sign_in("renamed", "1", "doe", "acme");

    assert_eq!(office.0.used_in(Month(0), &user("acme", "doe")), 7);
}

#[test]
fn a_second_account_with_the_same_address_is_another_person() {
    let mut office = Office::new();
    office.sign_in("first", "111", "ann", "acme");
    office.add_key("first", "laptop");

    office.sign_in("second", "222", "Ann", "acme");
    assert_eq!(office.keys_seen_by("second"), [""; 0]);
    assert_eq!(office.signed_in("second").name, "Ann (323232)");

    office.change(PeopleChange::Revoke("ann".to_owned()));
    office.sign_in("third", "222", "Ann", "acme");
    assert_eq!(office.secrets(), ["second", "third"]);
    assert_eq!(office.signed_in("third").name, "Ann (323232)", "she would inherit the first one's usage");
}

#[test]
fn an_invitation_is_for_the_person_with_that_name_in_any_capitals() {
    let mut office = Office::new();
    office.sign_in("provider", "1", "ann", "acme");
    office.add_key("provider", "laptop");

    office.invite("invited", "olga", "ANN");

    assert_eq!(office.keys_seen_by("invited"), ["laptop"]);
}

#[test]
fn a_revocation_cancels_the_batches_of_all_keys_and_sign_ins_that_a_person_has_had() {
    let mut office = Office::new();
    office.sign_in("first", "1", "roe", "acme");
    office.add_key("first", "kept");
    office.add_key("first", "removed");
    office.add_batch("by-key", "roe", Some("kept"));
    office.add_batch("by-removed-key", "roe", Some("removed"));
    office.add_batch("by-sign-in", "roe", None);
    office.add_batch("of-a-colleague", "bob", None);
    apply(&mut office.0, Command::RemoveKey { id: KeyId::new("removed").unwrap() });
    office.sign_in("renamed", "1", "doe", "acme");

    office.change(PeopleChange::Revoke("Doe".to_owned()));

    assert_eq!(office.running_batches(), ["of-a-colleague"]);
    assert_ne!(office.add_batch("late", "doe", Some("kept")), CommandOutcome::Applied);
}

#[test]
fn an_admins_certificate_takes_her_keys_and_all_sign_ins_from_her_links_with_it() {
    let mut office = Office::new();
    office.invite("hers", "ann", "ann");
    office.add_key("hers", "anns-key");
    office.invite("invited", "ann", "bob");
    office.add_key("invited", "bobs-key");
    office.print_link("unused", "ann", "eve");
    office.invite("unrelated", "olga", "carl");

    office.revoke_admin("ann");

    assert_eq!(office.secrets(), ["unrelated"]);
    assert_eq!(office.keys(), ["bobs-key"]);
    assert_ne!(office.print_link("late", "ann", "ann"), CommandOutcome::Applied);
}

#[test]
fn the_revocations_in_a_log_of_0_1_5_do_what_they_did_there() {
    let mut office = Office::at_level(RELEASE_0_1_5);
    office.sign_in_by_name("hers", "ann");
    office.add_batch("batch", "ann", None);

    office.revoke_admin("ann");
    office.change(PeopleChange::Revoke("Ann".to_owned()));
    assert_eq!(office.secrets(), ["hers"]);

    office.change(PeopleChange::Revoke("ann".to_owned()));
    assert_eq!(office.running_batches(), ["batch"]);
}

#[test]
fn only_leaving_a_group_that_is_still_mapped_ends_its_keys() {
    let mut office = Office::new();
    office.sign_in("first", "1", "ann", "acme");
    office.add_key("first", "of-acme");
    office.sign_in("second", "1", "ann", "beta");
    office.add_key("second", "of-beta");
    assert_eq!(office.keys_seen_by("second"), ["of-acme", "of-beta"]);

    let departure = |office: &Office, groups: &[&str]| {
        office.0.departure(account("1"), &groups.iter().copied().collect::<BTreeSet<_>>())
    };
    assert_eq!(departure(&office, &["sales"]), None);

    office.change(departure(&office, &["acme"]).unwrap());
    assert_eq!(office.keys(), ["of-beta"]);

    office.change(departure(&office, &["acme", "beta"]).unwrap());
    assert_eq!(office.keys(), [""; 0]);
    assert_eq!(office.secrets(), [""; 0]);
}

#[test]
fn the_last_keys_are_for_newcomers_and_then_for_admins() {
    let mut office = Office::new();
    office.sign_in("ann", "1", "ann", "acme");
    office.sign_in("bob", "2", "bob", "acme");
    office.add_key("ann", "first");
    office.add_key("ann", "second");

    let fill = |office: &mut Office, size: usize| {
        for number in office.0.keys().size()..size {
            let id = format!("key-{number}");
            let key = Key {
                tenant: tenant("acme"),
                digest: digest(&id),
                expires: None,
                read_only: false,
                owner: None,
                creator: None,
            };
            assert_eq!(
                apply(&mut office.0, Command::PutKey { id: KeyId::new(id).unwrap(), key }),
                CommandOutcome::Applied
            );
        }
    };
    let may_add = |office: &Office, secret| {
        office.0.check_people_change(&new_key(secret, "next"), UnixMillis(0)).is_ok()
    };
    assert!(may_add(&office, "ann"));

    fill(&mut office, MAX_KEYS * 3 / 4);
    assert!(!may_add(&office, "ann"), "a person with two keys takes a newcomer's place");
    assert!(may_add(&office, "bob"), "a newcomer gets no key");

    fill(&mut office, MAX_KEYS * 7 / 8);
    assert!(!may_add(&office, "bob"), "a member takes an admin's place");
}

#[test]
fn the_monthly_counts_of_revoked_keys_make_room_for_users() {
    let mut office = Office::new();
    office.limit_each_user("acme");
    office.count((0..100).map(|number| user("acme", &number.to_string())));
    office.count(
        (100..MAX_CONSUMERS)
            .map(|number| Consumer::Key(tenant("acme"), KeyId::new(format!("k{number}")).unwrap())),
    );

    office.count([user("acme", "ann")]);

    assert_eq!(office.0.used_in(Month(0), &user("acme", "ann")), 7);
}

#[test]
fn the_users_of_one_tenant_leave_room_for_those_of_another() {
    let mut office = Office::new();
    office.limit_each_user("acme");
    office.limit_each_user("crowd");
    office.count((0..MAX_CONSUMERS).map(|number| user("crowd", &number.to_string())));

    office.count([user("acme", "ann"), user("crowd", "one more")]);

    assert_eq!(office.0.used_in(Month(0), &user("acme", "ann")), 7);
    assert_eq!(office.0.used_in(Month(0), &user("crowd", "one more")), 0);
}

#[test]
fn a_member_gets_a_burst_of_changes_and_then_one_a_minute() {
    const NOW: u64 = 1 << 40;
    let mut rates = ChangeRates::default();
    let mut admit = |name: &str, at: u64| rates.admit(&person(name), UnixMillis(at));

    assert_eq!((0..1000).filter(|_| admit("ann", NOW).is_ok()).count() as u64, CHANGE_BURST);
    assert_eq!(admit("bob", NOW), Ok(()), "a colleague has a bucket of their own");
    assert_eq!(admit("ann", NOW + 20_000), Err(Duration::from_secs(40)));
    assert_eq!(admit("ann", NOW + 60_000), Ok(()));
    assert_eq!(admit("ann", 0), Err(Duration::from_secs(60)), "a clock that is set back locks her out");
}
