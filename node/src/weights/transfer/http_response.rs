//! Interprets the responses of the hub: ranges, redirects, rate limits, refusals and pages. Pure.

use std::time::Duration;

use http::header::{CONTENT_LENGTH, CONTENT_RANGE, DATE, HeaderMap, HeaderName, LINK, RETRY_AFTER};
use http::{StatusCode, Uri};

use crate::weights::error::HubRefusal;

/// What to do after a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ResponseAction {
    /// Append the body to the partial file.
    Append,
    /// Replace the partial file: the body is the whole file.
    Replace,
    /// Request the whole file: the server does not support the range.
    Restart,
    /// Fail: the server's file has this size instead.
    SizeMismatch(u64),
    /// Fail with the status.
    Fail,
}

/// Returns what to do after the response to a request for a file of `size` bytes, from byte `from` on (RFC 9110,
/// sections 14 and 15).
pub(crate) fn next_action(status: StatusCode, headers: &HeaderMap, from: u64, size: u64) -> ResponseAction {
    match status {
        StatusCode::OK => match header(headers, &CONTENT_LENGTH).and_then(|length| length.parse().ok()) {
            Some(length) if length != size => ResponseAction::SizeMismatch(length),
            _ => ResponseAction::Replace,
        },
        StatusCode::PARTIAL_CONTENT => match header(headers, &CONTENT_RANGE).and_then(content_range) {
            Some((_, Some(total))) if total != size => ResponseAction::SizeMismatch(total),
            Some((first, _)) if first == from => ResponseAction::Append,
            _ => ResponseAction::Restart,
        },
        StatusCode::RANGE_NOT_SATISFIABLE if from > 0 => ResponseAction::Restart,
        _ => ResponseAction::Fail,
    }
}

/// The time until a limit on requests is reset, as the Hugging Face hub sends it: `"resolvers";r=0;t=55`, in seconds
/// (draft-ietf-httpapi-ratelimit-headers).
const RATE_LIMIT: HeaderName = HeaderName::from_static("ratelimit");

/// Returns for how long the server asks to wait before the next request: a number of seconds or a date (RFC 9110, section
/// 10.2.3), or until its limit on requests is reset.
pub(crate) fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let date = |name| httpdate::parse_http_date(header(headers, name)?).ok();
    let seconds = header(headers, &RETRY_AFTER).and_then(|after| after.trim().parse().ok());

    // Both dates are the server's, so this machine's clock does not matter.
    let until_date = || date(&RETRY_AFTER)?.duration_since(date(&DATE)?).ok();
    let until_reset = || {
        let mut parameters = header(headers, &RATE_LIMIT)?.split([';', ',']);
        parameters.find_map(|parameter| parameter.trim().strip_prefix("t=")?.parse().ok())
    };
    seconds.map(Duration::from_secs).or_else(until_date).or_else(|| until_reset().map(Duration::from_secs))
}

/// Returns why the hub refused a request, if its response says so. Without a token, it answers 401 both for a private
/// repository and for one that does not exist.
pub(crate) fn refusal(status: StatusCode, headers: &HeaderMap, has_token: bool) -> Option<HubRefusal> {
    let code = header(headers, &HeaderName::from_static("x-error-code"));
    match (status, code) {
        (StatusCode::UNAUTHORIZED, _) if has_token => Some(HubRefusal::InvalidToken),
        (_, Some("GatedRepo")) => Some(if has_token { HubRefusal::NotGranted } else { HubRefusal::Gated }),
        (_, Some("RevisionNotFound")) => Some(HubRefusal::NoRevision),
        (StatusCode::UNAUTHORIZED, _) | (_, Some("RepoNotFound")) => Some(HubRefusal::NoRepository),
        _ => None,
    }
}

/// Returns the query of the next page of a listing (RFC 8288). The rest of the link is not used, since a mirror may pass on
/// the hub's own address.
pub(crate) fn next_page(headers: &HeaderMap) -> Option<&str> {
    let links = headers.get_all(LINK).into_iter().filter_map(|links| links.to_str().ok());
    let mut links = links.flat_map(|links| links.split('<')).filter_map(|link| link.split_once('>'));
    let (next, _) = links.find(|(_, parameters)| parameters.replace('"', "").contains("rel=next"))?;
    next.split_once('?').map(|(_, query)| query)
}

/// Returns whether the address may be used: HTTPS, or HTTP on this machine.
pub(crate) fn is_secure(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let loopback = host == "localhost" || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback());
    match uri.scheme_str() {
        Some("https") => !host.is_empty(),
        Some("http") => loopback,
        _ => false,
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Parses first byte and total size of `bytes 5-9/10`; the total is unknown in `bytes 5-9/*`.
fn content_range(value: &str) -> Option<(u64, Option<u64>)> {
    let (range, total) = value.strip_prefix("bytes ")?.split_once('/')?;
    let (first, _last) = range.split_once('-')?;
    let total = if total == "*" { None } else { Some(total.parse().ok()?) };
    Some((first.trim().parse().ok()?, total))
}

/// Resolves a redirect's target: an absolute address, or a path on the host that responded.
pub(crate) fn resolve(url: &Uri, location: &str) -> Option<Uri> {
    if !location.starts_with('/') {
        return location.parse().ok().filter(|uri: &Uri| uri.scheme().is_some());
    }

    let scheme = url.scheme_str()?;
    match location.strip_prefix("//") {
        Some(rest) => format!("{scheme}://{rest}").parse().ok(),
        None => format!("{scheme}://{}{location}", url.authority()?).parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::header::HeaderValue;
    use proptest::prelude::*;

    fn action(status: u16, header: Option<(HeaderName, &str)>, from: u64) -> ResponseAction {
        let status = StatusCode::from_u16(status).expect("a status");
        let mut headers = HeaderMap::new();
        if let Some((name, value)) = header {
            headers.insert(name, HeaderValue::from_str(value).expect("a header"));
        }
        next_action(status, &headers, from, 100)
    }

    #[test]
    fn a_response_without_a_range_replaces_the_partial_file() {
        assert_eq!(action(200, None, 40), ResponseAction::Replace);
        assert_eq!(action(200, Some((CONTENT_LENGTH, "100")), 40), ResponseAction::Replace);
    }

    #[test]
    fn a_range_is_appended_only_if_it_starts_at_the_requested_byte() {
        assert_eq!(action(206, Some((CONTENT_RANGE, "bytes 40-99/100")), 40), ResponseAction::Append);
        assert_eq!(action(206, Some((CONTENT_RANGE, "bytes 40-99/*")), 40), ResponseAction::Append);
        assert_eq!(action(206, Some((CONTENT_RANGE, "bytes 39-99/100")), 40), ResponseAction::Restart);
        assert_eq!(action(206, Some((CONTENT_RANGE, "lines 40-99/100")), 40), ResponseAction::Restart);
        assert_eq!(action(206, None, 40), ResponseAction::Restart);
    }

    #[test]
    fn a_file_of_another_size_is_detected_from_the_headers() {
        assert_eq!(action(200, Some((CONTENT_LENGTH, "99")), 0), ResponseAction::SizeMismatch(99));
        assert_eq!(
            action(206, Some((CONTENT_RANGE, "bytes 40-100/101")), 40),
            ResponseAction::SizeMismatch(101)
        );
    }

    #[test]
    fn an_unsatisfiable_range_leads_to_one_request_for_the_whole_file() {
        assert_eq!(action(416, None, 40), ResponseAction::Restart);
        assert_eq!(action(416, None, 0), ResponseAction::Fail);
    }

    #[test]
    fn redirects_are_resolved_against_the_address_that_responded() {
        let to = |location| {
            resolve(&Uri::from_static("https://hub.test/a/b"), location).map(|uri| uri.to_string())
        };
        assert_eq!(to("/c?d=e").as_deref(), Some("https://hub.test/c?d=e"));
        assert_eq!(to("//cdn.test/c").as_deref(), Some("https://cdn.test/c"));
        assert_eq!(to("http://cdn.test/c").as_deref(), Some("http://cdn.test/c"));
        assert_eq!(to("c"), None);
    }

    #[test]
    fn the_requested_pause_is_read_from_either_header_in_each_form() {
        let pause = |sent: &[(&'static str, &'static str)]| {
            let sent = sent
                .iter()
                .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
            retry_after(&sent.collect()).map(|pause| pause.as_secs())
        };

        let date = ("date", "Sun, 06 Nov 1994 08:49:37 GMT");
        let limit = ("ratelimit", "\"resolvers\";r=0;t=55");
        assert_eq!(pause(&[limit]), Some(55));
        assert_eq!(pause(&[limit, ("retry-after", "120")]), Some(120));
        assert_eq!(pause(&[date, ("retry-after", "Sun, 06 Nov 1994 08:50:07 GMT")]), Some(30));
        assert_eq!(pause(&[limit, date, ("retry-after", "soon")]), Some(55));
        assert_eq!(pause(&[("ratelimit", "\"api\";r=9")]), None);
        assert_eq!(pause(&[]), None);
    }

    #[test]
    fn plain_http_is_allowed_on_this_machine_only() {
        for good in ["https://hub.test/a", "http://127.0.0.1:80/a", "http://localhost/a", "http://[::1]:9/a"]
        {
            assert!(is_secure(&good.parse().expect("a uri")), "{good}");
        }
        for bad in ["http://hub.test/a", "ftp://127.0.0.1/a", "/a", "http://127.0.0.1.test/a"] {
            assert!(!is_secure(&bad.parse().expect("a uri")), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn any_header_is_read_without_a_panic(value in "[ -~]{0,40}", from in 0..200u64) {
            for status in [200, 206] {
                for name in [CONTENT_LENGTH, CONTENT_RANGE] {
                    action(status, Some((name, &value)), from);
                }
            }
        }
    }
}
