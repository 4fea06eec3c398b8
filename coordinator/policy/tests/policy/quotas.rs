//! Tests of rate limits and quotas: coordinators admit requests from shares that the leader grants, and together never
//! exceed the limit.

use std::time::Duration;

use helixflow_model::{CoordinatorId, KeyId, UnixMillis};
use helixflow_policy::check::check;
use helixflow_policy::quotas::{Accounts, QuotaExceeded, QuotaKind, QuotaReport, SHARE_LIFE, Shares, Source};
use helixflow_policy::state::{
    ClusterState, Command, CommandOutcome, CommandRefusal, Consumer, Month, Quota, TenantQuotas,
};
use proptest::prelude::*;

use crate::support::{apply, cluster, tenant};

const MINUTE: Duration = Duration::from_secs(60);

/// Some coordinators, the first of which leads.
struct Group {
    accounts: Accounts,
    coordinators: Vec<Shares>,
    quotas: Vec<(Consumer, Quota)>,
    now: Duration,
}

impl Group {
    fn new(coordinators: usize, quota: Quota) -> Self {
        let quotas = vec![(Consumer::Tenant(tenant("acme")), quota)];
        let coordinators = (0..coordinators).map(|_| Shares::default()).collect();
        Self { accounts: Accounts::default(), coordinators, quotas, now: MINUTE }
    }

    /// Lets a coordinator report.
    fn report(&mut self, index: usize) {
        let report = self.coordinators[index].report_all(false, self.now);
        self.settle(index, report);
    }

    fn settle(&mut self, index: usize, report: Vec<(Consumer, QuotaReport)>) {
        let from = CoordinatorId(index as u64);
        let count = self.coordinators.len() as u32;
        for (consumer, usage) in report {
            let grant = self.accounts.settle(from, count, &consumer, &self.quotas[0].1, usage, self.now);
            self.coordinators[index].accept(consumer, grant, Source::Leader, self.now);
        }
    }

    fn admit(&mut self, index: usize) -> Result<(), QuotaExceeded> {
        self.coordinators[index].admit(&self.quotas, self.now)
    }

    /// Sends a request to a coordinator, which asks the leader if it has to.
    fn send(&mut self, index: usize) -> Result<(), QuotaKind> {
        match self.admit(index) {
            Err(exceeded) if exceeded.may_pass => {
                let report = self.coordinators[index].report_waiting([&self.quotas[0].0], self.now);
                self.settle(index, report);
                self.admit(index).map_err(|exceeded| exceeded.kind)
            }
            admitted => admitted.map_err(|exceeded| exceeded.kind),
        }
    }

    fn end(&mut self, index: usize) {
        self.coordinators[index].end(&self.quotas);
    }

    /// Lets half a second pass, after which all report.
    fn tick(&mut self) {
        self.now += Duration::from_millis(500);
        (0..self.coordinators.len()).for_each(|index| self.report(index));
        self.accounts.forget_idle(self.now);
    }
}

#[derive(Clone, Debug)]
enum Event {
    Send(usize),
    End(usize),
    Report(usize),
    Wait(u64),
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        8 => (0..3_usize).prop_map(Event::Send),
        3 => (0..3_usize).prop_map(Event::End),
        2 => (0..3_usize).prop_map(Event::Report),
        2 => prop_oneof![0..1000_u64, 1000..20_000_u64].prop_map(Event::Wait),
    ]
}

proptest! {
    #[test]
    fn coordinators_together_never_admit_more_than_the_quota(
        events in prop::collection::vec(any_event(), 1..400), requests in 1..40_u32, concurrent in 1..20_u32
    ) {
        let quota =
            Quota { requests_per_minute: Some(requests), concurrent_requests: Some(concurrent), ..Quota::default() };
        let mut group = Group::new(3, quota);
        let mut admitted = Vec::new();
        let mut running = [0_u32; 3];
        for event in events {
            match event {
                Event::Send(at) if group.send(at).is_ok() => {
                    admitted.push(group.now);
                    running[at] += 1;
                }
                Event::End(at) if running[at] > 0 => {
                    group.end(at);
                    running[at] -= 1;
                }
                Event::Report(at) => group.report(at),
                // A coordinator that runs something reports at least this often.
                Event::Wait(ms) => for _ in 0..=ms / 1000 {
                    group.now += Duration::from_millis(ms.min(1000));
                    (0..3).for_each(|at| group.report(at));
                },
                Event::Send(_) | Event::End(_) => {}
            }

            let within = admitted.iter().filter(|at| **at + MINUTE > group.now).count();
            prop_assert!(within <= requests as usize, "{within} of {requests} requests");
            prop_assert!(running.iter().sum::<u32>() <= concurrent, "{running:?} of {concurrent} at the same time");
        }
    }

    #[test]
    fn the_whole_quota_can_be_used(requests in 1..2000_u32, coordinators in 1..5_usize) {
        let mut group = Group::new(coordinators, Quota { requests_per_minute: Some(requests), ..Quota::default() });
        let mut admitted = 0;
        let mut refused = 0;

        // Shares that nobody uses go back with the reports.
        for _ in 0..12 {
            for _ in 0..=requests {
                for at in 0..coordinators {
                    if group.send(at).is_ok() { admitted += 1 } else { refused += 1 }
                }
            }
            group.tick();
        }

        prop_assert_eq!(admitted, requests);
        prop_assert!(refused > 0);
    }
}

#[test]
fn what_a_silent_coordinator_may_have_admitted_counts_as_used() {
    let mut group = Group::new(2, Quota { requests_per_minute: Some(100), ..Quota::default() });
    let admitted = (0..50).filter(|_| group.send(1).is_ok()).count();
    assert_eq!(admitted, 50);

    // It is never heard of again, and holds some that nobody has reported.
    group.now += SHARE_LIFE + Duration::from_secs(1);

    let others = (0..100).filter(|_| group.send(0).is_ok()).count();
    assert!((1..=50).contains(&others), "{others}");

    for _ in 0..63 {
        group.now += Duration::from_secs(1);
        group.report(0);
    }

    assert_eq!((0..200).filter(|_| group.send(0).is_ok()).count(), 100);
}

#[test]
fn tokens_above_the_quota_hold_back_further_requests_until_they_are_a_minute_old() {
    let mut group = Group::new(2, Quota { tokens_per_minute: Some(100), ..Quota::default() });
    assert_eq!(group.send(0), Ok(()));

    let quotas = group.quotas.clone();
    group.coordinators[0].spend(&quotas, 150);
    assert_eq!(group.send(0), Err(QuotaKind::Tokens));

    group.tick();
    assert_eq!(group.send(1), Err(QuotaKind::Tokens), "the other one learns of it from the leader");

    let [requests, tokens] = group.coordinators[1].levels(&quotas);
    assert_eq!((requests, tokens.map(|level| (level.limit, level.remaining))), (None, Some((100, 0))));

    group.now += MINUTE + Duration::from_secs(1);
    assert_eq!(group.send(1), Ok(()));
}

#[test]
fn a_client_that_sends_one_request_after_another_finds_its_place_at_each_coordinator() {
    let mut group = Group::new(3, Quota { concurrent_requests: Some(1), ..Quota::default() });
    for index in [0, 1, 2, 0, 1] {
        // What another one holds goes back with its next reports.
        let tries = (1..=3).find(|_| {
            let admitted = group.send(index).is_ok();
            if !admitted {
                group.tick();
            }
            admitted
        });
        assert!(tries.is_some(), "coordinator {index}");
        assert_eq!(group.send((index + 1) % 3), Err(QuotaKind::Concurrent));

        group.end(index);
    }
}

#[test]
fn a_client_that_comes_back_in_time_gets_its_quota_again() {
    let mut group = Group::new(3, Quota { requests_per_minute: Some(10), ..Quota::default() });
    let mut admitted = 0;

    // Twenty minutes, in which it tries every ten seconds until it is refused.
    for second in 0..1200 {
        if second % 10 == 0 {
            while group.send(second / 10 % 3).is_ok() {
                admitted += 1;
            }
        }

        group.tick();
        group.tick();
    }

    assert!((170..=200).contains(&admitted), "{admitted}");
}

#[test]
fn a_place_that_is_free_again_is_used_at_once() {
    let limits = Quota { requests_per_minute: Some(600), concurrent_requests: Some(1), ..Quota::default() };
    let mut group = Group::new(3, limits);
    for _ in 0..50 {
        assert_eq!(group.send(0), Ok(()));
        group.end(0);
    }
}

#[test]
fn a_lower_quota_also_holds_for_a_busy_coordinator() {
    let mut group = Group::new(1, Quota { concurrent_requests: Some(20), ..Quota::default() });
    assert_eq!((0..30).filter(|_| group.send(0).is_ok()).count(), 20);

    group.quotas[0].1.concurrent_requests = Some(5);
    let mut running = 20;
    for _ in 0..100 {
        group.tick();
        group.end(0);
        running -= 1;
        running += u32::from(group.send(0).is_ok());
    }

    assert_eq!(running, 5);
}

#[test]
fn a_new_leader_learns_what_was_used_from_each_coordinator_that_knows_it() {
    let mut group = Group::new(3, Quota { requests_per_minute: Some(90), ..Quota::default() });
    for index in [0, 1, 2].repeat(30) {
        assert_eq!(group.send(index), Ok(()));
    }

    for _ in 0..4 {
        group.tick();
    }

    group.accounts = Accounts::default();
    group.accounts.begin_term(group.now);
    group.coordinators[0] = Shares::default();

    for index in [1, 2] {
        let report = group.coordinators[index].report_all(true, group.now);
        group.settle(index, report);
    }

    assert_eq!([0, 1, 2].map(|index| group.send(index).is_ok()), [false; 3]);
}

fn set(state: &mut ClusterState, quotas: TenantQuotas) -> CommandOutcome {
    apply(state, Command::SetQuotas { tenant: tenant("acme"), quotas })
}

fn monthly(tokens: u64) -> Quota {
    Quota { tokens_per_month: Some(tokens), ..Quota::default() }
}

#[test]
fn a_request_counts_towards_the_quotas_of_its_tenant_its_user_and_its_key() {
    let mut state = cluster(&[]);
    let acme = tenant("acme");
    let key = KeyId::new("k").unwrap();
    let quotas = TenantQuotas { tenant: monthly(3), each_key: monthly(1), ..TenantQuotas::default() };
    let unknown = CommandRefusal::UnknownTenant { tenant: acme.clone() };
    assert_eq!(set(&mut state, quotas), CommandOutcome::Refused { reason: unknown });

    apply(
        &mut state,
        Command::PutTenant { tenant: acme.clone(), display_name: String::new(), expected: None },
    );
    assert_eq!(set(&mut state, quotas), CommandOutcome::Applied);
    assert_eq!(set(&mut state, quotas), CommandOutcome::Unchanged);

    let whole = (Consumer::Tenant(acme.clone()), monthly(3));
    let of_key = (Consumer::Key(acme.clone(), key.clone()), monthly(1));
    assert_eq!(state.quotas_of(&acme, Some("ann"), None), std::slice::from_ref(&whole));
    assert_eq!(state.quotas_of(&acme, None, Some(&key)), [whole, of_key]);
    assert_eq!(state.quotas_of(&tenant("other"), None, Some(&key)), []);
    assert_eq!(set(&mut state, TenantQuotas::default()), CommandOutcome::Applied);
    assert!(state.quotas().is_empty());
}

#[test]
fn what_was_used_in_a_month_ends_with_it_and_with_its_tenant() {
    let mut state = cluster(&[]);
    let acme = tenant("acme");
    apply(
        &mut state,
        Command::PutTenant { tenant: acme.clone(), display_name: String::new(), expected: None },
    );
    set(&mut state, TenantQuotas { tenant: monthly(9), ..TenantQuotas::default() });

    let month = Month::of(UnixMillis(1_800_000_000_000));
    let next = Month(month.0 + 1);
    let whole = Consumer::Tenant(acme.clone());
    let gone = Consumer::Tenant(tenant("gone"));
    let record = |month, tokens| Command::RecordUsage {
        month,
        tokens: vec![(whole.clone(), tokens), (gone.clone(), tokens)],
    };

    apply(&mut state, record(month, 5));
    apply(&mut state, record(month, 7));
    assert_eq!([&whole, &gone].map(|consumer| state.used_in(month, consumer)), [12, 0]);
    assert_eq!(state.used_in(next, &whole), 0);

    apply(&mut state, record(next, 1));
    assert_eq!((state.used_in(month, &whole), state.used_in(next, &whole)), (0, 1));
    assert_eq!(check(&state), []);

    apply(&mut state, Command::RemoveTenant { tenant: acme });
    assert_eq!(state.used_in(next, &whole), 0);
}
