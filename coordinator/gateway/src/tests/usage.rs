//! Tests of the usage records of requests.

use std::time::Duration;

use futures::StreamExt;
use helixflow_model::{Band, MilliWatts, SchedulingState, SensorValue, ShardPhase};
use helixflow_proto::context::IDEMPOTENCY_KEY;
use helixflow_proto::v1::{EmbedRequest, GenerateRequest, ReadRecordsRequest, RecordEntry};
use helixflow_records::{interleave, to_records};
use tokio::time::{Instant, sleep};
use tonic::Request;

use super::node::Behavior;
use super::resume::begin;
use super::{TestGateway, collect, prompt, report};
use crate::nodes::telemetry::fixtures::gpu;

const ANSWER: Behavior = Behavior::Answer(&["a", "b"]);

/// Returns the records in the files of these gateways.
pub(super) async fn records<const N: usize>(gateways: [&TestGateway; N]) -> Vec<RecordEntry> {
    let request = ReadRecordsRequest::default();
    let entries = interleave(gateways.map(|gateway| gateway.recorder.read_files(&request)).into());
    to_records(entries, request).map(Result::unwrap).collect().await
}

async fn outcomes<const N: usize>(gateways: [&TestGateway; N]) -> Vec<(String, u32)> {
    records(gateways).await.into_iter().map(|record| (record.outcome, record.generated_tokens)).collect()
}

fn with_key<T>(message: T, key: &'static str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(IDEMPOTENCY_KEY, key.parse().expect("a value"));
    request
}

#[tokio::test(start_paused = true)]
async fn a_client_learns_the_end_only_after_it_is_written_unless_the_disk_hangs() {
    let mut gateway = TestGateway::start([ANSWER]).await;
    gateway.generate(prompt("x")).await.expect("an answer");
    assert_eq!(outcomes([&gateway]).await, [("ok".to_owned(), 2)]);

    gateway.writer.shutdown().await;
    for wait in [1, 0] {
        let began = Instant::now();
        gateway.generate(prompt("x")).await.expect("an answer");
        assert_eq!(began.elapsed().as_secs(), wait);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_is_one_record_from_its_start_to_its_end_at_another_coordinator() {
    let first = TestGateway::start([Behavior::StallAfter(&["a"])]).await;
    let second = TestGateway::start([ANSWER]).await;
    let mut running = first.client().generate(prompt("y")).await.expect("a stream").into_inner();
    running.message().await.expect("a start");
    sleep(Duration::from_secs(1)).await;
    assert_eq!(outcomes([&first]).await, [("unfinished".to_owned(), 0)]);

    drop(running);
    let rest = begin(&first, 1).await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(outcomes([&first]).await, [("cancelled".to_owned(), 1), ("cancelled".to_owned(), 1)]);

    collect(second.client().resume(rest).await.expect("a stream").into_inner()).await.expect("an answer");
    let mut both = outcomes([&first, &second]).await;
    both.sort();
    assert_eq!(both, [("cancelled".to_owned(), 1), ("ok".to_owned(), 2)]);
}

#[tokio::test(start_paused = true)]
async fn only_the_same_request_with_the_same_key_is_the_same_record() {
    let gateway = TestGateway::start([ANSWER]).await;
    let seeded = GenerateRequest { seed: Some(1), ..prompt("x") };
    for (request, key, count) in [
        (prompt("x"), "1", 1),
        (prompt("x"), "1", 1),
        (prompt("y"), "1", 2),
        (seeded, "1", 3),
        (prompt("x"), "2", 4),
        (prompt("x"), "", 5),
        (prompt("x"), "", 6),
    ] {
        collect(gateway.client().generate(with_key(request, key)).await.expect("a stream").into_inner())
            .await
            .expect("an answer");
        assert_eq!(records([&gateway]).await.len(), count);
    }

    let seeds: Vec<u64> = gateway.nodes[0].requests().iter().map(|(request, _)| request.seed).collect();
    assert!(seeds[0] == seeds[1] && seeds[0] != seeds[4], "a repetition gets no other answer: {seeds:?}");

    for (text, key, count) in [("abc", "1", 7), ("abc", "1", 7), ("abd", "1", 8), ("abc", "", 9)] {
        let request =
            EmbedRequest { model: "m".to_owned(), texts: vec![text.to_owned()], ..Default::default() };
        gateway.client().embed(with_key(request, key)).await.expect("an embedding");
        assert_eq!(records([&gateway]).await.len(), count);
    }

    let embeddings = records([&gateway]).await.into_iter().filter(|record| record.operation == "embeddings");
    assert_eq!(embeddings.map(|record| record.prompt_tokens).collect::<Vec<_>>(), [3, 3, 3]);
}

#[tokio::test(start_paused = true)]
async fn the_energy_of_all_requests_is_that_of_their_gpu() {
    let gateway = TestGateway::start([Behavior::AnswerAtPace(&["a"; 40])]).await;
    let mut node = report(1, &gateway.nodes[0].address, ShardPhase::Ready);
    let mut gpu = gpu(Band::Cool, SchedulingState::Active);
    gpu.reading.power = SensorValue::Live(MilliWatts(300_000));

    node.sequence = 2;
    node.replicas[0].gpus = vec![gpu.info.gpu.clone()];
    node.gpus = vec![gpu];
    gateway.telemetry.record_direct(node, 1, Instant::now()).expect("a known node");
    sleep(Duration::from_secs(1)).await;

    let began = Instant::now();
    let request = async |after| {
        sleep(Duration::from_millis(after)).await;
        gateway.generate(prompt("x")).await.expect("an answer");
    };
    tokio::join!(request(0), request(100), request(500));

    let joules: Vec<f64> = records([&gateway])
        .await
        .iter()
        .map(|record| record.microjoules.expect("energy") as f64 / 1e6)
        .collect();

    let drawn = 300.0 * began.elapsed().as_secs_f64();
    assert!(
        (joules.iter().sum::<f64>() - drawn).abs() < 0.01 && joules.iter().all(|share| *share > drawn / 5.0),
        "{joules:?} of {drawn}"
    );
}
