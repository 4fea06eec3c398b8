//! The OpenAPI document of the HTTP API, generated from the request and response types.
//!
//! A field marked `schemars(!default)` is required in the document, although the gateway tolerates its absence: making it optional
//! would change the constructors of generated clients.

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};

use super::batches::CreateBatchRequest;
use super::batches::objects::{BatchObject, DeletedFile, FileObject, Page};
use super::chat::ChatRequest;
use super::chat_reply::{ChatChunk, ChatCompletion};
use super::completions::CompletionRequest;
use super::completions_reply::Completion;
use super::embeddings::{EmbeddingList, EmbeddingsRequest};
use super::error::ErrorBody;
use super::messages::{MessagesRequest, TokenCount};
use super::messages_reply::MessageObject;
use super::models::{ModelList, ModelObject};
use super::parameters::SamplingOptions;
use super::rerank::{RerankList, RerankRequest};
use super::responses::stored::DeletedResponse;
use super::responses::{ResponseObject, ResponsesRequest};
use super::template_options::TemplateOptions;
use super::tokenize::{DetokenizeRequest, TokenList, TokenText, TokenizeRequest};
use super::transcriptions::{TranscriptionObject, TranscriptionRequest};

/// Where schemas are in the document.
const SCHEMAS: &str = "/components/schemas";

/// Collects the schemas that the paths refer to. Requests and answers share no type.
struct Schemas {
    requests: SchemaGenerator,
    answers: SchemaGenerator,
}

impl Schemas {
    fn new() -> Self {
        let settings =
            SchemaSettings::draft2020_12().with(|settings| settings.definitions_path = SCHEMAS.into());
        Self {
            requests: settings.clone().for_deserialize().into_generator(),
            answers: settings.for_serialize().into_generator(),
        }
    }

    /// A part of a request: what has a default may be absent.
    fn of<T: JsonSchema>(&mut self) -> Value {
        self.requests.subschema_for::<T>().to_value()
    }

    /// An answer: only what is not always written may be absent.
    fn answer<T: JsonSchema>(&mut self) -> Value {
        self.answers.subschema_for::<T>().to_value()
    }

    /// A request has the parameters of its interface and the shared ones.
    fn request<T: JsonSchema>(&mut self) -> Value {
        json!({ "allOf": [self.of::<T>(), self.of::<SamplingOptions>()] })
    }

    fn chat<T: JsonSchema>(&mut self) -> Value {
        json!({ "allOf": [self.of::<T>(), self.of::<SamplingOptions>(), self.of::<TemplateOptions>()] })
    }

    fn definitions(mut self) -> Map<String, Value> {
        let mut schemas = self.requests.take_definitions(true);
        schemas.extend(self.answers.take_definitions(true));
        describe_unions(&mut schemas);
        schemas
    }
}

/// Describes unions so that generated clients tell their variants apart: exactly one applies, and one with a `type` has a schema of its
/// own, to which the `type` leads.
fn describe_unions(schemas: &mut Map<String, Value>) {
    let mut named = Map::new();
    for (union, schema) in schemas.iter_mut() {
        let Some(schema) = schema.as_object_mut() else { continue };
        if let Some(variants) = schema.remove("anyOf") {
            schema.insert("oneOf".to_owned(), variants);
        }

        let mut mapping = Map::new();
        for variant in schema.get_mut("oneOf").and_then(Value::as_array_mut).into_iter().flatten() {
            let Some(kind) =
                variant.pointer("/properties/type/const").and_then(Value::as_str).map(str::to_owned)
            else {
                continue;
            };

            let name = format!("{union}{}", in_camel_case(&kind));
            let reference = format!("#{SCHEMAS}/{name}");
            named.insert(name, std::mem::replace(variant, json!({ "$ref": reference })));
            mapping.insert(kind, reference.into());
        }

        if !mapping.is_empty() {
            schema.insert("discriminator".to_owned(), json!({ "propertyName": "type", "mapping": mapping }));
        }
    }

    schemas.extend(named);
}

/// Returns `ToolUse` for `tool_use`.
fn in_camel_case(name: &str) -> String {
    let mut before = '_';
    let letters = name.chars().map(|letter| {
        let begins_word = std::mem::replace(&mut before, letter) == '_';
        if begins_word { letter.to_ascii_uppercase() } else { letter }
    });
    letters.filter(|letter| *letter != '_').collect()
}

fn content(kind: &str, schema: &Value) -> Value {
    json!({ kind: { "schema": schema } })
}

/// Describes a path that creates an answer. With `stream`, it may also be sent in pieces.
fn generate(id: &str, summary: &str, [request, answer, stream]: [Value; 3]) -> Value {
    let mut answers = content("application/json", &answer);
    answers["text/event-stream"] = json!({ "schema": stream });
    create(id, summary, &request, &answers)
}

fn create(id: &str, summary: &str, request: &Value, answers: &Value) -> Value {
    json!({ "post": {
        "operationId": id,
        "summary": summary,
        "requestBody": { "required": true, "content": content("application/json", request) },
        "responses": { "200": { "description": "The answer", "content": answers }, "default": { "$ref": "#/components/responses/Error" } },
    }})
}

fn read(id: &str, summary: &str, answer: &Value) -> Value {
    json!({ "get": {
        "operationId": id,
        "summary": summary,
        "responses": {
            "200": { "description": "The answer", "content": content("application/json", answer) },
            "default": { "$ref": "#/components/responses/Error" },
        },
    }})
}

fn transcriptions(schemas: &mut Schemas) -> Value {
    let mut answers = content("application/json", &schemas.answer::<TranscriptionObject>());
    answers["text/plain"] = json!({ "schema": { "type": "string" } });
    let mut path = create("createTranscription", "Convert speech to text", &Value::Null, &answers);
    path["post"]["requestBody"]["content"] =
        content("multipart/form-data", &schemas.of::<TranscriptionRequest>());
    path
}

fn id_parameter() -> Value {
    json!([{ "name": "id", "in": "path", "required": true, "schema": { "type": "string" } }])
}

fn add_batches(paths: &mut Value, schemas: &mut Schemas) {
    let file = schemas.answer::<FileObject>();
    let batch = schemas.answer::<BatchObject>();
    let binary = json!({ "type": "string", "format": "binary" });
    for (path, method, id, summary, answer) in [
        ("/v1/files", "post", "createFile", "Upload a file of requests", &file),
        ("/v1/files", "get", "listFiles", "The tenant's files", &schemas.answer::<Page<FileObject>>()),
        ("/v1/files/{id}", "get", "retrieveFile", "A file", &file),
        ("/v1/files/{id}", "delete", "deleteFile", "Delete a file", &schemas.answer::<DeletedFile>()),
        ("/v1/files/{id}/content", "get", "downloadFile", "The content of a file", &binary),
        ("/v1/batches", "post", "createBatch", "Create a batch", &batch),
        ("/v1/batches", "get", "listBatches", "The tenant's batches", &schemas.answer::<Page<BatchObject>>()),
        ("/v1/batches/{id}", "get", "retrieveBatch", "A batch", &batch),
        ("/v1/batches/{id}/cancel", "post", "cancelBatch", "Cancel a batch", &batch),
    ] {
        paths[path][method] = read(id, summary, answer)["get"].take();
        if path.contains("{id}") {
            paths[path]["parameters"] = id_parameter();
        }
    }

    paths["/v1/files/{id}/content"]["get"]["responses"]["200"]["content"] =
        content("application/octet-stream", &binary);
    let fields = json!({ "file": binary, "purpose": { "type": "string" } });
    let form = content(
        "multipart/form-data",
        &json!({ "type": "object", "required": ["file", "purpose"], "properties": fields }),
    );

    let query = |name: &str, kind: &str| json!({ "name": name, "in": "query", "schema": { "type": kind } });
    for (path, body) in [
        ("/v1/files", form),
        ("/v1/batches", content("application/json", &schemas.of::<CreateBatchRequest>())),
    ] {
        paths[path]["post"]["requestBody"] = json!({ "required": true, "content": body });
        paths[path]["get"]["parameters"] = json!([query("after", "string"), query("limit", "integer")]);
    }
}

/// Returns the document.
pub(super) fn document() -> Value {
    let mut schemas = Schemas::new();
    let chat = [
        schemas.chat::<ChatRequest>(),
        schemas.answer::<ChatCompletion>(),
        schemas.answer::<ChatChunk<'_>>(),
    ];

    let completions = [
        schemas.request::<CompletionRequest>(),
        schemas.answer::<Completion>(),
        schemas.answer::<Completion>(),
    ];

    let event = json!({ "description": "Events as Anthropic defines them", "type": "object" });
    let messages = [schemas.chat::<MessagesRequest>(), schemas.answer::<MessageObject>(), event];
    let event = json!({ "description": "Events as OpenAI defines them", "type": "object" });
    let responses = [schemas.chat::<ResponsesRequest>(), schemas.answer::<ResponseObject>(), event];
    let embeddings = content("application/json", &schemas.answer::<EmbeddingList>());
    let ranking = content("application/json", &schemas.answer::<RerankList>());

    let [count, tokens, text] =
        [schemas.answer::<TokenCount>(), schemas.answer::<TokenList>(), schemas.answer::<TokenText>()]
            .map(|schema| content("application/json", &schema));

    let tokenize = json!({ "allOf": [schemas.of::<TokenizeRequest>(), schemas.of::<TemplateOptions>()] });
    let mut model = read("retrieveModel", "A served model", &schemas.answer::<ModelObject>());
    let mut stored = read("retrieveResponse", "A stored response", &schemas.answer::<ResponseObject>());
    stored["delete"] =
        read("deleteResponse", "Delete a stored response", &schemas.answer::<DeletedResponse>())["get"]
            .take();

    for path in [&mut model, &mut stored] {
        path["parameters"] = id_parameter();
    }

    let error = schemas.answer::<ErrorBody>();
    let mut paths = json!({
        "/v1/chat/completions": generate("createChatCompletion", "Create a chat completion", chat),
        "/v1/completions": generate("createCompletion", "Create a text completion", completions),
        "/v1/messages": generate("createMessage", "Create a message (Anthropic-compatible)", messages),
        "/v1/messages/count_tokens": create("countMessageTokens", "Count the tokens of a prompt", &schemas.chat::<MessagesRequest>(), &count),
        "/v1/responses": generate("createResponse", "Create a model response", responses),
        "/v1/responses/{id}": stored,
        "/v1/embeddings": create("createEmbedding", "Create embeddings", &schemas.of::<EmbeddingsRequest>(), &embeddings),
        "/v1/audio/transcriptions": transcriptions(&mut schemas),
        "/v1/rerank": create("createRerank", "Rerank documents", &schemas.of::<RerankRequest>(), &ranking),
        "/tokenize": create("tokenize", "Convert a text or a chat to tokens", &tokenize, &tokens),
        "/detokenize": create("detokenize", "Convert tokens to text", &schemas.of::<DetokenizeRequest>(), &text),
        "/v1/models": read("listModels", "The served models", &schemas.answer::<ModelList>()),
        "/v1/models/{id}": model,
        "/v1/codex/models": read("listCodexModels", "The served models as a catalog for Codex", &json!({ "type": "object" })),
    });
    add_batches(&mut paths, &mut schemas);

    json!({
        "openapi": "3.1.0",
        "info": { "title": "HelixFlow", "version": env!("CARGO_PKG_VERSION") },
        "security": [{ "key": [] }],
        "paths": paths,
        "components": {
            "schemas": schemas.definitions(),
            "responses": { "Error": { "description": "The request was refused or has failed", "content": content("application/json", &error) } },
            "securitySchemes": { "key": { "type": "http", "scheme": "bearer" } },
        },
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// `make openapi` sets it.
    const WRITE: &str = "HELIXFLOW_WRITE_OPENAPI";

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test compares a file of the repository")]
    fn the_document_in_the_repository_is_current() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/openapi.json");
        let current = serde_json::to_string_pretty(&document()).expect("a document") + "\n";
        if std::env::var_os(WRITE).is_some() {
            std::fs::write(&path, &current).expect("a file that can be written");
        }

        let known = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(known == current, "docs/openapi.json is out of date: run `make openapi`");
    }
}
