//! OpenAI-compatible `POST /v1/audio/transcriptions`.

mod reply;

use std::convert::Infallible;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{StreamExt, TryFutureExt};
use helixflow_proto::v1::ShardTranscribeRequest;
use multer::Multipart;
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::ApiError;
use super::{HttpApi, body, events, intake};
use crate::dispatch::model_name::ModelName;
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;
pub(super) use reply::TranscriptionObject;

/// The size of the largest audio file, as at OpenAI.
const MAX_AUDIO_BYTES: usize = 25 << 20;
/// The size of each other field.
const MAX_FIELD_BYTES: usize = 16 << 10;
const MAX_FIELDS: usize = 32;

/// A request to convert speech to text, sent as `multipart/form-data`.
#[derive(Debug, Default, JsonSchema)]
pub(super) struct TranscriptionRequest {
    /// The id or an alias of a served model.
    model: String,
    /// An audio file of at most 25 MiB, in a format that the engine reads, such as WAV, FLAC, MP3, Ogg or WebM.
    #[schemars(with = "String", extend("format" = "binary"))]
    file: Bytes,
    /// An ISO 639-1 code, such as `en`. By default, the model detects the language.
    language: Option<String>,
    /// Text that precedes the speech, or that shows how names are spelled.
    prompt: Option<String>,
    response_format: Option<TranscriptionFormat>,
    temperature: Option<f32>,
    /// `segment`, `word` or both, for `verbose_json`.
    #[schemars(rename = "timestamp_granularities[]")]
    granularities: Option<Vec<String>>,
    /// Sends the text as server-sent events, once it is complete.
    stream: Option<bool>,
}

/// The form of a transcription.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum TranscriptionFormat {
    #[default]
    Json,
    Text,
    VerboseJson,
    Srt,
    Vtt,
}

impl TranscriptionRequest {
    async fn read(body: Vec<u8>, boundary: String, ignored: &IgnoredFields) -> Result<Self, ApiError> {
        let malformed =
            |error: multer::Error| RequestError::invalid("", format!("the form cannot be read: {error}"));
        let body = futures::stream::iter([Ok::<_, Infallible>(body)]);
        let mut form = Multipart::new(body, boundary);
        let mut request = Self::default();
        while let Some((index, field)) = form.next_field_with_idx().await.map_err(malformed)? {
            let name = field.name().unwrap_or_default().to_owned();
            let value = field.bytes().await.map_err(malformed)?;
            let limit = if name == "file" { MAX_AUDIO_BYTES } else { MAX_FIELD_BYTES };
            if value.len() > limit || index >= MAX_FIELDS {
                let text = format!(
                    "the form is too large: send a file of at most {} MiB, and up to {MAX_FIELDS} fields of {} KiB",
                    MAX_AUDIO_BYTES >> 20,
                    MAX_FIELD_BYTES >> 10
                );
                return Err(ApiError::with_code(
                    StatusCode::PAYLOAD_TOO_LARGE,
                    RequestError::invalid("file", text),
                ));
            }

            if name == "file" {
                request.file = value;
            } else if !value.is_empty() {
                request.set(&name, String::from_utf8_lossy(&value).into_owned(), ignored)?;
            }
        }

        for (name, is_missing) in [("model", request.model.is_empty()), ("file", request.file.is_empty())] {
            if is_missing {
                return Err(RequestError::invalid(name, format!("missing or empty parameter: {name}")).into());
            }
        }

        Ok(request)
    }

    fn set(&mut self, name: &str, value: String, ignored: &IgnoredFields) -> Result<(), RequestError> {
        let invalid = |expected: &str| RequestError::invalid(name, format!("{name} must be {expected}"));
        match name.trim_end_matches("[]") {
            "model" => self.model = value,
            // Browsers and phones name a locale, such as `en-US`.
            "language" => self.language = value.split(['-', '_']).next().map(str::to_lowercase),
            "prompt" => self.prompt = Some(value),
            "response_format" => {
                let format = serde_json::from_value(value.into());
                self.response_format = format.map_err(|_| invalid("json, text, verbose_json, srt or vtt"))?;
            }
            "temperature" => {
                let temperature = value.parse().ok().filter(|value| (0.0..=2.0).contains(value));
                self.temperature = Some(temperature.ok_or_else(|| invalid("a number from 0 to 2"))?);
            }
            "timestamp_granularities" if ["segment", "word"].contains(&value.as_str()) => {
                self.granularities.get_or_insert_default().push(value);
            }
            "timestamp_granularities" => return Err(invalid("segment or word")),
            "stream" => {
                self.stream = Some(value.to_lowercase().parse().map_err(|_| invalid("true or false"))?);
            }
            other => ignored.add(other),
        }

        Ok(())
    }
}

pub(super) async fn create(State(api): State<HttpApi>, request: Request) -> Result<Response, ApiError> {
    let ticket = intake::ticket(&request)?;
    let ignored = IgnoredFields::of(&request);
    let kind = request.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    let boundary = kind.and_then(|kind| multer::parse_boundary(kind).ok()).ok_or_else(|| {
        let text = "send the audio as multipart/form-data, as with `curl -F file=@speech.wav -F model=MODEL`";
        ApiError::with_code(StatusCode::UNSUPPORTED_MEDIA_TYPE, RequestError::invalid("", text))
    })?;

    let limit = MAX_AUDIO_BYTES + MAX_FIELDS * MAX_FIELD_BYTES;
    let body = body::read(request, limit, &ticket, api.inference.decompressor()).await?;
    let request = TranscriptionRequest::read(body, boundary, &ignored).await?;
    let model = ModelName::any_version(request.model);
    api.inference.admit(&ticket, Some(&model)).await?;

    let format = request.response_format.unwrap_or_default();
    let wants_words = request.granularities.iter().flatten().any(|granularity| granularity == "word");
    let message = ShardTranscribeRequest {
        audio: request.file,
        language: request.language.unwrap_or_default(),
        prompt: request.prompt.unwrap_or_default(),
        temperature: request.temperature,
        with_segments: !matches!(format, TranscriptionFormat::Json | TranscriptionFormat::Text),
        with_words: wants_words && format == TranscriptionFormat::VerboseJson,
        ..Default::default()
    };

    let may_wake = api.inference.may_wake(&model, &ticket.context);
    let run = async move {
        let (headers, transcription, _) =
            api.inference.run_transcription(&model, message, &ticket).await?.into_parts();
        Ok::<_, RequestError>((headers.into_headers(), transcription))
    };

    if request.stream != Some(true) {
        let (quota_headers, transcription) = run.await?;
        return Ok((quota_headers, reply::whole(transcription, format)).into_response());
    }

    let run =
        run.map_ok(|(headers, transcription)| (headers, futures::stream::iter([Ok(transcription)]).boxed()));
    let (quota_headers, items) = events::start(may_wake, Box::pin(run)).await?;
    Ok((quota_headers, events::respond(items, reply::TranscriptionEvents)).into_response())
}
