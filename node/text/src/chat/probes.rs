//! Runs the small chats that test a template, and stops at the first one that shows the template to be unusable.

use std::borrow::Cow;
use std::cell::RefCell;

use super::error::ChatError;
use super::interpreter::{Rendering, TemplateJob, TemplateRunner};
use super::options::{EFFORT_VARIABLES, RenderOptions};
use super::prompt::{Conversation, Message};

/// The probes of one template.
pub(super) struct Probes<'a> {
    runner: &'a dyn TemplateRunner,
    fatal: RefCell<Option<ChatError>>,
}

impl<'a> Probes<'a> {
    pub(super) fn new(runner: &'a dyn TemplateRunner) -> Self {
        Self { runner, fatal: RefCell::new(None) }
    }

    /// Returns the prompt of a conversation.
    pub(super) fn render(&self, conversation: &Conversation) -> Result<String, ChatError> {
        Ok(self.run(&TemplateJob::Probe(Cow::Borrowed(conversation)))?.text)
    }

    /// Returns the prompt of a question with this reasoning effort, in lower case.
    pub(super) fn render_effort(&self, word: &str) -> Option<String> {
        let variables = EFFORT_VARIABLES.iter().map(|name| ((*name).to_owned(), word.into())).collect();
        let options = RenderOptions { thinking: Some(true), variables, ..RenderOptions::default() };
        let messages = vec![Message::new("user", "?")];

        let job = TemplateJob::Chat(messages.into(), Cow::Borrowed(&[]), Cow::Owned(options));
        let rendering = self.run(&job).ok()?;
        Some(rendering.text.replace(rendering.mark, "").to_lowercase())
    }

    /// Returns the error of the probe that has shown the template to be unusable, if there was one.
    pub(super) fn finish(self) -> Result<(), ChatError> {
        self.fatal.into_inner().map_or(Ok(()), Err)
    }

    fn run(&self, job: &TemplateJob<'_>) -> Result<Rendering, ChatError> {
        if self.fatal.borrow().is_some() {
            return Err(ChatError::Aborted);
        }

        match self.runner.run(job) {
            Err(error) if error.is_fatal_for_probe() => {
                self.fatal.replace(Some(error));
                Err(ChatError::Aborted)
            }
            rendered => rendered,
        }
    }
}
