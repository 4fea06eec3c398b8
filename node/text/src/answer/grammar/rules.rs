//! A grammar under construction, in llguidance's Lark syntax.
//!
//! The library's lexer does not backtrack. Texts that share a beginning must therefore be whole terminals, such as a key with both its markers.

use std::collections::BTreeMap;

use llguidance::JsonCompileOptions;
use serde_json::Value;

use super::schemas::self_contained;
use super::vocabulary::control_spelling;
use crate::answer::formats::Marker;
use crate::answer::markers::{AnswerFormat, Symbol};
use crate::tokenizer::Tokenizer;

/// Optional white space between two markers. It is bounded, because a model that may not write what it wants writes white space for ever.
pub(super) const SPACE: &str = r"/[ \t\r\n]{1,8}/?";
/// Any text, with control tokens.
pub(super) const ANYTHING: &str = "/(?s:.*)/";
/// Maximum size of the rules, repeated ones included. References let a small schema expand exponentially.
const MAX_BYTES: usize = 4 << 20;

/// One argument, or one member of an object.
pub(super) struct Member {
    pub(super) rule: String,
    pub(super) is_required: bool,
}

pub(super) struct Rules<'a> {
    pub(super) format: &'a AnswerFormat,
    /// Schema of a call of any tool, which is the root of all references.
    pub(super) root: &'a Value,
    tokenizer: &'a Tokenizer,
    names: BTreeMap<(char, String), String>,
    text: String,
    bytes: usize,
}

pub(super) fn literal(text: &str) -> String {
    Value::from(text).to_string()
}

pub(super) fn any_of(alternatives: impl IntoIterator<Item = String>) -> Option<String> {
    let alternatives = Vec::from_iter(alternatives);
    (!alternatives.is_empty()).then(|| format!("({})", alternatives.join(" | ")))
}

impl<'a> Rules<'a> {
    pub(super) const fn new(format: &'a AnswerFormat, tokenizer: &'a Tokenizer, root: &'a Value) -> Self {
        Self { format, root, tokenizer, names: BTreeMap::new(), text: String::new(), bytes: 0 }
    }

    pub(super) fn finish(self, start: &str) -> String {
        format!("start: {start}\n{}", self.text)
    }

    /// Returns the spellings of a marker; `None` if the format lacks it.
    pub(super) fn marker(&self, marker: Marker) -> Option<String> {
        let spell = |symbol: &Symbol| match *symbol {
            Symbol::Char(character) => character.to_string(),
            Symbol::Control(token) => control_spelling(self.tokenizer, token),
        };
        any_of(
            self.format
                .spellings(marker)
                .map(|symbols| literal(&symbols.iter().map(spell).collect::<String>())),
        )
    }

    /// Returns the name of a definition; `None` once the grammar is too large.
    fn define(&mut self, kind: char, body: String) -> Option<String> {
        self.bytes += body.len();

        let name = self.names.entry((kind, body)).or_insert_with_key(|(_, body)| {
            let name = format!("{kind}{}", self.text.len());
            self.text.push_str(&format!("{name}: {body}\n"));
            name
        });
        (self.bytes <= MAX_BYTES).then(|| name.clone())
    }

    pub(super) fn terminal(&mut self, body: String) -> Option<String> {
        self.define('T', body)
    }

    pub(super) fn rule(&mut self, body: String) -> Option<String> {
        self.define('r', body)
    }

    /// Returns the rule for JSON that matches the root or a part of it.
    pub(super) fn json(&mut self, schema: &Value) -> Option<String> {
        let is_root = std::ptr::eq(schema, self.root);
        let mut schema = if is_root { schema.clone() } else { self_contained(schema, self.root)? };
        JsonCompileOptions {
            item_separator: ", ?".to_owned(),
            key_separator: ": ?".to_owned(),
            whitespace_flexible: false,
            json_allow_general_unicode_escapes: true,
            // As the grammars of vLLM and llama.cpp do.
            coerce_one_of: true,
            ..JsonCompileOptions::default()
        }
        .apply_to(&mut schema);

        self.rule(format!("%json {schema}"))
    }

    /// Returns the rule for members in any order, each at most once. A fixed order would lose an optional argument that comes too late.
    /// `other` may be repeated.
    pub(super) fn permutation(
        &mut self,
        mut members: Vec<Member>,
        other: Option<String>,
        separator: &str,
    ) -> Option<String> {
        // The parameter of a rule has one bit for each member.
        match members.len() {
            0 => {
                return Some(
                    other.map(|other| format!("({other} ({separator} {other})*)?")).unwrap_or_default(),
                );
            }
            1..64 => members.sort_by_key(|member| !member.is_required),
            _ => return None,
        }

        let member = format!("m{}", self.text.len());
        let rest = format!("n{}", self.text.len());
        let required = members.iter().filter(|member| member.is_required).count();
        let may_end = if required == 0 { String::new() } else { format!("%if is_ones([0:{required}])") };
        let may_go_on =
            if other.is_some() { String::new() } else { format!("%if bit_count_lt(_, {})", members.len()) };

        let choices = members.iter().enumerate();
        let choices = choices
            .map(|(bit, Member { rule, .. })| format!("{rule} {rest}::set_bit({bit}) %if bit_clear({bit})"));
        let choices =
            Vec::from_iter(choices.chain(other.map(|other| format!("{other} {rest}::_")))).join(" | ");
        self.text.push_str(&format!(
            "{member}::_ : {choices}\n{rest}::_ : \"\" {may_end} | {separator} {member}::_ {may_go_on}\n"
        ));

        let first = self.rule(format!("{member}::0x0"))?;
        Some(if required == 0 { first + "?" } else { first })
    }
}
