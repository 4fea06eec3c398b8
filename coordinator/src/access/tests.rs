//! Tests of access tokens through [`Access::find`], as the server's layer calls it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::OnceLock;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::future::join_all;
use helixflow_model::{Incarnation, Peer, Region, RequestId};
use helixflow_policy::state::{Command, CommandOutcome, Coordinator, FEATURE_LEVEL};
use helixflow_proto::context::{ContextLayer, Trust};
use helixflow_proto::error::Reason;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{RSA_PKCS1_SHA256, RsaKeyPair, RsaPublicKeyComponents};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tower::{Layer, ServiceExt, service_fn};

use super::*;

const KEYS: &str = "/keys.json";
const US: CoordinatorId = CoordinatorId(1);

/// Returns one of two key pairs, which take long to make.
fn pair(which: usize) -> &'static RsaKeyPair {
    static PAIRS: [OnceLock<RsaKeyPair>; 2] = [const { OnceLock::new() }; 2];
    PAIRS[which].get_or_init(|| {
        let key = RsaKey::try_generate().expect("a key").to_pkcs8_der().expect("an encoded key");
        RsaKeyPair::from_pkcs8(key.as_bytes()).expect("a key pair")
    })
}

fn public(which: usize) -> RsaPublicKeyComponents<Vec<u8>> {
    pair(which).public().into()
}

fn encoded(value: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(value)
}

/// Returns a token with any header and any signature.
fn signed(header: &Value, claims: &Value, sign: impl FnOnce(&[u8]) -> Vec<u8>) -> String {
    let message = format!("{}.{}", encoded(header.to_string()), encoded(claims.to_string()));
    let signature = encoded(sign(message.as_bytes()));
    format!("{message}.{signature}")
}

fn by(which: usize) -> impl FnOnce(&[u8]) -> Vec<u8> {
    move |message| {
        let mut signature = vec![0; pair(which).public().modulus_len()];
        pair(which)
            .sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), message, &mut signature)
            .expect("a signature");
        signature
    }
}

fn header(key: &str) -> Value {
    json!({ "alg": "RS256", "kid": key, "typ": "JWT" })
}

/// Returns good claims with some replaced; null removes one.
fn claims(changes: Value) -> Value {
    let now = jsonwebtoken::get_current_timestamp();
    let mut claims = json!({
        "iss": "https://login.example", "aud": ["other", "fleet"], "exp": now + 600, "tenant": "acme", "jti": "t-1",
        "scope": "openid generate",
    });

    let Value::Object(changes) = changes else { panic!("an object") };
    for (name, value) in changes {
        claims[&name] = value;
    }

    claims.as_object_mut().expect("an object").retain(|_, value| !value.is_null());
    claims
}

/// Publishes keys under these ids.
fn publish(env: &Env, keys: &[(&str, usize)]) {
    let key = |(id, which): &(&str, usize)| {
        let RsaPublicKeyComponents { n, e } = public(*which);
        json!({ "kty": "RSA", "use": "sig", "alg": "RS256", "kid": id, "n": encoded(n), "e": encoded(e) })
    };
    let keys = json!({ "keys": keys.iter().map(key).collect::<Vec<_>>() });
    env.disk.write_durably(KEYS.as_ref(), keys.to_string().as_bytes()).expect("a write");
}

struct TestAccess {
    access: Arc<Access>,
    env: Env,
    state: watch::Sender<Arc<ClusterState>>,
    _keeper: JoinHandle<()>,
}

impl TestAccess {
    fn start(keys: &[(&str, usize)]) -> Self {
        let test = Self::joining(keys);
        test.join();
        test
    }

    fn join(&self) {
        let region = Region::new("eu-1").expect("a valid name");
        let address = "127.0.0.1:1".to_owned();
        let coordinator = Coordinator { region, grpc: address.clone(), raft: address, level: FEATURE_LEVEL };
        self.apply(Command::RegisterCoordinator { id: US, coordinator });
    }

    /// Starts it with the first entry of the log.
    fn joining(keys: &[(&str, usize)]) -> Self {
        Self::for_tenants(keys, &[])
    }

    fn for_tenants(keys: &[(&str, usize)], tenants: &[&str]) -> Self {
        let env = Env::simulated(1);
        publish(&env, keys);

        let issuer = json!({ "issuer": "https://login.example", "audience": "fleet", "keys": KEYS, "scope": "generate", "role": "Generate.All", "tenants": tenants });
        let issuer = serde_json::from_value(issuer).expect("a configuration");
        let cluster = ClusterId::new("alpha").expect("a valid name");
        let mut state = ClusterState::default();
        state.apply(1, Command::Bootstrap { cluster: cluster.clone(), incarnation: Incarnation(1) });

        let (state, watched) = watch::channel(Arc::new(state));
        let access =
            Arc::new(Access::new(cluster, US, env.clone(), watched, vec![issuer], ConsoleConfig::default()));
        let keeper = tokio::spawn(Arc::clone(&access).keep_current());
        Self { access, env, state, _keeper: keeper }
    }

    fn apply(&self, command: Command) {
        let mut state = ClusterState::clone(&self.state.borrow());
        let outcome = state.apply(state.epoch().0 + 1, command);
        assert!(!matches!(outcome, CommandOutcome::Refused { .. }), "{outcome:?}");
        self.state.send_replace(Arc::new(state));
    }

    /// Returns the tenant of a credential, after a wait for its key if it is needed.
    async fn tenant(&self, token: &str) -> Option<String> {
        let client = match self.access.find(token) {
            Credential::Of(client) => Some(client),
            Credential::Unknown | Credential::TooEarly => None,
            Credential::Pending(client) => client.await,
        };
        client.map(|client| client.tenant.to_string())
    }
}

#[tokio::test(start_paused = true)]
async fn a_joining_coordinator_sends_a_client_with_a_key_elsewhere_and_lets_operators_in() {
    let test = TestAccess::joining(&[]);
    let access = Arc::clone(&test.access);
    let layer = ContextLayer::new(Trust::Clients, || RequestId::from_random(1));
    let layer = layer.with_keys(Arc::new(move |secret| access.find(secret)));
    let refusal = async |path: &str| {
        let request = http::Request::post(path)
            .header("authorization", "Bearer key")
            .extension(Peer::Unchecked)
            .body(());
        let inner = service_fn(|_| async { Ok::<_, Infallible>(http::Response::new(())) });
        let reply = layer.layer(inner).oneshot(request.expect("a request")).await.expect("a reply");
        Status::from_header_map(reply.headers()).map(|status| Reason::of(&status).unwrap_or_default())
    };

    for path in ["/helixflow.v1.InferenceService/Generate", "/v1/completions"] {
        assert_eq!(refusal(path).await.as_deref(), Some("WRONG_COORDINATOR"), "{path}");
    }

    assert_eq!(refusal("/helixflow.v1.ClusterService/Bootstrap").await, None);
    test.join();
    assert_eq!(refusal("/v1/completions").await, None, "a cluster without mTLS ignores an unknown key");
}

#[tokio::test(start_paused = true)]
async fn only_valid_tokens_of_trusted_issuers_are_accepted() {
    let test = TestAccess::start(&[("a", 0)]);
    let now = jsonwebtoken::get_current_timestamp();
    let accepted = signed(&header("a"), &claims(json!({})), by(0));
    assert_eq!(test.tenant(&accepted).await.as_deref(), Some("acme"));

    let other = |changes| signed(&header("a"), &claims(changes), by(0));
    let secret = |message: &[u8]| {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &public(0).n);
        hmac::sign(&key, message).as_ref().to_vec()
    };

    let altered = accepted.replacen('.', ".e30", 1);
    let refused = BTreeMap::from([
        ("another key's signature", signed(&header("a"), &claims(json!({})), by(1))),
        ("other claims than those signed", altered),
        ("no algorithm", signed(&json!({ "alg": "none" }), &claims(json!({})), |_| Vec::new())),
        (
            "the public key as a secret",
            signed(&json!({ "alg": "HS256", "kid": "a" }), &claims(json!({})), secret),
        ),
        ("expired", other(json!({ "exp": now - 120 }))),
        ("without an end", other(json!({ "exp": null }))),
        ("not yet valid", other(json!({ "nbf": now + 120 }))),
        ("another audience", other(json!({ "aud": "other" }))),
        ("no audience", other(json!({ "aud": null }))),
        ("another issuer", other(json!({ "iss": "https://other.example" }))),
        ("no tenant", other(json!({ "tenant": null }))),
        ("no scope", other(json!({ "scope": "openid" }))),
        ("an unknown key", signed(&header("b"), &claims(json!({})), by(0))),
        ("no token", "a.b.c".to_owned()),
    ]);

    for (why, token) in refused {
        assert_eq!(test.tenant(&token).await, None, "{why}");
    }

    // Clocks may differ by a minute.
    assert!(test.tenant(&other(json!({ "exp": now - 30 }))).await.is_some());

    test.apply(Command::RevokeAccessToken { id: "t-1".to_owned(), ends: UnixMillis(u64::MAX) });
    assert_eq!(test.tenant(&accepted).await, None, "revoked");
}

#[tokio::test(start_paused = true)]
async fn a_token_with_a_new_key_is_accepted_at_once() {
    let test = TestAccess::start(&[("a", 0)]);
    let [old, new] =
        [("a", 0), ("b", 1)].map(|(key, which)| signed(&header(key), &claims(json!({})), by(which)));
    assert!(test.tenant(&old).await.is_some());
    publish(&test.env, &[("b", 1), ("a", 0)]);
    assert!(test.tenant(&new).await.is_some() && test.tenant(&old).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn no_client_is_refused_while_an_issuer_changes_its_key() {
    let test = TestAccess::start(&[("a", 0)]);
    let [old, new] =
        [("a", 0), ("b", 1)].map(|(key, which)| signed(&header(key), &claims(json!({})), by(which)));
    let is_changed = Cell::new(false);
    let clients = (0..50).map(async |client| {
        for request in 0..40 {
            if (client, request) == (0, 20) {
                publish(&test.env, &[("b", 1), ("a", 0)]);
                is_changed.set(true);
            }

            // Half of the clients go on with the tokens that they have.
            let token = if is_changed.get() && client % 2 == 0 { &new } else { &old };
            assert!(test.tenant(token).await.is_some(), "request {request} of client {client}");

            sleep(Duration::from_millis(10)).await;
        }
    });
    join_all(clients).await;
    assert!(is_changed.get());
}

#[tokio::test(start_paused = true)]
async fn tokens_of_the_cluster_are_valid_until_their_end() {
    let test = TestAccess::start(&[("a", 0)]);
    let key = new_signing_key().await.expect("a key");
    test.apply(Command::AddSigningKey { key, after: Epoch(0) });

    let state = Arc::clone(&test.state.borrow());
    let signer = state.access_tokens().signer().expect("a key");
    let tenant = TenantId::new("acme").expect("a valid name");
    let now = jsonwebtoken::get_current_timestamp() * 1000;

    let issue = |id: &str, from: u64, ends| {
        issue(signer, &test.access.cluster, &tenant, "ann", id, UnixMillis(from), UnixMillis(ends))
            .expect("a token")
    };
    let token = issue("t-2", now, now + 60_000);
    assert_eq!(test.tenant(&token).await, None, "there is no such tenant");

    test.apply(Command::PutTenant { tenant: tenant.clone(), display_name: String::new(), expected: None });
    assert_eq!(test.tenant(&token).await.as_deref(), Some("acme"));
    assert_eq!(test.tenant(&issue("t-3", now - 60_000, now - 10_000)).await, None, "expired");

    let (id, ends) = id_and_end(token.clone()).expect("an id");
    assert_eq!((id.as_str(), ends), ("t-2", Some(UnixMillis(now + 60_000 + MAX_LEEWAY.as_millis() as u64))));

    test.apply(Command::RevokeAccessToken { id, ends: UnixMillis(u64::MAX) });
    assert_eq!(test.tenant(&token).await, None, "revoked");
    assert_eq!(id_and_end("t-3".to_owned()).expect("an id"), ("t-3".to_owned(), None));
    assert!(id_and_end(signed(&header("a"), &claims(json!({ "exp": null })), by(0))).is_err());
}

#[tokio::test(start_paused = true)]
async fn an_issuer_names_only_its_own_tenants() {
    for (tenants, claimed, expected) in [
        (&["acme", "beta"][..], json!("beta"), Some("beta")),
        (&["acme", "beta"], json!("other"), None),
        (&["acme", "beta"], Value::Null, None),
        (&["acme"], Value::Null, Some("acme")),
        (&["acme"], json!("other"), None),
        (&["acme"], json!(["other"]), None),
    ] {
        let test = TestAccess::for_tenants(&[("a", 0)], tenants);
        test.join();
        let token = signed(&header("a"), &claims(json!({ "tenant": claimed })), by(0));
        assert_eq!(test.tenant(&token).await.as_deref(), expected, "{tenants:?}, {claimed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_needs_the_scope_or_the_role() {
    let test = TestAccess::start(&[("a", 0)]);
    for (changes, is_accepted) in [
        (json!({ "scope": null, "scp": "profile generate" }), true),
        (json!({ "scope": null, "roles": ["Read.All", "Generate.All"] }), true),
        (json!({ "scope": null, "roles": ["generate"] }), false),
        (json!({ "scope": "Generate.All" }), false),
        (json!({ "scope": null }), false),
    ] {
        let token = signed(&header("a"), &claims(changes.clone()), by(0));
        assert_eq!(test.tenant(&token).await.is_some(), is_accepted, "{changes}");
    }
}
