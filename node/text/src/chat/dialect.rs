//! Jinja compatibility: rewrites constructs that published chat templates use and the template engine does not support.
//!
//! - `{% generation %}…{% endgeneration %}` marks the text that a model is trained on. It becomes a condition that
//!   always holds.
//! - `'…' % value` formats a string as in Python. It becomes `'…' | format(value)`. Only formats written out as a
//!   string directly before the operator are recognized.

/// Returns the template in the engine's dialect.
pub(super) fn translate(template: &str) -> String {
    let mut translated = String::with_capacity(template.len());
    let mut rest = template;
    while let Some((text, tag)) = rest.find('{').and_then(|start| rest.split_at_checked(start)) {
        translated.push_str(text);
        rest = match tag.get(..2) {
            Some("{%") => translate_code(translate_generation(tag, &mut translated), "%}", &mut translated),
            Some("{{") => translate_code(tag, "}}", &mut translated),
            Some("{#") => copy(tag, tag.find("#}").unwrap_or(tag.len()), &mut translated),
            _ => copy(tag, 1, &mut translated),
        };
    }

    translated.push_str(rest);
    translated
}

/// Copies the first bytes of a text. Returns the rest.
fn copy<'a>(text: &'a str, bytes: usize, translated: &mut String) -> &'a str {
    let (copied, rest) = text.split_at_checked(bytes).unwrap_or((text, ""));
    translated.push_str(copied);
    rest
}

/// Translates the tag that begins here if it is `generation` or `endgeneration`. Returns the rest.
fn translate_generation<'a>(tag: &'a str, translated: &mut String) -> &'a str {
    let Some((code, _)) = tag.split_once("%}") else { return tag };
    let name = code.trim_start_matches(['{', '%', '-', '+']).trim_end_matches(['-', '+']).trim();
    let condition = match name {
        "generation" => "if true",
        "endgeneration" => "endif",
        _ => return tag,
    };
    translated.push_str(&code.replace(name, condition));
    tag.get(code.len()..).unwrap_or_default()
}

/// Copies code up to its end, with string formatting translated. Returns the rest, which begins with `end`.
fn translate_code<'a>(code: &'a str, end: &str, translated: &mut String) -> &'a str {
    let mut rest = code;
    while !rest.is_empty() && !rest.starts_with(end) {
        let string = string_length(rest);
        rest = copy(rest, string.unwrap_or_else(|| first_length(rest)), translated);
        if string.is_none() {
            continue;
        }

        let operand = rest.trim_start().strip_prefix('%').filter(|operand| !operand.starts_with('}'));
        if let Some(operand) = operand.map(str::trim_start) {
            let (operand, after) = operand.split_at(operand_length(operand));
            let is_tuple = operand.starts_with('(') && group_length(operand) == operand.len();
            let arguments = if is_tuple { operand.to_owned() } else { format!("({operand})") };
            translated.push_str("|format");
            translated.push_str(&arguments);
            rest = after;
        }
    }

    rest
}

/// Returns the length of the first character.
fn first_length(code: &str) -> usize {
    code.chars().next().map_or(0, char::len_utf8)
}

/// Returns the length of the string that the code begins with, with its quotes. A string without an end takes the rest.
fn string_length(code: &str) -> Option<usize> {
    let quote = code.chars().next().filter(|character| matches!(character, '\'' | '"'))?;
    let mut is_escaped = false;
    let end = code.char_indices().skip(1).find(|(_, character)| {
        let is_end = *character == quote && !is_escaped;
        is_escaped = *character == '\\' && !is_escaped;
        is_end
    });
    Some(end.map_or(code.len(), |(end, _)| end + 1))
}

/// Returns the length of the bracketed group, string or character that the code begins with.
fn group_length(code: &str) -> usize {
    let mut length = 0;
    let mut depth = 0_usize;
    while let Some(rest) = code.get(length..).filter(|rest| !rest.is_empty()) {
        length += string_length(rest).unwrap_or_else(|| first_length(rest));
        if rest.starts_with(['(', '[', '{']) {
            depth += 1;
        } else if rest.starts_with([')', ']', '}']) {
            depth = depth.saturating_sub(1);
        }

        if depth == 0 {
            break;
        }
    }

    length
}

/// Returns the length of the operand that the code begins with: a value with its attributes, calls and filters.
fn operand_length(code: &str) -> usize {
    let mut length = 0;
    while let Some(rest) = code.get(length..).filter(|rest| !rest.is_empty()) {
        let after_space = rest.trim_start();
        if let Some(filter) = after_space.strip_prefix('|') {
            length = code.len() - filter.trim_start().len();
        } else if rest.starts_with(|c: char| c.is_whitespace() || ",)]}+-*/%~=!<>".contains(c)) && length > 0
        {
            break;
        } else {
            length += group_length(rest);
        }
    }

    length
}
