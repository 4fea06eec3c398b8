//! Writes a transcription as JSON, text, subtitles or events.

use axum::Json;
use axum::http::header::CONTENT_TYPE;
use axum::response::sse::Event;
use axum::response::{IntoResponse, Response};
use helixflow_proto::v1::{Transcription, TranscriptionSegment};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use super::TranscriptionFormat;
use crate::api::http::events::{Convert, named};

/// The text of speech. Only `verbose_json` has the language, the duration and the times.
#[derive(Debug, Serialize, JsonSchema)]
pub(in crate::api::http) struct TranscriptionObject {
    text: String,
    usage: AudioUsage,
    #[serde(skip_serializing_if = "Option::is_none")]
    language: Option<String>,
    /// In seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    duration: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    segments: Option<Vec<SegmentObject>>,
    /// Present if they were requested and the engine reports them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    words: Vec<WordObject>,
}

#[derive(Debug, Serialize, JsonSchema)]
struct AudioUsage {
    /// Always `duration`.
    #[serde(rename = "type")]
    kind: &'static str,
    seconds: u32,
}

#[derive(Debug, Serialize, JsonSchema)]
struct SegmentObject {
    id: usize,
    /// Always 0.
    seek: u32,
    start: f64,
    end: f64,
    text: String,
    tokens: Vec<u32>,
    /// Always 0.
    temperature: f64,
    avg_logprob: f64,
    compression_ratio: f64,
    no_speech_prob: f64,
}

#[derive(Debug, Serialize, JsonSchema)]
struct WordObject {
    word: String,
    start: f64,
    end: f64,
}

impl TranscriptionObject {
    fn new(
        Transcription { text, language, seconds, segments, words }: Transcription,
        is_verbose: bool,
    ) -> Self {
        let segment = |(id, part): (usize, TranscriptionSegment)| SegmentObject {
            id,
            seek: 0,
            start: part.start,
            end: part.end,
            text: part.text,
            tokens: part.tokens,
            temperature: 0.0,
            avg_logprob: part.average_logprob,
            compression_ratio: part.compression_ratio,
            no_speech_prob: part.no_speech_probability,
        };

        Self {
            text,
            usage: AudioUsage { kind: "duration", seconds: seconds.ceil() as u32 },
            language: is_verbose.then_some(language),
            duration: is_verbose.then_some(seconds),
            segments: is_verbose.then(|| segments.into_iter().enumerate().map(segment).collect()),
            words: words
                .into_iter()
                .map(|word| WordObject { word: word.text, start: word.start, end: word.end })
                .collect(),
        }
    }
}

pub(super) fn whole(transcription: Transcription, format: TranscriptionFormat) -> Response {
    match format {
        TranscriptionFormat::Json => Json(TranscriptionObject::new(transcription, false)).into_response(),
        TranscriptionFormat::VerboseJson => {
            Json(TranscriptionObject::new(transcription, true)).into_response()
        }
        TranscriptionFormat::Text => format!("{}\n", transcription.text).into_response(),
        TranscriptionFormat::Srt => subtitles(&transcription.segments, false).into_response(),
        TranscriptionFormat::Vtt => {
            ([(CONTENT_TYPE, "text/vtt; charset=utf-8")], subtitles(&transcription.segments, true))
                .into_response()
        }
    }
}

/// Writes a complete transcription as events.
pub(super) struct TranscriptionEvents;

impl Convert<Transcription> for TranscriptionEvents {
    fn next(&mut self, Transcription { text, .. }: Transcription) -> Vec<Event> {
        vec![
            named("transcript.text.delta", json!({ "delta": text })),
            named("transcript.text.done", json!({ "text": text })),
        ]
    }
}

fn subtitles(segments: &[TranscriptionSegment], is_vtt: bool) -> String {
    let time = |seconds: f64| {
        let millis = (seconds * 1000.0).round() as u64;
        let separator = if is_vtt { '.' } else { ',' };
        let hours = millis / 3_600_000;
        let minutes = millis / 60_000 % 60;
        let seconds = millis / 1000 % 60;
        format!("{hours:02}:{minutes:02}:{seconds:02}{separator}{:03}", millis % 1000)
    };

    let cue = |(number, segment): (usize, &TranscriptionSegment)| {
        // An empty line would end the cue, and WebVTT reads tags.
        let mut text = segment.text.split_whitespace().collect::<Vec<_>>().join(" ");
        if is_vtt {
            text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        }
        format!("{number}\n{} --> {}\n{text}\n\n", time(segment.start), time(segment.end))
    };

    let header = if is_vtt { "WEBVTT\n\n" } else { "" }.to_owned();
    std::iter::once(header).chain((1..).zip(segments).map(cue)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subtitles_keep_their_text_inside_its_cue() {
        let segments = [TranscriptionSegment {
            text: " a <b>\n\nc".to_owned(),
            start: 0.5,
            end: 3661.0049,
            ..Default::default()
        }];

        assert_eq!(subtitles(&segments, false), "1\n00:00:00,500 --> 01:01:01,005\na <b> c\n\n");
        assert_eq!(
            subtitles(&segments, true),
            "WEBVTT\n\n1\n00:00:00.500 --> 01:01:01.005\na &lt;b&gt; c\n\n"
        );
    }
}
