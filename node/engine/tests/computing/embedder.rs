//! Tests of the embedding engine: requests are served round-robin, can be cancelled, and end with a reason.

use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use helixflow_base::TokenId;
use helixflow_engine::gguf::TensorType;
use helixflow_engine::schedule::RequestFailure;
use helixflow_engine::{Embedder, EmbeddingHandle, KernelSet, SubmitError, TextRefusal};

use crate::encoder::{MEAN, load, text};

/// Makes a hanging test fail.
const TIMEOUT: Duration = Duration::from_secs(60);

type Embedding = Result<Vec<f32>, RequestFailure>;

fn embedder() -> Embedder {
    Embedder::start(load(TensorType::Q8_0, MEAN, 2, KernelSet::best()), 200, None).unwrap()
}

fn embed(embedder: &Embedder, texts: Vec<Vec<TokenId>>) -> (EmbeddingHandle, Receiver<Embedding>) {
    let (sender, receiver) = channel();
    let sink = Box::new(move |embedding| sender.send(embedding).is_ok());
    (embedder.embed(texts, sink, Some(Default::default())).unwrap(), receiver)
}

#[test]
fn a_request_with_many_texts_does_not_hold_up_a_short_one() {
    let embedder = embedder();
    let many: Vec<_> = (0..2000).map(|index| text(120, index)).collect();
    let (_many, embeddings) = embed(&embedder, many.clone());

    let (_one, short) = embed(&embedder, vec![text(9, 0)]);
    let embedding = short.recv_timeout(TIMEOUT).unwrap().unwrap();
    assert_eq!(
        embedding,
        load(TensorType::Q8_0, MEAN, 1, KernelSet::best()).embed(&[&text(9, 0)]).unwrap()[0]
    );
    assert!(short.recv_timeout(TIMEOUT).is_err(), "the request has ended");

    let first = embeddings.recv_timeout(TIMEOUT).unwrap().unwrap();
    assert_eq!(first, load(TensorType::Q8_0, MEAN, 1, KernelSet::best()).embed(&[&many[0]]).unwrap()[0]);
    assert!(embeddings.try_iter().count() < 1000, "the long request was computed first");
    assert_eq!(embedder.load().active, 1);
}

#[test]
fn the_progress_counts_each_layer() {
    let encoder = load(TensorType::Q8_0, MEAN, 2, KernelSet::best());
    let layers = u64::from(encoder.parameters().num_hidden_layers);
    let embedder = Embedder::start(encoder, 200, None).unwrap();
    let (_handle, embeddings) = embed(&embedder, vec![text(9, 0)]);
    embeddings.recv_timeout(TIMEOUT).unwrap().unwrap();
    assert_eq!((embedder.progress().steps, embedder.progress().layers), (1, layers));
}

#[test]
fn dropping_the_handle_cancels_the_rest() {
    let embedder = embedder();
    let (handle, embeddings) = embed(&embedder, (0..2000).map(|index| text(120, index)).collect());
    embeddings.recv_timeout(TIMEOUT).unwrap().unwrap();
    drop(handle);
    assert!(embeddings.iter().count() < 1999);

    let (_one, short) = embed(&embedder, vec![text(9, 0)]);
    assert!(short.recv_timeout(TIMEOUT).unwrap().is_ok());
}

#[test]
fn a_shutdown_ends_every_request_with_the_reason() {
    let embedder = embedder();
    let (_handle, embeddings) = embed(&embedder, (0..2000).map(|index| text(120, index)).collect());
    embedder.shutdown();
    assert!(matches!(embeddings.iter().last(), Some(Err(RequestFailure::ShutDown))));
    assert_eq!(embedder.load().active, 0);

    let refused = embedder.embed(vec![text(9, 0)], Box::new(|_| true), Some(Default::default())).err();
    assert_eq!(refused, Some(SubmitError::Stopped(RequestFailure::ShutDown)));
}

#[test]
fn texts_that_the_model_cannot_take_are_refused_by_their_number() {
    let embedder = embedder();
    let refusal = |bad: Vec<TokenId>| {
        embedder.embed(vec![text(9, 0), bad], Box::new(|_| true), Some(Default::default())).err()
    };
    assert_eq!(refusal(text(0, 0)), Some(TextRefusal::Empty { text: 1 }.into()));

    // The context of the model's description, which is shorter than that of its file.
    assert_eq!(refusal(text(201, 0)), Some(TextRefusal::TooLong { text: 1, context: 200 }.into()));

    let unknown = TextRefusal::UnknownToken { text: 1, token: 203, vocab_size: 203 };
    assert_eq!(refusal(vec![TokenId(203)]), Some(unknown.into()));
}
