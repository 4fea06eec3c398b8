//! A minimal HTTP client for probes and metrics.
#![expect(clippy::disallowed_types, reason = "a test calls real processes over the real network")]

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result};

/// The time limit for a response on a machine that also runs other tests.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Sends `GET http://address/path` and returns the status code and the body.
///
/// # Errors
/// When the server does not respond, or not in HTTP.
pub fn get(address: &str, path: &str) -> Result<(u16, String)> {
    send(address, format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n"))
}

/// Sends `PUT http://address/path` with this JSON and returns the status code and the body.
///
/// # Errors
/// As [`get`].
pub fn put_json(address: &str, path: &str, json: &str) -> Result<(u16, String)> {
    send(address, json_request("PUT", address, path, json))
}

/// Sends `POST http://address/path` with this JSON and returns the status code and the body.
///
/// # Errors
/// As [`get`].
pub fn post_json(address: &str, path: &str, json: &str) -> Result<(u16, String)> {
    post_json_within(TIMEOUT, address, path, json)
}

/// Like [`post_json`], for a request that may wait until its model has started.
///
/// # Errors
/// As [`get`].
pub fn post_json_within(limit: Duration, address: &str, path: &str, json: &str) -> Result<(u16, String)> {
    send_within(limit, address, json_request("POST", address, path, json).as_bytes())
}

/// Whether a port accepts connections.
#[must_use]
pub fn is_open(address: &str) -> bool {
    TcpStream::connect(address).is_ok()
}

/// Posts a form with these fields, and returns the status and the body of the response.
///
/// # Errors
/// As [`get`].
pub fn post_form(address: &str, path: &str, fields: &[(&str, &[u8])]) -> Result<(u16, String)> {
    let mut body = Vec::new();
    for (name, value) in fields {
        write!(body, "--part\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n")?;
        body.extend([*value, b"\r\n"].concat());
    }

    body.extend(b"--part--\r\n");
    let kind = "multipart/form-data; boundary=part";
    let length = body.len();
    let head = format!(
        "POST {path} HTTP/1.0\r\nHost: {address}\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\n\r\n"
    );
    send(address, [head.into_bytes(), body].concat())
}

fn json_request(method: &str, address: &str, path: &str, json: &str) -> String {
    let head = "Content-Type: application/json\r\nContent-Length";
    let length = json.len();
    format!("{method} {path} HTTP/1.0\r\nHost: {address}\r\n{head}: {length}\r\n\r\n{json}")
}

fn send(address: &str, request: impl AsRef<[u8]>) -> Result<(u16, String)> {
    send_within(TIMEOUT, address, request.as_ref())
}

fn send_within(limit: Duration, address: &str, request: &[u8]) -> Result<(u16, String)> {
    let (head, body) = exchange_bytes(limit, address, request)?;
    let code = head.split(' ').nth(1).context("no status line")?.parse().context("no status code")?;
    Ok((code, body))
}

/// Sends this request, of HTTP/1.0, and returns the head and the body of the response.
///
/// # Errors
/// As [`get`].
pub fn exchange(address: &str, request: &str) -> Result<(String, String)> {
    exchange_bytes(TIMEOUT, address, request.as_bytes())
}

fn exchange_bytes(limit: Duration, address: &str, request: &[u8]) -> Result<(String, String)> {
    let mut stream = TcpStream::connect(address).with_context(|| format!("connecting to {address}"))?;
    stream.set_read_timeout(Some(limit))?;

    // With HTTP/1.0 the body is not chunked and the server closes the connection after it.
    // A server may refuse a request before it has read all of it.
    let sent = stream.write_all(request);
    let mut response = String::new();
    let read = stream.read_to_string(&mut response);
    sent.and(read)
        .map(drop)
        .or_else(|error| if response.is_empty() { Err(error) } else { Ok(()) })
        .with_context(|| format!("reading the response of {address}"))?;

    let (head, body) = response.split_once("\r\n\r\n").context("no HTTP response")?;
    Ok((head.to_owned(), body.to_owned()))
}
