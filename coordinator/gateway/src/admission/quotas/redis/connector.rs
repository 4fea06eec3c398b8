//! Connects to Redis in each of its modes. The files are read for each connection, so renewed certificates need no restart.

use std::path::{Path, PathBuf};
use std::time::Duration;

use helixflow_env::net::tls_with_authorities;
use helixflow_env::{Disk, config};
use redis::cluster::ClusterClientBuilder;
use redis::sentinel::{SentinelClient, SentinelClientBuilder, SentinelServerType};
use redis::{
    AsyncConnectionConfig, Client, ClientTlsConfig, ConnectionInfo, IntoConnectionInfo, RedisConnectionInfo,
    RedisResult, TlsCertificates, TlsMode,
};

use super::{ANSWER_TIMEOUT, Connection, RedisError};
use crate::admission::quotas::redis_config::is_tls;
use crate::admission::quotas::{RedisConfig, RedisMode};

/// How long a new connection may take.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The configuration with the contents of its files.
pub(super) struct RedisConnector<'a> {
    config: &'a RedisConfig,
    password: Option<String>,
    sentinel_password: Option<String>,
    certificates: Option<TlsCertificates>,
}

impl<'a> RedisConnector<'a> {
    pub(super) fn read(config: &'a RedisConfig, disk: &dyn Disk) -> Result<Self, RedisError> {
        let read = |key, path: &Option<PathBuf>| {
            let read = |path: &Path| {
                let text = disk.read(path).and_then(config::decode);
                text.map(|text| text.trim().to_owned()).map_err(|source| RedisError::File {
                    key,
                    path: path.to_owned(),
                    source,
                })
            };
            path.as_deref().map(read).transpose()
        };

        let authorities = read("authorities", &config.authorities)?;
        if authorities.is_some() && tls_with_authorities(authorities.as_deref()).is_err() {
            return Err(RedisError::NoPem { key: "authorities", what: "CA certificate" });
        }

        let private_key = read("key", &config.key)?;
        let client_tls =
            read("certificate", &config.certificate)?.map(|own| client_certificate(own, private_key));
        let certificates =
            TlsCertificates { client_tls: client_tls.transpose()?, root_cert: authorities.map(Into::into) };
        Ok(Self {
            config,
            password: read("password_file", &config.password_file)?,
            sentinel_password: read("sentinel_password_file", &config.sentinel_password_file)?,
            certificates: config.has_certificates().then_some(certificates),
        })
    }

    pub(super) async fn connect(self) -> RedisResult<Connection> {
        let options = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(CONNECT_TIMEOUT))
            .set_response_timeout(Some(ANSWER_TIMEOUT));
        Ok(match self.config.mode {
            RedisMode::Single => {
                Connection::One(self.single()?.get_multiplexed_async_connection_with_config(&options).await?)
            }
            RedisMode::Sentinel => {
                Connection::One(self.sentinel()?.get_async_connection_with_config(&options).await?)
            }
            RedisMode::Cluster => Connection::Cluster(self.cluster().build()?.get_async_connection().await?),
        })
    }

    fn single(self) -> RedisResult<Client> {
        let mut info =
            self.config.urls.first().map(String::as_str).unwrap_or_default().into_connection_info()?;

        // Credentials of the configuration win over those of a URL.
        if self.config.username.is_some() || self.password.is_some() {
            let server = RedisConnectionInfo::default().set_db(info.redis_settings().db());
            let server = self.config.username.iter().fold(server, RedisConnectionInfo::set_username);
            info =
                info.set_redis_settings(self.password.iter().fold(server, RedisConnectionInfo::set_password));
        }

        match self.certificates {
            Some(certificates) => Client::build_with_tls(info, certificates),
            None => Client::open(info),
        }
    }

    fn sentinel(self) -> RedisResult<SentinelClient> {
        let Self { config, password, sentinel_password, certificates } = self;
        let sentinels: Vec<ConnectionInfo> =
            config.urls.iter().map(|url| url.as_str().into_connection_info()).collect::<Result<_, _>>()?;
        // Sentinels authenticate to each other, so they share their credentials.
        let in_url =
            sentinels.iter().map(ConnectionInfo::redis_settings).find(|own| own.password().is_some());
        let sentinel_username =
            config.sentinel_username.as_deref().or(in_url.and_then(RedisConnectionInfo::username));
        let sentinel_password =
            sentinel_password.as_deref().or(in_url.and_then(RedisConnectionInfo::password));

        let addresses = sentinels.iter().map(|info| info.addr().clone());
        let master = config.master.as_deref();
        let mut client =
            SentinelClientBuilder::new(addresses, master.unwrap_or_default(), SentinelServerType::Master)?;
        client =
            sentinel_username.iter().fold(client, SentinelClientBuilder::set_client_to_sentinel_username);
        client =
            sentinel_password.iter().fold(client, SentinelClientBuilder::set_client_to_sentinel_password);
        client = config.username.iter().fold(client, SentinelClientBuilder::set_client_to_redis_username);
        client = password.iter().fold(client, SentinelClientBuilder::set_client_to_redis_password);
        if config.urls.iter().any(|url| is_tls(url)) {
            client = client.set_client_to_redis_tls_mode(TlsMode::Secure);
        }
        if let Some(certificates) = certificates {
            client = client.set_client_to_sentinel_certificates(certificates.clone());
            client = client.set_client_to_redis_certificates(certificates);
        }
        client.build()
    }

    fn cluster(self) -> ClusterClientBuilder {
        let client = ClusterClientBuilder::new(self.config.urls.clone());
        let client = client.connection_timeout(CONNECT_TIMEOUT).response_timeout(ANSWER_TIMEOUT).retries(2);
        let client = self.config.username.iter().fold(client, ClusterClientBuilder::username);
        let client = self.password.iter().fold(client, ClusterClientBuilder::password);
        self.certificates.into_iter().fold(client, ClusterClientBuilder::certs)
    }
}

fn client_certificate(
    certificate: String,
    private_key: Option<String>,
) -> Result<ClientTlsConfig, RedisError> {
    if tls_with_authorities(Some(&certificate)).is_err() {
        return Err(RedisError::NoPem { key: "certificate", what: "certificate" });
    }

    let client_key = private_key.unwrap_or_else(|| certificate.clone()).into();
    let own = ClientTlsConfig { client_cert: certificate.into(), client_key };

    // The library reads the key when it builds a client, which does not connect yet.
    let certificates = TlsCertificates { client_tls: Some(own.clone()), root_cert: None };
    let client = Client::build_with_tls("rediss://localhost", certificates);
    client.map(|_| own).map_err(|_| RedisError::NoPem { key: "key", what: "unencrypted private key" })
}
