//! Reads a request trace in Mooncake's JSON Lines format: `timestamp` in milliseconds, `input_length` and `output_length` in
//! tokens, and `hash_ids`, the ids of the prompt's blocks of 512 tokens.

use helixflow_model::InvalidName;
use helixflow_simulator::TracedRequest;
use serde::Deserialize;

/// The longest prompt or answer, in tokens: more than any model takes, so a larger number is a mistake.
const MAX_TOKENS: u32 = 10_000_000;

/// A line of a trace. Other fields are ignored.
#[derive(Deserialize)]
struct Line {
    timestamp: u64,
    input_length: u32,
    output_length: u32,
    hash_ids: Vec<u64>,
}

/// A trace that cannot be simulated.
#[derive(Debug, thiserror::Error)]
pub enum InvalidTrace {
    /// A line is not a request.
    #[error(
        "line {line} is not a request: {problem}; each line needs timestamp, input_length, output_length and hash_ids, as in \
         {{\"timestamp\": 0, \"input_length\": 600, \"output_length\": 50, \"hash_ids\": [1, 2]}}"
    )]
    Line {
        /// Its number, from 1.
        line: usize,
        /// What is wrong with it.
        problem: String,
    },
    /// The file has no request.
    #[error("the trace is empty: give a file with a request on each line")]
    Empty,
    /// A name in the simulated fleet is not valid.
    #[error(transparent)]
    Name(#[from] InvalidName),
}

/// Reads the requests of a trace in order of their arrival, `speed` times as fast as they were recorded.
///
/// A byte order mark, CRLF line ends, blank lines and a missing last newline are accepted.
///
/// # Errors
/// When a line is not a request, or there is none.
pub fn read_trace(bytes: &[u8], speed: f64) -> Result<Vec<TracedRequest>, InvalidTrace> {
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
    let lines =
        (1..).zip(bytes.split(|byte| *byte == b'\n')).filter(|(_, line)| !line.trim_ascii().is_empty());
    let mut requests = Vec::new();
    for (line, text) in lines {
        let wrong = |problem: String| InvalidTrace::Line { line, problem };
        let Line { timestamp, input_length, output_length, hash_ids } =
            serde_json::from_slice(text.trim_ascii()).map_err(|error| wrong(without_position(&error)))?;
        if input_length == 0 {
            return Err(wrong("input_length is 0, but a prompt needs at least one token".to_owned()));
        }
        if input_length.max(output_length) > MAX_TOKENS {
            return Err(wrong(format!("a length is above {MAX_TOKENS} tokens")));
        }

        let arrival = timestamp as f64 / 1000.0 / speed;
        requests.push(TracedRequest::new(arrival, input_length, output_length, hash_ids)?);
    }

    requests.sort_by(|left, right| left.arrival.total_cmp(&right.arrival));
    if requests.is_empty() { Err(InvalidTrace::Empty) } else { Ok(requests) }
}

/// The text of an error without its line, which is always the first one here.
fn without_position(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.split(" at line ").next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINES: [&str; 3] = [
        r#"{"timestamp": 2000, "input_length": 1100, "output_length": 5, "hash_ids": [0, 1, 2]}"#,
        r#"{"timestamp": 0, "input_length": 600, "output_length": 50, "hash_ids": [0, 3], "type": "chat"}"#,
        r#"{"timestamp": 500, "input_length": 9, "output_length": 0, "hash_ids": []}"#,
    ];

    #[test]
    fn a_trace_is_read_whatever_editor_saved_it() {
        let plain = read_trace(LINES.join("\n").as_bytes(), 2.0).unwrap();
        assert_eq!(plain.iter().map(|request| request.arrival).collect::<Vec<_>>(), [0.0, 0.25, 1.0]);
        assert_eq!((plain[2].prompt, plain[2].answer, plain[2].blocks.len()), (1100, 5, 3));

        for text in
            [LINES.join("\n") + "\n", LINES.join("\r\n"), format!("\u{feff}{}\r\n\r\n", LINES.join("\r\n"))]
        {
            assert_eq!(read_trace(text.as_bytes(), 2.0).unwrap(), plain, "{text:?}");
        }
    }

    #[test]
    fn a_bad_line_is_named_with_its_problem() {
        let problem = |wrong: &str| {
            let text = [LINES[0], "", wrong].join("\n");
            read_trace(text.as_bytes(), 1.0).unwrap_err().to_string()
        };
        for (wrong, expected) in [
            (LINES[0].replace("\"timestamp\": 2000, ", ""), "missing field `timestamp`"),
            (LINES[0].replace("1100", "-1100"), "invalid value: integer `-1100`"),
            (LINES[0].replace("1100", "0"), "input_length is 0"),
            (LINES[0].replace("1100", "4000000000"), "above 10000000 tokens"),
            (LINES[0].replace('}', ""), "EOF while parsing"),
            ("\u{1}".to_owned(), "expected value"),
        ] {
            let text = problem(&wrong);
            assert!(text.starts_with("line 3 ") && text.contains(expected), "{text}");
        }
    }

    #[test]
    fn a_file_without_requests_is_empty() {
        for text in ["", "\u{feff}", "\r\n \n"] {
            assert!(matches!(read_trace(text.as_bytes(), 1.0), Err(InvalidTrace::Empty)), "{text:?}");
        }
    }
}
