//! A strict call keeps its family's own format, and whatever its grammar allows is read as arguments that match the schema.

use std::sync::Arc;

use helixflow_base::TokenId;
use helixflow_text::{
    AnswerOptions, AnswerParser, CallMatcher, Detokenizer, EncodeOptions, Guidance, SchemaGuide, SchemaScope,
    grammar_factory,
};
use serde_json::{Value, json};

use crate::answer_formats::{Answer, FAMILIES, Family, Model};
use crate::support::encode;

fn schema() -> Value {
    let short = json!({ "type": "string", "maxLength": 12 });
    let stop = json!({
        "type": "object", "properties": { "port": short, "nights": { "enum": [1, 2] } }, "required": ["port"], "additionalProperties": false,
    });

    let properties = json!({
        "title": short,
        "days": { "type": "integer", "minimum": 1, "maximum": 30 },
        "mode": { "enum": ["sail", "row", null] },
        "code": { "type": ["string", "null"], "pattern": r"^[A-Z]{2}/\d$" },
        "start": { "type": "string", "format": "date" },
        "paid": { "type": "boolean" },
        "stops": { "type": "array", "items": { "$ref": "#/$defs/Stop" }, "maxItems": 2 },
    });
    json!({
        "type": "object", "properties": properties, "required": ["title", "days"], "additionalProperties": false, "$defs": { "Stop": stop },
    })
}

/// One choice of a request with the strict tool `plan` and the free tool `plan_b`.
#[derive(Clone)]
struct Choice<'a> {
    model: &'a Model,
    options: Arc<AnswerOptions>,
    guide: SchemaGuide,
    matcher: CallMatcher,
    tokens: Vec<TokenId>,
}

impl<'a> Choice<'a> {
    fn new(model: &'a Model, mut schema: Value, has_free_tool: bool) -> Self {
        let tools = [("plan".to_owned(), schema.clone()), ("plan_b".to_owned(), json!({}))];
        let options = Arc::new(AnswerOptions { schema: SchemaScope::Calls, ..model.options(tools) });
        let definitions = schema.as_object_mut().unwrap().remove("$defs").unwrap_or(json!({}));

        let calls = [("plan", schema), ("plan_b", json!({ "type": "object" }))].map(|(name, arguments)| {
            let properties = json!({ "name": { "const": name }, "arguments": arguments });
            json!({ "type": "object", "properties": properties, "required": ["name", "arguments"], "additionalProperties": false })
        });
        let whole = json!({ "anyOf": calls[..=usize::from(has_free_tool)], "$defs": definitions });
        let guide = SchemaGuide::new(&model.tokenizer, Arc::clone(&options));
        let matcher = CallMatcher::new(&grammar_factory(&model.tokenizer).unwrap(), &guide, &whole).unwrap();
        Self { model, options, guide, matcher, tokens: Vec::new() }
    }

    fn encode(&self, text: &str) -> Vec<TokenId> {
        encode(&self.model.tokenizer, text, EncodeOptions { parse_special: true, add_special: false })
            .unwrap()
    }

    fn push(&mut self, token: TokenId) -> bool {
        self.tokens.push(token);
        self.matcher.try_push(&mut self.guide, token).unwrap()
    }

    fn allowed(&mut self) -> Vec<TokenId> {
        let mask = self.matcher.allowed(&self.guide, vec![u32::MAX; 32]).unwrap();
        let tokens = (0..).map(TokenId).take_while(|token| self.model.tokenizer.token_bytes(*token).is_ok());
        tokens.filter(|token| mask[token.0 as usize / 32] >> (token.0 % 32) & 1 == 1).collect()
    }

    fn text(&self) -> String {
        self.tokens.iter().map(|token| self.model.tokenizer.text(*token).unwrap()).collect()
    }

    fn answer(&self) -> Answer {
        let mut text = Detokenizer::new(Arc::clone(&self.model.tokenizer), &[], 0);
        let mut parser = AnswerParser::new(Arc::clone(&self.model.tokenizer), Arc::clone(&self.options));
        let mut deltas = Vec::from_iter(
            self.tokens.iter().flat_map(|token| parser.push(*token, &text.push(*token).unwrap())),
        );
        deltas.extend(parser.finish(&text.finish(), false));
        Answer::of(deltas)
    }

    /// Returns the answer, or the text up to the token that is refused.
    fn write(&self, text: &str) -> Result<Answer, String> {
        let mut choice = self.clone();
        if self.encode(text).into_iter().all(|token| choice.push(token)) {
            Ok(choice.answer())
        } else {
            Err(choice.text())
        }
    }
}

fn calls(calls: &[(&str, Value)]) -> Answer {
    Answer {
        calls: calls.iter().map(|(name, json)| ((*name).to_owned(), json.clone())).collect(),
        ..Answer::default()
    }
}

fn models() -> impl Iterator<Item = (&'static Family, Model)> {
    FAMILIES.iter().flat_map(|family| [true, false].map(|has_controls| (family, family.model(has_controls))))
}

#[test]
fn each_family_writes_valid_calls_in_its_own_format_and_no_others() {
    let whole = json!({
        "title": "a <b>\n\"ø\" ", "days": 3, "mode": "row", "code": "NO/1", "start": "2028-02-29", "paid": true,
        "stops": [{ "port": "Vík", "nights": 2 }, { "port": "7" }],
    });

    let nulls = json!({ "title": "", "days": 30, "mode": null, "code": null, "stops": [] });
    let valid = calls(&[("plan", whole), ("plan_b", json!({ "any": "thing" })), ("plan", nulls)]);
    for (family, model) in models().filter(|(family, _)| !["json", "llama"].contains(&family.name)) {
        let choice = Choice::new(&model, schema(), true);
        assert_eq!(choice.write(&family.write(&valid)).as_ref(), Ok(&valid), "{}", family.name);

        for wrong in [
            ("plans", json!({ "title": "a", "days": 3 })),
            ("plan", json!({ "title": "a" })),
            ("plan", json!({ "title": "a", "days": 31 })),
            ("plan", json!({ "title": "a", "days": 3, "mode": "fly" })),
            ("plan", json!({ "title": "a", "days": 3, "start": "2027-02-30" })),
            ("plan", json!({ "title": "a", "days": 3, "stops": [{ "nights": 1 }] })),
            ("plan", json!({ "title": "a", "days": 3, "crew": 1 })),
        ] {
            let text = family.write(&calls(&[("plan_b", json!({})), wrong]));
            assert!(choice.write(&text).is_err(), "{text}");
        }
    }
}

#[test]
fn json_calls_are_constrained_on_lines_in_lists_and_without_a_marker() {
    for (family, text) in [
        ("json", "<tool_call>\nCALL 1}}\n</tool_call>\n<tool_call>\nCALL 2}}\n</tool_call>"),
        ("json", "[TOOL_CALLS][CALL 1}}, CALL 2}}]"),
        ("llama", r#"CALL 1}}; {"name": "plan", "parameters": {"title": "", "days": 2}}"#),
        ("python", r#"[plan(days=1, title=""), plan(title="", days=2)]"#),
    ] {
        let model = Family::named(family).model(true);
        let text = text.replace("CALL ", r#"{"name": "plan", "arguments": {"title": "", "days": "#);
        let choice = Choice::new(&model, schema(), true);
        assert_eq!(
            choice.write(&text),
            Ok(calls(&[1, 2].map(|days| ("plan", json!({ "title": "", "days": days })))))
        );

        assert!(
            choice.write(&text.replace('1', "0")).is_err() && choice.write(&text.replace('2', "0")).is_err(),
            "{text}"
        );
    }
}

#[test]
fn a_long_text_and_arguments_in_any_order_are_kept() {
    let properties = json!({ "mode": { "type": "integer" }, "path": { "type": "string", "maxLength": 4096 }, "text": { "type": "string" } });
    let schema = json!({ "type": "object", "properties": properties, "required": ["path"], "additionalProperties": { "type": "boolean" } });
    let arguments = json!({ "text": "if a < b { \"</p>\\n\" }\n".repeat(200), "force": true, "path": "dir/".repeat(200), "mode": 7 });
    let call = calls(&[("plan", arguments)]);
    for family in ["qwen-xml", "glm", "deepseek-dsml", "gemma-4"].map(Family::named) {
        let model = family.model(true);
        assert_eq!(Choice::new(&model, schema.clone(), true).write(&family.write(&call)).as_ref(), Ok(&call));
    }
}

#[test]
fn whatever_the_mask_allows_matches_the_schema() {
    let ambiguous = json!({ "anyOf": [{ "type": "string", "maxLength": 1 }, { "type": "integer", "minimum": 10, "maximum": 11 }] });
    let only_json = json!({ "type": "object", "properties": { "a": ambiguous }, "required": ["a"], "additionalProperties": false });
    let mut random = 1_u64;
    for ((family, model), schema) in
        models().map(|model| (model, schema())).chain(models().map(|model| (model, only_json.clone())))
    {
        let validator = jsonschema::validator_for(&schema).unwrap();
        let mut start = Choice::new(&model, schema, false);
        let mut opening = start.encode(&family.write(&calls(&[("plan", json!({}))]))).into_iter();
        while start.guide.guidance() != Guidance::Call {
            assert!(start.push(opening.next().unwrap()));
        }

        for _ in 0..3 {
            let mut choice = start.clone();
            // Otherwise the message may go to a person.
            assert!(family.name != "harmony" || choice.push(choice.encode("f")[0]));

            while choice.guide.guidance() == Guidance::Call {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                let allowed = choice.allowed();
                assert!(choice.push(allowed[(random >> 33) as usize % allowed.len()]), "{}", choice.text());
            }

            let answer = choice.answer();
            assert!(
                matches!(&answer.calls[..], [(name, json)] if name == "plan" && validator.is_valid(json)),
                "{}: {answer:?}",
                choice.text()
            );
        }
    }
}

#[test]
fn a_token_that_ends_a_marker_must_go_on_with_a_tool() {
    let model = Family::named("qwen-xml").model(true);
    let mut choice = Choice::new(&model, schema(), true);
    assert!(choice.encode("So <function").into_iter().all(|token| choice.push(token)));

    let allowed = choice.allowed();
    for (text, is_allowed) in [("=other", false), ("=plan", true)] {
        let token = (0..).map(TokenId).find(|token| model.tokenizer.text(*token).unwrap() == text).unwrap();
        assert_eq!([allowed.contains(&token), choice.clone().push(token)], [is_allowed; 2]);
        assert!(!is_allowed || choice.push(token));
    }

    assert_eq!(choice.write("_b>\n</function>").unwrap().calls, [("plan_b".to_owned(), json!({}))]);
}
