//! Tests of fetching from a hub over HTTP: ranges, interrupted and stalled downloads, redirects, wrong bytes.

use std::time::{Duration, Instant};

use helixflow_node::weights::FetchError;

use super::fixture::{Fixture, only_failure};
use super::hub_server::{Behavior, HubServer};

/// Starts a hub with these behaviors and configures it.
async fn hub_with(behaviors: &[Behavior]) -> (Fixture, HubServer) {
    let mut fixture = Fixture::new();
    let server = HubServer::start(&fixture.weights, behaviors).await;
    server.configure(&mut fixture.settings);
    (fixture, server)
}

#[tokio::test]
async fn a_file_is_requested_from_the_hub_by_its_commit() {
    let (fixture, server) = hub_with(&[Behavior::Serve]).await;
    fixture.assert_fetched(fixture.fetch_from_hub().await);
    assert_eq!(server.paths(), ["/owner/name/resolve/0123abc/folder/tiny.gguf"]);
}

#[tokio::test]
async fn an_interrupted_download_requests_only_the_missing_bytes() {
    let (fixture, server) = hub_with(&[
        Behavior::DisconnectAfter(1_234_567),
        Behavior::DisconnectAfter(500_000),
        Behavior::Serve,
    ])
    .await;
    fixture.assert_fetched(fixture.fetch_from_hub().await);
    assert_eq!(server.ranges(), [None, Some(1_234_567), Some(1_734_567)]);
}

#[tokio::test]
async fn a_truncated_response_is_resumed() {
    let (fixture, server) = hub_with(&[Behavior::TruncateAfter(2_000_000), Behavior::Serve]).await;
    fixture.assert_fetched(fixture.fetch_from_hub().await);
    assert_eq!(server.ranges(), [None, Some(2_000_000)]);
}

#[tokio::test]
async fn the_next_fetch_resumes_a_failed_one() {
    let (fixture, server) = hub_with(&[Behavior::DisconnectAfter(700_000), Behavior::Status(503)]).await;
    let error = only_failure(fixture.fetch_from_hub().await);
    assert!(matches!(error, FetchError::HttpStatus { .. }), "{error:?}");
    assert_eq!(server.ranges(), [None, Some(700_000), Some(700_000)]);

    let server = HubServer::start(&fixture.weights, &[Behavior::Serve]).await;
    let mut fixture = fixture;
    server.configure(&mut fixture.settings);
    fixture.assert_fetched(fixture.fetch_from_hub().await);
    assert_eq!(server.ranges(), [Some(700_000)]);
}

#[tokio::test]
async fn the_whole_file_is_downloaded_again_from_a_server_that_ignores_ranges() {
    let (fixture, server) = hub_with(&[Behavior::DisconnectAfter(1_000), Behavior::IgnoreRange]).await;
    fixture.assert_fetched(fixture.fetch_from_hub().await);
    assert_eq!(server.ranges(), [None, Some(1_000)]);
}

#[tokio::test]
async fn after_a_refused_or_wrong_range_the_whole_file_is_requested() {
    for act in [Behavior::Status(416), Behavior::WrongRange] {
        let (fixture, server) = hub_with(&[Behavior::DisconnectAfter(1_000), act, Behavior::Serve]).await;
        fixture.assert_fetched(fixture.fetch_from_hub().await);
        assert_eq!(server.ranges(), [None, Some(1_000), None]);
    }
}

#[tokio::test]
async fn a_stalled_download_times_out_and_is_resumed() {
    let (mut fixture, server) = hub_with(&[Behavior::StallAfter(1_000_000), Behavior::Serve]).await;
    fixture.settings.limits.idle_timeout = Duration::from_secs(1);
    fixture.assert_fetched(fixture.fetch_from_hub().await);
    assert_eq!(server.ranges(), [None, Some(1_000_000)]);
}

#[tokio::test]
async fn after_the_last_retry_the_partial_file_is_kept() {
    let (fixture, server) = hub_with(&[Behavior::DisconnectAfter(1_000)]).await;
    let error = only_failure(fixture.fetch_from_hub().await);
    assert!(matches!(error, FetchError::Interrupted { received: 3_000, size: 3_000_000, .. }), "{error:?}");
    assert!(error.to_string().contains("start again to resume"), "{error}");
    assert_eq!(server.ranges(), [None, Some(1_000), Some(2_000)]);
    assert_eq!(std::fs::metadata(fixture.cached_path("part")).expect("the partial file").len(), 3_000);
}

#[tokio::test]
async fn wrong_bytes_are_refused_and_removed() {
    let (fixture, server) = hub_with(&[Behavior::WrongBytes]).await;
    let error = only_failure(fixture.fetch_from_hub().await);
    assert!(
        matches!(&error, FetchError::HashMismatch { expected, .. } if *expected == fixture.sha256()),
        "{error:?}"
    );
    assert!(error.to_string().contains("add the model again"), "{error}");
    assert!(fixture.leftovers().is_empty() && !fixture.cached_path("gguf").exists());
    assert_eq!(server.ranges(), [None]);
}

#[tokio::test]
async fn a_partial_file_with_other_content_is_discarded_and_the_whole_file_downloaded() {
    let (fixture, server) = hub_with(&[Behavior::Serve]).await;
    fixture.write(&fixture.cached_path("part"), &[7; 2_000]);
    fixture.assert_fetched(fixture.fetch_from_hub().await);
    assert_eq!(server.ranges(), [Some(2_000), None]);
}

#[tokio::test]
async fn a_second_checksum_mismatch_is_an_error() {
    let (fixture, server) = hub_with(&[Behavior::DisconnectAfter(2_000_000), Behavior::WrongBytes]).await;
    let error = only_failure(fixture.fetch_from_hub().await);
    assert!(matches!(error, FetchError::HashMismatch { .. }), "{error:?}");
    assert_eq!(server.ranges(), [None, Some(2_000_000), None]);
}

#[tokio::test]
async fn a_partial_file_that_is_too_long_is_discarded() {
    let (fixture, server) = hub_with(&[Behavior::Serve]).await;
    fixture.write(&fixture.cached_path("part"), &vec![7; fixture.weights.len() + 1]);
    fixture.assert_fetched(fixture.fetch_from_hub().await);
    assert_eq!(server.ranges(), [None]);
}

#[tokio::test]
async fn a_complete_partial_file_needs_no_network() {
    let (fixture, server) = hub_with(&[Behavior::Serve]).await;
    fixture.write(&fixture.cached_path("part"), &fixture.weights);
    fixture.assert_fetched(fixture.fetch_from_hub().await);
    assert!(server.ranges().is_empty());
}

#[tokio::test]
async fn a_file_of_another_size_is_refused_before_its_download() {
    let (fixture, server) = hub_with(&[Behavior::WrongLength]).await;
    let error = only_failure(fixture.fetch_from_hub().await);
    assert!(
        matches!(error, FetchError::SizeMismatch { expected: 3_000_000, actual: 3_000_001 }),
        "{error:?}"
    );
    assert_eq!(server.ranges(), [None]);
    assert!(fixture.leftovers().is_empty());
}

#[tokio::test]
async fn a_partial_file_is_removed_when_the_size_does_not_match() {
    for act in [Behavior::WrongLength, Behavior::TooLong] {
        let (fixture, _server) = hub_with(&[Behavior::DisconnectAfter(1_000), act]).await;
        let error = only_failure(fixture.fetch_from_hub().await);
        assert!(matches!(error, FetchError::SizeMismatch { actual: 3_000_001, .. }), "{error:?}");
        assert!(fixture.leftovers().is_empty());
    }
}

#[tokio::test]
async fn a_missing_file_is_requested_only_once() {
    let (fixture, server) = hub_with(&[Behavior::Status(404)]).await;
    let error = only_failure(fixture.fetch_from_hub().await);
    assert!(
        error.to_string().contains("404") && error.to_string().contains("check the model's name"),
        "{error}"
    );
    assert_eq!(server.ranges(), [None]);
    assert!(fixture.leftovers().is_empty());
}

#[tokio::test]
async fn a_server_that_limits_requests_is_asked_again_after_the_pause_that_it_asks_for() {
    let (fixture, server) =
        hub_with(&[Behavior::Limited("ratelimit: \"resolvers\";r=0;t=1"), Behavior::Serve]).await;
    let started = Instant::now();
    fixture.assert_fetched(fixture.fetch_from_hub().await);
    assert!(started.elapsed() >= Duration::from_secs(1));
    assert_eq!(server.ranges(), [None, None]);
}

#[tokio::test]
async fn the_error_says_how_long_a_server_accepts_no_more_requests() {
    let (fixture, server) = hub_with(&[Behavior::Limited("retry-after: 86400")]).await;
    let error = only_failure(fixture.fetch_from_hub().await);
    assert!(error.to_string().contains("rate limiting requests for 86400 s"), "{error}");
    assert_eq!(server.ranges(), [None]);
}

#[tokio::test]
async fn a_redirected_request_keeps_its_range() {
    let fixture = Fixture::new();
    let store =
        HubServer::start(&fixture.weights, &[Behavior::DisconnectAfter(10_000), Behavior::Serve]).await;
    let redirect = Behavior::Redirect(format!("{}/stored?signature=1", store.address));
    let (fixture, hub) =
        hub_with(&[Behavior::Redirect("/moved".to_owned()), redirect.clone(), redirect]).await;
    fixture.assert_fetched(fixture.fetch_from_hub().await);

    assert_eq!(hub.paths().get(1).map(String::as_str), Some("/moved"));
    assert_eq!(store.ranges(), [None, Some(10_000)]);
    assert_eq!(store.paths(), ["/stored?signature=1"; 2]);
}

#[tokio::test]
async fn the_number_of_redirects_is_limited() {
    let (fixture, server) = hub_with(&[Behavior::Redirect("/again".to_owned())]).await;
    let error = only_failure(fixture.fetch_from_hub().await);
    assert!(matches!(error, FetchError::BadRedirect { .. }), "{error:?}");
    assert_eq!(server.ranges().len(), 9);
}

#[tokio::test]
async fn a_redirect_to_plain_http_on_another_machine_is_refused() {
    let (fixture, _server) = hub_with(&[Behavior::Redirect("http://weights.test/file".to_owned())]).await;
    let error = only_failure(fixture.fetch_from_hub().await);
    assert!(matches!(&error, FetchError::InsecureUrl { url } if url.contains("weights.test")), "{error:?}");
}

#[tokio::test]
async fn the_error_names_an_unreachable_hub() {
    let mut fixture = Fixture::new();

    // The port is reserved but nobody listens, so that connections are refused.
    let reserved = tokio::net::TcpSocket::new_v4().expect("a socket");
    reserved.bind("127.0.0.1:0".parse().expect("an address")).expect("a free port");
    fixture.settings.hub = format!("http://{}", reserved.local_addr().expect("an address"));

    let error = only_failure(fixture.fetch_from_hub().await);
    assert!(matches!(&error, FetchError::Unreachable { host, .. } if host == "127.0.0.1"), "{error:?}");
    assert!(error.to_string().contains("check the network"), "{error}");
    assert!(fixture.leftovers().is_empty());
}
