//! Reads the keyboard and maps keys to actions.

use std::thread::Builder;

use anyhow::{Context, anyhow};
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use tokio::sync::mpsc::{self, Receiver};

use super::view::Sort;

/// The action of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Quit,
    Scroll(Scroll),
    SortBy(Sort),
    /// Switches between the details of a few GPUs and of all.
    ToggleGpus,
    /// The terminal was resized.
    Redraw,
}

/// A scroll action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scroll {
    LineUp,
    LineDown,
    PageUp,
    PageDown,
    Top,
    Bottom,
}

/// Capacity of the key queue. A frame is drawn for each key; further keys wait in the terminal's buffer.
const QUEUE_CAPACITY: usize = 16;

/// The keyboard of a terminal in raw mode.
#[derive(Debug)]
pub(super) struct Keys(Receiver<anyhow::Result<Action>>);

impl Keys {
    /// Starts to listen on its own thread. A blocking read cannot be cancelled, so the thread ends with the process.
    pub(super) fn listen() -> anyhow::Result<Self> {
        let (sender, keys) = mpsc::channel(QUEUE_CAPACITY);
        let listen = move || {
            loop {
                let event = event::read().context("reading the keyboard");
                let is_error = event.is_err();
                let action = event.map(|event| action(&event)).transpose();
                if action.is_some_and(|action| sender.blocking_send(action).is_err()) || is_error {
                    return;
                }
            }
        };
        Builder::new().name("keyboard".to_owned()).spawn(listen).context("listening to the keyboard")?;
        Ok(Self(keys))
    }

    /// Waits for the next key that has an action.
    pub(super) async fn next_action(&mut self) -> anyhow::Result<Action> {
        self.0.recv().await.unwrap_or_else(|| Err(anyhow!("the keyboard thread has ended")))
    }
}

/// The action of an event, if it has one.
fn action(event: &Event) -> Option<Action> {
    if matches!(event, Event::Resize(..)) {
        return Some(Action::Redraw);
    }

    let Event::Key(KeyEvent { code, modifiers, kind: KeyEventKind::Press | KeyEventKind::Repeat, .. }) =
        event
    else {
        return None;
    };

    if modifiers.contains(KeyModifiers::CONTROL) {
        return (*code == KeyCode::Char('c')).then_some(Action::Quit);
    }

    Some(match code {
        KeyCode::Esc | KeyCode::Char('q') => Action::Quit,
        KeyCode::Up => Action::Scroll(Scroll::LineUp),
        KeyCode::Down => Action::Scroll(Scroll::LineDown),
        KeyCode::PageUp => Action::Scroll(Scroll::PageUp),
        KeyCode::PageDown => Action::Scroll(Scroll::PageDown),
        KeyCode::Home => Action::Scroll(Scroll::Top),
        KeyCode::End => Action::Scroll(Scroll::Bottom),
        KeyCode::Char('g') => Action::ToggleGpus,
        KeyCode::Char('h') => Action::SortBy(Sort::Heat),
        KeyCode::Char('l') => Action::SortBy(Sort::Load),
        KeyCode::Char('n') => Action::SortBy(Sort::Name),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn action_of(code: KeyCode, modifiers: KeyModifiers) -> Option<Action> {
        action(&Event::Key(KeyEvent::new(code, modifiers)))
    }

    #[test]
    fn each_key_of_the_help_line_has_its_action() {
        for quit in [KeyCode::Char('q'), KeyCode::Esc] {
            assert_eq!(action_of(quit, KeyModifiers::NONE), Some(Action::Quit));
        }

        assert_eq!(action_of(KeyCode::Char('c'), KeyModifiers::CONTROL), Some(Action::Quit));

        let sort_action = |key| action_of(KeyCode::Char(key), KeyModifiers::NONE);
        assert_eq!(sort_action('g'), Some(Action::ToggleGpus));
        assert_eq!(sort_action('h'), Some(Action::SortBy(Sort::Heat)));
        assert_eq!(sort_action('l'), Some(Action::SortBy(Sort::Load)));
        assert_eq!(sort_action('n'), Some(Action::SortBy(Sort::Name)));
        assert_eq!(action_of(KeyCode::End, KeyModifiers::NONE), Some(Action::Scroll(Scroll::Bottom)));
    }

    #[test]
    fn other_keys_and_key_releases_have_no_action() {
        assert_eq!(action_of(KeyCode::Char('c'), KeyModifiers::NONE), None);
        assert_eq!(action_of(KeyCode::Char('q'), KeyModifiers::CONTROL), None);
        let release = KeyEvent { kind: KeyEventKind::Release, ..KeyEvent::from(KeyCode::Char('q')) };
        assert_eq!(action(&Event::Key(release)), None);
        assert_eq!(action(&Event::FocusGained), None);
    }
}
