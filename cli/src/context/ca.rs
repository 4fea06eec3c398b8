//! Bootstrap certificates, which the CLI issues itself before any coordinator is running.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use helixflow_env::Env;
use helixflow_env::certificates::{AuthorityFiles, CertificateAuthority, Subject};
use helixflow_model::{ClusterId, Identity};

/// Issues the certificates of a cluster that does not run.
pub(crate) struct Issuer<'a> {
    pub(crate) cluster: &'a ClusterId,
    pub(crate) authority: &'a AuthorityFiles,
    /// The certificates of all CAs to trust, in PEM.
    pub(crate) trusted: &'a str,
    /// The number of the certificates.
    pub(crate) issued_at: u64,
    pub(crate) life: Duration,
}

impl Issuer<'_> {
    /// Issues a certificate, and writes it into a file together with its private key and those of the CAs.
    pub(crate) fn issue(
        &self,
        env: &Env,
        identity: &Identity,
        hosts: &[String],
        path: &Path,
    ) -> anyhow::Result<()> {
        let Self { cluster, authority, trusted, issued_at, life } = *self;
        let subject = Subject { cluster, identity, hosts, issued_at, life };
        let now = env.wall_clock.now_unix_ms();
        let random = env.random.next_u64();
        let own = CertificateAuthority::open(authority)?.issue_with_key(&subject, now, random)?;
        write(env, path, &format!("{own}{trusted}"))
    }
}

/// Writes a file that only its owner may read, with its folder.
pub(crate) fn write(env: &Env, path: &Path, text: &str) -> anyhow::Result<()> {
    if let Some(folder) = path.parent() {
        env.disk.create_dir_all(folder).with_context(|| format!("creating {}", folder.display()))?;
    }
    env.disk.write_durably(path, text.as_bytes()).with_context(|| format!("writing {}", path.display()))
}
