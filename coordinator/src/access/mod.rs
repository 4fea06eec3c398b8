//! Client authentication: by API key, by a sign-in of the console, or by an access token (JWT) from this cluster or from a configured issuer. The check
//! needs only the replicated state and the known keys.

mod issuers;
mod signature;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use helixflow_env::Env;
use helixflow_model::{ClusterId, CoordinatorId, Epoch, TenantId, UnixMillis};
use helixflow_policy::state::{ClusterState, Consumer, KeyDigest, Person, PrivateKey, SigningKey};
use helixflow_proto::context::{ClientIdentity, Credential};
use helixflow_proto::error::invalid_argument;
use jsonwebtoken::dangerous::insecure_decode_claims;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation, decode, decode_header, encode};
use parking_lot::Mutex;
use ring::signature::{RsaKeyPair, RsaPublicKeyComponents};
use rsa::pkcs8::{EncodePrivateKey, LineEnding};
use rsa::{Generate, PrivateKey as RsaKey};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::sync::watch;
use tonic::Status;

pub use issuers::TokenIssuer;
use issuers::{KnownIssuer, MAX_LEEWAY};
pub(crate) use issuers::{PublicKeys, is_loopback, secure_url};
pub(crate) use signature::install as install_signatures;

use crate::certificates::digest_of;
use crate::console::{ConsoleConfig, SIGN_IN_PREFIX};

/// How long an unknown sign-in may take to be replicated from the coordinator that has begun it.
const REPLICATION_WAIT: Duration = Duration::from_secs(1);
/// For whom the tokens of a cluster are.
const AUDIENCE: &str = "helixflow";
/// The claim with the tenant in the tokens of a cluster.
const TENANT_CLAIM: &str = "tenant";

/// What a token says.
#[derive(Deserialize)]
#[serde(transparent)]
struct Claims(Map<String, Value>);

impl Claims {
    /// Whether one of these claims has a value, in a list or in a text with spaces between the values.
    fn lists(&self, claims: &[&str], wanted: &str) -> bool {
        claims.iter().filter_map(|claim| self.0.get(*claim)).any(|values| match values {
            Value::String(values) => values.split(' ').any(|value| value == wanted),
            Value::Array(values) => values.iter().any(|value| value == wanted),
            _ => false,
        })
    }

    /// Whether the token has the scope or the role that its issuer requires, if any.
    fn is_permitted_by(&self, issuer: &TokenIssuer) -> bool {
        let has_scope = issuer.scope.as_ref().map(|scope| self.lists(&["scope", "scp"], scope));
        let has_role = issuer.role.as_ref().map(|role| self.lists(&["roles"], role));
        has_scope.into_iter().chain(has_role).reduce(|scope, role| scope || role).unwrap_or(true)
    }

    /// Returns the id by which the token is revoked: `jti`, or `uti` as Entra ID calls it. A token without one, as Auth0 issues by
    /// default, is known by the hash of its signed part, which its holder cannot vary.
    fn id(&self, token: &str) -> String {
        let claimed =
            ["jti", "uti"].iter().find_map(|claim| self.0.get(*claim)?.as_str().filter(|id| !id.is_empty()));
        let signed = token.rsplit_once('.').map_or(token, |(signed, _)| signed);
        claimed.map_or_else(|| format!("{:?}", digest_of(signed)), str::to_owned)
    }
}

/// Only to find the right issuer: nothing is checked yet.
#[derive(Deserialize)]
struct Claimed {
    iss: String,
}

/// What a token of this cluster says.
#[derive(Serialize)]
struct OwnClaims<'a> {
    iss: &'a str,
    aud: &'a str,
    /// The user, if the operator has named one.
    #[serde(skip_serializing_if = "str::is_empty")]
    sub: &'a str,
    tenant: &'a TenantId,
    jti: &'a str,
    iat: u64,
    exp: u64,
}

/// Finds out who clients are.
pub(crate) struct Access {
    cluster: ClusterId,
    coordinator: CoordinatorId,
    env: Env,
    state: watch::Receiver<Arc<ClusterState>>,
    issuers: Vec<KnownIssuer>,
    /// Decides whether a sign-in is still entitled to its tenant.
    console: Arc<ConsoleConfig>,
    /// The public halves of this cluster's signing keys.
    own_keys: Mutex<Vec<(Epoch, DecodingKey)>>,
}

impl Access {
    pub(crate) fn new(
        cluster: ClusterId,
        coordinator: CoordinatorId,
        env: Env,
        state: watch::Receiver<Arc<ClusterState>>,
        issuers: Vec<TokenIssuer>,
        console: ConsoleConfig,
    ) -> Self {
        install_signatures();
        let issuers = issuers.into_iter().map(KnownIssuer::new).collect();
        Self {
            cluster,
            coordinator,
            env,
            state,
            issuers,
            console: Arc::new(console),
            own_keys: Mutex::default(),
        }
    }

    /// Keeps the keys of other issuers current.
    pub(crate) async fn keep_current(self: Arc<Self>) {
        join_all(self.issuers.iter().map(|issuer| issuer.keep_current(self.env.disk.as_ref()))).await;
        // Without any, there is nothing to do.
        std::future::pending::<()>().await;
    }

    /// Returns whose credential this is.
    pub(crate) fn find(self: &Arc<Self>, secret: &str) -> Credential {
        if !self.state.borrow().has_added(self.coordinator) {
            return Credential::TooEarly;
        }
        if let Some(client) = self.holder_of_key(secret) {
            return Credential::Of(client);
        }

        if secret.starts_with(SIGN_IN_PREFIX) {
            return self.find_sign_in(digest_of(secret));
        }
        let Ok(header) = decode_header(secret) else {
            return Credential::Unknown;
        };

        let Ok(Claimed { iss }) = insecure_decode_claims(secret) else {
            return Credential::Unknown;
        };
        if iss == self.cluster.as_str() {
            return self.check_own(secret, &header).map_or(Credential::Unknown, Credential::Of);
        }
        let Some(index) = self.issuers.iter().position(|issuer| issuer.config.issuer == iss) else {
            return Credential::Unknown;
        };

        if self.issuers[index].keys().find(header.kid.as_deref()).is_some() {
            return self
                .check(&self.issuers[index], secret, &header)
                .map_or(Credential::Unknown, Credential::Of);
        }

        Credential::Pending(self.check_later(index, secret.to_owned(), header))
    }

    /// Checks a token once the key that it names was fetched.
    fn check_later(
        self: &Arc<Self>,
        issuer: usize,
        token: String,
        header: Header,
    ) -> BoxFuture<'static, Option<ClientIdentity>> {
        let access = Arc::clone(self);
        Box::pin(async move {
            let issuer = access.issuers.get(issuer)?;
            issuer.wait_for(header.kid.as_deref()).await;
            access.check(issuer, &token, &header)
        })
    }

    fn now(&self) -> UnixMillis {
        UnixMillis(u64::try_from(self.env.wall_clock.now_unix_ms()).unwrap_or(0))
    }

    /// A sign-in permits what a key of its person does, whatever the person's role.
    fn find_sign_in(&self, digest: KeyDigest) -> Credential {
        let now = self.now();
        let mut states = self.state.clone();
        let console = Arc::clone(&self.console);
        let holder = move |state: &ClusterState| {
            let Person { name, tenant, .. } = console.present_person(state.valid_sign_in(digest, now)?)?;
            Some(ClientIdentity {
                max_priority: state.max_priority(&tenant),
                tenant,
                user: Some(name),
                key: None,
                is_viewer: false,
            })
        };

        if let Some(client) = holder(&self.state.borrow()) {
            return Credential::Of(client);
        }

        Credential::Pending(Box::pin(async move {
            let arrival = states.wait_for(|state| state.sign_ins().contains_key(&digest));
            holder(&*tokio::time::timeout(REPLICATION_WAIT, arrival).await.ok()?.ok()?)
        }))
    }

    fn holder_of_key(&self, secret: &str) -> Option<ClientIdentity> {
        let now = self.now();
        let state = self.state.borrow();
        let (id, key) = state.key_by_digest(digest_of(secret))?;
        let is_valid = key.expires.is_none_or(|end| now < end);

        let tenant = key.tenant.clone();
        let max_priority = state.max_priority(&key.tenant);
        is_valid.then(|| ClientIdentity {
            tenant,
            user: key.owner.as_ref().map(|owner| owner.name.clone()),
            key: Some(id.clone()),
            max_priority,
            is_viewer: key.read_only,
        })
    }

    fn check(&self, issuer: &KnownIssuer, token: &str, header: &Header) -> Option<ClientIdentity> {
        let config = &issuer.config;
        let validation = validation(&config.issuer, &config.audience, config.leeway_s);
        let keys = issuer.keys();
        let claims = self.decode(token, keys.find(header.kid.as_deref())?, &validation)?;
        if !claims.is_permitted_by(config) {
            tracing::info!(
                issuer = config.issuer,
                "access token has neither the issuer's `scope` nor its `role`; tokens of applications need `role` with Entra ID"
            );
            return None;
        }

        let Some(tenant) = config.tenant(claims.0.get(&config.tenant_claim)) else {
            tracing::info!(
                issuer = config.issuer,
                claim = config.tenant_claim,
                "access token names no tenant of its issuer"
            );
            return None;
        };

        Some(holder(&claims, tenant, &self.state.borrow()))
    }

    fn check_own(&self, token: &str, header: &Header) -> Option<ClientIdentity> {
        let added = Epoch(header.kid.as_ref()?.parse().ok()?);
        let known = self.own_keys.lock().iter().find(|(id, _)| *id == added).map(|(_, key)| key.clone());

        // Keys that are no longer in the state are refused.
        let state = Arc::clone(&self.state.borrow());
        let signing = state.access_tokens().keys().iter().find(|key| key.added == added)?;
        let key = match known {
            Some(key) => key,
            None => {
                let key = public_half(signing)?;
                self.own_keys.lock().push((added, key.clone()));
                key
            }
        };
        let claims = self.decode(token, &key, &validation(self.cluster.as_str(), AUDIENCE, 0))?;

        // Its tokens end with a tenant, like its keys.
        let tenant = TenantId::new(claims.0.get(TENANT_CLAIM)?.as_str()?).ok()?;
        state.tenants().contains_key(&tenant).then(|| holder(&claims, tenant, &state))
    }

    fn decode(&self, token: &str, key: &DecodingKey, validation: &Validation) -> Option<Claims> {
        let claims = match decode::<Claims>(token, key, validation) {
            Ok(decoded) => decoded.claims,
            Err(error) => {
                tracing::info!(%error, "access token refused");
                return None;
            }
        };
        (!self.state.borrow().access_tokens().is_revoked(&claims.id(token))).then_some(claims)
    }
}

pub(crate) fn validation(issuer: &str, audience: &str, leeway_s: u64) -> Validation {
    let mut validation = Validation::new(Algorithm::RS256);
    validation.set_issuer(&[issuer]);
    validation.set_audience(&[audience]);
    validation.set_required_spec_claims(&["exp", "iss", "aud"]);
    validation.validate_nbf = true;
    validation.leeway = leeway_s;
    validation
}

/// Returns whom a token names.
fn holder(claims: &Claims, tenant: TenantId, state: &ClusterState) -> ClientIdentity {
    let user = claims.0.get("sub").and_then(Value::as_str).filter(|name| !name.is_empty()).map(|name| {
        match name.len() {
            ..=Consumer::MAX_USER_BYTES => name.to_owned(),
            // Too long to be stored; only quotas need it.
            _ => format!("{:?}", digest_of(name)),
        }
    });
    ClientIdentity { max_priority: state.max_priority(&tenant), tenant, user, key: None, is_viewer: false }
}

fn public_half(key: &SigningKey) -> Option<DecodingKey> {
    let pair = RsaKeyPair::from_pkcs8(pem::parse(&key.key.0).ok()?.contents()).ok()?;
    let public = RsaPublicKeyComponents::<Vec<u8>>::from(pair.public());
    Some(DecodingKey::from_rsa_raw_components(&public.n, &public.e))
}

/// Returns the id of a token, and from when on nobody accepts it. Any other text is an id of which only that is known.
pub(crate) fn id_and_end(token: String) -> Result<(String, Option<UnixMillis>), Status> {
    if decode_header(&token).is_err() {
        return Ok((token, None));
    }

    let claims = insecure_decode_claims::<Claims>(&token).ok();
    let Some((id, exp)) = claims.and_then(|claims| Some((claims.id(&token), claims.0.get("exp")?.as_f64()?)))
    else {
        return Err(invalid_argument(
            "token",
            "the token has no expiry (`exp`), so no coordinator accepts it anyway",
        ));
    };

    let ends = Duration::try_from_secs_f64(exp).unwrap_or_default().saturating_add(MAX_LEEWAY);
    Ok((id, Some(UnixMillis(u64::try_from(ends.as_millis()).unwrap_or(u64::MAX)))))
}

/// Makes a signing key. It takes a second of computing.
#[expect(clippy::disallowed_methods, reason = "it happens once a month, and would delay everything else")]
pub(crate) async fn new_signing_key() -> Option<PrivateKey> {
    let made = tokio::task::spawn_blocking(|| {
        let key = RsaKey::try_generate().ok()?;
        Some(PrivateKey(key.to_pkcs8_pem(LineEnding::LF).ok()?.to_string()))
    });
    made.await.ok().flatten()
}

/// Issues a token of this cluster with this id.
pub(crate) fn issue(
    key: &SigningKey,
    cluster: &ClusterId,
    tenant: &TenantId,
    user: &str,
    id: &str,
    now: UnixMillis,
    ends: UnixMillis,
) -> Option<String> {
    let private = EncodingKey::from_rsa_der(pem::parse(&key.key.0).ok()?.contents());
    let header = Header { kid: Some(key.added.0.to_string()), ..Header::new(Algorithm::RS256) };
    let iat = now.0 / 1000;
    let exp = ends.0 / 1000;
    let claims = OwnClaims { iss: cluster.as_str(), aud: AUDIENCE, sub: user, tenant, jti: id, iat, exp };
    encode(&header, &claims, &private).ok()
}
