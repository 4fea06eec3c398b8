//! A coordinator fetches an issuer's keys from a server with a private CA, and verifies tokens that OpenSSL has signed.
#![expect(clippy::disallowed_methods, reason = "a test changes real files")]

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use helixflow_env::Env;
use helixflow_env::net::pick_free_ports;
use helixflow_tests::cluster::{TestCluster, new_data_dir, write_tiny_model};
use helixflow_tests::program::{TestProcess, stdout_of};
use helixflow_tests::stores::{issue_certificate, wait_until};
use helixflow_tests::{http, tool};
use serde_json::{Value, json};

fn openssl(folder: &Path, arguments: &str) -> Result<Command> {
    let mut command = Command::new(tool("openssl")?);
    command.args(arguments.split(' ')).current_dir(folder);
    Ok(command)
}

/// Creates the key with which [`sign`] signs, and returns its public half as a key set.
pub(crate) fn new_key_set(folder: &Path) -> Result<String> {
    stdout_of(openssl(folder, "genrsa -out signing.key 2048")?.output()?)?;

    let modulus = stdout_of(openssl(folder, "rsa -in signing.key -noout -modulus")?.output()?)?;
    let modulus = BASE64_URL_SAFE_NO_PAD.encode(hex::decode(modulus.trim().trim_start_matches("Modulus="))?);
    Ok(json!({ "keys": [{ "kty": "RSA", "use": "sig", "kid": "a", "n": modulus, "e": "AQAB" }] }).to_string())
}

/// Serves the public half of a new key, and returns the server with the URL of its keys.
fn start_issuer(folder: &Path) -> Result<(TestProcess, String)> {
    issue_certificate(folder, Some("IP:127.0.0.1"))?;

    let keys = new_key_set(folder)?;
    std::fs::write(
        folder.join("keys"),
        format!("HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n{keys}", keys.len()),
    )?;

    let address = pick_free_ports(&Env::real(), 1)?[0].to_string();
    let mut server =
        openssl(folder, &format!("s_server -HTTP -cert server.crt -key server.key -accept {address}"))?;
    let server = TestProcess::start(server.stdout(Stdio::null()).stderr(Stdio::null()))?;
    wait_until("the issuer", || http::is_open(&address))?;
    Ok((server, format!("https://{address}/keys")))
}

pub(crate) fn sign(folder: &Path, mut claims: Value) -> Result<String> {
    claims["aud"] = "helixflow".into();
    claims["exp"] = (Env::real().wall_clock.now_unix_ms() / 1000 + 3600).into();

    let parts = [json!({ "alg": "RS256", "kid": "a" }), claims]
        .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()));
    std::fs::write(folder.join("message"), parts.join("."))?;
    let signature = openssl(folder, "dgst -sha256 -sign signing.key message")?.output()?.stdout;
    Ok(format!("{}.{}", parts.join("."), BASE64_URL_SAFE_NO_PAD.encode(signature)))
}

#[test]
fn keys_need_the_ca_file_and_tokens_of_entra_id_and_auth0_can_be_revoked() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let data_dir = new_data_dir()?;
    let folder = folder.path();
    let model = write_tiny_model(data_dir.path())?;
    let (_server, keys) = start_issuer(folder)?;
    let cluster =
        TestCluster::start_in(data_dir, &["--coordinators", "1", "--nodes", "1", "--model", &model], &[])?;
    let common = format!("audience = 'helixflow', keys = '{keys}', tenants = ['acme']");
    cluster.configure_coordinators(&format!(
        "issuers = [{{ issuer = 'private', {common}, authorities = {:?} }}, {{ issuer = 'public', {common} }}]",
        folder.join("ca.crt")
    ))?;
    let api = cluster.process("coordinator-1")?.api.context("the HTTP API")?;
    // A forwarded call needs a credential, even from this machine.
    let status = |token: &str| {
        let request = format!(
            "GET /v1/models HTTP/1.0\r\nHost: {api}\r\nVia: 1.1 proxy\r\nAuthorization: Bearer {token}\r\n\r\n"
        );
        http::exchange(&api, &request).ok()?.0.split(' ').nth(1)?.parse::<u16>().ok()
    };
    let token = sign(folder, json!({ "iss": "private" }))?;
    wait_until("the issuer's keys", || status(&token) == Some(200))?;
    assert_eq!(status(&sign(folder, json!({ "iss": "public" }))?), Some(401));

    for (claims, bare_id) in [
        (json!({ "iss": "private", "uti": "AbC-dEf_123" }), None),
        (json!({ "iss": "private", "uti": "-XyZ_456" }), Some("-XyZ_456")),
        (json!({ "iss": "private", "sub": "auth0|ann" }), None),
    ] {
        let revoked = sign(folder, claims)?;
        assert_eq!(status(&revoked), Some(200));
        stdout_of(cluster.run(&["token", "revoke", "--access", bare_id.unwrap_or(&revoked)])?)?;
        wait_until("the revocation", || status(&revoked) == Some(401))?;
    }
    assert_eq!(status(&token), Some(200), "another token without an id stays valid");
    Ok(())
}
