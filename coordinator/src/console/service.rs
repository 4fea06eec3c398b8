//! `ConsoleService`: sign-in links, and the list and revocation of people.

use std::collections::BTreeMap;

use helixflow_model::{Peer, TenantId};
use helixflow_policy::state::{ClusterState, CommandOutcome, ConsoleRole, PeopleChange, Person, SignIn};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::console_service_server::ConsoleService;
use helixflow_proto::v1::{
    CreateSignInLinkRequest, ListPeopleRequest, ListPeopleResponse, PersonSummary, RevokePersonRequest,
    RevokePersonResponse, SignInLink,
};
use helixflow_raft::Consistency;
use tonic::{Request, Response, Status};

use super::{Console, calling_admin, report_revocation};
use crate::access::is_loopback;
use crate::certificates::digest_of;
use crate::cluster::context;

const LINK_LIFE_MS: u64 = 5 * 60 * 1000;

impl Console {
    /// Returns the people who have a valid sign-in or key.
    pub(super) fn people(&self, state: &ClusterState) -> Vec<PersonSummary> {
        let now = self.now();
        let mut people: BTreeMap<(String, TenantId), PersonSummary> = BTreeMap::new();

        let sign_ins = state.sign_ins().values().filter(|sign_in| now < sign_in.expires);
        for Person { name, tenant, role, .. } in
            sign_ins.filter_map(|sign_in| self.config.console.present_person(sign_in))
        {
            let summary = people.entry((name, tenant)).or_default();
            summary.sign_ins += 1;
            if summary.role.is_empty() || role == ConsoleRole::Admin {
                role.as_str().clone_into(&mut summary.role);
            }
        }

        for (id, key) in state.keys().iter().filter(|(_, key)| key.expires.is_none_or(|end| now < end)) {
            if let Some(owner) = &key.owner {
                people.entry((owner.name.clone(), key.tenant.clone())).or_default().keys.push(id.to_string());
            }
        }

        let named = people.into_iter().map(|((name, tenant), summary)| PersonSummary {
            name,
            tenant: tenant.to_string(),
            ..summary
        });
        named.collect()
    }

    fn url(&self) -> Result<String, Status> {
        let off = "this coordinator has no HTTP API: add the table `api` to its configuration";
        let port = self.api_port.ok_or_else(|| status(Reason::Refused, off))?;
        let host = self.address.rsplit_once(':').map_or(self.address.as_str(), |(host, _)| host);
        let plain = format!("http://{host}:{port}");

        // A browser does not know the cluster's CA, so it goes without TLS where that is allowed.
        let is_plain = match &self.config.tls {
            Some(tls) => tls.local_plaintext && plain.parse().is_ok_and(|uri| is_loopback(&uri)),
            None => !self.state().trust().is_closed(),
        };

        Ok(self.config.console.origin().unwrap_or(if is_plain {
            plain
        } else {
            format!("https://{host}:{port}")
        }))
    }
}

#[tonic::async_trait]
impl ConsoleService for Console {
    async fn create_sign_in_link(
        &self,
        request: Request<CreateSignInLinkRequest>,
    ) -> Result<Response<SignInLink>, Status> {
        let context = context(&request)?;
        let url = self.url()?;
        let CreateSignInLinkRequest { name, tenant, role } = request.into_inner();
        let name = match &context.peer {
            _ if !name.is_empty() => name,
            Peer::Certified { identity, .. } => identity.name.clone(),
            _ => "admin".to_owned(),
        };

        let tenant = TenantId::new(tenant).map_err(|error| invalid_argument("tenant", error.to_string()))?;
        let role = [ConsoleRole::Admin, ConsoleRole::Member]
            .into_iter()
            .find(|candidate| candidate.as_str() == role);
        let role = role.ok_or_else(|| invalid_argument("role", "role: give admin or member"))?;

        let state = self.state();
        let link = SignIn {
            person: Person { name, tenant, role, account: None },
            expires: state.time_after(self.now(), LINK_LIFE_MS),
            is_link: true,
            groups: Vec::new(),
            inviter: calling_admin(&context),
        };
        let name = state.recognize(link.person.clone()).name;

        let secret = self.draw_secret("");
        self.change(PeopleChange::Add(digest_of(&secret), link), &context).await?;

        Ok(Response::new(SignInLink { url, secret, name }))
    }

    async fn list_people(
        &self,
        request: Request<ListPeopleRequest>,
    ) -> Result<Response<ListPeopleResponse>, Status> {
        let state = self.raft.read(Consistency::Confirmed, context(&request)?).await?.state;
        Ok(Response::new(ListPeopleResponse { people: self.people(&state) }))
    }

    async fn revoke_person(
        &self,
        request: Request<RevokePersonRequest>,
    ) -> Result<Response<RevokePersonResponse>, Status> {
        let context = context(&request)?;
        let name = request.into_inner().name;

        let state = self.raft.read(Consistency::Confirmed, context.clone()).await?.state;
        let report = report_revocation(&state, &name, &state.revocation_of_person(&name), self.now());

        match self.change(PeopleChange::Revoke(name), &context).await?.outcome {
            CommandOutcome::Applied => Ok(Response::new(RevokePersonResponse { report: Some(report) })),
            _ => Err(status(
                Reason::Refused,
                "nobody with this name has a sign-in or a key: see `helixflow console list`",
            )),
        }
    }
}
