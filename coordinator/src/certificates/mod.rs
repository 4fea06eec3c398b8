//! The built-in CA for mTLS: issues certificates to members and admins, and distributes the trusted CAs.
//!
//! Its private key is a part of the replicated state, so any coordinator can issue, also without a quorum.

mod binary;
mod enrollment;
mod keeper;
mod service;

use std::path::Path;

use helixflow_env::Env;
use helixflow_env::certificates::{
    AuthorityFiles, CertificateAuthority, CertificateError, CertificateRequest, Subject,
};
use helixflow_env::net::grpc::ANY_NODE;
use helixflow_model::{ClusterId, Epoch, Identity, Peer, Role, UnixMillis};
use helixflow_policy::state::{Authority, ClusterState, ClusterTrust, KeyDigest, NodeUuid};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::{IssuedCertificate, Revocation, TrustUpdate};
use ring::digest::{SHA256, digest};
use tonic::Status;

pub(crate) use binary::OwnBinary;
pub use binary::binary_path;
pub(crate) use enrollment::Enrollment;
pub use enrollment::{EnrollmentSecret, EnrollmentSecretError};
pub(crate) use keeper::CertificateKeeper;
pub(crate) use service::{Service, token_id};

/// The most names and addresses of a coordinator in one certificate.
const MAX_HOSTS: usize = MAX_FURTHER_HOSTS + 4;
/// The most of them that a configuration adds to those of [`hosts`].
pub(crate) const MAX_FURTHER_HOSTS: usize = 28;

/// Issues certificates in the name of a cluster.
#[derive(Clone)]
pub(crate) struct Issuer {
    pub(crate) cluster: ClusterId,
    pub(crate) env: Env,
}

impl Issuer {
    fn now(&self) -> UnixMillis {
        UnixMillis(u64::try_from(self.env.wall_clock.now_unix_ms()).unwrap_or(0))
    }

    /// Issues a certificate. Revocations at or after this log index cover it.
    fn issue(
        &self,
        state: &ClusterState,
        index: Epoch,
        identity: &Identity,
        request: &str,
        hosts: &[String],
    ) -> Result<IssuedCertificate, Status> {
        let trust = state.trust();
        let Some(Authority { certificate, key, certificate_life_ms, .. }) = trust.issuer(self.now()) else {
            let problem = "this cluster has no built-in CA: get certificates from its external CA";
            return Err(status(Reason::Refused, problem));
        };
        if hosts.len() > MAX_HOSTS {
            return Err(invalid_argument("hosts", format!("hosts: give at most {MAX_HOSTS}")));
        }

        let files = AuthorityFiles { key: key.0.clone(), certificate: certificate.clone() };
        let subject = Subject {
            cluster: &self.cluster,
            identity,
            hosts: if identity.role == Role::Coordinator { hosts } else { &[] },
            issued_at: state.certificate_number(index),
            life: std::time::Duration::from_millis(*certificate_life_ms),
        };

        let now = self.env.wall_clock.now_unix_ms();
        let random = self.env.random.next_u64();
        let issued = CertificateAuthority::open(&files)
            .and_then(|authority| authority.issue(request, &subject, now, random))
            .map_err(|error| match error {
                CertificateError::Request(_) => invalid_argument("request", error.to_string()),
                other => status(Reason::Internal, other.to_string()),
            })?;
        Ok(IssuedCertificate { certificate: issued, authorities: authorities(trust) })
    }
}

impl Issuer {
    /// Issues a certificate to this process itself, and returns it with its private key, in PEM.
    fn issue_own(
        &self,
        state: &ClusterState,
        identity: &Identity,
        hosts: &[String],
    ) -> Result<String, String> {
        let CertificateRequest { key, request } =
            CertificateRequest::new().map_err(|error| error.to_string())?;
        let issued = self
            .issue(state, state.epoch(), identity, &request, hosts)
            .map_err(|status| status.message().to_owned())?;
        Ok(format!("{key}{}", issued.certificate))
    }

    /// Issues a certificate to this process itself, and stores it with its private key and the CAs.
    pub(crate) fn store_own(
        &self,
        state: &ClusterState,
        identity: &Identity,
        hosts: &[String],
        path: &Path,
    ) -> Result<(), String> {
        let text = format!("{}{}", self.issue_own(state, identity, hosts)?, authorities(state.trust()));
        self.env.disk.write_durably(path, text.as_bytes()).map_err(|error| error.to_string())
    }
}

/// Returns the names and addresses at which clients reach a coordinator that advertises `host:port`.
pub fn hosts(advertised: &str) -> Vec<String> {
    let host = advertised.rsplit_once(':').map_or(advertised, |(host, _)| host).trim_matches(['[', ']']);
    let mut hosts = vec![host.to_owned()];

    // For clients on the same machine, and for tunnels.
    for local in ["localhost", "127.0.0.1", "::1"] {
        if host != local {
            hosts.push(local.to_owned());
        }
    }

    hosts
}

/// Returns the certificates of all CAs, in PEM.
fn authorities(trust: &ClusterTrust) -> String {
    trust.authorities().iter().map(|authority| authority.certificate.as_str()).collect()
}

fn trust_update(state: &ClusterState) -> TrustUpdate {
    let trust = state.trust();
    let revocation = |(identity, issued_until): (&Identity, &u64)| Revocation {
        identity: Some(identity.clone().into()),
        issued_until: *issued_until,
    };
    let revoked = trust.revoked().iter().map(revocation).collect();
    TrustUpdate {
        authorities: authorities(trust),
        revoked,
        closed: trust.is_closed(),
        incarnation: state.identity().map_or(0, |identity| identity.incarnation.0),
        epoch: state.epoch().0,
    }
}

/// Refuses a node that says it is in another region than its certificate.
pub(crate) fn check_region(peer: &Peer, region: &str) -> Result<(), Status> {
    match peer {
        Peer::Certified { identity: Identity { region: Some(certified), .. }, .. }
            if certified.as_str() != region =>
        {
            let problem = format!("the certificate is for region {certified}, not for {region}: join again");
            Err(status(Reason::NotAllowed, problem))
        }
        _ => Ok(()),
    }
}

/// Whether the peer has the certificate that the nodes of a region share.
pub(crate) fn is_shared(peer: &Peer) -> bool {
    matches!(peer, Peer::Certified { identity, .. } if identity.role == Role::Node && identity.name == ANY_NODE)
}

/// Refuses a node that speaks for the one with another uuid, or with a shared certificate for one of another region.
pub(crate) fn check_node(peer: &Peer, uuid: &str, state: &ClusterState) -> Result<(), Status> {
    match peer {
        _ if is_shared(peer) => {
            let known = uuid.parse::<NodeUuid>().ok().and_then(|uuid| state.node_by_uuid(uuid));
            known.map_or(Ok(()), |(_, node)| check_region(peer, node.region.as_str()))
        }
        Peer::Certified { identity, .. } if identity.name != uuid.replace('-', "") => Err(status(
            Reason::NotAllowed,
            format!(
                "the certificate belongs to {identity}, not to node {uuid}: a node may act only for itself"
            ),
        )),
        _ => Ok(()),
    }
}

pub(crate) fn digest_of(secret: &str) -> KeyDigest {
    let mut bytes = [0; 32];
    bytes.copy_from_slice(digest(&SHA256, secret.as_bytes()).as_ref());
    KeyDigest(bytes)
}

#[cfg(test)]
mod tests {
    use helixflow_model::{Bytes, Incarnation, Region};
    use helixflow_policy::state::{Capacity, Command};

    use super::*;

    #[test]
    fn a_shared_certificate_speaks_for_the_nodes_of_its_region_only() {
        let region = |name: &str| Region::new(name).expect("a valid name");
        let mut state = ClusterState::default();
        let cluster = ClusterId::new("alpha").expect("a valid name");
        state.apply(1, Command::Bootstrap { cluster, incarnation: Incarnation(1) });

        let advertise = "node:7400".to_owned();
        let capacity = Capacity { gpus: 1, memory: Bytes(1) };
        state.apply(2, Command::JoinNode { uuid: NodeUuid(1), region: region("eu-1"), advertise, capacity });

        let may = |name: &str, of: &str, uuid: u128| {
            let peer = Peer::Certified { identity: Identity::node(name, region(of)), issued_at: 1 };
            check_node(&peer, &NodeUuid(uuid).to_string(), &state).is_ok()
        };
        assert!(may(ANY_NODE, "eu-1", 1));
        assert!(may(ANY_NODE, "us-1", 2), "a new node may join");
        assert!(!may(ANY_NODE, "us-1", 1));
        assert!(!may(&NodeUuid(2).to_string(), "eu-1", 1));
    }
}
