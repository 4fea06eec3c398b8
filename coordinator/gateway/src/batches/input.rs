//! Reads a file of requests line by line, and validates it.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::TryStreamExt;
use helixflow_policy::state::LineProblem;
use helixflow_records::entry::digest;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::store::Content;
use crate::request::error::RequestError;
use crate::request::limits::MAX_MESSAGE;

const MAX_REQUESTS: u32 = 50_000;
const MAX_PROBLEMS: usize = 20;
const MAX_ID_BYTES: usize = 512;

/// The first bytes of gzip, zip, zstd, xz and bzip2.
const ARCHIVES: [&[u8]; 5] = [b"\x1f\x8b", b"PK\x03\x04", b"\x28\xb5\x2f\xfd", b"\xfd7zXZ", b"BZh"];

/// OpenAI's code of a problem, and its description.
type Problem = (&'static str, String);

/// The lines of a file that are not empty.
pub(super) struct Lines {
    content: Content,
    rest: Bytes,
    number: u32,
}

impl Lines {
    pub(super) const fn new(content: Content) -> Self {
        Self { content, rest: Bytes::new(), number: 0 }
    }

    /// Returns the next line with its number, without a byte order mark or surrounding white space. One that is too long is cut.
    pub(super) async fn next(&mut self) -> Result<Option<(u32, Bytes)>, RequestError> {
        let mut line = Vec::new();
        loop {
            tokio::task::consume_budget().await;
            if self.rest.is_empty() {
                self.rest = match self.content.try_next().await? {
                    Some(piece) => piece,
                    None if line.is_empty() => return Ok(None),
                    None => Bytes::from_static(b"\n"),
                };
            }

            let end = memchr::memchr(b'\n', &self.rest);
            let piece = self.rest.split_to(end.map_or(self.rest.len(), |end| end + 1));
            if line.len() <= MAX_MESSAGE {
                line.extend_from_slice(&piece);
            }

            if end.is_some() {
                self.number += 1;
                let whole = Bytes::from(std::mem::take(&mut line));
                let text = whole.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&whole).trim_ascii();
                if !text.is_empty() {
                    return Ok(Some((self.number, whole.slice_ref(text))));
                }
            }
        }
    }
}

/// The fields of a line or of its body. They are raw, so that no error of the parser quotes them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Fields<'a> {
    #[serde(borrow)]
    custom_id: Option<&'a RawValue>,
    method: Option<&'a RawValue>,
    url: Option<&'a RawValue>,
    body: Option<&'a RawValue>,
    model: Option<&'a RawValue>,
    stream: Option<&'a RawValue>,
    max_tokens: Option<&'a RawValue>,
    max_completion_tokens: Option<&'a RawValue>,
    max_output_tokens: Option<&'a RawValue>,
    n: Option<&'a RawValue>,
}

/// A valid line.
pub(super) struct LineRequest {
    pub(super) custom_id: String,
    /// A copy, since a slice would keep the rest of the line in memory.
    pub(super) body: Bytes,
    /// The limit of all its choices together.
    pub(super) max_tokens: Option<u32>,
    model: String,
}

impl LineRequest {
    pub(super) fn parse(line: &[u8], endpoint: &str) -> Result<Self, Problem> {
        let text = |value: Option<&RawValue>| serde_json::from_str::<String>(value?.get()).ok();
        let check =
            |holds: bool, code, message: &str| if holds { Ok(()) } else { Err((code, message.to_owned())) };
        check(line.len() <= MAX_MESSAGE, "invalid_request", "the line is longer than 32 MiB: shorten it")?;

        check(
            std::str::from_utf8(line).is_ok() && !line.contains(&0),
            "invalid_json_line",
            "the line is not UTF-8: save the file as UTF-8",
        )?;

        let fields = serde_json::from_slice::<Fields<'_>>(line).map_err(|error| error.column());
        let fields = if line.starts_with(b"{") { fields } else { Err(1) }.map_err(|column| {
            ("invalid_json_line", format!("invalid JSON at column {column}: write one object on each line"))
        })?;

        let custom_id = text(fields.custom_id).unwrap_or_default();
        check(
            (1..=MAX_ID_BYTES).contains(&custom_id.len()),
            "missing_required_parameter",
            "give a custom_id: a string of 1 to 512 bytes",
        )?;

        check(
            text(fields.method).is_none_or(|method| method.eq_ignore_ascii_case("POST")),
            "invalid_method",
            "the method must be POST",
        )?;

        if text(fields.url).is_some_and(|url| url != endpoint) {
            return Err(("mismatched_endpoint", format!("the url must be the batch's endpoint, {endpoint}")));
        }

        let body = fields.body.map_or("", RawValue::get);
        let inner: Fields<'_> = serde_json::from_str(body).unwrap_or_default();
        let model = text(inner.model).unwrap_or_default();
        check(!model.is_empty(), "missing_required_parameter", "give a body: an object with a model")?;

        check(
            inner.stream.is_none_or(|stream| stream.get() == "false"),
            "invalid_request",
            "a batch cannot stream: remove `stream`",
        )?;

        let limit = inner.max_completion_tokens.or(inner.max_output_tokens).or(inner.max_tokens);
        let number = |value: Option<&RawValue>| value?.get().parse::<u32>().ok();
        let max_tokens = number(limit).map(|limit| limit.saturating_mul(number(inner.n).unwrap_or(1)));
        Ok(Self { custom_id, body: Bytes::copy_from_slice(body.as_bytes()), max_tokens, model })
    }
}

/// Returns the problem of a file whose first line shows that it is not JSONL at all.
fn wrong_format(first: &[u8]) -> Option<&'static str> {
    if ARCHIVES.iter().any(|start| first.starts_with(start)) {
        return Some("the file is compressed: unpack it, and upload the JSONL file");
    }
    first
        .starts_with(b"[")
        .then_some("the file is a JSON array: write one object on each line, as `jq -c '.[]'` does")
}

/// The result of a validation.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct InputSummary {
    pub(super) requests: u32,
    /// The model of all requests, and the first line that names it.
    pub(super) model: (String, u32),
    pub(super) problems: Vec<LineProblem>,
}

impl InputSummary {
    pub(super) async fn of(mut lines: Lines, endpoint: &str) -> Result<Self, RequestError> {
        let mut summary = Self::default();
        let mut ids = BTreeMap::new();
        while summary.problems.len() < MAX_PROBLEMS
            && summary.requests <= MAX_REQUESTS
            && let Some((number, line)) = lines.next().await?
        {
            summary.requests += 1;
            if let Some(message) = wrong_format(&line).filter(|_| summary.requests == 1) {
                summary.add_problem(number, ("invalid_json_line", message.to_owned()));
                break;
            }

            if let Err(problem) = LineRequest::parse(&line, endpoint)
                .and_then(|request| summary.compare(request, number, &mut ids))
            {
                summary.add_problem(number, problem);
            }
        }

        if summary.requests == 0 {
            summary.add_problem(
                1,
                ("empty_file", "the file is empty: write one request on each line".to_owned()),
            );
        }

        Ok(summary)
    }

    pub(super) fn add_problem(&mut self, line: u32, (code, message): Problem) {
        self.problems.push(LineProblem { line, code: code.to_owned(), message });
    }

    fn compare(
        &mut self,
        request: LineRequest,
        number: u32,
        ids: &mut BTreeMap<u64, u32>,
    ) -> Result<(), Problem> {
        if self.requests > MAX_REQUESTS {
            return Err(("too_many_tasks", "a batch has at most 50,000 requests: split the file".to_owned()));
        }

        if let Some(earlier) = ids.insert(digest(&[request.custom_id.as_bytes()]) as u64, number) {
            return Err((
                "duplicate_custom_id",
                format!("line {earlier} has the same custom_id: make it unique"),
            ));
        }

        match &self.model {
            (_, 0) => self.model = (request.model, number),
            (model, _) if *model == request.model => {}
            (_, first) => {
                return Err((
                    "mismatched_model",
                    format!("line {first} has another model: use one batch for each model"),
                ));
            }
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt, stream};

    use super::*;

    fn line(id: u32) -> String {
        format!(r#"{{"custom_id":"é{id}","method":"POST","url":"/e","body":{{"model":"m"}}}}"#)
    }

    async fn summary(file: impl AsRef<[u8]>, piece: usize) -> InputSummary {
        let pieces: Vec<_> =
            file.as_ref().chunks(piece).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
        InputSummary::of(Lines::new(stream::iter(pieces).boxed()), "/e").await.unwrap()
    }

    #[tokio::test]
    async fn files_read_the_same_however_they_are_saved_and_cut() {
        let a = line(1);
        let b = line(2);
        for file in
            [format!("{a}\n{b}"), format!("\u{feff}{a}\r\n{b}\r\n"), format!("{a}\n\n \t\r\n\u{feff}{b}\n\n")]
        {
            for piece in 1..file.len() {
                assert_eq!(
                    summary(&file, piece).await,
                    InputSummary { requests: 2, model: ("m".to_owned(), 1), problems: Vec::new() }
                );
            }
        }
    }

    #[tokio::test]
    async fn a_problem_has_its_line_and_quotes_nothing() {
        for (from, to, code) in [
            ("}}", "}secret", "invalid_json_line"),
            ("é2", "é1", "duplicate_custom_id"),
            ("\"é2\"", "[\"secret\"]", "missing_required_parameter"),
            ("POST", "secret", "invalid_method"),
            ("/e", "secret", "mismatched_endpoint"),
            ("\"m\"", "\"secret\"", "mismatched_model"),
            ("\"m\"", "\"m\",\"stream\":true", "invalid_request"),
            ("body", "secret", "missing_required_parameter"),
        ] {
            let problems =
                summary(format!("{}\r\n\r\n{}\r\n{}", line(1), line(2).replace(from, to), line(3)), 9)
                    .await
                    .problems;
            assert!(
                matches!(&problems[..], [one] if one.line == 3 && one.code == code && !one.message.contains("secret")),
                "{problems:?}"
            );
        }

        assert!(summary(b"\xff\xfe{\0}\0", 9).await.problems[0].message.contains("UTF-8"));

        for (file, cause) in [(&b"\x1f\x8b\x08\n\xff\n"[..], "compressed"), (b"\n[\n {},\n {}\n]", "array")] {
            let problems = summary(file, 9).await.problems;
            assert!(matches!(&problems[..], [one] if one.message.contains(cause)), "{problems:?}");
        }

        assert_eq!(summary("\n", 9).await.problems[0].code, "empty_file");
        assert_eq!(summary("x\n".repeat(99), 9).await.problems.len(), MAX_PROBLEMS);
        assert_eq!(
            summary(Vec::from_iter((0..50_009).map(line)).join("\n"), 9999).await.problems[0].line,
            50_001
        );
    }
}
