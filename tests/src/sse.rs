//! A minimal client for the streams of the HTTP API.
#![expect(clippy::disallowed_types, reason = "a test calls real processes over the real network")]

use std::io::{BufRead, BufReader, Lines, Write};
use std::net::TcpStream;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::cluster::{TIMEOUT, TestCluster};

/// The events of one response. A response that is not a stream is a single event.
#[derive(Debug)]
pub struct EventStream {
    /// The HTTP status.
    pub status: u16,
    lines: Lines<BufReader<TcpStream>>,
}

impl EventStream {
    /// Posts a request to the first coordinator, with these further header lines.
    ///
    /// # Errors
    /// When there is no response.
    pub fn open(cluster: &TestCluster, path: &str, request: &Value, headers: &[&str]) -> Result<Self> {
        let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
        let mut stream = TcpStream::connect(&address)?;
        let body = request.to_string();
        stream.set_read_timeout(Some(TIMEOUT))?;

        let headers: String = headers.iter().flat_map(|header| [header, "\r\n"]).collect();
        let head = format!(
            "Host: {address}\r\n{headers}Content-Type: application/json\r\nContent-Length: {}",
            body.len()
        );
        stream.write_all(format!("POST {path} HTTP/1.0\r\n{head}\r\n\r\n{body}").as_bytes())?;

        let mut lines = BufReader::new(stream).lines();
        let first = lines.next().context("no response")??;
        Ok(Self { status: first.split(' ').nth(1).context("no status line")?.parse()?, lines })
    }

    /// Returns the next event; `None` at the end.
    ///
    /// # Errors
    /// When the connection breaks.
    pub fn next_event(&mut self) -> Result<Option<Value>> {
        for line in &mut self.lines {
            let line = line?;
            let data = line.strip_prefix("data: ").unwrap_or(&line);
            if data.starts_with('{') {
                return Ok(Some(serde_json::from_str(data)?));
            }
        }
        Ok(None)
    }

    /// Returns the last event.
    ///
    /// # Errors
    /// When the connection breaks, or no event is left.
    pub fn last_event(&mut self) -> Result<Value> {
        let mut last = None;
        while let Some(event) = self.next_event()? {
            last = Some(event);
        }
        last.context("no event")
    }

    /// Reads the rest of a completion, and calls `after_event` with the number of events so far. Returns the text and the last event.
    ///
    /// # Errors
    /// When the stream fails, or `after_event` does.
    pub fn completion(
        &mut self,
        mut after_event: impl FnMut(usize) -> Result<()>,
    ) -> Result<(String, Value)> {
        let mut text = String::new();
        let mut last = Value::Null;
        let mut count = 0;
        while let Some(event) = self.next_event()? {
            ensure!(event["error"].is_null(), "{event} after {text:?}");

            let choice = &event["choices"][0];
            text.push_str(
                choice["text"].as_str().or(choice["delta"]["content"].as_str()).unwrap_or_default(),
            );

            last = event;
            count += 1;
            after_event(count)?;
        }

        Ok((text, last))
    }
}
