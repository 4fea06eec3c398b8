//! Reads numbers and booleans with or without quotes, since templating tools quote every value.

use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer};

/// A type whose values may stand in quotes.
pub(super) trait Scalar: DeserializeOwned {
    /// Advice for an invalid value.
    const ADVICE: &'static str;
}

impl Scalar for u32 {
    const ADVICE: &'static str = "use a whole number, 0 or more";
}

impl Scalar for i32 {
    const ADVICE: &'static str = "use a whole number";
}

impl Scalar for bool {
    const ADVICE: &'static str = "use true or false";
}

/// Reads the text as if it had no quotes, so that every spelling of YAML works in both forms.
fn parse<T: Scalar, E: Error>(text: &str) -> Result<T, E> {
    let is_word =
        !text.is_empty() && text.trim().chars().all(|c| c.is_ascii_alphanumeric() || "+-_".contains(c));
    let options = serde_saphyr::options! { strict_booleans: true };
    let value = is_word.then(|| serde_saphyr::from_str_with_options(text, options).ok());
    value.flatten().ok_or_else(|| E::custom(T::ADVICE))
}

pub(super) fn scalar<'de, D: Deserializer<'de>, T: Scalar>(input: D) -> Result<T, D::Error> {
    parse(&String::deserialize(input)?)
}

pub(super) fn optional_scalar<'de, D: Deserializer<'de>, T: Scalar>(input: D) -> Result<Option<T>, D::Error> {
    Option::<String>::deserialize(input)?.map(|text| parse(&text)).transpose()
}
