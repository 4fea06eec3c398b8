//! mTLS certificate renewal: keeps this coordinator's certificate, trusted CAs and revocations in sync with the replicated
//! state.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::net::{Tls, TlsConfig};
use helixflow_model::Identity;
use helixflow_policy::state::ClusterState;
use helixflow_proto::v1::TrustUpdate;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Issuer, authorities, trust_update};

/// The longest pause between two looks at the certificate's age.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// The shortest pause.
const MIN_PAUSE: Duration = Duration::from_secs(1);

/// Renews this coordinator's certificate, and tells all who watch whom to trust.
pub(crate) struct CertificateKeeper {
    pub(crate) issuer: Issuer,
    /// `None` in a cluster without mTLS.
    pub(crate) tls: Option<Arc<Tls>>,
    /// This coordinator, and the file for its first certificate if it has none.
    pub(crate) first: (Identity, PathBuf),
    /// The names and addresses at which clients reach this coordinator.
    pub(crate) hosts: Vec<String>,
    /// Whether the certificate may lack some of them, because the configuration has changed since it was issued.
    pub(crate) may_lack_hosts: bool,
    pub(crate) state: watch::Receiver<Arc<ClusterState>>,
    pub(crate) updates: watch::Sender<TrustUpdate>,
}

impl CertificateKeeper {
    pub(crate) async fn run(mut self) {
        loop {
            let state = Arc::clone(&self.state.borrow_and_update());
            let update = trust_update(&state);
            self.updates.send_if_modified(|published| {
                let is_new = update != TrustUpdate { epoch: update.epoch, ..published.clone() };
                if is_new {
                    *published = update;
                }
                is_new
            });

            let mut pause = MAX_PAUSE;
            if self.tls.is_none() {
                self.store_first(&state);
            }

            if let Some(tls) = self.tls.clone() {
                self.update(&tls, &state);
                pause =
                    tls.time_to_renewal(self.issuer.env.wall_clock.now_unix_ms()).clamp(MIN_PAUSE, MAX_PAUSE);
            }

            // The state may change often; what matters here changes seldom.
            let changed = self.state.wait_for(|new| new.trust() != state.trust());
            if matches!(timeout(pause, changed).await, Ok(Err(_))) {
                return;
            }
        }
    }

    /// Stores the first certificate of this coordinator once a cluster without mTLS has a CA, and a newer one in time.
    /// It is used after the next start.
    fn store_first(&self, state: &ClusterState) {
        let (identity, path) = &self.first;
        let env = &self.issuer.env;
        let stored = Tls::open(TlsConfig::new(path.clone()), Arc::clone(&env.disk));
        let is_valid = stored.is_ok_and(|tls| !self.is_due(&tls));
        if is_valid || state.trust().authorities().is_empty() {
            return;
        }

        match self.issuer.store_own(state, identity, &self.hosts, path) {
            Ok(()) => tracing::info!("certificate stored; restart this coordinator to use it"),
            Err(error) => tracing::warn!(error, "first certificate cannot be stored"),
        }
    }

    fn is_due(&self, tls: &Tls) -> bool {
        let now = self.issuer.env.wall_clock.now_unix_ms();
        tls.time_to_renewal(now).is_zero() || tls.is_early(now)
    }

    fn update(&mut self, tls: &Tls, state: &ClusterState) {
        let trust = state.trust();
        if trust.is_closed() {
            tls.close();
        }

        tls.revoke(trust.revoked().clone());
        let authorities = authorities(trust);

        // The others have removed a coordinator whose certificate is revoked.
        let is_due = (self.may_lack_hosts || self.is_due(tls)) && !tls.is_revoked();
        if !tls.is_issued_by(&authorities) || (!is_due && tls.trusts(&authorities)) {
            return;
        }

        let certificate =
            is_due.then(|| self.issuer.issue_own(state, &tls.identity(), &self.hosts)).transpose();
        let replaced = certificate.and_then(|certificate| {
            tls.replace(certificate.as_deref(), &authorities).map_err(|error| error.to_string())
        });

        match replaced {
            Ok(()) if is_due => {
                self.may_lack_hosts = false;
                tracing::info!("certificate renewed");
            }
            Ok(()) => {}
            Err(error) => {
                tracing::warn!(error, "certificate cannot be replaced; the present one stays in use");
            }
        }
    }
}
