//! Enrollment: certificates in exchange for a standing secret, for schedulers that start processes at any time.
//!
//! A join token pins the CA, which does not exist yet when a scheduler gets its secrets, and may be rotated later. So a process first asks
//! for the CAs together with their HMAC under its secret, and only then sends the secret, over TLS.

use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helixflow_env::config::decode;
use helixflow_env::net::{Listener, Tls, grpc};
use helixflow_env::{Disk, Env};
use helixflow_model::{ClusterId, CoordinatorId, Identity, Region, Role};
use helixflow_policy::state::{ClusterState, NodeUuid};
use helixflow_proto::convert::role;
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::hello::{Hello, HelloLayer};
use helixflow_proto::v1::authority_service_server::{AuthorityService, AuthorityServiceServer};
use helixflow_proto::v1::{EnrollRequest, ProveAuthoritiesRequest, ProvenAuthorities};
use ring::hmac;
use tonic::{Request, Response, Status};

use super::digest_of;
use crate::config::CoordinatorConfig;

/// Anybody can get an HMAC and then guess offline, so a secret must be long.
const MIN_SECRET_CHARACTERS: usize = 32;

/// The secret of one role.
pub struct EnrollmentSecret(String);

impl std::fmt::Debug for EnrollmentSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("EnrollmentSecret(…)")
    }
}

/// A file that holds no usable secret.
#[derive(Debug, thiserror::Error)]
#[error(
    "{path} must be a readable file with at least {MIN_SECRET_CHARACTERS} random characters, as from `openssl rand -hex 32`"
)]
pub struct EnrollmentSecretError {
    path: PathBuf,
}

impl EnrollmentSecret {
    /// Reads a secret, without the white space around it.
    pub fn read(disk: &dyn Disk, path: &Path) -> Result<Self, EnrollmentSecretError> {
        match disk.read(path).and_then(decode) {
            Ok(text) if text.trim().len() >= MIN_SECRET_CHARACTERS => Ok(Self(text.trim().to_owned())),
            _ => Err(EnrollmentSecretError { path: path.to_owned() }),
        }
    }

    /// The secret itself, for a connection to a coordinator whose CA is proven.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Whether an answer to this request comes from a holder of the secret.
    pub fn has_proven(&self, request: &ProveAuthoritiesRequest, answer: &ProvenAuthorities) -> bool {
        hmac::verify(&self.key(), &signed(request, &answer.authorities), &answer.hmac).is_ok()
    }

    fn prove(&self, request: &ProveAuthoritiesRequest, authorities: String) -> ProvenAuthorities {
        let hmac = hmac::sign(&self.key(), &signed(request, &authorities)).as_ref().to_vec();
        ProvenAuthorities { authorities, hmac }
    }

    fn key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, self.0.as_bytes())
    }
}

fn signed(ProveAuthoritiesRequest { role, nonce }: &ProveAuthoritiesRequest, authorities: &str) -> Vec<u8> {
    format!("{role} {} {authorities}", hex::encode(nonce)).into_bytes()
}

/// The coordinator's side of enrollment.
#[derive(Clone)]
pub(crate) struct Enrollment {
    disk: Arc<dyn Disk>,
    /// The folder of the secrets; `None` if enrollment is off.
    secrets: Option<PathBuf>,
    cluster: ClusterId,
    pub(super) region: Region,
    /// `None` until this coordinator has a certificate.
    tls: Option<Arc<Tls>>,
}

impl Enrollment {
    pub(crate) fn new(config: &CoordinatorConfig, env: &Env, tls: Option<Arc<Tls>>) -> Self {
        let cluster = config.cluster.clone();
        let region = config.region.clone();
        Self { disk: Arc::clone(&env.disk), secrets: config.enrollment_secrets.clone(), cluster, region, tls }
    }

    /// Reads the file for each call, so that a secret can be replaced without a restart.
    fn secret(&self, role: Role) -> Result<EnrollmentSecret, Status> {
        let off = "this coordinator has no `enrollment_secrets`: set that key, or join with a token";
        let folder = self.secrets.as_ref().ok_or_else(|| status(Reason::Refused, off))?;
        EnrollmentSecret::read(self.disk.as_ref(), &folder.join(role.to_string()))
            .map_err(|error| status(Reason::Refused, format!("on the coordinator, {error}")))
    }

    /// Returns the identity that a request may have.
    pub(super) fn admit(&self, state: &ClusterState, request: &EnrollRequest) -> Result<Identity, Status> {
        let role = role(&request.role)?;
        if digest_of(self.secret(role)?.expose()) != digest_of(&request.secret) {
            return Err(status(Reason::Unauthenticated, format!("this is not the secret for a new {role}")));
        }
        if !request.cluster.is_empty() && request.cluster != self.cluster.as_str() {
            let problem = format!("this is cluster {}: correct `cluster` in the configuration", self.cluster);
            return Err(status(Reason::WrongCluster, problem));
        }

        let invalid_name = |error: &dyn std::fmt::Display| invalid_argument("name", format!("name: {error}"));
        match role {
            Role::Operator => Identity::operator(&request.name).map_err(|error| invalid_name(&error)),
            Role::Coordinator => coordinator(state, request),
            // Data residency relies on the region in a node's certificate.
            Role::Node if request.region != self.region.as_str() => {
                let problem = format!(
                    "this coordinator enrolls only nodes of {}: call one of their region",
                    self.region
                );
                Err(status(Reason::NotAllowed, problem))
            }
            // Unlike with a token, the node may still count as live: a replaced pod must return before its replicas move elsewhere.
            Role::Node => {
                let uuid: NodeUuid = request.name.parse().map_err(|error| invalid_name(&error))?;
                Ok(Identity::node(uuid, self.region.clone()))
            }
        }
    }
}

fn coordinator(state: &ClusterState, request: &EnrollRequest) -> Result<Identity, Status> {
    let region =
        Region::new(&request.region).map_err(|error| invalid_argument("region", error.to_string()))?;
    let id = request.name.parse().ok().filter(|id| *id > 0).map(CoordinatorId);
    let id = id.ok_or_else(|| invalid_argument("name", "name: give the coordinator's id"))?;
    if state.coordinators().contains_key(&id) {
        let problem = format!(
            "{id} is a member, so it has lost its data: run `helixflow coordinator remove {}`, and let it join with a new id",
            id.0
        );
        return Err(status(Reason::Refused, problem));
    }

    Ok(Identity::coordinator(id, region))
}

#[tonic::async_trait]
impl AuthorityService for Enrollment {
    async fn prove_authorities(
        &self,
        request: Request<ProveAuthoritiesRequest>,
    ) -> Result<Response<ProvenAuthorities>, Status> {
        let authorities = self.tls.as_ref().map(|tls| tls.authorities()).unwrap_or_default();
        let request = request.get_ref();
        Ok(Response::new(self.secret(role(&request.role)?)?.prove(request, authorities)))
    }
}

impl CoordinatorConfig {
    /// Answers on the gRPC port that this coordinator is in no cluster, while it waits for its first certificate. The first coordinator
    /// needs that answer from all others before it creates the CA.
    pub fn deny_membership(
        &self,
        env: &Env,
        port: Listener,
    ) -> impl Future<Output = Result<(), tonic::transport::Error>> + use<> {
        let service = AuthorityServiceServer::new(Enrollment::new(self, env, None));
        let mut server = grpc::server().layer(HelloLayer::new(Hello::new(self.cluster.clone())));
        server.add_service(service).serve_with_incoming(grpc::incoming(port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_holds_only_for_its_secret_role_nonce_and_authorities() {
        let secret = EnrollmentSecret("a".repeat(32));
        let request = ProveAuthoritiesRequest { role: "node".to_owned(), nonce: vec![1] };
        let answer = secret.prove(&request, "ours".to_owned());
        assert!(secret.has_proven(&request, &answer));
        assert!(!EnrollmentSecret("b".repeat(32)).has_proven(&request, &answer));
        assert!(!secret.has_proven(&ProveAuthoritiesRequest { nonce: vec![2], ..request.clone() }, &answer));

        let as_operator = ProveAuthoritiesRequest { role: "operator".to_owned(), ..request.clone() };
        assert!(!secret.has_proven(&as_operator, &answer));
        assert!(
            !secret.has_proven(&request, &ProvenAuthorities { authorities: "theirs".to_owned(), ..answer })
        );
    }

    #[test]
    fn a_secret_admits_only_its_own_role_and_nodes_of_this_region() {
        let env = Env::simulated(1);
        let secret = |role: &str| role.repeat(8);
        for role in ["coordinator", "node"] {
            env.disk.write_durably(&Path::new("/").join(role), (secret(role) + "\n").as_bytes()).unwrap();
        }

        env.disk.write_durably("/operator".as_ref(), b"short").unwrap();
        let cluster = ClusterId::new("alpha").unwrap();
        let region = Region::new("eu-1").unwrap();
        let enrollment = Enrollment { disk: env.disk, secrets: Some("/".into()), cluster, region, tls: None };
        let refusal = |role: &str, secret: String, region: &str, cluster: &str| {
            let name = if role == "node" { "5e0c7a1e-0000-4000-8000-000000000001" } else { "2" };
            let [role, region, cluster, name] = [role, region, cluster, name].map(str::to_owned);
            let request = EnrollRequest { role, secret, region, cluster, name, ..Default::default() };
            enrollment
                .admit(&ClusterState::default(), &request)
                .err()
                .and_then(|status| Reason::of(&status))
                .unwrap_or_default()
        };

        assert_eq!(refusal("node", secret("node"), "eu-1", "alpha"), "");
        assert_eq!(refusal("coordinator", secret("coordinator"), "us-1", "alpha"), "");
        assert_eq!(refusal("coordinator", secret("node"), "eu-1", "alpha"), Reason::Unauthenticated.as_str());
        assert_eq!(refusal("node", secret("node"), "us-1", "alpha"), Reason::NotAllowed.as_str());
        assert_eq!(refusal("node", secret("node"), "eu-1", "beta"), Reason::WrongCluster.as_str());
        assert_eq!(refusal("operator", "short".to_owned(), "", ""), Reason::Refused.as_str());
    }
}
