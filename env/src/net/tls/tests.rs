//! Tests mTLS handshakes with certificates that are valid, from another cluster, for the wrong role, or revoked.

use std::path::Path;

use futures::StreamExt;
use helixflow_base::{CoordinatorId, Peer, Region, Role};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::Env;
use crate::certificates::{AuthorityFiles, CertificateAuthority, CertificateRequest, Subject, fingerprints};
use crate::clock::{SystemClock, WallClock};
use crate::disk::{DiskFaults, MemoryDisk};
use crate::net::grpc;

const NOW: i64 = 1_780_000_000_000;
const LIFE: Duration = Duration::from_secs(30 * 365 * 24 * 60 * 60);

fn cluster(name: &str) -> ClusterId {
    ClusterId::new(name).expect("a valid name")
}

fn coordinator() -> Identity {
    Identity::coordinator(CoordinatorId(1), Region::new("eu-1").expect("a valid name"))
}

fn node() -> Identity {
    Identity::node("0a1b", Region::new("eu-1").expect("a valid name"))
}

fn operator() -> Identity {
    Identity::operator("ann").expect("a valid name")
}

/// A cluster's CA.
struct Authority(ClusterId, AuthorityFiles);

impl Authority {
    fn new(name: &str) -> Self {
        Self(cluster(name), CertificateAuthority::create(&cluster(name), NOW).expect("an authority"))
    }

    /// Issues a certificate, and returns an environment with it on the same network.
    fn issue(&self, env: &Env, identity: &Identity, issued_at: u64) -> (Env, Arc<Tls>) {
        self.issue_for(LIFE, env, identity, issued_at)
    }

    fn issue_for(&self, life: Duration, env: &Env, identity: &Identity, issued_at: u64) -> (Env, Arc<Tls>) {
        let Self(cluster, files) = self;
        let authority = CertificateAuthority::open(files).expect("an authority");
        let subject = Subject { cluster, identity, hosts: &[], issued_at, life };
        let own = authority.issue_with_key(&subject, NOW, 7).expect("a certificate");
        let path = format!("/{identity}.pem");
        let text = format!("{own}{}", files.certificate);
        env.disk.write_durably(Path::new(&path), text.as_bytes()).expect("a write");

        let config = TlsConfig::new(path.into());
        let tls = Tls::open(config, Arc::clone(&env.disk)).expect("a certificate that can be used");
        (env.clone().with_tls(Arc::clone(&tls)), tls)
    }
}

/// Connects two processes. Returns both ends, or the client's error.
async fn connect(
    server: &Env,
    client: &Env,
    expected: &ExpectedServer,
) -> io::Result<(Connection, Connection)> {
    call("127.0.0.1:1", server, client, expected).await
}

/// The same for a client that calls the server by this address.
async fn call(
    called: &str,
    server: &Env,
    client: &Env,
    expected: &ExpectedServer,
) -> io::Result<(Connection, Connection)> {
    let listener = server.network.bind(([127, 0, 0, 1], 0).into()).await?;
    let address = listener.local_addr();
    let mut incoming = grpc::incoming(listener);
    let accepted = tokio::spawn(async move { incoming.next().await });
    let opened = client.network.connect(address.to_string()).await?;
    let mut opened = client.network.encrypt(opened, called, expected).await?;
    opened.write_all(b"hello").await?;
    opened.flush().await?;

    let accepted = tokio::time::timeout(Duration::from_secs(1), accepted)
        .await
        .map_err(|_| io::ErrorKind::NotConnected)?;
    let mut accepted = accepted.expect("no panic").expect("a connection")?;
    let mut read = [0; 5];
    accepted.read_exact(&mut read).await?;
    assert_eq!(&read, b"hello");

    Ok((opened, accepted))
}

#[tokio::test]
async fn both_ends_know_each_other_by_their_certificates() {
    let env = Env::simulated(1);
    let alpha = Authority::new("alpha");
    let (server, _) = alpha.issue(&env, &coordinator(), 1);
    for identity in [node(), operator(), coordinator()] {
        let (client, _) = alpha.issue(&env, &identity, 1);
        let (opened, accepted) =
            connect(&server, &client, &ExpectedServer::Role(Role::Coordinator)).await.expect("a connection");
        let certified = |identity| Peer::Certified { identity, issued_at: 1 };
        assert_eq!((opened.peer, accepted.peer), (certified(coordinator()), certified(identity)));
    }
}

#[tokio::test]
async fn another_clusters_or_another_roles_certificate_is_refused() {
    let env = Env::simulated(1);
    let alpha = Authority::new("alpha");
    let beta = Authority::new("beta");

    let (client, _) = alpha.issue(&env, &node(), 1);
    let [eu, us] = ["eu-1", "us-1"].map(|name| Region::new(name).expect("a valid name"));
    let shared = |region: &Region| alpha.issue(&env, &Identity::node(grpc::ANY_NODE, region.clone()), 1).0;
    for (server, expected, reason) in [
        (beta.issue(&env, &coordinator(), 1).0, ExpectedServer::Member, "UnknownIssuer"),
        (alpha.issue(&env, &operator(), 1).0, ExpectedServer::Member, "invalid peer certificate"),
        (alpha.issue(&env, &node(), 1).0, ExpectedServer::Role(Role::Coordinator), "belongs to node 0a1b"),
        (alpha.issue(&env, &node(), 1).0, ExpectedServer::node("0c2d", &eu), "belongs to node 0a1b"),
        (shared(&us), ExpectedServer::node("0c2d", &eu), "belongs to node any"),
    ] {
        let refused =
            connect(&server, &client, &expected).await.expect_err("the wrong certificate").to_string();
        assert!(refused.contains(reason), "{refused}");
    }

    let (server, _) = alpha.issue(&env, &node(), 1);
    connect(&server, &client, &ExpectedServer::node("0a1b", &eu)).await.expect("the right node");
    connect(&shared(&eu), &client, &ExpectedServer::node("0c2d", &eu)).await.expect("a node of the region");
    let (stranger, _) = beta.issue(&env, &coordinator(), 1);
    assert!(connect(&server, &stranger, &ExpectedServer::Member).await.is_err());
}

#[tokio::test]
async fn an_expired_certificate_is_refused_by_both_ends() {
    let env = Env::simulated(1);
    let alpha = Authority::new("alpha");
    let (server, _) = alpha.issue(&env, &coordinator(), 1);
    let (client, _) = alpha.issue(&env, &node(), 1);
    let hour = Duration::from_secs(3600);
    let (expired_server, _) = alpha.issue_for(hour, &env, &coordinator(), 1);
    let (expired_client, tls) = alpha.issue_for(hour, &env, &node(), 1);
    assert!(tls.has_ended(SystemClock.now_unix_ms()));

    connect(&server, &client, &ExpectedServer::Member).await.expect("two valid certificates");
    let refused = connect(&expired_server, &client, &ExpectedServer::Member).await;
    let refused = refused.expect_err("the server's certificate has ended").to_string();
    assert!(refused.contains("expired"), "{refused}");
    assert!(connect(&server, &expired_client, &ExpectedServer::Member).await.is_err());
}

#[tokio::test]
async fn a_revoked_certificate_ends_its_connections_and_a_newer_one_is_accepted() {
    let env = Env::simulated(1);
    let alpha = Authority::new("alpha");
    let (server, trust) = alpha.issue(&env, &coordinator(), 1);
    let (client, _) = alpha.issue(&env, &node(), 5);
    let (_opened, mut accepted) =
        connect(&server, &client, &ExpectedServer::Member).await.expect("a connection");
    trust.revoke([(node().anywhere(), 5)].into());

    let ended = accepted.read_u8().await.map_err(|error| error.kind());
    assert_eq!(ended, Err(io::ErrorKind::ConnectionAborted));
    assert!(connect(&server, &client, &ExpectedServer::Member).await.is_err());

    let (renewed, _) = alpha.issue(&env, &node(), 6);
    connect(&server, &renewed, &ExpectedServer::Member).await.expect("a certificate that was issued later");
}

#[tokio::test]
async fn connections_survive_a_gradual_rotation_and_end_when_all_authorities_are_replaced() {
    let env = Env::simulated(1);
    let [first, second, third] = [(); 3].map(|()| Authority::new("alpha"));
    let (server, tls) = first.issue(&env, &coordinator(), 1);
    let (client, _) = first.issue(&env, &node(), 1);
    let (mut opened, mut accepted) =
        connect(&server, &client, &ExpectedServer::Member).await.expect("a connection");

    for trusted in [format!("{}{}", first.1.certificate, second.1.certificate), second.1.certificate] {
        tls.replace(None, &trusted).expect("good authorities");
    }

    opened.write_all(b"ab").await.expect("a write");
    opened.flush().await.expect("a write");
    assert_eq!(accepted.read_u8().await.ok(), Some(b'a'));

    tls.replace(None, &third.1.certificate).expect("a good authority");
    assert_eq!(accepted.read_u8().await.map_err(|error| error.kind()), Err(io::ErrorKind::ConnectionAborted));
}

#[tokio::test]
async fn a_certificate_is_replaced_on_disk_and_in_use() {
    let env = Env::simulated(1);
    let alpha = Authority::new("alpha");
    let (server, _) = alpha.issue(&env, &coordinator(), 1);
    let (client, tls) = alpha.issue(&env, &operator(), 1);
    let due = tls.time_to_renewal(NOW);
    assert!(due > LIFE / 2 && due < LIFE, "{due:?}");
    assert_eq!(tls.time_to_renewal(NOW + LIFE.as_millis() as i64), Duration::ZERO);

    let own = alpha.issue(&env, &node(), 2).1.current.load().own.clone();
    tls.replace(Some(&own), &tls.authorities()).expect("a good certificate");
    let (_, accepted) = connect(&server, &client, &ExpectedServer::Member).await.expect("a connection");
    assert_eq!(accepted.peer, Peer::Certified { identity: node(), issued_at: 2 });

    let again = Tls::open(tls.config.clone(), Arc::clone(&env.disk)).expect("the stored certificate");
    assert_eq!(again.identity(), node());
    assert!(!again.authorities().contains("PRIVATE"), "authorities go to others");
    assert!(tls.replace(Some("nothing"), &tls.authorities()).is_err());
    assert_eq!(tls.identity(), node());
}

#[tokio::test(start_paused = true)]
async fn a_certificate_is_renewed_while_the_disk_is_full() {
    let disk = MemoryDisk::default();
    let alpha = Authority::new("alpha");
    let env = Env { disk: Arc::new(disk.clone()), ..Env::simulated(1) };
    let (_, tls) = alpha.issue(&env, &node(), 1);
    let renewed = alpha.issue(&env, &operator(), 2).1.current.load().own.clone();
    let reloaded = Arc::clone(&tls);
    let pause = 3 * RELOAD_INTERVAL;
    let reloading = tokio::spawn(async move { reloaded.keep_current().await });

    tokio::time::sleep(pause).await;
    disk.set_faults(DiskFaults { full: true, ..Default::default() });
    tls.replace(Some(&renewed), &tls.authorities()).expect("a good certificate");
    tokio::time::sleep(pause).await;
    assert_eq!(tls.identity(), operator());

    disk.set_faults(DiskFaults::default());
    tokio::time::sleep(pause).await;

    let stored = Tls::open(tls.config.clone(), Arc::clone(&env.disk)).expect("a stored certificate");
    assert_eq!(stored.identity(), operator());

    reloading.abort();
}

#[tokio::test]
async fn only_a_newer_certificate_survives_a_revocation() {
    let alpha = Authority::new("alpha");
    let (_, tls) = alpha.issue(&Env::simulated(1), &node(), 5);
    assert!(!tls.is_early(NOW) && tls.is_early(NOW - LIFE.as_millis() as i64));

    tls.revoke([(node().anywhere(), 4)].into());
    assert!(!tls.is_revoked());

    tls.revoke([(node().anywhere(), 5)].into());
    assert!(tls.is_revoked());
}

#[tokio::test]
async fn a_machine_that_joins_knows_a_coordinator_by_the_fingerprint_of_its_authority() {
    let env = Env::simulated(1);
    let alpha = Authority::new("alpha");
    let beta = Authority::new("beta");
    let trusted = fingerprints(&alpha.1.certificate);
    let joining = env.clone().with_client_tls(ClientTls::by_fingerprints(trusted).expect("a client"));
    let (server, _) = alpha.issue(&env, &coordinator(), 1);
    let (_, accepted) = connect(&server, &joining, &ExpectedServer::Member).await.expect("a connection");
    assert_eq!(accepted.peer, Peer::Anonymous);

    for other in [beta.issue(&env, &coordinator(), 1).0, alpha.issue(&env, &node(), 1).0] {
        assert!(connect(&other, &joining, &ExpectedServer::Member).await.is_err());
    }
}

#[tokio::test]
async fn clients_that_call_a_public_name_get_its_certificate() {
    let env = Env::simulated(1);
    let alpha = Authority::new("alpha");
    let public = Authority::new("public");
    let authority = CertificateAuthority::open(&public.1).expect("an authority");
    let CertificateRequest { key, request } = CertificateRequest::new().expect("a request");
    let hosts = ["*.acme.example".to_owned()];
    let subject =
        Subject { cluster: &public.0, identity: &coordinator(), hosts: &hosts, issued_at: 1, life: LIFE };
    let certificate = authority.issue(&request, &subject, NOW, 7).expect("a certificate");
    env.disk.write_durably(Path::new("/public.pem"), certificate.as_bytes()).expect("a write");
    env.disk.write_durably(Path::new("/public.key"), key.as_bytes()).expect("a write");
    let own = alpha.issue(&env, &coordinator(), 1).1.config.clone();
    let certificate = Some("/public.pem".into());
    let key = Some("/public.key".into());
    let config = TlsConfig { public_certificate: certificate, public_key: key, ..own };
    let tls = Tls::open(config.clone(), Arc::clone(&env.disk)).expect("both certificates");
    let server = env.clone().with_tls(Arc::clone(&tls));
    tls.replace(None, &tls.authorities()).expect("the same certificates");

    let browser = ClientTls::new(Some(&public.1.certificate)).expect("a client");
    let browser = env.clone().with_client_tls(browser);
    call("inference.acme.example:443", &server, &browser, &ExpectedServer::Member)
        .await
        .expect("a connection");
    assert!(call("host-1:7100", &server, &browser, &ExpectedServer::Member).await.is_err());
    let member = alpha.issue(&env, &node(), 1).0;
    call("inference.acme.example:443", &server, &member, &ExpectedServer::Role(Role::Coordinator))
        .await
        .expect("a connection");

    let without_key = TlsConfig { public_key: None, ..config };
    let error = Tls::open(without_key, Arc::clone(&env.disk)).expect_err("no key");
    assert!(error.to_string().contains("tls.public_key"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_client_knows_a_coordinator_by_any_name_only_from_the_clusters_own_authority() {
    let key = rcgen::KeyPair::generate().expect("a key");
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let certificate = params.self_signed(&key).expect("an authority").pem();
    let shared = Authority(cluster("alpha"), AuthorityFiles { key: key.serialize_pem(), certificate });

    let env = Env::simulated(1);
    let alpha = Authority::new("alpha");
    let beta = Authority::new("beta");
    for (case, trusted, issuer, holder, is_right) in [
        ("a coordinator", &alpha, &alpha, coordinator(), true),
        ("a node", &alpha, &alpha, node(), false),
        ("another cluster", &alpha, &beta, coordinator(), false),
        ("an authority that may serve others", &shared, &shared, coordinator(), false),
    ] {
        let server = issuer.issue(&env, &holder, 1).0;
        let client =
            env.clone().with_client_tls(ClientTls::new(Some(&trusted.1.certificate)).expect("a client"));
        let called = call("consul://helixflow-coordinator", &server, &client, &ExpectedServer::Member).await;
        assert_eq!(called.is_ok(), is_right, "{case}: {called:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_certificate_that_another_program_renews_is_read_again() {
    let env = Env::simulated(1);
    let alpha = Authority::new("alpha");
    let (_, tls) = alpha.issue(&env, &node(), 1);
    let path = tls.config.certificate.clone();
    let keeper = Arc::clone(&tls);
    tokio::spawn(async move { keeper.keep_current().await });

    for (text, expected) in [
        (env.disk.read(&alpha.issue(&env, &operator(), 1).1.config.certificate).expect("a file"), operator()),
        (b"half of a file".to_vec(), operator()),
        (
            env.disk.read(&alpha.issue(&env, &coordinator(), 1).1.config.certificate).expect("a file"),
            coordinator(),
        ),
    ] {
        env.disk.write_durably(&path, &text).expect("a write");
        tokio::time::sleep(RELOAD_INTERVAL * 2).await;
        assert_eq!(tls.identity(), expected);
    }
}

/// Returns an environment whose certificate is valid for a week from so many hours after now.
fn with_certificate_from(
    hours: i64,
    authority: &Authority,
    env: &Env,
    identity: &Identity,
) -> (Env, Arc<Tls>) {
    let Authority(cluster, files) = authority;
    let subject = Subject { cluster, identity, hosts: &[], issued_at: 1, life: Duration::from_hours(7 * 24) };
    let begins = SystemClock.now_unix_ms() + hours * 3_600_000;
    let own = CertificateAuthority::open(files).and_then(|open| open.issue_with_key(&subject, begins, 7));

    let path = PathBuf::from(format!("/{identity}.pem"));
    let text = format!("{}{}", own.expect("a certificate"), files.certificate);
    env.disk.write_durably(&path, text.as_bytes()).expect("a write");

    let tls = Tls::open(TlsConfig::new(path), Arc::clone(&env.disk)).expect("a certificate that can be used");
    (env.clone().with_tls(Arc::clone(&tls)), tls)
}

#[tokio::test]
async fn a_certificate_that_begins_in_some_hours_is_accepted_by_both_ends() {
    let env = Env::simulated(1);
    let alpha = Authority::new("alpha");

    for (hours, is_accepted) in [(6, true), (30 * 24, false)] {
        let (server, _) = with_certificate_from(hours, &alpha, &env, &coordinator());
        let (client, _) = with_certificate_from(hours, &alpha, &env, &node());
        assert_eq!(
            connect(&server, &client, &ExpectedServer::Member).await.is_ok(),
            is_accepted,
            "{hours} h"
        );
    }
}

#[tokio::test]
async fn an_expired_certificate_is_refused_and_remembered_unless_it_is_forged() {
    let env = Env::simulated(1);
    let alpha = Authority::new("alpha");
    let (server, server_tls) = alpha.issue(&env, &coordinator(), 1);

    for (issuer, expected) in [(&Authority::new("alpha"), Vec::new()), (&alpha, vec![node()])] {
        let (client, tls) = with_certificate_from(-8 * 24, issuer, &env, &node());
        tls.replace(None, &alpha.1.certificate).expect("the cluster's CA");

        assert!(connect(&server, &client, &ExpectedServer::Member).await.is_err());
        assert_eq!(server_tls.expired_callers(), expected);
    }
}
