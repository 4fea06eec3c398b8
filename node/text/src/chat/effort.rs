//! Levels of reasoning effort: finds those of a template, and chooses the model's word for a client's.
//!
//! For example, GLM-5.3 knows `low`, `high` and `max`, and its template takes any other word for `max`. A client that asks for `medium`
//! would get more reasoning than with `high`, so it gets `low` instead.

use super::options::RenderOptions;

/// The levels that clients ask for, the lowest first.
pub const EFFORTS: [&str; 6] = ["minimal", "low", "medium", "high", "xhigh", "max"];
/// The levels that most models know.
pub const COMMON_EFFORTS: [&str; 3] = ["low", "medium", "high"];

/// The efforts with which published templates switch reasoning off.
const OFF_WORDS: [&str; 4] = [NO_THINK, "none", "off", "disabled"];
const NO_THINK: &str = "no_think";
/// An effort that no template knows.
const UNKNOWN_WORD: &str = "probe7effort";

/// The words that a model takes as its reasoning effort.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EffortWords {
    /// The model's levels among [`EFFORTS`], the lowest first. `None` if they are not known, and empty if the template reads no effort.
    pub levels: Option<Vec<&'static str>>,
    /// The effort that switches reasoning off.
    pub off: Option<String>,
}

impl EffortWords {
    /// Returns the effort that the model gets for a request.
    pub(super) fn choose(&self, options: &RenderOptions) -> Option<String> {
        let levels = self.levels.as_deref().unwrap_or_default();

        if options.wants_thinking() == Some(false) {
            // A model that always reasons does so as briefly as it can.
            let lowest = levels.first().unwrap_or(&COMMON_EFFORTS[0]);
            return Some(self.off.as_deref().unwrap_or(lowest).to_owned());
        }

        // A client may switch reasoning on, and still send the effort `none`.
        let word = match options.effort.as_deref()? {
            "none" => levels.first().unwrap_or(&COMMON_EFFORTS[0]),
            word => word,
        };
        Some(nearest_effort(word, levels).unwrap_or(word).to_owned())
    }

    /// Finds the words of a template. `render` returns the prompt for an effort in lower case, or `None` if the template refuses it.
    pub(super) fn detect(source: &str, render: impl Fn(&str) -> Option<String>) -> Self {
        let accepted = |word| Some((word, render(word)?));
        let probes = EffortProbes {
            source,
            prompts: EFFORTS.into_iter().filter_map(accepted).collect(),
            fallback: render(UNKNOWN_WORD),
        };

        let mut off_prompts =
            OFF_WORDS.into_iter().filter(|word| probes.is_quoted(word)).filter_map(accepted);
        let off = off_prompts.find(|(word, prompt)| probes.switches_off(word, prompt));

        Self {
            levels: probes.levels(off.as_ref().map(|(_, prompt)| prompt)),
            off: off.map(|(word, _)| word.to_owned()),
        }
    }
}

/// Returns the level that is nearest to a word, and the lower one of two. So a lower word never gets a higher level. Returns `None`
/// if there are no levels, or if the word is not one of [`EFFORTS`].
pub fn nearest_effort(word: &str, levels: &[&'static str]) -> Option<&'static str> {
    let rank = |word: &str| EFFORTS.iter().position(|level| *level == word);
    let wanted = rank(word)?;

    let distance_and_rank = |level: &&str| rank(level).map(|rank| (rank.abs_diff(wanted), rank));
    levels.iter().copied().min_by_key(distance_and_rank)
}

/// Returns the levels that a text has as whole words, the lowest first.
pub fn efforts_named_in(text: &str) -> Vec<&'static str> {
    EFFORTS.into_iter().filter(|level| has_word(text, level)).collect()
}

fn has_word(text: &str, word: &str) -> bool {
    let is_separator = |character: char| !character.is_alphanumeric() && character != '_';
    text.split(is_separator).any(|found| found.eq_ignore_ascii_case(word))
}

/// The prompts that one template writes for the efforts.
struct EffortProbes<'a> {
    source: &'a str,
    /// Each accepted level with its prompt, the lowest first.
    prompts: Vec<(&'static str, String)>,
    /// The prompt for a word that the template does not know, unless it refuses such words.
    fallback: Option<String>,
}

impl EffortProbes<'_> {
    fn is_quoted(&self, word: &str) -> bool {
        ['"', '\''].iter().any(|quote| self.source.contains(&format!("{quote}{word}{quote}")))
    }

    /// Whether a prompt has a word because of its effort, and not as a part of every prompt.
    fn is_spelled(&self, word: &str, prompt: &str) -> bool {
        has_word(prompt, word) && !self.prompts.iter().all(|(_, other)| has_word(other, word))
    }

    /// Whether the template takes a word for "off". Templates quote `none` for many other purposes.
    fn switches_off(&self, word: &str, prompt: &str) -> bool {
        let is_like = |other: &str| other.replace(UNKNOWN_WORD, word) == prompt;
        if self.prompts.iter().all(|(_, other)| is_like(other)) {
            return false;
        }

        match self.fallback.as_deref().filter(|fallback| is_like(fallback)) {
            // The template does not reason by default, or it merely prints each word.
            Some(fallback) => word == NO_THINK || self.is_spelled(word, fallback),
            None => true,
        }
    }

    /// Returns one level for each different prompt, apart from the prompt without reasoning.
    fn levels(&self, off_prompt: Option<&String>) -> Option<Vec<&'static str>> {
        let (_, first_prompt) = self.prompts.first()?;

        if self.prompts.len() == EFFORTS.len() {
            if self.prompts.iter().all(|(_, prompt)| prompt == first_prompt) {
                return Some(Vec::new());
            }

            // A template that prints any word names no levels. Those of gpt-oss are a part of its format.
            if self.fallback.as_ref().is_some_and(|prompt| prompt.contains(UNKNOWN_WORD)) {
                return self.source.contains("<|channel|>").then(|| COMMON_EFFORTS.into());
            }
        }

        let names_its_prompt = |(word, prompt): &&(&str, String)| {
            Some(prompt) != off_prompt && self.name_of(prompt) == Some(word)
        };
        Some(self.prompts.iter().filter(names_its_prompt).map(|(word, _)| *word).collect())
    }

    /// Returns the level that a prompt stands for, if several words lead to it.
    fn name_of(&self, prompt: &str) -> Option<&'static str> {
        let words = self.prompts.iter().filter(|(_, other)| other == prompt).map(|(word, _)| *word);
        let words: Vec<&str> = words.collect();
        if let [only] = words[..] {
            return Some(only);
        }

        let spelled = words.iter().copied().find(|word| self.is_spelled(word, prompt));
        let quoted: Vec<&str> = words.iter().copied().filter(|word| self.is_quoted(word)).collect();

        // A default that the template does not name is taken for an ordinary level.
        let unnamed = ["high", "medium"].into_iter().find(|word| words.contains(word));
        spelled.or_else(|| nearest_effort("medium", &quoted)).or(unnamed)
    }
}
