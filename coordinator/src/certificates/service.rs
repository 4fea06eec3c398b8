//! IdentityService: join tokens, certificates and their revocation.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use helixflow_env::certificates::{AuthorityFiles, CERTIFICATE_LIFE, CertificateAuthority, fingerprints};
use helixflow_model::{CoordinatorId, Epoch, Identity, NodeId, Peer, Region, Role, TenantId, UnixMillis};
use helixflow_policy::state::{
    ClusterState, Command, CommandOutcome, CommandRefusal, JoinToken, MAX_ACCESS_TOKEN_LIFE, NodeHealth,
    NodeUuid, PrivateKey,
};
use helixflow_proto::context::CallContext;
use helixflow_proto::convert::role;
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::authority_service_server::AuthorityServiceServer;
use helixflow_proto::v1::identity_service_server::{IdentityService, IdentityServiceServer};
use helixflow_proto::v1::{
    self, AddAuthorityRequest, AddAuthorityResponse, CloseClusterRequest, CloseClusterResponse,
    CreateJoinTokenRequest, CreateJoinTokenResponse, DescribeBinaryRequest, DescribeBinaryResponse,
    EnrollRequest, IssueAccessTokenRequest, IssueAccessTokenResponse, IssuedCertificate, JoinRequest,
    JoinResponse, ListJoinTokensRequest, ListJoinTokensResponse, RecoverAdminRequest, RenewRequest,
    RevokeAccessTokenRequest, RevokeAccessTokenResponse, RevokeCertificatesRequest,
    RevokeCertificatesResponse, RevokeJoinTokenRequest, RevokeJoinTokenResponse, TrustUpdate,
    WatchTrustRequest,
};
use helixflow_raft::{AppliedWrite, Consistency, Handle};
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::{Enrollment, Issuer, OwnBinary, binary, digest_of};
use crate::access;
use crate::cluster::{check_outcome, context, refusal_status, unexpected_outcome};
use crate::console::{creator, report_revocation};
use crate::offload::Offloaded;
use crate::records::{Audited, Auditor};

/// The longest life of a join token.
const MAX_TOKEN_LIFE: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// How long a revoked token is remembered of which only the id is known: other issuers choose the lives of theirs.
const UNKNOWN_TOKEN_LIFE: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// Time limit for applying here what the leader has applied.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of digits of a token that its id has.
const TOKEN_ID_DIGITS: usize = 8;

/// Serves machines and operators that join, and those that have joined.
pub(crate) struct Service {
    pub(crate) issuer: Issuer,
    pub(crate) raft: Handle,
    pub(crate) updates: watch::Receiver<TrustUpdate>,
    /// Ends the streams.
    pub(crate) stop: CancellationToken,
    pub(crate) enrollment: Enrollment,
    pub(crate) binary: OwnBinary,
    /// The gRPC address of this coordinator.
    pub(crate) address: String,
}

impl Service {
    /// Adds this service, and the routes for callers that know no CA yet.
    pub(crate) fn add_to(self, routes: Routes, auditor: &Arc<Auditor>) -> Routes {
        let service = Arc::new(self);
        let here = Runtime::current();
        let identities = Audited(IdentityServiceServer::from_arc(Arc::clone(&service)), Arc::clone(auditor));
        let routes = routes
            .add_service(Offloaded::new(identities, &here))
            .add_service(Offloaded::new(AuthorityServiceServer::new(service.enrollment.clone()), &here));

        let download = axum::routing::get(binary::download).with_state(service);
        routes.into_axum_router().route("/binary/{hash}", download).into()
    }

    async fn write(&self, command: Command, context: CallContext) -> Result<AppliedWrite, Status> {
        check_outcome(self.raft.propose(command, context).await?)
    }

    /// Returns the state that everything acknowledged before this call has reached.
    async fn state(&self, context: &CallContext) -> Result<Arc<ClusterState>, Status> {
        Ok(self.raft.read(Consistency::Confirmed, context.clone()).await?.state)
    }

    /// Waits until this coordinator has applied a write.
    async fn state_at(&self, index: u64) -> Result<Arc<ClusterState>, Status> {
        let mut state = self.raft.state();
        let applied = timeout(REPLICATION_TIMEOUT, state.wait_for(|state| state.epoch().0 >= index)).await;
        match applied {
            Ok(Ok(state)) => Ok(Arc::clone(&state)),
            _ => Err(status(Reason::NoQuorum, "this coordinator lags behind the others: ask another one")),
        }
    }

    fn draw_secret(&self) -> String {
        let random = &self.issuer.env.random;
        format!("{:016x}{:016x}", random.next_u64(), random.next_u64())
    }
}

/// Returns the identity that joins with a token. A coordinator's id follows when the token is used.
fn joining(state: &ClusterState, role: Role, region: Option<Region>, name: &str) -> Result<Identity, Status> {
    if role == Role::Operator {
        return Identity::operator(name).map_err(|error| invalid_argument("name", error.to_string()));
    }

    let region =
        region.ok_or_else(|| invalid_argument("region", "region: name the region of the machine"))?;
    if role == Role::Coordinator {
        return Ok(Identity::coordinator(CoordinatorId(0), region));
    }

    let uuid: NodeUuid = name.parse().map_err(|error| invalid_argument("name", format!("name: {error}")))?;
    // A machine whose certificate has ended may join again, but nobody takes the place of one that runs.
    match state.node_by_uuid(uuid) {
        Some((id, node)) if node.health == NodeHealth::Live => {
            let problem = format!(
                "{id} has this uuid and is live: stop it, and join again once `helixflow status` shows it as lost. For another node, use an \
                 empty data_dir"
            );
            Err(status(Reason::Refused, problem))
        }
        _ => Ok(Identity::node(uuid, region)),
    }
}

/// Reads the name that a join token gives to its admin.
fn admin_name(role: Role, name: &str) -> Result<Option<String>, Status> {
    match role {
        _ if name.is_empty() => Ok(None),
        Role::Operator => Identity::operator(name)
            .map(|admin| Some(admin.name))
            .map_err(|error| invalid_argument("name", error.to_string())),
        _ => Err(invalid_argument("name", "name: only the token of an operator has a name")),
    }
}

fn region(name: &str) -> Result<Option<Region>, Status> {
    let region = (!name.is_empty()).then(|| Region::new(name)).transpose();
    region.map_err(|error| invalid_argument("region", error.to_string()))
}

#[tonic::async_trait]
impl IdentityService for Service {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let context = context(&request)?;
        let JoinRequest { secret, request, region: place, name, hosts, cluster } = request.into_inner();
        if !cluster.is_empty() && cluster != self.issuer.cluster.as_str() {
            let problem = format!("the machine is in cluster {cluster}: remove its configuration first");
            return Err(status(Reason::WrongCluster, problem));
        }

        let digest = digest_of(&secret);
        let region = region(&place)?;
        let state = self.state(&context).await?;

        // Only a valid token costs a write, and only a request that can succeed costs a token.
        let invalid = || refusal_status(&CommandRefusal::InvalidJoinToken);
        let token = state.trust().tokens().get(&digest).ok_or_else(invalid)?;
        let region = region.or_else(|| token.region.clone());
        let mut identity = joining(&state, token.role, region.clone(), token.name.as_ref().unwrap_or(&name))?;
        self.issuer.issue(&state, state.epoch(), &identity, &request, &hosts)?;

        let applied = self.write(Command::UseJoinToken { digest, region: region.clone() }, context).await?;
        let CommandOutcome::Admitted { role, coordinator } = applied.outcome else {
            return Err(unexpected_outcome(&applied.outcome));
        };

        if let Role::Coordinator = role
            && let Some(region) = region
        {
            identity = Identity::coordinator(coordinator, region);
        }

        // Who was revoked before may join again.
        let certificate = self.issuer.issue(&state, Epoch(applied.index), &identity, &request, &hosts)?;
        tracing::info!(%identity, "joined with a token");

        Ok(Response::new(JoinResponse {
            certificate: Some(certificate),
            cluster: self.issuer.cluster.to_string(),
            identity: Some(identity.into()),
            coordinators: state.coordinators().values().map(|coordinator| coordinator.grpc.clone()).collect(),
        }))
    }

    async fn enroll(&self, request: Request<EnrollRequest>) -> Result<Response<IssuedCertificate>, Status> {
        let state = self.state(&context(&request)?).await?;
        let request = request.get_ref();
        let identity = self.enrollment.admit(&state, request)?;

        // The next index is after every revocation so far, and any later one covers it.
        let index = Epoch(state.epoch().0.saturating_add(1));
        let certificate = self.issuer.issue(&state, index, &identity, &request.request, &request.hosts)?;
        tracing::info!(%identity, "enrolled with a secret");
        Ok(Response::new(certificate))
    }

    async fn describe_binary(
        &self,
        _: Request<DescribeBinaryRequest>,
    ) -> Result<Response<DescribeBinaryResponse>, Status> {
        let coordinator = self.address.clone();
        let region = self.enrollment.region.to_string();
        let binary = self.binary.describe(&self.issuer.env.disk).await?;
        Ok(Response::new(DescribeBinaryResponse { coordinator, region, ..binary }))
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<IssuedCertificate>, Status> {
        let peer = CallContext::of(&request)?.peer.clone();
        let RenewRequest { request, identity } = request.into_inner();
        let state = Arc::clone(&self.raft.state().borrow());
        let identity: Identity = match (peer, identity) {
            // This state may know of a revocation that has not ended the connection yet.
            (Peer::Certified { identity, issued_at }, _)
                if state.trust().revoked().get(&identity.anywhere()).is_none_or(|last| issued_at > *last) =>
            {
                identity
            }
            (Peer::Unchecked, Some(identity)) => identity.try_into()?,
            _ => {
                return Err(status(
                    Reason::Unauthenticated,
                    "only the holder of a valid certificate can renew it",
                ));
            }
        };

        if identity.role == Role::Node && identity.region.is_none() {
            return Err(invalid_argument("region", "region: name the region of the node"));
        }
        if identity.role == Role::Coordinator {
            return Err(status(Reason::NotAllowed, "coordinators renew their own certificates"));
        }

        Ok(Response::new(self.issuer.issue(&state, state.epoch(), &identity, &request, &[])?))
    }

    async fn recover_admin(
        &self,
        request: Request<RecoverAdminRequest>,
    ) -> Result<Response<IssuedCertificate>, Status> {
        let RecoverAdminRequest { request, name, .. } = request.into_inner();
        let identity =
            Identity::operator(&name).map_err(|error| invalid_argument("name", error.to_string()))?;
        let state = Arc::clone(&self.raft.state().borrow());

        // The next index is after every revocation so far, and any later one covers it.
        let index = Epoch(state.epoch().0.saturating_add(1));
        let certificate = self.issuer.issue(&state, index, &identity, &request, &[])?;

        tracing::warn!(%identity, "certificate issued to a user who can read a coordinator's data directory");
        Ok(Response::new(certificate))
    }

    type WatchTrustStream = BoxStream<'static, Result<TrustUpdate, Status>>;

    async fn watch_trust(
        &self,
        _: Request<WatchTrustRequest>,
    ) -> Result<Response<Self::WatchTrustStream>, Status> {
        let updates = WatchStream::new(self.updates.clone()).map(Ok);
        Ok(Response::new(updates.take_until(self.stop.clone().cancelled_owned()).boxed()))
    }

    async fn create_join_token(
        &self,
        request: Request<CreateJoinTokenRequest>,
    ) -> Result<Response<CreateJoinTokenResponse>, Status> {
        let context = context(&request)?;
        let CreateJoinTokenRequest { role: name, region: place, uses, life_s, name: admin } =
            request.into_inner();
        let life = Duration::from_secs(life_s);
        if life > MAX_TOKEN_LIFE {
            return Err(invalid_argument(
                "life_s",
                format!("life_s: give at most {}", MAX_TOKEN_LIFE.as_secs()),
            ));
        }

        let state = self.state(&context).await?;
        let authorities: Vec<String> = state
            .trust()
            .authorities()
            .iter()
            .flat_map(|authority| fingerprints(&authority.certificate))
            .collect();
        if authorities.is_empty() {
            let problem = "this cluster has no built-in CA, so machines need no token: give them the coordinator addresses";
            return Err(status(Reason::Refused, problem));
        }

        let expires = state.time_after(self.issuer.now(), life_s.saturating_mul(1000));
        let kind = role(&name)?;
        let token = JoinToken {
            name: admin_name(kind, &admin)?,
            role: kind,
            region: region(&place)?,
            uses,
            expires,
            creator: creator(&context),
        };
        let secret = self.draw_secret();
        self.write(Command::AddJoinToken { digest: digest_of(&secret), token }, context).await?;

        Ok(Response::new(CreateJoinTokenResponse {
            token: format!("{kind}.{secret}.{}", authorities.join(".")),
        }))
    }

    async fn list_join_tokens(
        &self,
        request: Request<ListJoinTokensRequest>,
    ) -> Result<Response<ListJoinTokensResponse>, Status> {
        let state = self.state(&context(&request)?).await?;
        let now = self.issuer.now();
        let valid = state.trust().tokens().iter().filter(|(_, token)| token.expires > now);
        let tokens = valid.map(|(digest, token)| v1::JoinToken {
            id: token_id(digest),
            role: token.role.to_string(),
            region: token.region.as_ref().map(ToString::to_string).unwrap_or_default(),
            uses: token.uses,
            expires_unix_ms: token.expires.0,
        });
        Ok(Response::new(ListJoinTokensResponse { tokens: tokens.collect() }))
    }

    async fn revoke_join_token(
        &self,
        request: Request<RevokeJoinTokenRequest>,
    ) -> Result<Response<RevokeJoinTokenResponse>, Status> {
        let context = context(&request)?;
        let wanted = request.into_inner().id;
        let state = self.state(&context).await?;
        let found = state.trust().tokens().keys().find(|digest| token_id(digest) == wanted);
        let digest = *found.ok_or_else(|| {
            status(
                Reason::Refused,
                format!("there is no join token {wanted:?}: `helixflow token list` shows them"),
            )
        })?;

        self.write(Command::RemoveJoinToken { digest }, context).await?;
        Ok(Response::new(RevokeJoinTokenResponse {}))
    }

    async fn issue_access_token(
        &self,
        request: Request<IssueAccessTokenRequest>,
    ) -> Result<Response<IssueAccessTokenResponse>, Status> {
        let context = context(&request)?;
        let IssueAccessTokenRequest { tenant, user, life_s } = request.into_inner();
        let tenant = TenantId::new(tenant).map_err(|error| invalid_argument("tenant", error.to_string()))?;
        if !(1..=MAX_ACCESS_TOKEN_LIFE.as_secs()).contains(&life_s) {
            let problem = format!("life_s must be from 1 to {}", MAX_ACCESS_TOKEN_LIFE.as_secs());
            return Err(invalid_argument("life_s", problem));
        }

        let failed = || status(Reason::Internal, "the token cannot be signed: please report this");
        let mut state = self.state(&context).await?;
        if !state.tenants().contains_key(&tenant) {
            return Err(refusal_status(&CommandRefusal::UnknownTenant { tenant }));
        }

        if state.access_tokens().signer().is_none() {
            let key = access::new_signing_key().await.ok_or_else(failed)?;
            let applied = self.write(Command::AddSigningKey { key, after: Epoch(0) }, context).await?;
            state = self.state_at(applied.index).await?;
        }

        let key = state.access_tokens().signer().ok_or_else(failed)?;
        let id = self.draw_secret();
        let now = self.issuer.now();
        let ends = UnixMillis(now.0.saturating_add(life_s * 1000));
        let token = access::issue(key, &self.issuer.cluster, &tenant, &user, &id, now, ends);
        Ok(Response::new(IssueAccessTokenResponse { token: token.ok_or_else(failed)?, id }))
    }

    async fn revoke_access_token(
        &self,
        request: Request<RevokeAccessTokenRequest>,
    ) -> Result<Response<RevokeAccessTokenResponse>, Status> {
        let context = context(&request)?;
        let token = request.into_inner().token;
        let state = self.state(&context).await?;
        let (id, ends) = access::id_and_end(token)?;
        let ends = ends
            .unwrap_or_else(|| state.time_after(self.issuer.now(), UNKNOWN_TOKEN_LIFE.as_millis() as u64));
        self.write(Command::RevokeAccessToken { id, ends }, context).await?;
        Ok(Response::new(RevokeAccessTokenResponse {}))
    }

    async fn revoke_certificates(
        &self,
        request: Request<RevokeCertificatesRequest>,
    ) -> Result<Response<RevokeCertificatesResponse>, Status> {
        let context = context(&request)?;
        let RevokeCertificatesRequest { role: kind, name } = request.into_inner();
        let state = self.state(&context).await?;
        let identity = holder(&state, role(&kind)?, &name)?;
        let is_member = |id: &CoordinatorId| id.0.to_string() == identity.name;
        if identity.role == Role::Coordinator && state.coordinators().keys().any(is_member) {
            let problem = format!("{identity} is a member: run `helixflow coordinator remove {name}` first");
            return Err(status(Reason::Refused, problem));
        }

        let report = (identity.role == Role::Operator)
            .then(|| report_revocation(&state, &name, &state.revocation_of_admin(&name), self.issuer.now()));

        tracing::warn!(%identity, "certificates revoked");
        self.write(Command::RevokeCertificates { identity }, context).await?;
        Ok(Response::new(RevokeCertificatesResponse { report }))
    }

    async fn close_cluster(
        &self,
        request: Request<CloseClusterRequest>,
    ) -> Result<Response<CloseClusterResponse>, Status> {
        self.write(Command::CloseCluster, context(&request)?).await?;
        Ok(Response::new(CloseClusterResponse {}))
    }

    async fn add_authority(
        &self,
        request: Request<AddAuthorityRequest>,
    ) -> Result<Response<AddAuthorityResponse>, Status> {
        let context = context(&request)?;
        let AddAuthorityRequest { certificate, key, certificate_life_s } = request.into_inner();
        let mut files = AuthorityFiles { key, certificate };
        if files.certificate.is_empty() {
            let now = self.issuer.env.wall_clock.now_unix_ms();
            files = CertificateAuthority::create(&self.issuer.cluster, now)
                .map_err(|error| status(Reason::Internal, error.to_string()))?;
        }

        CertificateAuthority::open(&files)
            .map_err(|error| invalid_argument("certificate", error.to_string()))?;

        let state = self.state(&context).await?;
        let present = state.trust().authorities().first().map(|authority| authority.certificate_life_ms);
        let default = present.unwrap_or(CERTIFICATE_LIFE.as_millis() as u64);
        let certificate_life_ms =
            if certificate_life_s == 0 { default } else { certificate_life_s.saturating_mul(1000) };
        let AuthorityFiles { key, certificate } = files;
        let after = state.trust().newest_authority();
        let add = Command::AddAuthority { certificate, key: PrivateKey(key), certificate_life_ms, after };
        let applied = self.write(add, context).await?;

        // The caller may ask this coordinator for a certificate next.
        self.state_at(applied.index).await?;
        Ok(Response::new(AddAuthorityResponse {}))
    }
}

/// Returns who holds the certificates of a member, given by its number, or of an operator.
fn holder(state: &ClusterState, role: Role, name: &str) -> Result<Identity, Status> {
    let number = name.parse().unwrap_or(0);
    let found = match role {
        Role::Operator => {
            return Identity::operator(name).map_err(|error| invalid_argument("name", error.to_string()));
        }
        Role::Coordinator => {
            // Also one that was removed, or that never became a member.
            let is_known = number > 0 && number < state.next_coordinator().0;
            is_known.then(|| Identity { role, region: None, name: number.to_string() })
        }
        Role::Node => {
            state.nodes().get(&NodeId(number)).map(|node| Identity::node(node.uuid, node.region.clone()))
        }
    };

    found.ok_or_else(|| {
        status(
            Reason::Refused,
            format!("there is no {role} {name:?}: `helixflow status` shows their numbers"),
        )
    })
}

/// Returns the name of a token in lists, by the hash of its secret.
/// Returns the id under which a join token is listed.
pub(crate) fn token_id(digest: &helixflow_policy::state::KeyDigest) -> String {
    format!("{digest:?}").chars().take(TOKEN_ID_DIGITS).collect()
}
