//! The routes that a gateway publishes, a sample request for each, and a way to call any of them with an API key.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use helixflow_model::Peer;
use helixflow_proto::context::{ClientIdentity, Credential, Trust};
use helixflow_proto::error::Reason;
use helixflow_proto::inference::model_infer_request::InferInputTensor;
use helixflow_proto::inference::{InferTensorContents, ModelInferRequest, ModelMetadataRequest};
use helixflow_proto::v1::resume_request::Request as Begun;
use helixflow_proto::v1::{
    ChatInput, ChatRequest, ChatTurn, EmbedRequest, GenerateRequest, RerankRequest, ResumeRequest,
    StreamStart, TokenizeRequest,
};
use http_body_util::BodyExt;
use prost::Message;
use prost_types::{FileDescriptorProto, MethodDescriptorProto};
use serde_json::{Value, json};
use tonic::{Code, Status};
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tower::{Layer, ServiceExt};

use super::{TestGateway, context_layer, prompt};

pub(super) const TRANSCRIPTIONS: &str = "POST /v1/audio/transcriptions";
pub(super) const UPLOAD: &str = "POST /v1/files";
/// The key that is read-only. Any other is that of the tenant with its name.
pub(super) const VIEWER: &str = "viewer";

/// The response to a call.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Outcome {
    /// The reason of its error; empty without one.
    pub(super) reason: String,
    /// Its body, and the message of a gRPC error.
    pub(super) text: String,
}

impl TestGateway {
    /// Returns the routes of the OpenAPI document, as `METHOD PATH`.
    pub(super) async fn http_routes(&self) -> BTreeSet<String> {
        let document = self.call_http("/openapi.json", None).await.1;
        let paths = document["paths"].as_object().unwrap().iter();
        let routes =
            paths.flat_map(|(path, item)| item.as_object().unwrap().keys().map(move |method| (method, path)));
        let routes = routes.filter(|(method, _)| *method != "parameters");
        routes.map(|(method, path)| format!("{} {path}", method.to_uppercase())).collect()
    }

    /// Returns the methods that reflection lists, by their paths.
    pub(super) async fn grpc_routes(&self) -> Vec<(String, MethodDescriptorProto)> {
        let MessageResponse::ListServicesResponse(list) =
            self.reflect(MessageRequest::ListServices(String::new())).await
        else {
            panic!("no list of services")
        };

        let mut routes = Vec::new();
        for name in list.service.into_iter().map(|service| service.name) {
            let MessageResponse::FileDescriptorResponse(files) =
                self.reflect(MessageRequest::FileContainingSymbol(name.clone())).await
            else {
                panic!("no file for {name}")
            };

            let file = FileDescriptorProto::decode(&files.file_descriptor_proto[0][..]).unwrap();
            let service = file
                .service
                .into_iter()
                .find(|service| name.ends_with(&format!(".{}", service.name())))
                .unwrap();
            routes.extend(
                service.method.into_iter().map(|method| (format!("/{name}/{}", method.name()), method)),
            );
        }

        routes
    }

    async fn reflect(&self, message: MessageRequest) -> MessageResponse {
        let request = ServerReflectionRequest { message_request: Some(message), ..Default::default() };
        let mut client = ServerReflectionClient::new(self.channel.clone());
        let replies = client.server_reflection_info(futures::stream::iter([request])).await.unwrap();
        replies.into_inner().next().await.unwrap().unwrap().message_response.unwrap()
    }

    /// Calls a route over an encrypted connection. The body of a gRPC call has its frame.
    pub(super) async fn call(&self, route: &str, key: Option<&str>, body: Bytes) -> Outcome {
        self.call_with(route, key, Body::from(body)).await
    }

    /// The same with a body that may arrive slowly, or break off.
    pub(super) async fn call_with(&self, route: &str, key: Option<&str>, body: Body) -> Outcome {
        let (method, path) = route.split_once(' ').unwrap_or(("POST", route));
        let kind = match route {
            TRANSCRIPTIONS | UPLOAD => "multipart/form-data; boundary=b",
            _ if route == path => "application/grpc",
            _ => "application/json",
        };
        let mut request = http::Request::builder().method(method).uri(path).header("content-type", kind);
        request = request.header("triton_grpc_error", "true").header("grpc-encoding", "gzip");

        if let Some(key) = key {
            request = request.header("x-api-key", key);
        }

        let peer = Extension(Peer::Anonymous);
        let context = context_layer(Trust::Clients)
            .with_keys(Arc::new(client))
            .on_refusal(Arc::clone(&self.on_refusal));

        let request = request.body(body).unwrap();
        let response = if route == path {
            let call =
                peer.layer(context.layer(self.routes.clone())).oneshot(request.map(tonic::body::Body::new));
            call.await.unwrap().map(Body::new)
        } else {
            peer.layer(context.layer(self.http.clone())).oneshot(request).await.unwrap().map(Body::new)
        };
        outcome(response).await
    }
}

fn client(key: &str) -> Credential {
    let tenant = key.parse().unwrap();
    let is_viewer = key == VIEWER;
    Credential::Of(ClientIdentity {
        tenant,
        user: None,
        key: None,
        max_priority: Default::default(),
        is_viewer,
    })
}

async fn outcome(response: http::Response<Body>) -> Outcome {
    let (head, body) = response.into_parts();
    let body = body.collect().await.unwrap();
    let status = Status::from_header_map(body.trailers().unwrap_or(&head.headers));
    let text = String::from_utf8_lossy(&body.to_bytes()).into_owned();
    match status.filter(|status| status.code() != Code::Ok) {
        Some(status) => {
            let reason = Reason::of(&status).unwrap_or_else(|| format!("{:?}", status.code()));
            Outcome { reason, text: text + status.message() }
        }
        None if head.status.is_success() => Outcome { reason: String::new(), text },
        None => {
            let error: Value = serde_json::from_str(&text).unwrap();
            Outcome { reason: error["error"]["code"].as_str().unwrap().to_owned(), text }
        }
    }
}

/// Returns a gRPC message in its frame.
pub(super) fn frame(is_compressed: bool, message: &[u8]) -> Bytes {
    [&[u8::from(is_compressed)][..], &(message.len() as u32).to_be_bytes(), message].concat().into()
}

pub(super) fn form(fields: &[(&str, &str)]) -> Bytes {
    let part = |(name, value): &(&str, &str)| {
        format!("--b\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n")
    };
    (fields.iter().map(part).collect::<String>() + "--b--\r\n").into()
}

/// Returns a valid request of a route that takes JSON.
pub(super) fn json_sample(route: &str, model: &str) -> Value {
    let mut request = json!({ "model": model, "max_tokens": 1 });
    let (field, value) = match route.rsplit('/').next().unwrap() {
        _ if route.contains("/chat/") || route.contains("/messages") || route.ends_with("/tokenize") => {
            ("messages", json!([{ "role": "user", "content": "x" }]))
        }
        "completions" => ("prompt", json!("x")),
        "detokenize" => ("tokens", json!([1])),
        "rerank" => {
            request["query"] = json!("x");
            ("documents", json!(["x"]))
        }
        _ => ("input", json!("x")),
    };
    request[field] = value;
    request
}

/// Returns a valid request of a gRPC method; an empty one unless the method names a model.
pub(super) fn grpc_sample(route: &str, model: &str) -> Vec<u8> {
    let model = model.to_owned();
    let text = "x".to_owned();
    let generate = GenerateRequest { model: model.clone(), ..prompt("x") };
    match route.rsplit('/').next().unwrap() {
        "Generate" => generate.encode_to_vec(),
        "Chat" | "CountTokens" => {
            let messages = vec![ChatTurn { role: "user".to_owned(), content: text, ..Default::default() }];
            let input = Some(ChatInput { messages, ..Default::default() });
            ChatRequest { model, input, ..Default::default() }.encode_to_vec()
        }
        "Resume" => {
            let start = Some(StreamStart {
                stream_id: "s".to_owned(),
                adapter_sha256: if model == ADAPTER {
                    helixflow_model::AdapterWeights::fixture(1).sha256
                } else {
                    String::new()
                },
                model_version: "1".to_owned(),
                ..Default::default()
            });

            let request = Some(Begun::Generate(generate));
            ResumeRequest { request, start, choices: vec![Default::default()] }.encode_to_vec()
        }
        "Tokenize" => TokenizeRequest { model, text, ..Default::default() }.encode_to_vec(),
        "Embed" => EmbedRequest { model, texts: vec![text], ..Default::default() }.encode_to_vec(),
        "Rerank" => RerankRequest { model, query: text.clone(), documents: vec![text], ..Default::default() }
            .encode_to_vec(),
        "ModelInfer" | "ModelStreamInfer" => {
            let contents =
                Some(InferTensorContents { bytes_contents: vec![text.into()], ..Default::default() });
            let name = "text_input".to_owned();
            let datatype = "BYTES".to_owned();
            let inputs =
                vec![InferInputTensor { name, datatype, shape: vec![1], contents, ..Default::default() }];
            ModelInferRequest { model_name: model, inputs, ..Default::default() }.encode_to_vec()
        }
        "ModelReady" | "ModelMetadata" => {
            ModelMetadataRequest { name: model, ..Default::default() }.encode_to_vec()
        }
        _ => Vec::new(),
    }
}

/// The name of an adapter with the weights of fixture 1.
pub(super) const ADAPTER: &str = "poet";

/// Returns the body of a valid request for any route.
pub(super) fn sample(route: &str, model: &str) -> Bytes {
    match route {
        TRANSCRIPTIONS => form(&[("model", model), ("file", "x")]),
        UPLOAD => form(&[("purpose", "batch"), ("file", "x")]),
        "POST /v1/batches" => {
            json!({ "input_file_id": "f", "endpoint": "/v1/embeddings" }).to_string().into()
        }
        _ if route.starts_with('/') => frame(false, &grpc_sample(route, model)),
        _ if route.starts_with("POST") => json_sample(route, model).to_string().into(),
        _ => Bytes::new(),
    }
}
