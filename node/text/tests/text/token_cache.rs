//! Tests that the tokens of earlier turns are reused, and never change a chat's ids.

use std::sync::{Arc, LazyLock};

use helixflow_text::{ChatPrompt, ChatTemplate, Message, RenderTime, TokenCache, Tokenizer};
use proptest::prelude::*;
use proptest::sample::Index;

use crate::hugging_face::{KINDS, text};
use crate::support::{encode_chat, smollm};

/// The first piece begins the text, and the last role has no control token between its messages.
const TEMPLATE: &str = "{% for m in messages %}{{ m.content }}\
    {% if m.role == 'user' %}</s> <|end|>{% elif m.role == 'assistant' %}<s><m>{% endif %}{% endfor %}a";

#[derive(Clone, Debug)]
enum Edit {
    Append(&'static str, String),
    Extend(Index, String),
    Remove(Index),
    Swap(Index, Index),
}

fn edit() -> impl Strategy<Value = Edit> {
    let content = || {
        (text(&["<s>", "</s>", "<m>", "<|end|>", ">"]), 1..12_usize)
            .prop_map(|(text, count)| text.repeat(count))
    };

    let role = prop::sample::select(&["user", "assistant", "system"][..]);
    prop_oneof![
        4 => (role, content()).prop_map(|(role, text)| Edit::Append(role, text)),
        1 => (any::<Index>(), content()).prop_map(|(at, text)| Edit::Extend(at, text)),
        1 => any::<Index>().prop_map(Edit::Remove),
        1 => any::<(Index, Index)>().prop_map(|(first, second)| Edit::Swap(first, second)),
    ]
}

fn render(template: &ChatTemplate, turns: &[(&str, String)]) -> ChatPrompt {
    let messages: Vec<Message> = turns.iter().map(|(role, text)| Message::new(*role, text)).collect();
    template.render(&messages, &[], RenderTime(0)).unwrap()
}

fn tokenizers() -> impl Iterator<Item = &'static Tokenizer> {
    static GGUF: LazyLock<Arc<Tokenizer>> = LazyLock::new(smollm);
    KINDS.iter().map(|(ours, _)| ours).chain([&**GGUF])
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_conversation_and_its_edits_have_the_ids_of_the_whole_text(
        edits in prop::collection::vec(edit(), 1..12),
        limit in prop::sample::select(&[2000, 1 << 20][..]),
    ) {
        for (kind, tokenizer) in tokenizers().enumerate() {
            let template = ChatTemplate::new(TEMPLATE, tokenizer).unwrap();
            let cache = TokenCache::new(limit);
            let mut turns = vec![("user", "ab a d".repeat(20))];
            for edit in edits.clone() {
                let count = turns.len();
                match edit {
                    Edit::Append(role, text) => turns.push((role, text)),
                    Edit::Extend(at, text) => turns[at.index(count)].1 += &text,
                    Edit::Remove(at) if count > 1 => drop(turns.remove(at.index(count))),
                    Edit::Remove(_) => {}
                    Edit::Swap(one, other) => turns.swap(one.index(count), other.index(count)),
                }

                let prompt = render(&template, &turns);
                let cached = tokenizer.encode_chat(&prompt, Some(cache.of(1)), &|_| true).unwrap();
                prop_assert_eq!(cached, encode_chat(tokenizer, &prompt).unwrap(), "kind {}", kind);
                prop_assert!(cache.bytes() <= limit);
            }
        }
    }
}

#[test]
fn a_turn_reuses_the_earlier_ones_of_its_own_tenant_only() {
    for (kind, tokenizer) in tokenizers().enumerate() {
        let template = ChatTemplate::new(TEMPLATE, tokenizer).unwrap();
        let cache = TokenCache::new(1 << 20);
        let turns = [("user", "ab a ".repeat(200)), ("user", "a b ".repeat(200))];
        let encode = |count, tenant| {
            let prompt = render(&template, &turns[..count]);
            tokenizer.encode_chat(&prompt, Some(cache.of(tenant)), &|_| true).unwrap().len() as u64
        };

        let first = encode(1, 1);
        encode(2, 2);
        assert_eq!(cache.reused_tokens(), 0, "kind {kind}");

        encode(2, 1);
        assert!(cache.reused_tokens() > first * 9 / 10, "kind {kind}: {} of {first}", cache.reused_tokens());
    }
}
