//! Reads MiniMax M3's arguments: an XML element for each member of an object, and an `item` element for each item of an array.

use serde_json::Value;

use super::json::{MAX_DEPTH, Progress, push_string};
use super::markers::Lexeme;
use super::tags::MAX_TAG_BYTES;
use super::typed_value::{TypedValue, Types};

const ITEM: &str = "item";

#[derive(Clone, Debug)]
enum Content {
    /// Only this white space so far.
    Blank(String),
    Leaf(TypedValue),
    Array,
    Object,
}

#[derive(Clone, Debug)]
struct OpenElement {
    name: String,
    types: Types,
    content: Content,
}

#[derive(Clone, Debug)]
pub(super) struct ElementReader {
    /// The call itself comes first.
    open: Vec<OpenElement>,
    /// The tag that is being read.
    tag: Option<String>,
}

impl ElementReader {
    pub(super) fn new() -> Self {
        Self { open: vec![OpenElement::new("invoke".to_owned(), Types::OBJECT)], tag: None }
    }

    /// `schema` returns the schema of the tool's arguments.
    pub(super) fn push<'a>(
        &mut self,
        lexeme: Lexeme,
        schema: impl Fn() -> &'a Value,
        out: &mut String,
    ) -> Progress {
        match (lexeme, &mut self.tag) {
            (Lexeme::ControlChar(character), None) if self.open.len() > 1 => {
                if let Some(leaf) = self.open.last_mut().and_then(|element| element.leaf(out)) {
                    return leaf.push(character, out);
                }
            }
            (Lexeme::Control(_) | Lexeme::ControlChar(_), _) => {}
            (Lexeme::Marker(..), None) => self.tag = Some(String::new()),
            (Lexeme::Char('>'), Some(_)) => {
                let tag = self.tag.take().unwrap_or_default();
                return match tag.strip_prefix('/') {
                    Some(name) => self.close(name, out),
                    None => self.begin(tag, schema(), out),
                };
            }
            (Lexeme::Char(character), Some(tag)) if tag.len() < MAX_TAG_BYTES => tag.push(character),
            (Lexeme::Char(character), None) if self.open.len() > 1 => {
                return self
                    .open
                    .last_mut()
                    .map_or(Progress::Invalid, |element| element.push(character, out));
            }
            (Lexeme::Char(character), None) if character.is_whitespace() => {}
            _ => return Progress::Invalid,
        }

        Progress::More
    }

    fn begin(&mut self, name: String, schema: &Value, out: &mut String) -> Progress {
        let depth = self.open.len();
        let Some(parent) = self.open.last_mut().filter(|_| depth < MAX_DEPTH) else {
            return Progress::Invalid;
        };

        match parent.content {
            Content::Leaf(_) => return Progress::Invalid,
            Content::Array | Content::Object => out.push(','),
            Content::Blank(_) if name == ITEM && parent.types.has(Types::ARRAY) => {
                parent.content = Content::Array;
                out.push('[');
            }
            Content::Blank(_) => {
                parent.content = Content::Object;
                out.push('{');
            }
        }

        if matches!(parent.content, Content::Object) {
            push_string(&name, out);
            out.push(':');
        }

        let path = self.open.iter().skip(1).map(|element| element.name.as_str());
        let types = Types::at(schema, path.chain([name.as_str()]));
        self.open.push(OpenElement::new(name, types));
        Progress::More
    }

    fn close(&mut self, name: &str, out: &mut String) -> Progress {
        let Some(mut element) = self.open.pop().filter(|element| element.name == name) else {
            return Progress::Invalid;
        };

        let has_no_text = !element.types.has(Types::STRING);
        match &element.content {
            Content::Array => out.push(']'),
            Content::Object => out.push('}'),
            Content::Blank(_) if has_no_text && element.types.has(Types::ARRAY) => out.push_str("[]"),
            Content::Blank(_) if has_no_text && element.types.has(Types::OBJECT) => out.push_str("{}"),
            Content::Blank(_) | Content::Leaf(_) => {
                if !element.leaf(out).is_some_and(|leaf| leaf.finish(out)) {
                    return Progress::Invalid;
                }
            }
        }

        if self.open.is_empty() { Progress::Done } else { Progress::More }
    }
}

impl OpenElement {
    const fn new(name: String, types: Types) -> Self {
        Self { name, types, content: Content::Blank(String::new()) }
    }

    fn push(&mut self, character: char, out: &mut String) -> Progress {
        match &mut self.content {
            Content::Blank(spaces) if character.is_whitespace() => spaces.push(character),
            Content::Array | Content::Object if character.is_whitespace() => {}
            _ => return self.leaf(out).map_or(Progress::Invalid, |leaf| leaf.push(character, out)),
        }
        Progress::More
    }

    /// Returns the value of an element without children.
    fn leaf(&mut self, out: &mut String) -> Option<&mut TypedValue> {
        if let Content::Blank(spaces) = &self.content {
            let mut value = TypedValue::new(self.types, out);
            for space in spaces.chars() {
                value.push(space, out);
            }
            self.content = Content::Leaf(value);
        }
        if let Content::Leaf(value) = &mut self.content { Some(value) } else { None }
    }
}
