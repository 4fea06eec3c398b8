//! Terminals for strings that a format writes without escapes.

use llguidance::regex_to_lark;
use serde_json::Value;

use super::rules::{ANYTHING, literal};

/// A calendar date, with February 29 only in leap years.
const DATE: &str = r"([1-9]\d{3}-((0[1-9]|1[0-2])-(0[1-9]|1\d|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31)|([1-9]\d(0[48]|[2468][048]|[13579][26])|2000)-02-29)";
const TIME: &str = r"([01]\d|2[0-3]):[0-5]\d:[0-5]\d(\.\d{1,9})?(Z|[+-]([01]\d|2[0-3]):[0-5]\d)";
const UUID: &str = "[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}";
const EMAIL: &str = r"[\w%+'-]+(\.[\w%+'-]+)*@[a-zA-Z0-9]+([.-][a-zA-Z0-9]+)*";
const URI: &str = r"[a-zA-Z][a-zA-Z0-9+.-]*:([\w.~:/?#\[\]@!$&'()*+,;=-]|%[0-9a-fA-F]{2})+";

fn regex(pattern: &str) -> String {
    format!("/(?:{})/", regex_to_lark(pattern, "dw"))
}

/// Returns the texts that a variant of type string allows.
pub(super) fn text(variant: &Value) -> Option<String> {
    if let Some(text) = variant["const"].as_str() {
        return Some(literal(text));
    }

    let min = variant["minLength"].as_u64().unwrap_or(0);
    let max = variant["maxLength"].as_u64().map(|max| max.to_string()).unwrap_or_default();
    let mut all = vec![format!(r"/[^\x00]{{{min},{max}}}/")];
    if let Some(pattern) = variant["pattern"].as_str() {
        let (before, pattern) = pattern.strip_prefix('^').map_or((ANYTHING, pattern), |rest| ("", rest));
        let anchored = pattern.strip_suffix('$').filter(|rest| !rest.ends_with('\\'));
        let (after, pattern) = anchored.map_or((ANYTHING, pattern), |rest| ("", rest));
        all.push(format!("({before} {} {after})", regex(pattern)));
    }

    if let Some(format) = variant["format"].as_str() {
        all.push(match format {
            "date" => regex(DATE),
            "time" => regex(TIME),
            "date-time" => regex(&format!("{DATE}T{TIME}")),
            "uuid" => regex(UUID),
            "email" => regex(EMAIL),
            "uri" => regex(URI),
            _ => return None,
        });
    }

    Some(format!("({})", all.join(" & ")))
}

/// Returns those of the texts that do not contain `forbidden`.
pub(super) fn without(texts: &str, forbidden: &str) -> String {
    // The library knows that the complement of this is empty. With `.*`, it runs out of fuel to prove that for a string with a maximum length.
    const ANY_BYTES: &str = r"(~/[^\s\S]/)";
    format!("({texts} & ~({ANY_BYTES} {forbidden} {ANY_BYTES}))")
}
