//! Mutual TLS (mTLS) for the connections of a process.
//!
//! Both ends present a certificate that names its holder, and addresses do not matter. The certificates can change while the
//! process runs: open connections continue, new ones use the new certificate. A connection ends once the certificate of its
//! other end is revoked, or all trusted CAs are replaced at once.

mod certificate;
mod client;
mod client_verifier;
mod credentials;
mod handshake;
mod public;
mod validity;
mod verifier;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use helixflow_base::{ClusterId, Identity};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::expected_server::ExpectedServer;
use super::{Connection, Listener, Network};
use crate::Disk;
use crate::certificates::fingerprints;
use crate::config;
pub use client::{ClientTls, tls_with_authorities, tls_without_name_check};
use credentials::Credentials;
pub use credentials::TlsError;

/// How often the files are read again, for those that other programs replace.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// Where a process has its certificate: the table `tls` of a configuration. All files are PEM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[warn(missing_docs)]
pub struct TlsConfig {
    /// The certificate chain, in PEM.
    #[serde(deserialize_with = "config::path")]
    pub certificate: PathBuf,
    /// The private key of `certificate`. By default it is read from the same file.
    #[serde(default, deserialize_with = "config::path", skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
    /// The trusted CA certificates. By default they are read from the file of `certificate`.
    #[serde(default, deserialize_with = "config::path", skip_serializing_if = "Option::is_none")]
    pub authorities: Option<PathBuf>,
    /// A certificate chain from a public CA, shown to clients that call one of its names.
    #[serde(default, deserialize_with = "config::path", skip_serializing_if = "Option::is_none")]
    pub public_certificate: Option<PathBuf>,
    /// The private key of `public_certificate`. By default it is read from the same file.
    #[serde(default, deserialize_with = "config::path", skip_serializing_if = "Option::is_none")]
    pub public_key: Option<PathBuf>,
    /// Lets programs on this machine connect without TLS. Those of the same user get admin permissions, others those of a
    /// client.
    #[serde(default)]
    pub local_plaintext: bool,
}

impl TlsConfig {
    /// Everything is in one file.
    pub const fn new(certificate: PathBuf) -> Self {
        Self {
            certificate,
            key: None,
            authorities: None,
            public_certificate: None,
            public_key: None,
            local_plaintext: false,
        }
    }
}

/// The holders whose certificates are refused: those that were issued up to this number of the state.
pub type Revocations = BTreeMap<Identity, u64>;

/// The certificate of this process, and whom it trusts.
#[warn(missing_docs)]
pub struct Tls {
    config: TlsConfig,
    disk: Arc<dyn Disk>,
    current: ArcSwap<Credentials>,
    revoked: watch::Sender<Arc<Revocations>>,
    /// Changes when all trusted CAs are replaced at once.
    distrusted: watch::Sender<()>,
    /// Whether mTLS is required. While a cluster migrates to mTLS, its processes still accept and call peers without a
    /// certificate.
    closed: watch::Sender<bool>,
    /// The file that records that the cluster was closed.
    marker: Option<PathBuf>,
}

impl Tls {
    /// Reads the files.
    pub fn open(config: TlsConfig, disk: Arc<dyn Disk>) -> Result<Arc<Self>, TlsError> {
        Self::open_until(config, disk, None)
    }

    /// Reads the files of a process: those in its configuration, or else the certificate in its data directory, with which a
    /// cluster migrates to mTLS. `None` if there is none either.
    pub fn of_process(
        config: Option<&TlsConfig>,
        data_dir: &Path,
        disk: &Arc<dyn Disk>,
    ) -> Result<Option<Arc<Self>>, TlsError> {
        if let Some(config) = config {
            return Self::open(config.clone(), Arc::clone(disk)).map(Some);
        }

        let certificate = Self::first_certificate(data_dir);
        if !disk.exists(&certificate) {
            return Ok(None);
        }

        let marker = Self::closed_marker(data_dir);
        Self::open_until(TlsConfig::new(certificate), Arc::clone(disk), Some(marker)).map(Some)
    }

    /// Returns the file in which a process of a cluster without mTLS stores its first certificate.
    pub fn first_certificate(data_dir: &Path) -> PathBuf {
        data_dir.join("certificate.pem")
    }

    /// Returns the file that records in a data directory that mTLS was enabled.
    pub fn closed_marker(data_dir: &Path) -> PathBuf {
        data_dir.join("closed")
    }

    fn open_until(
        config: TlsConfig,
        disk: Arc<dyn Disk>,
        marker: Option<PathBuf>,
    ) -> Result<Arc<Self>, TlsError> {
        let current = ArcSwap::from_pointee(Credentials::read(&config, disk.as_ref())?);
        let closed = watch::Sender::new(marker.as_ref().is_none_or(|marker| disk.exists(marker)));
        Ok(Arc::new(Self {
            config,
            disk,
            current,
            revoked: Default::default(),
            distrusted: Default::default(),
            closed,
            marker,
        }))
    }

    /// Refuses everybody without a certificate from now on, also after a restart.
    pub fn close(&self) {
        if *self.closed.borrow() {
            return;
        }

        let stored =
            self.marker.as_ref().map(|marker| self.disk.write_durably(marker, b"the cluster is closed\n"));
        if let Some(Err(error)) = stored {
            tracing::warn!(%error, "failed to persist that mTLS is required; check the disk");
        }

        tracing::info!("connections without a certificate are refused from now on");
        self.closed.send_replace(true);
    }

    /// The cluster that the certificate names.
    pub fn cluster(&self) -> ClusterId {
        self.current.load().cluster.clone()
    }

    /// Refuses a certificate that names another cluster or another holder than the configuration.
    pub fn check_holder(&self, cluster: &ClusterId, identity: &Identity) -> Result<(), TlsError> {
        let found = self.identity().to_uri(&self.cluster());
        let wanted = identity.to_uri(cluster);
        if found == wanted { Ok(()) } else { Err(TlsError::OtherHolder { found, wanted }) }
    }

    /// The holder of the certificate.
    pub fn identity(&self) -> Identity {
        self.current.load().certificate.identity.clone()
    }

    /// The certificates of the CAs that this process trusts, in PEM.
    pub fn authorities(&self) -> String {
        self.current.load().authorities.clone()
    }

    /// Whether the cluster with these CAs, in PEM, has issued the certificate, and so renews it. Others renew what they keep in several
    /// files.
    pub fn is_issued_by(&self, authorities: &str) -> bool {
        let known = fingerprints(&self.authorities());
        let current = fingerprints(authorities);
        let is_one_file = self.config.key.is_none() && self.config.authorities.is_none();
        is_one_file && known.iter().any(|authority| current.contains(authority))
    }

    /// Whether this process trusts exactly these CAs.
    pub fn trusts(&self, authorities: &str) -> bool {
        fingerprints(&self.authorities()) == fingerprints(authorities)
    }

    /// How long the certificate need not be renewed: until two thirds of its life are over. `unix_ms` is the time.
    pub fn time_to_renewal(&self, unix_ms: i64) -> Duration {
        self.current.load().certificate.time_to_renewal(unix_ms)
    }

    /// Whether the certificate is valid only later: a clock was ahead when it was issued.
    pub fn is_early(&self, unix_ms: i64) -> bool {
        self.current.load().certificate.is_early(unix_ms)
    }

    /// Returns the callers whose last connection was refused because their certificate had expired.
    pub fn expired_callers(&self) -> Vec<Identity> {
        self.current.load().expired.lock().iter().cloned().collect()
    }

    /// Whether others refuse the certificate.
    pub fn is_revoked(&self) -> bool {
        let current = self.current.load();
        let last = self.revoked.borrow().get(&current.certificate.identity.anywhere()).copied();
        last.is_some_and(|last| current.certificate.issued_at <= last)
    }

    /// Whether the certificate is not valid any more.
    pub fn has_ended(&self, unix_ms: i64) -> bool {
        self.current.load().certificate.has_ended(unix_ms)
    }

    /// Stores other CAs, and another private key and certificate if there is one, and uses them from now on. All are PEM.
    pub fn replace(&self, certificate: Option<&str>, authorities: &str) -> Result<(), TlsError> {
        let current = self.current.load();
        let own = certificate.unwrap_or(&current.own);

        // Nothing is stored that could not be read again.
        let new = Credentials::parse(own, own, authorities, current.public.clone())?;
        if let Err(error) = self.store(&new) {
            // It can be used all the same, and a full disk may last longer than the present one.
            let path = self.config.certificate.display();
            tracing::warn!(%error, %path, "certificate is in use but cannot be stored; free the disk before a restart");
        }

        self.switch_to(Arc::new(new));
        Ok(())
    }

    /// Uses other credentials. A gradual rotation always keeps one CA, and so the open connections.
    fn switch_to(&self, new: Arc<Credentials>) {
        let trusted = fingerprints(&new.authorities);
        let old = self.current.swap(new);
        if !fingerprints(&old.authorities).iter().any(|authority| trusted.contains(authority)) {
            tracing::warn!(
                "all trusted CAs are replaced; closing the connections that the old CAs authenticated"
            );
            self.distrusted.send_replace(());
        }
    }

    /// Uses a newer certificate of the same holder, in PEM with its private key, unless it begins more than a lifetime from now.
    pub fn renew(&self, certificate: &str, unix_ms: i64) -> Result<(), TlsError> {
        let authorities = self.authorities();
        let new = Credentials::parse(certificate, certificate, &authorities, None)?;
        if new.certificate.is_early(new.certificate.time_of_verification(unix_ms)) {
            return Err(TlsError::Early);
        }
        self.replace(Some(certificate), &authorities)
    }

    fn store(&self, Credentials { own, authorities, .. }: &Credentials) -> io::Result<()> {
        self.disk.write_durably(&self.config.certificate, format!("{own}{authorities}").as_bytes())
    }

    /// Refuses these certificates, and ends the connections with their holders.
    pub fn revoke(&self, revoked: Revocations) {
        self.revoked.send_if_modified(|published| {
            if **published == revoked {
                return false;
            }

            for (identity, _) in revoked.iter().filter(|(holder, last)| published.get(holder) != Some(last)) {
                tracing::info!(%identity, "certificate revoked; closing its holder's connections");
            }

            *published = Arc::new(revoked);
            true
        });
    }

    /// Reads the files again and again, since other programs may replace them, and stores what could not be stored before.
    pub async fn keep_current(&self) {
        let mut read = self.current.load_full();
        let mut last_error = String::new();
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            match Credentials::read(&self.config, self.disk.as_ref()).map(Arc::new) {
                // The one in use is newer if it could not be stored.
                Ok(new) if new == read => {
                    let current = self.current.load_full();
                    if current != read && self.store(&current).is_ok() {
                        tracing::info!("certificate stored");
                        read = current;
                    }
                }
                Ok(new) => {
                    if new != *self.current.load() {
                        tracing::info!(identity = %new.certificate.identity, "certificate replaced");
                        self.switch_to(Arc::clone(&new));
                    }
                    read = new;
                }
                // The files of a certificate and of its key may be replaced one after the other.
                Err(error) if error.to_string() == last_error => {}
                Err(error) => {
                    tracing::warn!(%error, "failed to reload the certificate; the current one stays in use");
                    last_error = error.to_string();
                }
            }
        }
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").field("identity", &self.identity()).finish_non_exhaustive()
    }
}

/// The part that this process has.
#[derive(Debug)]
pub(crate) enum TlsMode {
    /// It has a certificate of the cluster, and encrypts in both directions.
    Member(Arc<Tls>),
    /// It has none, and only opens connections.
    Client(ClientTls),
}

/// A network on which gRPC connections are encrypted.
#[derive(Debug)]
pub(crate) struct Encrypted {
    pub(crate) network: Arc<dyn Network>,
    pub(crate) mode: TlsMode,
}

impl Network for Encrypted {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Listener>> {
        Box::pin(async move {
            let mut listener = self.network.bind(address).await?;
            if let TlsMode::Member(tls) = &self.mode {
                listener.tls = Some(Arc::clone(tls));
            }
            Ok(listener)
        })
    }

    fn reserve(&self, address: SocketAddr) -> io::Result<()> {
        self.network.reserve(address)
    }

    fn resolve<'a>(&'a self, endpoint: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        self.network.resolve(endpoint)
    }

    fn connect(&self, address: String) -> BoxFuture<'_, io::Result<Connection>> {
        self.network.connect(address)
    }

    fn encrypt<'a>(
        &'a self,
        connection: Connection,
        address: &'a str,
        server: &'a ExpectedServer,
    ) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let tls = match &self.mode {
                TlsMode::Member(tls) => tls,
                TlsMode::Client(tls) => return tls.connect(connection, address).await,
            };
            match tls.connect(connection, address, server).await {
                // The server may have no certificate yet.
                Err(_) if !*tls.closed.borrow() => self.network.connect(address.to_owned()).await,
                connected => connected,
            }
        })
    }
}

#[cfg(test)]
mod tests;
