//! Certificates from a private CA, made with OpenSSL as an operator would.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::program::stdout_of;
use crate::tool;

/// Writes a new CA into `folder` as `ca.crt`, and a certificate from that CA as `server.crt` with `server.key`. Servers and clients
/// can use the certificate. `names` is its subjectAltName, such as `IP:127.0.0.1`.
///
/// # Errors
/// When OpenSSL fails.
pub fn issue_certificate(folder: &Path, names: Option<&str>) -> Result<()> {
    let request = |arguments: &str| {
        let mut openssl = Command::new(tool("openssl")?);
        openssl.args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]);
        stdout_of(openssl.args(arguments.split_whitespace()).current_dir(folder).output()?).map(drop)
    };

    request("-subj /CN=authority -keyout ca.key -out ca.crt")?;
    let names = names.map(|names| format!("-addext subjectAltName={names}")).unwrap_or_default();
    request(&format!(
        "-subj /CN=server -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE {names} -keyout server.key -out server.crt"
    ))
}
