//! Certificate rotation for a node or an operator: renews the mTLS certificate before it expires, and fetches the
//! trusted CAs from a coordinator.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Env;
use helixflow_env::certificates::CertificateRequest;
use helixflow_env::net::{Tls, TlsConfig, grpc};
use helixflow_model::Identity;
use helixflow_proto::v1::identity_service_client::IdentityServiceClient;
use helixflow_proto::v1::{IssuedCertificate, RenewRequest, TrustUpdate, WatchTrustRequest};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::transport::Channel;

use crate::channel::{OPTIONS, internal_request};
use crate::reconnect::Reconnect;

/// The time limit of a call. Coordinators issue certificates without asking each other.
const CALL_LIMIT: Duration = Duration::from_secs(5);
/// The shortest pause between two looks at the certificate's age.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// The longest one. Timers stand still while a machine sleeps, and certificates do not.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// How long one coordinator is followed. It may be cut off from the others, and know of no change.
const FOLLOW_TIME: Duration = Duration::from_secs(300);
/// The pause between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// Renews a certificate until it is dropped.
pub struct CertificateKeeper<C> {
    /// With the certificate.
    pub env: Env,
    /// The certificate.
    pub tls: Arc<Tls>,
    /// Returns the coordinator to ask at an attempt, counted from 0.
    pub coordinators: C,
    /// Returns the incarnation that the holder obeys, or 0 for any. A rehearsal has the same CA, but other revocations.
    pub incarnation: Box<dyn Fn() -> u64 + Send + Sync>,
}

/// What the coordinators have told.
#[derive(Default)]
struct Known {
    /// The newest state: its incarnation and epoch. One coordinator may lag behind another.
    state: (u64, u64),
    /// Whether the cluster's CA has issued the certificate. Nothing is renewed that another one has issued.
    renews: bool,
    /// When the user was warned last.
    warned: Option<Instant>,
}

impl<C: Fn(usize) -> Option<String>> CertificateKeeper<C> {
    /// Asks one coordinator after the other.
    pub async fn run(self) -> Infallible {
        let mut reconnect = Reconnect::default();
        let mut attempt = 0_usize;
        let mut known = Known::default();
        loop {
            let started = Instant::now();
            if let Some(address) = (self.coordinators)(attempt) {
                let followed = timeout(FOLLOW_TIME, self.follow(&address, &mut known)).await;
                if let Ok(Err(status)) = followed {
                    self.warn(&address, status.message(), &mut known);
                }
            }

            attempt = attempt.wrapping_add(1);
            sleep(reconnect.pause(started, &self.env)).await;
        }
    }

    /// Tells why a certificate is not renewed that should be.
    fn warn(&self, coordinator: &str, error: &str, known: &mut Known) {
        let now = self.env.wall_clock.now_unix_ms();
        let is_due = self.tls.time_to_renewal(now).is_zero();
        if !is_due || known.warned.is_some_and(|at| at.elapsed() < WARNING_INTERVAL) {
            tracing::debug!(coordinator, error, "cannot fetch the trusted CAs; asking the next coordinator");
            return;
        }

        known.warned = Some(Instant::now());
        if self.tls.has_ended(now) {
            tracing::error!(
                "the certificate has expired and the cluster rejects it; the engines keep running. Get a token with `helixflow token \
                 create --role node`, and run `helixflow join {coordinator} --token TOKEN` on this machine, with the same --dir as before"
            );
        } else {
            tracing::warn!(
                coordinator,
                error,
                "certificate cannot be renewed yet; asking the next coordinator"
            );
        }
    }

    async fn follow(&self, address: &str, known: &mut Known) -> Result<(), Status> {
        let channel = grpc::dial(&self.env.network, address, &OPTIONS);
        let channel = channel.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let mut client = IdentityServiceClient::new(channel);
        let updates = client.watch_trust(internal_request(&self.env, WatchTrustRequest {}));
        let mut updates = in_time(updates).await?.into_inner();
        loop {
            let due = self.tls.time_to_renewal(self.env.wall_clock.now_unix_ms());
            tokio::select! {
                update = updates.message() => match update? {
                    Some(update) => self.trust(update, known)?,
                    None => return Ok(()),
                },
                () = sleep(due.clamp(MIN_PAUSE, MAX_PAUSE)), if known.renews => {
                    if self.tls.time_to_renewal(self.env.wall_clock.now_unix_ms()).is_zero() {
                        self.renew(&mut client).await?;
                    }
                }
            }
        }
    }

    /// Trusts whom the cluster trusts.
    fn trust(&self, update: TrustUpdate, known: &mut Known) -> Result<(), Status> {
        let TrustUpdate { authorities, revoked, closed, incarnation, epoch } = update;
        if ![0, incarnation].contains(&(self.incarnation)()) {
            return Err(Status::failed_precondition(
                "the coordinator belongs to another incarnation of the cluster",
            ));
        }

        if (incarnation, epoch) < known.state {
            return Ok(());
        }
        if closed {
            self.tls.close();
        }

        let holder = |revocation: helixflow_proto::v1::Revocation| {
            Ok::<_, Status>((revocation.identity.unwrap_or_default().try_into()?, revocation.issued_until))
        };
        self.tls.revoke(revoked.into_iter().map(holder).collect::<Result<_, _>>()?);
        known.renews = self.tls.is_issued_by(&authorities);

        if known.renews && !self.tls.trusts(&authorities) {
            self.tls.replace(None, &authorities).map_err(|error| Status::internal(error.to_string()))?;
        }

        known.state = (incarnation, epoch);
        Ok(())
    }

    async fn renew(&self, client: &mut IdentityServiceClient<Channel>) -> Result<(), Status> {
        let failed = |error: &dyn std::error::Error| Status::internal(error.to_string());
        let CertificateRequest { key, request } =
            CertificateRequest::new().map_err(|error| failed(&error))?;

        // A coordinator without a certificate, in a cluster that migrates to mTLS, cannot see who calls.
        let identity = Some(self.tls.identity().into());
        let call = client.renew(internal_request(&self.env, RenewRequest { request, identity }));
        let IssuedCertificate { certificate, .. } = in_time(call).await?.into_inner();
        let renewed = format!("{key}{certificate}");
        let now = self.env.wall_clock.now_unix_ms();
        self.tls.renew(&renewed, now).map_err(|error| failed(&error))?;
        tracing::info!("certificate renewed");
        Ok(())
    }
}

/// Waits until a cluster without mTLS has a CA, and stores this node's first certificate, and a newer one in time. It is used
/// after the next start.
pub async fn store_first_certificate(
    env: &Env,
    coordinators: impl Fn(usize) -> Option<String>,
    identity: &Identity,
    path: &Path,
) -> Infallible {
    let mut reconnect = Reconnect::default();
    let mut attempt = 0_usize;
    loop {
        let stored = Tls::open(TlsConfig::new(path.to_owned()), Arc::clone(&env.disk));
        if stored.is_ok_and(|tls| !tls.time_to_renewal(env.wall_clock.now_unix_ms()).is_zero()) {
            sleep(MAX_PAUSE).await;
            continue;
        }

        let started = Instant::now();
        if let Some(address) = coordinators(attempt)
            && first_certificate(env, &address, identity, path).await.is_ok()
        {
            tracing::info!("certificate stored; restart this node to use it");
        }

        attempt = attempt.wrapping_add(1);
        sleep(reconnect.pause(started, env)).await;
    }
}

async fn first_certificate(env: &Env, address: &str, identity: &Identity, path: &Path) -> Result<(), Status> {
    let channel = grpc::dial(&env.network, address, &OPTIONS);
    let mut client =
        IdentityServiceClient::new(channel.map_err(|error| Status::invalid_argument(error.to_string()))?);
    let updates = client.watch_trust(internal_request(env, WatchTrustRequest {}));
    let mut updates = in_time(updates).await?.into_inner();
    while updates
        .message()
        .await?
        .ok_or_else(|| Status::unavailable("the stream has ended"))?
        .authorities
        .is_empty()
    {}

    let failed = |error: &dyn std::error::Error| Status::internal(error.to_string());
    let CertificateRequest { key, request } = CertificateRequest::new().map_err(|error| failed(&error))?;
    let request = RenewRequest { request, identity: Some(identity.clone().into()) };
    let IssuedCertificate { certificate, authorities } =
        in_time(client.renew(internal_request(env, request))).await?.into_inner();
    let stored = env.disk.write_durably(path, format!("{key}{certificate}{authorities}").as_bytes());
    stored.map_err(|error| failed(&error))
}

async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded(format!("no answer within {CALL_LIMIT:?}"));
    timeout(CALL_LIMIT, call).await.map_err(late)?
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use helixflow_env::certificates::{CertificateAuthority, Subject};
    use helixflow_model::{ClusterId, Region};
    use helixflow_proto::v1::Revocation;

    use super::*;

    #[test]
    fn a_coordinator_that_lags_behind_takes_nothing_back() -> Result<(), Box<dyn std::error::Error>> {
        let env = Env::simulated(1);
        let cluster = ClusterId::new("a")?;
        let now = 1_780_000_000_000;
        let identity = Identity::node("0a1b", Region::new("eu-1")?);
        let life = Duration::from_secs(3600);
        let subject = Subject { cluster: &cluster, identity: &identity, hosts: &[], issued_at: 5, life };
        let [old, new] = [(); 2].map(|()| CertificateAuthority::create(&cluster, now));
        let old = old?;
        let new = new?;
        let own = CertificateAuthority::open(&old)?.issue_with_key(&subject, now, 1)?;
        let path = Path::new("/certificate.pem");
        env.disk.write_durably(path, format!("{own}{}", old.certificate).as_bytes())?;
        let tls = Tls::open(TlsConfig::new(path.to_owned()), Arc::clone(&env.disk))?;
        let keeper = CertificateKeeper {
            env,
            tls: Arc::clone(&tls),
            coordinators: |_| None,
            incarnation: Box::new(|| 0),
        };

        let revoked = Revocation { identity: Some(identity.anywhere().into()), issued_until: 5 };
        let both = format!("{}{}", old.certificate, new.certificate);
        let newer = |incarnation, epoch| TrustUpdate {
            authorities: both.clone(),
            revoked: vec![revoked.clone()],
            closed: true,
            incarnation,
            epoch,
        };
        let older = |incarnation, epoch| TrustUpdate {
            authorities: old.certificate.clone(),
            revoked: Vec::new(),
            ..newer(incarnation, epoch)
        };
        let mut known = Known::default();
        for (update, is_revoked) in [
            (older(1, 7), false),
            (newer(1, 9), true),
            (older(1, 8), true),
            // An operator has restored a backup.
            (older(2, 3), false),
        ] {
            keeper.trust(update, &mut known)?;
            assert_eq!((tls.is_revoked(), tls.trusts(&both)), (is_revoked, is_revoked));
            assert!(known.renews);
        }
        Ok(())
    }
}
