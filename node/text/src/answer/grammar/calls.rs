//! The grammar of one call, from the place at which the parser recognises it to the end of its arguments.

use serde_json::Value;

use super::Entry;
use super::rules::{ANYTHING, Rules, SPACE, any_of, literal};
use super::schemas::{has_only, tools};
use crate::answer::formats::{ArgumentSyntax, Marker, PERSONS};

/// The rest of a call's last token. A model whose usual one, such as `"}}\n`, is forbidden invents further arguments instead.
const TAIL: &str = r"/[ \t\r\n,;\]`<\/]+/?";

impl Rules<'_> {
    /// Returns the grammar in the family's own format; `None` if that cannot express a tool's schema.
    pub(super) fn native(mut self, is_required: bool) -> Option<String> {
        let calls = self.format.calls;
        let mut alternatives = Vec::new();
        for (name, arguments) in tools(self.root)? {
            if calls.takes_envelopes() {
                let head = format!(
                    r#"/\{{ ?"name": ?/ {} /, ?"(arguments|parameters)": ?/"#,
                    literal(&literal(name))
                );
                alternatives.push(format!(
                    r#""["? {} {} "}}" {TAIL}"#,
                    self.terminal(head)?,
                    self.json(arguments)?
                ));
            }

            if calls.arguments != ArgumentSyntax::Envelope {
                alternatives.push(format!("{} {}", self.header(name)?, self.body(arguments, is_required)?));
            }
        }

        if self.format.is_harmony() {
            alternatives
                .push(self.terminal(format!(r"{} /[ <\x00]/ {ANYTHING}", any_of(PERSONS.map(literal))?))?);
        }

        let call = self.rule(any_of(alternatives)?)?;
        let open = self.terminal(self.marker(Marker::CallOpen).unwrap_or_else(|| literal("[")))?;

        // In a Harmony header, a space would end the recipient.
        let space = if self.format.is_harmony() { "" } else { SPACE };
        Some(self.with_entries([format!("{SPACE} {open} {SPACE} {call}"), format!("{space} {call}"), call]))
    }

    /// Returns the grammar of `{"name": …, "arguments": …}`, which the parser reads after the marker of every family.
    pub(super) fn envelope(mut self) -> Option<String> {
        let call = format!("{SPACE} {} {TAIL}", self.json(self.root)?);
        // A Harmony message whose recipient is empty has the whole call as its content.
        let header_end = self.marker(Marker::HeaderEnd).unwrap_or_default();
        Some(self.with_entries([call.clone(), format!("{header_end} {call}"), ANYTHING.to_owned()]))
    }

    fn with_entries(self, rules: [String; 3]) -> String {
        let entries = [Entry::Section, Entry::Call, Entry::Unmarked].into_iter().zip(rules);
        self.finish(
            &Vec::from_iter(entries.map(|(entry, rule)| format!("\"{}\" {rule}", entry.letter())))
                .join(" | "),
        )
    }

    fn header(&mut self, name: &str) -> Option<String> {
        let calls = self.format.calls;
        let end = self.marker(Marker::NameEnd).or_else(|| self.marker(Marker::HeaderEnd)).unwrap_or_default();
        let prefix =
            if calls.name_prefix.is_empty() { String::new() } else { literal(calls.name_prefix) + "?" };
        self.terminal(format!("{prefix} {} /(?:{})/ {end}", literal(name), calls.name_suffix))
    }

    fn body(&mut self, arguments: &Value, is_required: bool) -> Option<String> {
        let (space, close) = match self.format.calls.arguments {
            ArgumentSyntax::Json if self.format.has(Marker::Quote) => ("", literal("}")),
            ArgumentSyntax::Json | ArgumentSyntax::Envelope => {
                return Some(format!("{SPACE} {} {TAIL}", self.json(arguments)?));
            }
            ArgumentSyntax::Python => ("", literal(")")),
            ArgumentSyntax::Elements => (SPACE, format!(r#"{} "/invoke>""#, self.marker(Marker::Element)?)),
            ArgumentSyntax::Tags | ArgumentSyntax::TagLines => (SPACE, self.marker(Marker::CallClose)?),
        };

        // A tool that is not strict stays free, so that the parser can mend its slips.
        if has_only(arguments, &[]) && !is_required {
            let ends_name = if self.format.has(Marker::NameEnd) { "" } else { r"/[\n<\x00]/" };
            return Some(format!("{ends_name} {ANYTHING}"));
        }

        Some(format!("{space} {} {} {TAIL}", self.members(arguments, 0)?, self.terminal(close)?))
    }
}
