//! Styles of text by its meaning. Every coloured state is also shown as a word, for readers who cannot see the colour.
//!
//! They use the terminal's sixteen colours, so that the user's theme keeps them readable.

use ratatui::style::{Color, Modifier, Style};

pub(super) const PLAIN: Style = Style::new();
pub(super) const DIM: Style = PLAIN.add_modifier(Modifier::DIM);
pub(super) const TITLE: Style = PLAIN.add_modifier(Modifier::BOLD);
pub(super) const WARM: Style = PLAIN.fg(Color::Yellow);
pub(super) const HOT: Style = PLAIN.fg(Color::Red).add_modifier(Modifier::BOLD);
/// An error or a lost resource.
pub(super) const ERROR: Style = PLAIN.fg(Color::Magenta).add_modifier(Modifier::BOLD);

/// The style of a thermal band.
pub(super) fn of_band(band: &str) -> Style {
    match band {
        "cool" => PLAIN.fg(Color::Green),
        "warm" => WARM,
        "hot" => HOT,
        "critical" => HOT.add_modifier(Modifier::REVERSED),
        _ => ERROR,
    }
}

/// Whether colours are used: unless NO_COLOR is set to a non-empty value, as is the convention.
pub(super) fn is_coloured() -> bool {
    std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}
