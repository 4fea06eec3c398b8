//! OpenID Connect: the authorization code flow with PKCE. The provider's metadata and keys are read for each sign-in.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use helixflow_env::Env;
use helixflow_env::net::{HttpClient, read_body};
use helixflow_gateway::shorten;
use helixflow_policy::state::AccountId;
use helixflow_proto::error::{Reason, status};
use http::Request;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use http::request::Builder;
use jsonwebtoken::{decode, decode_header};
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tonic::Status;
use url::Url;
use url::form_urlencoded::{Serializer, byte_serialize};

use super::config::OidcConfig;
use crate::access::{PublicKeys, is_loopback, secure_url, validation};
use crate::certificates::digest_of;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_ANSWER_BYTES: usize = 1 << 20;
const CLOCK_LEEWAY_S: u64 = 60;
/// Anybody can begin a sign-in, so the calls to the provider are bounded.
static CALLS: Semaphore = Semaphore::const_new(16);

type Claims = Map<String, Value>;

#[derive(Default, Deserialize)]
struct Metadata {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
}

#[derive(Deserialize)]
struct Tokens {
    id_token: String,
    access_token: String,
}

/// A person for whom the provider vouches.
#[derive(Debug)]
pub(super) struct Vouched {
    pub(super) account: AccountId,
    pub(super) name: String,
    pub(super) groups: Groups,
}

/// The groups claim of a person's token.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Groups {
    Listed(BTreeSet<String>),
    /// The claim is absent or empty. A mistake in the provider's settings looks the same as a person without groups.
    Missing,
    /// The token only says where to find them, as Entra ID does for a person in more than 200 groups.
    Elsewhere,
}

/// A provider whose metadata is known.
pub(super) struct Provider<'a> {
    config: &'a OidcConfig,
    env: &'a Env,
    metadata: Metadata,
}

fn failure(problem: impl std::fmt::Display) -> Status {
    tracing::warn!(%problem, "sign-in at the identity provider has failed");
    status(
        Reason::Refused,
        format!("the sign-in has failed: {problem}. Try again, or ask an admin to check console.oidc"),
    )
}

fn hashed(text: &str) -> String {
    URL_SAFE_NO_PAD.encode(digest(&SHA256, text.as_bytes()))
}

/// The nonce follows from the verifier, so a stolen code is useless even if the provider ignores PKCE.
fn nonce(verifier: &str) -> String {
    hashed(&format!("nonce {verifier}"))
}

impl<'a> Provider<'a> {
    pub(super) async fn discover(config: &'a OidcConfig, env: &'a Env) -> Result<Self, Status> {
        let mut provider = Self { config, env, metadata: Metadata::default() };
        let url = format!("{}/.well-known/openid-configuration", config.issuer.trim_end_matches('/'));
        provider.metadata = provider.json(&url, Request::builder(), String::new()).await?;
        if provider.metadata.issuer != config.issuer {
            return Err(failure(format_args!(
                "the provider calls itself {}",
                shorten(&provider.metadata.issuer, 200)
            )));
        }

        Ok(provider)
    }

    pub(super) fn authorization_url(
        &self,
        redirect: &str,
        state: &str,
        verifier: &str,
    ) -> Result<String, Status> {
        let endpoint = &self.metadata.authorization_endpoint;
        let url = secure_url(endpoint).and_then(|_| Url::parse(endpoint).ok());
        let mut url = url.ok_or_else(|| failure("the authorization endpoint is no URL with https"))?;
        url.query_pairs_mut().extend_pairs([
            ("response_type", "code"),
            ("client_id", &self.config.client_id),
            ("redirect_uri", redirect),
            ("scope", format!("openid {}", self.config.scope).trim_end()),
            ("state", state),
            ("nonce", &nonce(verifier)),
            ("code_challenge", &hashed(verifier)),
            ("code_challenge_method", "S256"),
        ]);

        Ok(url.into())
    }

    /// Exchanges a code for its person.
    pub(super) async fn identify(
        &self,
        code: &str,
        verifier: &str,
        redirect: &str,
    ) -> Result<Vouched, Status> {
        let tokens = self.exchange(code, verifier, redirect).await?;
        let keys = self.call(&self.metadata.jwks_uri, Request::builder(), String::new()).await?;
        let keys =
            PublicKeys::read(&keys).map_err(|error| failure(format_args!("the provider's keys: {error}")))?;
        let mut claims = verify(self.config, &keys, &tokens.id_token, verifier).map_err(failure)?;

        // Many providers keep their ID tokens small.
        let lacks_claims = [&self.config.name_claim, &self.config.groups_claim]
            .iter()
            .any(|name| !claims.contains_key(*name));
        if let Some(url) = self.metadata.userinfo_endpoint.as_ref().filter(|_| lacks_claims) {
            let request = Request::builder().header(AUTHORIZATION, format!("Bearer {}", tokens.access_token));
            let mut all: Claims = self.json(url, request, String::new()).await?;
            if all.get("sub") != claims.get("sub") {
                return Err(failure("the provider describes another person than its ID token"));
            }

            all.append(&mut claims);
            claims = all;
        }

        person(self.config, &claims).map_err(failure)
    }

    async fn exchange(&self, code: &str, verifier: &str, redirect: &str) -> Result<Tokens, Status> {
        let mut request =
            Request::builder().method("POST").header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        let mut fields = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", redirect),
            ("code_verifier", verifier),
        ];

        if let Some(file) = &self.config.client_secret_file {
            let encode = |text: &str| byte_serialize(text.trim().as_bytes()).collect::<String>();
            let pair = format!("{}:{}", encode(&self.config.client_id), encode(&self.read(file)?));
            request = request.header(AUTHORIZATION, format!("Basic {}", STANDARD.encode(pair)));
        } else {
            fields.push(("client_id", &self.config.client_id));
        }

        let form = Serializer::new(String::new()).extend_pairs(fields).finish();
        self.json(&self.metadata.token_endpoint, request, form).await
    }

    fn read(&self, file: &Path) -> Result<String, Status> {
        let text = self.env.disk.read(file).and_then(helixflow_env::config::decode);
        text.map_err(|error| failure(format_args!("{} cannot be read: {error}", file.display())))
    }

    async fn json<T: DeserializeOwned>(
        &self,
        url: &str,
        request: Builder,
        body: String,
    ) -> Result<T, Status> {
        // The parser's message could quote a token.
        serde_json::from_slice(&self.call(url, request, body).await?)
            .map_err(|_| failure(format_args!("the answer of {url} is incomplete")))
    }

    async fn call(&self, url: &str, request: Builder, body: String) -> Result<Bytes, Status> {
        let uri = secure_url(url).ok_or_else(|| failure("the provider names a URL without https"))?;
        let authorities = self.config.authorities.as_deref().map(|file| self.read(file)).transpose()?;
        let proxy = HttpClient::environment_proxy().filter(|_| !is_loopback(&uri));
        let client = HttpClient::with_authorities(CALL_TIMEOUT, authorities.as_deref(), proxy.as_deref())
            .map_err(failure)?;

        let request =
            request.uri(uri).header(ACCEPT, "application/json").body(body.into()).map_err(failure)?;
        let exchange = async {
            let _place = CALLS.acquire().await;
            let (head, body) = client.send(request).await.ok()?.into_parts();
            Some((head.status, read_body(body, MAX_ANSWER_BYTES).await.ok()?))
        };

        match timeout(CALL_TIMEOUT, exchange).await.ok().flatten() {
            Some((code, body)) if code.is_success() => Ok(body),
            Some((code, body)) => {
                let body: Value = serde_json::from_slice(&body).unwrap_or_default();
                Err(failure(format_args!(
                    "{url} answers {code} {}",
                    shorten(body["error"].as_str().unwrap_or_default(), 64)
                )))
            }
            None => Err(failure(format_args!("{url} cannot be reached, or its certificate is not trusted"))),
        }
    }
}

/// Returns the claims of an ID token that was issued for this sign-in.
fn verify(config: &OidcConfig, keys: &PublicKeys, token: &str, verifier: &str) -> Result<Claims, String> {
    let invalid = |error| format!("the ID token is invalid: {error}");
    let key = keys
        .find(decode_header(token).map_err(invalid)?.kid.as_deref())
        .ok_or("the ID token has an unknown key")?;
    let claims = decode::<Claims>(token, key, &validation(&config.issuer, &config.client_id, CLOCK_LEEWAY_S));
    let claims = claims.map_err(invalid)?.claims;
    let is_ours = claims.get("azp").is_none_or(|client| *client == config.client_id);
    if !is_ours || claims.get("nonce").is_none_or(|sent| *sent != nonce(verifier)) {
        return Err("the ID token belongs to another sign-in".to_owned());
    }

    Ok(claims)
}

fn person(config: &OidcConfig, claims: &Claims) -> Result<Vouched, String> {
    let text = |claim: &str| {
        let value = claims.get(claim).and_then(Value::as_str).filter(|value| !value.is_empty());
        value.ok_or_else(|| format!("the provider sends no claim {claim}"))
    };
    let subject = text("sub")?;
    let name = text(&config.name_claim)?;

    // Cognito sends a text, and Entra ID sends nothing.
    if config.name_claim == "email"
        && claims.get("email_verified").is_some_and(|value| *value == false || *value == "false")
    {
        return Err("the provider has not verified the email address".to_owned());
    }

    Ok(Vouched {
        // No URL contains a line break, so no other issuer and subject give the same text.
        account: AccountId(digest_of(&format!("{}\n{subject}", config.issuer))),
        name: name.to_owned(),
        groups: groups(&config.groups_claim, claims),
    })
}

fn groups(claim: &str, claims: &Claims) -> Groups {
    let names: BTreeSet<String> = match claims.get(claim) {
        Some(Value::Array(names)) => names.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
        Some(Value::String(name)) if !name.is_empty() => [name.clone()].into(),
        _ => BTreeSet::new(),
    };

    if !names.is_empty() {
        Groups::Listed(names)
    } else if claims.get("_claim_names").is_some_and(|elsewhere| elsewhere.get(claim).is_some()) {
        Groups::Elsewhere
    } else {
        Groups::Missing
    }
}

#[cfg(test)]
mod tests {
    use jsonwebtoken::jwk::Jwk;
    use jsonwebtoken::{Algorithm, EncodingKey, Header, encode};
    use ring::signature::{RsaKeyPair, RsaPublicKeyComponents};
    use serde_json::json;

    use super::*;

    fn config() -> OidcConfig {
        let groups =
            json!([{ "name": "ops", "tenant": "ml", "role": "admin" }, { "name": "ml", "tenant": "ml" }]);
        serde_json::from_value(
            json!({ "issuer": "https://login.example", "client_id": "console", "groups": groups }),
        )
        .unwrap()
    }

    fn vouched(claims: &Value) -> Result<Vouched, String> {
        person(&config(), claims.as_object().unwrap())
    }

    #[test]
    fn groups_are_a_list_or_one_name() {
        let groups =
            |groups: Value| vouched(&json!({ "sub": "1", "email": "a@b", "groups": groups })).unwrap().groups;

        assert_eq!(groups(json!(["ml", "ops"])), Groups::Listed(["ml", "ops"].map(str::to_owned).into()));
        assert_eq!(groups(json!("ops ml")), Groups::Listed(["ops ml".to_owned()].into()));
    }

    #[test]
    fn a_token_without_groups_leaves_them_unknown() {
        for (claim, value, expected) in [
            ("groups", json!(null), Groups::Missing),
            ("groups", json!([]), Groups::Missing),
            ("roles", json!(["ml"]), Groups::Missing),
            ("_claim_names", json!({ "groups": "src1" }), Groups::Elsewhere),
        ] {
            assert_eq!(
                vouched(&json!({ "sub": "1", "email": "a@b", claim: value })).unwrap().groups,
                expected
            );
        }
    }

    #[test]
    fn an_account_is_its_issuer_and_subject() {
        let account =
            |subject: &str, email: &str| vouched(&json!({ "sub": subject, "email": email })).unwrap().account;
        let elsewhere = OidcConfig { issuer: "https://other.example".to_owned(), ..config() };
        let foreign = person(&elsewhere, json!({ "sub": "1", "email": "a@b" }).as_object().unwrap()).unwrap();

        assert_eq!(account("1", "a@b"), account("1", "c@d"));
        assert_ne!(account("1", "a@b"), account("2", "a@b"));
        assert_ne!(account("1", "a@b"), foreign.account);
    }

    #[test]
    fn a_person_needs_a_subject_and_a_verified_address() {
        for claims in [
            json!({ "sub": "1" }),
            json!({ "email": "a@b" }),
            json!({ "sub": "1", "email": "a@b", "email_verified": false }),
        ] {
            assert!(vouched(&claims).is_err(), "{claims}");
        }
    }

    #[tokio::test]
    async fn an_id_token_of_another_issuer_client_or_sign_in_is_refused() {
        crate::access::install_signatures();
        let der = pem::parse(crate::access::new_signing_key().await.unwrap().0).unwrap().into_contents();
        let public = RsaPublicKeyComponents::<Vec<u8>>::from(RsaKeyPair::from_pkcs8(&der).unwrap().public());
        let [n, e] = [public.n, public.e].map(|number| URL_SAFE_NO_PAD.encode(number));
        let key: Jwk = serde_json::from_value(json!({ "kty": "RSA", "n": n, "e": e })).unwrap();
        let keys = PublicKeys::read(json!({ "keys": [key] }).to_string().as_bytes()).unwrap();

        let token = |claim: &str, value: Value| {
            let mut claims = json!({ "iss": "https://login.example", "aud": "console", "exp": u32::MAX, "nonce": nonce("ours") });
            claims[claim] = value;
            encode(&Header::new(Algorithm::RS256), &claims, &EncodingKey::from_rsa_der(&der)).unwrap()
        };

        let is_accepted = |token: &str| verify(&config(), &keys, token, "ours").is_ok();
        let good = token("sub", json!("ann"));
        let other = token("sub", json!("eve"));
        assert!(is_accepted(&good));
        assert!(!is_accepted(&format!(
            "{}.{}",
            other.rsplit_once('.').unwrap().0,
            good.rsplit_once('.').unwrap().1
        )));

        let changes = [
            ("iss", json!("https://x")),
            ("aud", json!("x")),
            ("azp", json!("x")),
            ("exp", json!(1)),
            ("nonce", json!(nonce("x"))),
        ];

        for (claim, value) in changes {
            assert!(!is_accepted(&token(claim, value)), "{claim}");
        }
    }
}
