//! Signing in, by a link or at the identity provider, and signing out.

use std::collections::BTreeSet;

use helixflow_gateway::shorten;
use helixflow_model::UnixMillis;
use helixflow_policy::state::{AccountId, ConsoleRole, Consumer, KeyDigest, PeopleChange, Person, SignIn};
use helixflow_proto::error::{Reason, status};
use helixflow_raft::Consistency;
use serde::Deserialize;
use serde_json::json;
use tonic::Status;

use super::audit::action_of;
use super::config::{GroupMapping, OidcConfig};
use super::oidc::{Groups, Provider, Vouched};
use super::routes::{Answer, Call, Visit, answer};
use crate::certificates::digest_of;
use crate::cluster::write_context;

/// The beginning of every sign-in's secret.
pub(crate) const SIGN_IN_PREFIX: &str = "hfs_";
const HOUR_MS: u64 = 60 * 60 * 1000;
/// The name of a sign-in in the audit log.
const SIGN_IN: &str = "SignIn";

#[derive(Deserialize)]
#[serde(untagged, expecting = "a link, or a code with its verifier")]
enum Proof {
    Link { link: String },
    Code { code: String, verifier: String },
}

/// The sign-in that a proof is exchanged for.
#[derive(Clone, Copy)]
struct NewSignIn {
    digest: KeyDigest,
    expires: UnixMillis,
}

impl Visit {
    fn oidc(&self) -> Result<&OidcConfig, Status> {
        let missing =
            || status(Reason::Refused, "no identity provider is configured: use `helixflow console`");
        self.console.config.console.oidc.as_ref().ok_or_else(missing)
    }

    /// Returns the provider, and the address to which it sends the browser back.
    async fn provider(&self) -> Result<(Provider<'_>, String), Status> {
        let config = self.oidc()?;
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
    let secret = console.draw_secret(SIGN_IN_PREFIX);
    let life_ms = u64::from(console.config.console.sign_in_hours) * HOUR_MS;
    let new =
        NewSignIn { digest: digest_of(&secret), expires: console.state().time_after(console.now(), life_ms) };

    match visit.parameters()? {
        Proof::Link { link } => open_link(&visit, digest_of(&link), new).await?,
        Proof::Code { code, verifier } => {
            let vouched = identify(&visit, &code, &verifier).await;
            let vouched =
                vouched.map_err(|error| visit.deny_stranger(SIGN_IN, json!({ "by": "provider" }), error))?;
            admit_account(&visit, vouched, new).await?;
        }
    }

    answer(json!({ "session": secret }))
}

async fn open_link(visit: &Visit, link: KeyDigest, new: NewSignIn) -> Result<(), Status> {
    let console = &visit.console;

    // Only a link that exists costs a write.
    let state = console.raft.read(Consistency::Confirmed, write_context(&visit.context)).await?.state;
    let Some(SignIn { person, .. }) = state.sign_ins().get(&link).filter(|known| known.is_link) else {
        let advice = "this link is used or has expired: `helixflow console` prints a new one";
        return Err(visit.deny_stranger(
            SIGN_IN,
            json!({ "by": "link" }),
            status(Reason::Unauthenticated, advice),
        ));
    };

    visit.admit(person)?;

    let action = action_of(person, SIGN_IN, json!({ "by": "link", "role": person.role }));
    let change = PeopleChange::UseLink { link, sign_in_digest: new.digest, expires: new.expires };
    visit.audited(action, console.change(change, &visit.context)).await.map(drop)
}

async fn identify(visit: &Visit, code: &str, verifier: &str) -> Result<Vouched, Status> {
    let (provider, redirect) = visit.provider().await?;
    provider.identify(code, verifier, &redirect).await
}

/// Signs somebody in under the first of their mapped groups, and takes away what they had through groups that they have left.
async fn admit_account(visit: &Visit, vouched: Vouched, new: NewSignIn) -> Result<(), Status> {
    let console = &visit.console;
    let oidc = visit.oidc()?;
    let Vouched { account, name, groups } = vouched;

    let deny = |problem: String| {
        let details = json!({ "by": "provider", "user": shorten(&name, Consumer::MAX_USER_BYTES) });
        visit.deny_stranger(SIGN_IN, details, status(Reason::NotAllowed, problem))
    };
    let groups = known_groups(groups, &name, &oidc.groups_claim).map_err(deny)?;
    let (own, others): (Vec<&GroupMapping>, Vec<&GroupMapping>) =
        oidc.groups.iter().partition(|mapping| groups.contains(&mapping.name));

    let Some(mapping) = own.first() else {
        leave_groups(visit, account, &others).await?;
        return Err(deny(format!(
            "{name} is in no group that may use this cluster: ask an admin to map one in console.oidc.groups"
        )));
    };

    let person = Person {
        name: name.clone(),
        tenant: mapping.tenant.clone(),
        role: mapping.role,
        account: Some(account),
    };
    let groups = own.iter().map(|mapping| mapping.name.clone()).collect();

    let recognized = console.state().recognize(person.clone());
    visit.admit(&recognized)?;

    let action = action_of(&recognized, SIGN_IN, json!({ "by": "provider", "role": person.role }));
    let sign_in = SignIn { person, expires: new.expires, is_link: false, groups, inviter: None };
    visit.audited(action, console.change(PeopleChange::Add(new.digest, sign_in), &visit.context)).await?;

    // The keys of this tenant depend on the present group now, so this ends only those of other tenants.
    leave_groups(visit, account, &others).await
}

/// Returns a person's groups, or why they cannot sign in. Groups that are not known revoke nothing.
fn known_groups(groups: Groups, name: &str, claim: &str) -> Result<BTreeSet<String>, String> {
    match groups {
        Groups::Listed(groups) => Ok(groups),
        Groups::Missing => Err(format!(
            "the provider sends no groups of {name} in the claim {claim}: ask an admin to check your groups, the provider's settings and \
             console.oidc.scope. Your keys stay valid"
        )),
        Groups::Elsewhere => Err(format!(
            "{name} is in too many groups for the provider to send them: ask an admin to have it send only the groups that are assigned \
             to this application. Your keys stay valid"
        )),
    }
}

/// Ends what a person holds through mapped groups of which they are no member.
async fn leave_groups(visit: &Visit, account: AccountId, others: &[&GroupMapping]) -> Result<(), Status> {
    let console = &visit.console;
    let state = console.raft.read(Consistency::Confirmed, write_context(&visit.context)).await?.state;

    let others: BTreeSet<&str> = others.iter().map(|mapping| mapping.name.as_str()).collect();
    let Some(change) = state.departure(account, &others) else { return Ok(()) };
    let Some((name, tenant)) = state.holder_of_account(account) else { return Ok(()) };

    let person = Person { name, tenant, role: ConsoleRole::Member, account: Some(account) };
    let action = action_of(&person, "RevokePerson", json!({ "reason": "has left a mapped group" }));
    visit.audited(action, console.change(change, &visit.context)).await.map(drop)
}

/// Signing out has no rate limit, since each sign-in has counted already.
pub(super) async fn sign_out(call: Call) -> Answer {
    let Call { visit, person, sign_in_digest, .. } = call;
    let sign_out = visit.console.change(PeopleChange::SignOut(sign_in_digest), &visit.context);

    visit.audited(action_of(&person, "SignOut", json!({})), sign_out).await?;
    answer(json!({}))
}
