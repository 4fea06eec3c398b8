//! Signing in, by a link or at the identity provider, and signing out.

use helixflow_model::UnixMillis;
use helixflow_policy::state::{ConsoleRole, PeopleChange, Person, SignIn};
use helixflow_proto::error::{Reason, status};
use helixflow_raft::Consistency;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::Status;

use super::oidc::Provider;
use super::routes::{Answer, Call, Visit, answer};
use crate::certificates::digest_of;
use crate::cluster::write_context;

/// The beginning of every sign-in's secret.
pub(crate) const SIGN_IN_PREFIX: &str = "hfs_";
const HOUR_MS: u64 = 60 * 60 * 1000;

#[derive(Deserialize)]
#[serde(untagged, expecting = "a link, or a code with its verifier")]
enum Proof {
    Link { link: String },
    Code { code: String, verifier: String },
}

impl Visit {
    /// Records what a person has done with their own account. A member's name is in the details, which end with an erasure of the tenant.
    pub(super) async fn audit(&self, person: &Person, method: &str, mut details: Value) {
        let Person { name, tenant, role } = person;
        details["user"] = json!(name);
        let operator =
            if *role == ConsoleRole::Admin { format!("user {name}") } else { "a member".to_owned() };
        self.console.auditor.record_done(method, operator, &self.context, tenant, details).await;
    }

    /// Returns the provider, and the address to which it sends the browser back.
    async fn provider(&self) -> Result<(Provider<'_>, String), Status> {
        let config = self.console.config.console.oidc.as_ref();
        let config = config.ok_or_else(|| {
            status(Reason::Refused, "no identity provider is configured: use `helixflow console`")
        })?;

        let origin = self
            .origin
            .as_ref()
            .ok_or_else(|| status(Reason::InvalidParameter, "the header Origin is missing"))?;
        Ok((Provider::discover(config, &self.console.env).await?, format!("{origin}/")))
    }
}

pub(super) async fn options(visit: Visit) -> Answer {
    answer(json!({ "has_provider": visit.console.config.console.oidc.is_some() }))
}

/// The browser keeps the state and the verifier, so any coordinator can complete the sign-in.
pub(super) async fn begin(visit: Visit) -> Answer {
    let console = &visit.console;
    let (provider, redirect) = visit.provider().await?;
    let state = console.draw_secret("");
    let verifier = console.draw_secret(&console.draw_secret(""));
    answer(
        json!({ "url": provider.authorization_url(&redirect, &state, &verifier)?, "state": state, "verifier": verifier }),
    )
}

pub(super) async fn complete(visit: Visit) -> Answer {
    let console = &visit.console;
    let context = &visit.context;
    let secret = console.draw_secret(SIGN_IN_PREFIX);
    let life_ms = u64::from(console.config.console.sign_in_hours) * HOUR_MS;
    let sign_in_digest = digest_of(&secret);

    let expires = console.state().time_after(console.now(), life_ms);
    let (person, way) = match visit.parameters()? {
        Proof::Link { link } => {
            let link = digest_of(&link);

            // Only a link that exists costs a write.
            let state = console.raft.read(Consistency::Confirmed, write_context(context)).await?.state;

            let used = || {
                status(
                    Reason::Unauthenticated,
                    "this link is used or has expired: `helixflow console` prints a new one",
                )
            };
            let person = state.sign_ins().get(&link).ok_or_else(used)?.person.clone();
            console.change(PeopleChange::UseLink { link, sign_in_digest, expires }, context).await?;
            (person, "link")
        }
        Proof::Code { code, verifier } => {
            let person = identify(&visit, &code, &verifier).await?;
            console.change(add(&secret, person.clone(), expires, false), context).await?;
            (person, "provider")
        }
    };
    visit.audit(&person, "SignIn", json!({ "by": way, "role": person.role })).await;
    answer(json!({ "session": secret }))
}

pub(super) fn add(secret: &str, person: Person, expires: UnixMillis, is_link: bool) -> PeopleChange {
    PeopleChange::Add(digest_of(secret), SignIn { person, expires, is_link })
}

/// Somebody whose groups are no longer mapped also loses their keys and sign-ins.
async fn identify(visit: &Visit, code: &str, verifier: &str) -> Result<Person, Status> {
    let (provider, redirect) = visit.provider().await?;
    let (name, group) = provider.identify(code, verifier, &redirect).await?;
    if let Some(group) = group {
        return Ok(Person { name, tenant: group.tenant.clone(), role: group.role });
    }

    let known = super::service::summaries(&visit.console.state(), visit.console.now());
    for earlier in known.into_iter().filter(|person| person.name == name) {
        visit.console.change(PeopleChange::Revoke(name.clone()), &visit.context).await?;

        let person = Person {
            name: earlier.name,
            tenant: earlier.tenant.parse().unwrap_or_default(),
            role: ConsoleRole::Member,
        };
        visit.audit(&person, "RevokePerson", json!({ "reason": "no group is mapped" })).await;
    }

    Err(status(
        Reason::NotAllowed,
        format!(
            "{name} is in no group that may use this cluster: ask an admin to map one in console.oidc.groups"
        ),
    ))
}

pub(super) async fn sign_out(call: Call) -> Answer {
    call.visit.console.change(PeopleChange::SignOut(call.sign_in_digest), &call.visit.context).await?;
    call.visit.audit(&call.person, "SignOut", json!({})).await;
    answer(json!({}))
}
