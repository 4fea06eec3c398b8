//! Every invalid request is refused with a machine-readable status: code, reason and field.

use anyhow::{Context, Result, ensure};
use helixflow_client::{Client, ClientError, ClientOptions};
use helixflow_env::Env;
use helixflow_env::net::grpc::{self, ChannelOptions};
use helixflow_proto::error::Reason;
use helixflow_proto::inference::grpc_inference_service_client::GrpcInferenceServiceClient;
use helixflow_proto::inference::infer_parameter::ParameterChoice;
use helixflow_proto::inference::model_infer_request::InferInputTensor;
use helixflow_proto::inference::{InferParameter, InferTensorContents, ModelInferRequest};
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::inference_service_client::InferenceServiceClient;
use helixflow_proto::v1::{
    ChatMessage, ChatRequest, EmbedRequest, GenerateRequest, Sampling, TokenIds, TokenizeRequest,
};
use helixflow_tests::program::{check_refusal, stdout_of};
use helixflow_tests::shared_cluster::READ_ONLY_CLUSTER;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_types::StatusExt;

const MODEL: &str = "smollm2-135m-instruct";

fn client() -> Result<Client> {
    Ok(Client::new(&Env::real(), &READ_ONLY_CLUSTER.get()?.endpoints()?, ClientOptions::default())?)
}

fn channel() -> Result<Channel> {
    Ok(grpc::dial(
        &Env::real().network,
        &READ_ONLY_CLUSTER.get()?.endpoints()?[0],
        &ChannelOptions::default(),
    )?)
}

/// Returns a valid request, which the tests make invalid.
fn valid_request() -> GenerateRequest {
    GenerateRequest {
        model: MODEL.to_owned(),
        prompt: Some(Prompt::Text("Hello".to_owned())),
        sampling: Some(Sampling { max_tokens: Some(2), ..Default::default() }),
        ..Default::default()
    }
}

fn with(sampling: Sampling) -> GenerateRequest {
    GenerateRequest { sampling: Some(sampling), ..valid_request() }
}

/// Returns the first invalid field that a status names; empty if it names none.
fn field(status: &Status) -> String {
    let violations =
        status.get_details_bad_request().map(|details| details.field_violations).unwrap_or_default();
    violations.into_iter().next().map(|violation| violation.field).unwrap_or_default()
}

/// Checks that a request is refused with this code, reason and field.
async fn expect_refusal(request: GenerateRequest, code: Code, reason: &str, invalid: &str) -> Result<()> {
    let answer = match client()?.generate(request.clone()).await {
        Ok(mut stream) => stream.next().await.map(|_| ()),
        Err(error) => Err(error),
    };

    let error = answer.err().with_context(|| format!("the request was served: {request:?}"))?;
    let status = error.status().with_context(|| format!("no status: {error}"))?;
    let actual = (status.code(), Reason::of(status).unwrap_or_default(), field(status));
    ensure!(
        actual == (code, reason.to_owned(), invalid.to_owned()),
        "{request:?} was refused with {status:?}"
    );
    ensure!(status.message().len() > 10, "the message is too short: {status:?}");

    Ok(())
}

#[tokio::test]
async fn a_model_that_is_not_served_is_not_found() -> Result<()> {
    let unknown = [
        GenerateRequest { model: "no-such-model".to_owned(), ..valid_request() },
        GenerateRequest { version: "77".to_owned(), ..valid_request() },
    ];
    for request in unknown {
        expect_refusal(request, Code::NotFound, "UNKNOWN_MODEL", "").await?;
    }

    let adapter = GenerateRequest { adapter: "mine".to_owned(), ..valid_request() };
    expect_refusal(adapter, Code::InvalidArgument, "UNKNOWN_ADAPTER", "adapter").await?;
    let unnamed = GenerateRequest { model: String::new(), ..valid_request() };
    expect_refusal(unnamed, Code::InvalidArgument, "INVALID_PARAMETER", "model").await
}

#[tokio::test]
async fn an_empty_prompt_is_refused() -> Result<()> {
    for prompt in
        [None, Some(Prompt::Text(String::new())), Some(Prompt::Tokens(TokenIds { ids: Vec::new() }))]
    {
        let request = GenerateRequest { prompt, ..valid_request() };
        expect_refusal(request, Code::InvalidArgument, "INVALID_PARAMETER", "prompt").await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_prompt_longer_than_the_context_is_refused() -> Result<()> {
    for prompt in [
        Prompt::Text("word ".repeat(9_000)),
        Prompt::Tokens(TokenIds { ids: vec![1; 9_000] }),
        // Long enough to be refused before tokenization.
        Prompt::Text("x".repeat(5_000_000)),
    ] {
        let request = GenerateRequest { prompt: Some(prompt), ..valid_request() };
        expect_refusal(request, Code::InvalidArgument, "PROMPT_TOO_LONG", "prompt").await?;
    }

    Ok(())
}

#[tokio::test]
async fn a_token_outside_the_vocabulary_is_refused() -> Result<()> {
    let request = GenerateRequest {
        prompt: Some(Prompt::Tokens(TokenIds { ids: vec![1, 4_000_000] })),
        ..valid_request()
    };
    expect_refusal(request, Code::InvalidArgument, "INVALID_PARAMETER", "tokens").await
}

#[tokio::test]
async fn the_refusal_of_an_invalid_parameter_names_it() -> Result<()> {
    let base = Sampling { max_tokens: Some(2), ..Default::default() };
    let stop = |stop: Vec<String>| Sampling { stop, ..base.clone() };
    let cases = [
        (Sampling { temperature: Some(-1.0), ..base.clone() }, "temperature"),
        (Sampling { temperature: Some(f32::NAN), ..base.clone() }, "temperature"),
        (Sampling { temperature: Some(f32::INFINITY), ..base.clone() }, "temperature"),
        (Sampling { top_p: Some(0.0), ..base.clone() }, "top_p"),
        (Sampling { top_p: Some(1.5), ..base.clone() }, "top_p"),
        (Sampling { min_p: Some(-0.5), ..base.clone() }, "min_p"),
        (Sampling { repetition_penalty: Some(0.0), ..base.clone() }, "repetition_penalty"),
        (Sampling { max_tokens: Some(0), ..base.clone() }, "max_tokens"),
        (Sampling { min_tokens: Some(3), ..base.clone() }, "min_tokens"),
        (Sampling { n: Some(0), ..base.clone() }, "n"),
        (Sampling { n: Some(17), ..base.clone() }, "n"),
        (Sampling { logprobs: Some(21), ..base.clone() }, "logprobs"),
        (stop(vec!["x".to_owned(); 65]), "stop"),
        (stop(vec![String::new()]), "stop"),
        (stop(vec!["x".repeat(257)]), "stop"),
    ];

    for (sampling, name) in cases {
        expect_refusal(with(sampling), Code::InvalidArgument, "INVALID_PARAMETER", name).await?;
    }

    Ok(())
}

#[tokio::test]
async fn the_refusal_of_an_unknown_parameter_names_it() -> Result<()> {
    let colour = InferParameter { parameter_choice: Some(ParameterChoice::Int64Param(3)) };
    let text = InferInputTensor {
        name: "text_input".to_owned(),
        datatype: "BYTES".to_owned(),
        shape: vec![1],
        contents: Some(InferTensorContents { bytes_contents: vec![b"Hello".to_vec()], ..Default::default() }),
        ..Default::default()
    };

    let request = ModelInferRequest {
        model_name: MODEL.to_owned(),
        inputs: vec![text],
        parameters: [("colour".to_owned(), colour)].into_iter().collect(),
        ..Default::default()
    };
    let answer = GrpcInferenceServiceClient::new(channel()?).model_infer(request).await;
    let status = answer.err().context("the parameter colour was accepted")?;
    assert_eq!((status.code(), field(&status).as_str()), (Code::InvalidArgument, "colour"), "{status:?}");

    Ok(())
}

#[tokio::test]
async fn an_empty_or_too_long_chat_is_refused() -> Result<()> {
    let chat = |messages| ChatRequest { model: MODEL.to_owned(), messages, ..Default::default() };
    let long = ChatMessage { role: "user".to_owned(), content: "word ".repeat(9_000) };
    let cases = [
        (chat(Vec::new()), "INVALID_PARAMETER", "messages"),
        (chat(vec![long]), "PROMPT_TOO_LONG", "prompt"),
    ];

    for (request, reason, invalid) in cases {
        let Err(ClientError::Call { status, .. }) = client()?.chat(request).await else {
            panic!("the request with invalid {invalid} was accepted")
        };

        let actual = (status.code(), Reason::of(&status), field(&status));
        assert_eq!(
            actual,
            (Code::InvalidArgument, Some(reason.to_owned()), invalid.to_owned()),
            "{status:?}"
        );
    }

    Ok(())
}

#[tokio::test]
async fn an_unsupported_call_or_model_has_a_status_that_names_the_reason() -> Result<()> {
    let mut raw = InferenceServiceClient::new(channel()?);
    for (texts, invalid) in [(vec!["Hello".to_owned()], "model"), (Vec::new(), "input")] {
        let embed = raw.embed(EmbedRequest { model: MODEL.to_owned(), texts, ..Default::default() }).await;
        let status = embed.err().context("the model has no embeddings")?;
        assert_eq!((status.code(), field(&status).as_str()), (Code::InvalidArgument, invalid), "{status}");
    }

    let request =
        TokenizeRequest { model: "no-such-model".to_owned(), text: "Hello".to_owned(), ..Default::default() };
    let Err(ClientError::Call { status, .. }) = client()?.tokenize(request).await else {
        panic!("an unknown model tokenized a text")
    };

    assert_eq!((status.code(), Reason::of(&status).as_deref()), (Code::NotFound, Some("UNKNOWN_MODEL")));
    Ok(())
}

#[test]
fn commands_print_the_reason_of_a_refusal() -> Result<()> {
    let generate = |options: &[&str]| {
        READ_ONLY_CLUSTER.get()?.run(&[&["generate", "Hello", "--max-tokens", "2"], options].concat())
    };
    check_refusal(&generate(&["--model", "no-such-model"])?, 1, &["no-such-model"])?;

    for value in ["-1", "nan", "inf"] {
        check_refusal(&generate(&["--temperature", value])?, 1, &["temperature"])?;
    }

    check_refusal(&generate(&["--top-p", "-0.5"])?, 1, &["top_p"])?;
    let long = "word ".repeat(9_000);
    check_refusal(&READ_ONLY_CLUSTER.get()?.run_with_input(&["generate"], &long)?, 1, &["8192"])?;
    assert!(!stdout_of(generate(&[])?)?.is_empty(), "a valid request is served after all refusals");

    Ok(())
}
