//! A database's URL, as libpq and the consoles of managed services write it.

use std::error::Error;
use std::net::IpAddr;
use std::path::PathBuf;

use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode};

use super::DatabaseError;

/// A parsed URL.
#[derive(Clone)]
pub(super) struct DatabaseAddress {
    pub(super) server: Config,
    /// Whether the URL has `sslmode=verify-ca`, which does not ask for the host name in the certificate.
    pub(super) is_verify_ca: bool,
    /// The CA file in `sslrootcert`.
    pub(super) authorities: Option<PathBuf>,
}

impl DatabaseAddress {
    /// The keys cross the connection, so a connection to another machine is encrypted unless the URL forbids it.
    pub(super) fn parse(url: &str) -> Result<Self, DatabaseError> {
        // tokio-postgres knows neither `sslrootcert` nor the modes that verify.
        let (url, authorities) = take_root_certificate(url);
        let is_verify_ca = url.contains("sslmode=verify-ca");
        let url = url
            .replace("sslmode=verify-full", "sslmode=require")
            .replace("sslmode=verify-ca", "sslmode=require");

        let server: Config = url.parse().map_err(|error: tokio_postgres::Error| {
            // In the form `key=value`, the reason may quote a part of the password.
            let reason = error.source().filter(|_| is_uri(&url)).map(ToString::to_string);
            DatabaseError::Url(reason.unwrap_or_else(|| "it is not a PostgreSQL URL".to_owned()))
        })?;
        if server.get_hosts().is_empty() {
            return Err(DatabaseError::Url("it has no host".to_owned()));
        }

        let mut address = Self { server, is_verify_ca, authorities };
        if address.server.get_ssl_mode() == SslMode::Prefer {
            let mode = if address.is_local() { SslMode::Disable } else { SslMode::Require };
            address.server.ssl_mode(mode);
        }

        Ok(address)
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.server.get_ssl_mode() == SslMode::Require
    }

    pub(super) fn is_local(&self) -> bool {
        let is_local = |host: &Host| match host {
            Host::Tcp(name) => name == "localhost" || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()),
            Host::Unix(_) => true,
        };
        self.server.get_hosts().iter().all(is_local) && self.server.get_hostaddrs().is_empty()
    }
}

fn is_uri(url: &str) -> bool {
    url.starts_with("postgres://") || url.starts_with("postgresql://")
}

/// Returns the URL without `sslrootcert`, and the file that it names. The value `system` names none.
fn take_root_certificate(url: &str) -> (String, Option<PathBuf>) {
    // A password may contain a question mark.
    let host = url.find('@').unwrap_or(0);
    let Some(query) = url[host..].find('?').filter(|_| is_uri(url)).map(|mark| host + mark + 1) else {
        return (url.to_owned(), None);
    };

    let file = url[query..].split('&').find_map(|option| option.strip_prefix("sslrootcert="));
    let file = file
        .filter(|file| *file != "system")
        .map(|file| percent_decode_str(file).decode_utf8_lossy().into_owned());
    let others: Vec<&str> =
        url[query..].split('&').filter(|option| !option.starts_with("sslrootcert=")).collect();
    (format!("{}{}", &url[..query], others.join("&")), file.map(PathBuf::from))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_to_another_machine_is_encrypted_unless_the_address_forbids_it() {
        for (url, is_encrypted) in [
            ("postgres://app@db.example/records", true),
            ("postgres://app@db.example/records?sslmode=prefer", true),
            ("postgresql://app@db.example/records?sslmode=verify-full", true),
            ("host=db.example user=app sslmode=verify-ca", true),
            ("postgres://app@db.example/records?sslmode=disable", false),
            ("postgres://app@127.0.0.1/records", false),
            ("postgres://app@localhost/records?sslmode=require", true),
        ] {
            assert_eq!(DatabaseAddress::parse(url).unwrap().is_encrypted(), is_encrypted, "{url}");
        }
    }

    #[test]
    fn sslrootcert_names_a_file_in_any_position() {
        for (query, file) in [
            ("sslrootcert=/etc/my%20ca.pem", Some("/etc/my ca.pem")),
            ("sslmode=verify-ca&sslrootcert=ca.pem&connect_timeout=3", Some("ca.pem")),
            ("sslrootcert=system&sslmode=verify-full", None),
        ] {
            let address = DatabaseAddress::parse(&format!("postgres://app:a?b@db/records?{query}")).unwrap();
            assert_eq!(address.authorities, file.map(PathBuf::from), "{query}");
            assert_eq!(address.server.get_password(), Some(&b"a?b"[..]));
        }
    }

    #[test]
    fn a_refusal_has_its_reason_and_no_password() {
        for (url, reason) in [
            ("postgres://app:secret@db/records?sslcert=a.pem", "unknown option `sslcert`"),
            ("postgres://app:secret@db:port/records", "`port`"),
            ("host=db password=a secret=b", "not a PostgreSQL URL"),
            ("db.example:5432", "not a PostgreSQL URL"),
            ("", "no host"),
        ] {
            let error = DatabaseAddress::parse(url).err().unwrap().to_string();
            assert!(error.contains(reason) && !error.contains("secret"), "{url}: {error}");
        }
    }
}
