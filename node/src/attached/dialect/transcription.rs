//! OpenAI's audio transcriptions.

use bytes::Bytes;
use helixflow_proto::v1::{ShardTranscribeRequest, Transcription, TranscriptionSegment};
use serde_json::Value;

use crate::attached::error::EngineError;

pub(crate) const PATH: &str = "/v1/audio/transcriptions";

/// The header of a WAV file with [`SILENCE_BYTES`] of mono 16-bit samples at 16 kHz.
const WAV_HEADER: &[u8] =
    b"RIFF\xa4\x0c\0\0WAVEfmt \x10\0\0\0\x01\0\x01\0\x80\x3e\0\0\0\x7d\0\0\x02\0\x10\0data\x80\x0c\0\0";
const SILENCE_BYTES: usize = 3200;

/// The fields of a request, and its file.
pub(crate) struct Form {
    fields: Vec<(&'static str, String)>,
    audio: Bytes,
}

impl Form {
    pub(crate) fn new(request: ShardTranscribeRequest) -> Self {
        let ShardTranscribeRequest {
            audio, language, prompt, temperature, with_segments, with_words, ..
        } = request;
        let format = if with_segments || with_words { "verbose_json" } else { "json" };
        let granularities = [("segment", with_segments), ("word", with_words)]
            .into_iter()
            .filter(|(_, is_wanted)| *is_wanted);

        let mut fields = vec![
            ("response_format", format.to_owned()),
            ("language", language),
            ("prompt", prompt),
            ("temperature", temperature.map(|value| value.to_string()).unwrap_or_default()),
        ];
        fields.extend(granularities.map(|(name, _)| ("timestamp_granularities[]", name.to_owned())));
        fields.retain(|(_, value)| !value.is_empty());
        Self { fields, audio }
    }

    /// Returns a request for one token from a tenth of a second of silence. Detecting the language would double its cost.
    pub(crate) fn probe() -> Self {
        let fields = vec![("language", "en".to_owned()), ("max_completion_tokens", "1".to_owned())];
        Self { fields, audio: [WAV_HEADER, &[0; SILENCE_BYTES]].concat().into() }
    }

    pub(crate) fn audio_bytes(&self) -> usize {
        self.audio.len()
    }

    /// Returns the content type and the body. The boundary is a hash of the parts, so none of them contains it.
    pub(crate) fn encode(&self, model: &str) -> (String, Bytes) {
        let fields = || {
            [("model", model)]
                .into_iter()
                .chain(self.fields.iter().map(|(name, value)| (*name, value.as_str())))
        };

        let mut hash = ring::digest::Context::new(&ring::digest::SHA256);
        fields().for_each(|(_, value)| hash.update(value.as_bytes()));
        hash.update(&self.audio);

        let boundary = hex::encode(hash.finish());
        let start = |name: &str| format!("--{boundary}\r\nContent-Disposition: form-data; name=\"{name}\"");
        let mut head: String =
            fields().map(|(name, value)| format!("{}\r\n\r\n{value}\r\n", start(name))).collect();
        head += &format!(
            "{}; filename=\"audio\"\r\nContent-Type: application/octet-stream\r\n\r\n",
            start("file")
        );

        let body = [head.as_bytes(), &self.audio, format!("\r\n--{boundary}--\r\n").as_bytes()].concat();
        (format!("multipart/form-data; boundary={boundary}"), body.into())
    }
}

pub(crate) fn read(answer: &Value) -> Result<Transcription, EngineError> {
    let text = answer["text"]
        .as_str()
        .ok_or_else(|| EngineError::Failed("the engine's transcription has no text".to_owned()))?;

    // Some releases of vLLM write the duration as a string.
    let number = |value: &Value| value.as_f64().or_else(|| value.as_str()?.parse().ok());
    let segment = |part: &Value| TranscriptionSegment {
        text: part["text"].as_str().or(part["word"].as_str()).unwrap_or_default().to_owned(),
        start: number(&part["start"]).unwrap_or_default(),
        end: number(&part["end"]).unwrap_or_default(),
        tokens: serde_json::from_value(part["tokens"].clone()).unwrap_or_default(),
        average_logprob: number(&part["avg_logprob"]).unwrap_or_default(),
        compression_ratio: number(&part["compression_ratio"]).unwrap_or_default(),
        no_speech_probability: number(&part["no_speech_prob"]).unwrap_or_default(),
    };

    let list = |name: &str| answer[name].as_array().into_iter().flatten().map(segment).collect();
    Ok(Transcription {
        text: text.trim().to_owned(),
        language: answer["language"].as_str().unwrap_or_default().to_owned(),
        seconds: number(&answer["duration"])
            .or_else(|| number(&answer["usage"]["seconds"]))
            .unwrap_or_default(),
        segments: list("segments"),
        words: list("words"),
    })
}
