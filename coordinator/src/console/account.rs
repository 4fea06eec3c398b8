//! A person's own account: keys, limits, usage, and the settings of coding agents.

use helixflow_model::KeyId;
use helixflow_policy::state::{Command, Consumer, Month, PeopleChange, Person};
use helixflow_proto::error::{Reason, invalid_argument, status};
use serde::Deserialize;
use serde_json::json;

use super::audit::action_of;
use super::routes::{Answer, Call, answer};
use super::usage::Period;
use crate::agent_settings::{Agent, AgentProvider};
use crate::certificates::digest_of;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

pub(super) async fn describe(call: Call) -> Answer {
    let console = &call.visit.console;
    let Person { name, tenant, role, .. } = &call.person;
    let user = Consumer::User(tenant.clone(), name.clone());
    answer(json!({
        "name": name, "tenant": tenant, "role": role, "cluster": console.config.cluster,
        "max_key_days": console.config.console.max_key_days,
        "limits": call.state.quota(&user), "tokens_this_month": call.state.used_in(Month::of(console.now()), &user),
    }))
}

pub(super) async fn list_keys(call: Call) -> Answer {
    let own = call.state.keys().iter().filter(|(_, key)| call.person.owns(key));
    let keys = own.map(|(id, key)| json!({ "id": id, "name": key.owner.as_ref().map(|owner| &owner.label), "expires_unix_ms": key.expires }));
    answer(json!({ "keys": keys.collect::<Vec<_>>() }))
}

pub(super) async fn create_key(call: Call) -> Answer {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct NewKey {
        name: String,
        days: u32,
    }

    let console = &call.visit.console;
    let NewKey { name, days } = call.visit.parameters()?;
    let longest = console.config.console.max_key_days;
    if !(1..=longest).contains(&days) {
        return Err(invalid_argument("days", format!("a key is valid for 1 to {longest} days")));
    }

    call.visit.admit(&call.person)?;

    let id = KeyId::new(format!("{:016x}", console.env.random.next_u64()))
        .map_err(|error| status(Reason::Internal, error.to_string()))?;
    let secret = console.draw_secret("hfk_");
    let expires = call.state.time_after(console.now(), u64::from(days) * DAY_MS);

    let change = PeopleChange::AddKey {
        sign_in_digest: call.sign_in_digest,
        id: id.clone(),
        digest: digest_of(&secret),
        label: name,
        expires,
    };
    let action = action_of(&call.person, "PutKey", json!({ "key": id, "expires_unix_ms": expires }));
    call.visit.audited(action, console.change(change, &call.visit.context)).await?;

    answer(json!({ "id": id, "key": secret }))
}

pub(super) async fn revoke_key(call: Call) -> Answer {
    #[derive(Deserialize)]
    struct Named {
        id: KeyId,
    }

    let Named { id } = call.visit.parameters()?;
    if !call.state.keys().get(&id).is_some_and(|key| call.person.owns(key)) {
        let refusal = status(Reason::Refused, "you have no key with this id: reload the page");
        return Err(call.visit.deny(&call.person, "RemoveKey", refusal));
    }

    // No rate limit delays the revocation of a key that has leaked. Its creation has counted already.
    let action = action_of(&call.person, "RemoveKey", json!({ "key": id }));
    call.visit
        .audited(action, call.visit.console.write(Command::RemoveKey { id }, &call.visit.context))
        .await?;

    answer(json!({}))
}

pub(super) async fn usage(call: Call) -> Answer {
    let console = &call.visit.console;
    let period = call.visit.parameters::<Period>()?;
    let mut usage = console.usage.sums(period, Some(&call.person)).await;
    let regions = call.state.tenant_settings().get(&call.person.tenant).map(|settings| &settings.regions);
    if regions.is_some_and(|regions| !regions.is_empty() && !regions.contains(&console.config.region)) {
        usage["warnings"] =
            json!(["your tenant's usage stays in its regions: open the console of a coordinator there"]);
    }

    answer(usage)
}

/// The page knows the model and its context from `/v1/models`, which shows only what the person may use.
pub(super) async fn agents(call: Call) -> Answer {
    #[derive(Deserialize)]
    struct Choice {
        url: String,
        model: String,
        context: u32,
    }

    let Choice { url, model, context } = call.visit.parameters()?;
    let provider = AgentProvider { url: &url, model: &model, context, can_search: true };
    let agents = Agent::ALL.map(|agent| {
        let (file, settings) = agent.settings(&provider);
        json!({
            "program": agent.program(), "file": file, "settings": settings, "key_variable": agent.key_variables().last(),
            "ca_variable": agent.ca_variable(), "warning": agent.context_warning(&model, context),
        })
    });

    let authorities: String =
        call.state.trust().authorities().iter().map(|authority| authority.certificate.as_str()).collect();
    answer(json!({ "agents": agents, "authorities": authorities }))
}
