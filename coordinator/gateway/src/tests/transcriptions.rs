//! Tests of `POST /v1/audio/transcriptions`.

use axum::body::Body;
use http::header::{CONTENT_TYPE, HOST, ORIGIN};
use http::{Request, StatusCode};

use super::TestGateway;
use super::node::Behavior;
use super::usage::records;

const ANSWER: Behavior = Behavior::Answer(&[]);
const SPEECH: [(&str, &str); 2] = [("model", "m"), ("file", "Good morning")];

fn form(fields: &[(&str, &str)]) -> Request<Body> {
    let request =
        Request::post("/v1/audio/transcriptions").header(CONTENT_TYPE, "multipart/form-data; boundary=b");
    request.header(HOST, "here:8000").body(super::routes::form(fields).into()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_transcription_survives_the_loss_of_its_replica_and_is_recorded_once() {
    let gateway = TestGateway::start([Behavior::BreakOffAfter(&[]), ANSWER]).await;
    for _ in 0..4 {
        let (_, body) = gateway.send(form(&SPEECH)).await;
        assert_eq!(body, r#"{"text":"Good morning","usage":{"type":"duration","seconds":12}}"#);
    }

    let records = records([&gateway]).await;
    let seen = records
        .iter()
        .map(|record| (record.operation.as_str(), record.prompt_tokens, record.generated_tokens));
    assert_eq!(Vec::from_iter(seen), [("transcription", 600, 3); 4]);
}

#[tokio::test(start_paused = true)]
async fn a_bad_form_is_refused_with_its_field() {
    let gateway = TestGateway::start([ANSWER]).await;
    let long = "a".repeat(20_000);
    for (field, status, complaint) in [
        (("response_format", "mp3"), StatusCode::BAD_REQUEST, "srt or vtt"),
        (("temperature", "NaN"), StatusCode::BAD_REQUEST, "from 0 to 2"),
        (("file", ""), StatusCode::BAD_REQUEST, "empty parameter: file"),
        (("prompt", &long), StatusCode::PAYLOAD_TOO_LARGE, "16 KiB"),
    ] {
        let (head, body) = gateway.send(form(&[SPEECH[0], SPEECH[1], field])).await;
        assert!(head.status == status && body.contains(complaint), "{body}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_page_of_another_origin_cannot_post_a_form() {
    let gateway = TestGateway::start([ANSWER]).await;
    for (origin, status) in [("http://here:8000", 200), ("https://other.example", 403), ("null", 403)] {
        let mut request = form(&SPEECH);
        request.headers_mut().insert(ORIGIN, origin.parse().unwrap());
        assert_eq!(gateway.send(request).await.0.status, status, "{origin}");
    }
}
