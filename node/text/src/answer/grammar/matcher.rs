//! Follows the tokens of one choice, and keeps each of its calls to the grammar.

use std::fmt;

use helixflow_base::TokenId;
use llguidance::api::TopLevelGrammar;
use llguidance::{Matcher, ParserFactory};
use serde_json::Value;

use super::GrammarError;
use super::rules::Rules;
use crate::answer::guide::{Guidance, SchemaGuide};

/// Tokens after which a mask is computed although nobody needs it: only that renews the library's budget for lexer states.
const TOKENS_BETWEEN_MASKS: usize = 32;

/// The state of one choice. Its guide is passed to each method.
#[derive(Clone)]
pub struct CallMatcher {
    start: Matcher,
    /// The grammar inside a call.
    active: Option<Matcher>,
    tokens_since_mask: usize,
}

impl CallMatcher {
    /// Compiles `schema`, which describes `{"name": …, "arguments": …}` for each tool. If the model's own format cannot express the
    /// arguments of one tool, all calls have that form: a model that could not name the tool in its usual way would call another.
    pub fn new(factory: &ParserFactory, guide: &SchemaGuide, schema: &Value) -> Result<Self, GrammarError> {
        let options = &guide.parser.machine.options;
        let rules = || Rules::new(&options.format, &guide.parser.tokenizer, schema);
        let compile = |grammar: Option<String>| {
            let grammar = grammar.ok_or_else(|| GrammarError::new("it is too large"))?;
            factory.create_parser(TopLevelGrammar::from_lark(grammar)).map_err(GrammarError::new)
        };
        let parser =
            compile(rules().native(options.requires_call)).or_else(|_| compile(rules().envelope()))?;
        Ok(Self { start: Matcher::new(Ok(parser)), active: None, tokens_since_mask: 0 })
    }

    /// Returns the mask of the tokens that may come next. `free` is the mask outside calls.
    pub fn allowed(&mut self, guide: &SchemaGuide, mut free: Vec<u32>) -> Result<Vec<u32>, GrammarError> {
        if let Some(active) = &mut self.active {
            self.tokens_since_mask = 0;
            return Ok(active.compute_mask().map_err(GrammarError::new)?.as_slice().to_vec());
        }

        // One token can end a marker and begin a name, as `=get` does.
        for token in guide.call_openers() {
            if !self.may_open_call(guide, token)?
                && let Some(word) = free.get_mut((token.0 / u32::BITS) as usize)
            {
                *word &= !(1 << (token.0 % u32::BITS));
            }
        }

        Ok(free)
    }

    /// Adds a token to the grammar and the guide if the grammar allows it. Returns whether it does.
    pub fn try_push(&mut self, guide: &mut SchemaGuide, token: TokenId) -> Result<bool, GrammarError> {
        let is_allowed = match &mut self.active {
            Some(active) => {
                self.tokens_since_mask += 1;
                if self.tokens_since_mask.is_multiple_of(TOKENS_BETWEEN_MASKS) {
                    active.compute_mask().map_err(GrammarError::new)?;
                }
                active.try_consume_tokens(&[token.0]).map_err(GrammarError::new)? == 1
            }
            None => !guide.is_before_call() || self.may_open_call(guide, token)?,
        };
        if !is_allowed {
            return Ok(false);
        }

        guide.push(token);
        if guide.guidance() != Guidance::Call {
            self.active = None;
        } else if let Some(tokens) = self.beginning(guide)? {
            self.active.insert(self.start.clone()).consume_tokens(&tokens).map_err(GrammarError::new)?;
        }

        Ok(true)
    }

    /// Whether the grammar allows the beginning of the call, if any, that this token opens.
    fn may_open_call(&mut self, guide: &SchemaGuide, token: TokenId) -> Result<bool, GrammarError> {
        let mut next = guide.clone();
        next.push(token);
        let Some(tokens) = self.beginning(&next)? else { return Ok(true) };
        Ok(self.start.validate_tokens(&tokens).map_err(GrammarError::new)? == tokens.len())
    }

    /// Returns the grammar's input for a call that the last token has opened.
    fn beginning(&self, guide: &SchemaGuide) -> Result<Option<Vec<u32>>, GrammarError> {
        let Some(text) = &guide.parser.machine.opened_call else { return Ok(None) };
        Ok(Some(self.start.tok_env().map_err(GrammarError::new)?.tok_trie().greedy_tokenize(text.as_bytes())))
    }
}

impl fmt::Debug for CallMatcher {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("CallMatcher")
    }
}
