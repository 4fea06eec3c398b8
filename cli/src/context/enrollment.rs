//! The client's side of enrollment: verifies a coordinator by a shared secret, and gets a certificate from it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use helixflow_client::{Client, ClientOptions};
use helixflow_coordinator::EnrollmentSecret;
use helixflow_env::Env;
use helixflow_env::certificates::{CertificateRequest, fingerprints};
use helixflow_env::net::{ClientTls, Tls, TlsConfig};
use helixflow_model::Role;
use helixflow_proto::v1::{EnrollRequest, ProveAuthoritiesRequest};
use tokio::time::{Instant, sleep};

use crate::context::ca;
use crate::output::terminal;

/// The time limit of one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A process or an admin that needs a certificate.
pub(crate) struct Applicant<'a> {
    pub(crate) env: &'a Env,
    pub(crate) role: Role,
    /// Read for each attempt, since a scheduler may replace it.
    pub(crate) secret_file: &'a Path,
}

/// Returns the file in which a configuration keeps a certificate of the built-in CA.
pub(crate) fn certificate_file(tls: Option<&TlsConfig>) -> anyhow::Result<PathBuf> {
    let own = tls.filter(|tls| tls.key.is_none() && tls.authorities.is_none());
    let own = own.context(
        "enrollment needs `tls.certificate` in the configuration, without `key` and `authorities`",
    )?;
    Ok(own.certificate.clone())
}

impl Applicant<'_> {
    fn secret(&self) -> anyhow::Result<EnrollmentSecret> {
        Ok(EnrollmentSecret::read(self.env.disk.as_ref(), self.secret_file)?)
    }

    /// Returns the CAs of a coordinator that knows the secret, in PEM; empty if it is in no cluster.
    pub(crate) async fn authorities(&self, coordinator: &str) -> anyhow::Result<String> {
        let nonce = [(); 2].into_iter().flat_map(|()| self.env.random.next_u64().to_le_bytes()).collect();
        let request = ProveAuthoritiesRequest { role: self.role.to_string(), nonce };
        let answer = client(self.env, coordinator)?.prove_authorities(request.clone()).await?;
        ensure!(
            self.secret()?.has_proven(&request, &answer),
            "{coordinator} has another secret for a new {}: give both the same one",
            self.role
        );

        Ok(answer.authorities)
    }

    /// Writes a new certificate to `file`. A valid one stays if the cluster has its CA but issues none, as without a quorum.
    pub(crate) async fn enroll(
        &self,
        coordinators: &[String],
        request: &EnrollRequest,
        file: &Path,
        wait: Duration,
    ) -> anyhow::Result<()> {
        self.secret()?;
        let now = self.env.wall_clock.now_unix_ms();
        let kept = Tls::open(TlsConfig::new(file.to_owned()), self.env.disk.clone()).ok();
        let kept = kept.filter(|tls| self.role == Role::Node && !tls.has_ended(now));

        let deadline = Instant::now() + wait;
        let mut shown = Vec::new();
        loop {
            // Until a coordinator has answered, the certificate may be that of a deleted cluster.
            let mut problems = Vec::new();
            let mut is_usable = false;
            for coordinator in coordinators {
                let attempt = async {
                    let authorities = self.authorities(coordinator).await?;
                    ensure!(!authorities.is_empty(), "{coordinator} is in no cluster yet");
                    is_usable |= kept.as_ref().is_some_and(|tls| tls.is_issued_by(&authorities));
                    self.exchange(coordinator, &authorities, request).await
                };

                match attempt.await {
                    Ok(certificate) => {
                        ca::write(self.env, file, &certificate)?;
                        return terminal::line(format_args!("the certificate is in {}", file.display()));
                    }
                    Err(error) => problems.push(error.to_string()),
                }
            }

            problems.dedup();
            if is_usable {
                return terminal::line(format_args!("the certificate is kept: {}", problems.join("; ")));
            }
            if Instant::now() >= deadline {
                return Err(anyhow!(problems.join("; ")).context("no coordinator has issued a certificate"));
            }

            for problem in problems.iter().filter(|problem| !shown.contains(*problem)) {
                terminal::message(format_args!("waiting: {problem}"));
            }

            shown = problems;
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns a private key with its certificate and the CAs.
    async fn exchange(
        &self,
        coordinator: &str,
        authorities: &str,
        request: &EnrollRequest,
    ) -> anyhow::Result<String> {
        let CertificateRequest { key, request: public } = CertificateRequest::new()?;
        let role = self.role.to_string();
        let secret = self.secret()?.expose().to_owned();
        let env = self.env.clone().with_client_tls(ClientTls::by_fingerprints(fingerprints(authorities))?);
        let request = EnrollRequest { role, secret, request: public, ..request.clone() };
        let issued = client(&env, coordinator)?.enroll(request).await?;
        Ok(format!("{key}{}{}", issued.certificate, issued.authorities))
    }
}

fn client(env: &Env, coordinator: &str) -> anyhow::Result<Client> {
    Ok(Client::new(env, &[coordinator.to_owned()], ClientOptions { timeout: Some(CALL_TIMEOUT) })?)
}
