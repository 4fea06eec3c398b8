//! A cluster whose console trusts a stand-in OpenID provider. `make verify-page` has a real one.
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test has real files, sockets and threads"
)]

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Output;

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::{TINY_MODEL, TestCluster};
use helixflow_tests::http::exchange;
use helixflow_tests::program::{run_with, stdout_of};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::the_console_guards_its_routes::call;
use crate::tokens_of_external_issuers_are_verified::{new_key_set, sign};

pub(super) const OPS: &str = "{ name = 'ops', tenant = 'acme', role = 'admin' }";
pub(super) const STAFF: &str = "{ name = 'staff', tenant = 'acme' }";
const LAB: &str = "{ name = 'lab', tenant = 'research' }";

/// Answers one call. A code is the ID token that it is exchanged for.
fn answer_as_provider(stream: TcpStream, issuer: &str, keys: &str) -> Result<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<String> =
        reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();

    let length =
        head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
    let mut form = String::new();
    reader.by_ref().take(length.unwrap_or(0)).read_to_string(&mut form)?;

    let body = match head.first().and_then(|line| line.split(' ').nth(1)) {
        Some("/keys") => keys.to_owned(),
        Some("/token") => {
            let code = form.split('&').find_map(|field| field.strip_prefix("code="));
            json!({ "id_token": code, "access_token": "unused" }).to_string()
        }
        _ => json!({
            "issuer": issuer, "authorization_endpoint": format!("{issuer}/begin"),
            "token_endpoint": format!("{issuer}/token"), "jwks_uri": format!("{issuer}/keys"),
        })
        .to_string(),
    };

    let head = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}", body.len());
    Ok(write!(reader.get_mut(), "{head}\r\n\r\n{body}")?)
}

pub(super) struct Company {
    pub(super) cluster: TestCluster,
    folder: TempDir,
    issuer: String,
}

/// An API key.
pub(super) struct OwnKey {
    pub(super) id: String,
    pub(super) secret: String,
}

impl Company {
    /// Starts a cluster with some further lines in its coordinator's configuration.
    pub(super) fn start(settings: &str) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let keys = new_key_set(folder.path())?;
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let issuer = format!("http://{}", listener.local_addr()?);

        let own_url = issuer.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                answer_as_provider(stream, &own_url, &keys).unwrap_or_default();
            }
        });

        let cluster = TestCluster::start_tiny(&["--coordinators=1", "--nodes=1"])?;
        cluster.configure_coordinators(&format!(
            "{settings}\nconsole.oidc = {{ issuer = '{issuer}', client_id = 'helixflow', groups = [{OPS}, {STAFF}, {LAB}] }}"
        ))?;

        let company = Self { cluster, folder, issuer };
        company.wait_for_writes()?;
        Ok(company)
    }

    fn wait_for_writes(&self) -> Result<()> {
        self.cluster.wait_for("the leader", |_| self.run(&["console", "list"]).is_ok())
    }

    /// Replaces a text in the coordinator's configuration, and restarts it.
    pub(super) fn reconfigure(&self, old: &str, new: &str) -> Result<()> {
        let file = self.cluster.data_dir().join("coordinator-1/config.toml");
        fs::write(&file, fs::read_to_string(&file)?.replace(old, new))?;

        self.cluster.restart("coordinator-1")?;
        self.wait_for_writes()
    }

    pub(super) fn run(&self, arguments: &[&str]) -> Result<String> {
        stdout_of(self.cluster.run(arguments)?)
    }

    /// Runs a command as somebody with a home directory of their own.
    pub(super) fn run_as(&self, name: &str, arguments: &[&str], input: &str) -> Result<Output> {
        let home = self.folder.path().join(name).to_string_lossy().into_owned();
        run_with(
            arguments,
            input,
            &[("HOME", &home), ("USER", name), ("XDG_CONFIG_HOME", ""), ("XDG_STATE_HOME", "")],
        )
    }

    /// Gives somebody an admin's certificate.
    pub(super) fn admit_admin(&self, name: &str) -> Result<()> {
        let token = self.run(&["token", "create", "--role=operator", "--name", name])?;
        let endpoint = self.cluster.endpoints()?.remove(0);

        stdout_of(self.run_as(name, &["join", &endpoint, "--token", "-"], &token)?).map(drop)
    }

    fn api(&self) -> Result<String> {
        self.cluster.process("coordinator-1")?.api.context("no HTTP API")
    }

    /// Calls a route as through a proxy, so that even this machine needs a credential.
    pub(super) fn call(&self, route: &str, secret: &str, body: &Value) -> Result<(u16, Value)> {
        let api = self.api()?;
        call(&api, route, secret, &format!("Origin: http://{api}\r\nVia: proxy\r\n"), body)
    }

    /// Signs in at the provider with these claims. Returns the status, and the sign-in's secret or the refusal.
    pub(super) fn try_sign_in(&self, mut claims: Value) -> Result<(u16, String)> {
        let (_, begun) = self.call("POST /console/provider", "", &json!({}))?;
        let url = begun["url"].as_str().with_context(|| begun.to_string())?;

        claims["iss"] = json!(self.issuer);
        claims["nonce"] = json!(url.split('&').find_map(|field| field.strip_prefix("nonce=")));
        let proof = json!({ "code": sign(self.folder.path(), claims)?, "verifier": begun["verifier"] });

        let (status, answer) = self.call("POST /console/sign-in", "", &proof)?;
        Ok((status, answer["session"].as_str().map_or_else(|| answer.to_string(), str::to_owned)))
    }

    pub(super) fn sign_in(&self, subject: &str, email: &str, group: &str) -> Result<String> {
        let (status, secret) =
            self.try_sign_in(json!({ "sub": subject, "email": email, "groups": [group] }))?;
        ensure!(status == 200, "{secret}");
        Ok(secret)
    }

    /// Opens the link that `helixflow console` has printed, and returns the sign-in's secret unless the link is refused.
    pub(super) fn open_link(&self, printed: &str) -> Result<Option<String>> {
        let link = printed.trim().split_once("#link=").context("a link")?.1;
        let (_, answer) = self.call("POST /console/sign-in", "", &json!({ "link": link }))?;

        Ok(answer["session"].as_str().map(str::to_owned))
    }

    pub(super) fn create_key(&self, sign_in: &str) -> Result<OwnKey> {
        let (_, key) = self.call("POST /console/keys", sign_in, &json!({ "name": "laptop", "days": 1 }))?;
        let text = |field: &str| key[field].as_str().map(str::to_owned).with_context(|| key.to_string());

        Ok(OwnKey { id: text("id")?, secret: text("key")? })
    }

    /// Creates a batch, and returns its id.
    pub(super) fn create_batch(&self, secret: &str) -> Result<String> {
        let request = json!({ "model": TINY_MODEL, "prompt": "a", "max_tokens": 1 });
        let line = json!({ "custom_id": "1", "method": "POST", "url": "/v1/completions", "body": request });
        let part = |name: &str, value: &str| {
            format!("--cut\r\nContent-Disposition: form-data; name={name}\r\n\r\n{value}\r\n")
        };
        let form = part(r#""purpose""#, "batch")
            + &part(r#""file"; filename="a.jsonl""#, &line.to_string())
            + "--cut--\r\n";

        let upload = format!(
            "POST /v1/files HTTP/1.0\r\nAuthorization: Bearer {secret}\r\nContent-Type: multipart/form-data; boundary=cut\r\n\
             Content-Length: {}\r\n\r\n{form}",
            form.len()
        );
        let file: Value = serde_json::from_str(&exchange(&self.api()?, &upload)?.1)?;

        let batch =
            json!({ "input_file_id": file["id"], "endpoint": "/v1/completions", "completion_window": "24h" });
        let (_, batch) = self.call("POST /v1/batches", secret, &batch)?;
        Ok(batch["id"].as_str().with_context(|| format!("{file}: {batch}"))?.to_owned())
    }

    pub(super) fn works(&self, secret: &str) -> Result<bool> {
        Ok(self.count_working(&[secret.to_owned()])? > 0)
    }

    /// Tries each of these keys and sign-ins at the API and in the console, and returns how many calls are accepted.
    pub(super) fn count_working(&self, secrets: &[String]) -> Result<usize> {
        let api = &self.api()?;

        // A coordinator waits a second for a sign-in that it does not know, so all calls run at once.
        std::thread::scope(|scope| {
            let mut calls = Vec::new();
            for secret in secrets {
                for route in ["GET /v1/models", "GET /console/me"] {
                    calls.push(scope.spawn(move || call(api, route, secret, "Via: proxy\r\n", &Value::Null)));
                }
            }

            let mut accepted = 0;
            for call in calls {
                let (status, _) = call.join().ok().context("the call has panicked")??;
                accepted += usize::from(status != 401);
            }
            Ok(accepted)
        })
    }

    pub(super) fn audit(&self) -> Result<Vec<Value>> {
        Ok(serde_json::from_str(&self.run(&["audit", "--json"])?)?)
    }
}
