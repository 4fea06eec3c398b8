//! Tests of the files of a Hugging Face folder: special tokens, end tokens, chat templates, and damaged files.

use helixflow_base::TokenId;
use helixflow_text::{ChatTemplate, EncodeOptions, Message, RenderTime, Tokenizer, chat_template};
use serde_json::{Value, json};

use crate::hugging_face::{byte_level, folder, word_piece};
use crate::support::{decode, encode, encode_chat};

fn load(files: &[(&str, &Value)]) -> Tokenizer {
    let tokenizer = word_piece();
    Tokenizer::from_hugging_face(&folder(&[files, &[("tokenizer.json", &tokenizer)]].concat()))
        .expect("a tokenizer")
}

#[test]
fn end_tokens_come_from_the_generation_config_or_else_the_config_and_from_the_tokenizer() {
    let ends = |files: &[(&str, &Value)]| load(files).ends().iter().map(|id| id.0).collect::<Vec<_>>();
    let named = ("tokenizer_config.json", &json!({ "eos_token": { "content": "</s>" } }));
    let config = ("config.json", &json!({ "eos_token_id": null, "text_config": { "eos_token_id": 1 } }));
    let generation = ("generation_config.json", &json!({ "eos_token_id": [3, 0, 9999] }));
    assert_eq!(ends(&[]), [0_u32; 0]);
    assert_eq!(ends(&[named, config]), [1, 2]);
    assert_eq!(ends(&[named, config, generation]), [0, 2, 3]);
    assert!(load(&[generation]).warnings()[0].contains("9999"));
}

#[test]
fn an_end_token_is_a_control_token_whatever_the_file_says() {
    let end = encode(&load(&[]), "<t>", EncodeOptions::PLAIN_TEXT).unwrap()[0];
    let tokenizer = load(&[("config.json", &json!({ "eos_token_id": end.0 }))]);
    assert!(!encode(&tokenizer, "<t>", EncodeOptions::PLAIN_TEXT).unwrap().contains(&end));
}

#[test]
fn a_template_gets_all_named_tokens_and_a_chat_gets_no_others() {
    let config = json!({ "bos_token": null, "add_bos_token": true, "pad_token": "<unk>", "extra_special_tokens": { "image_token": "<i>" } });
    let tokenizer = load(&[
        ("tokenizer_config.json", &config),
        ("special_tokens_map.json", &json!({ "pad_token": "<m>" })),
    ]);

    let source = "{{ bos_token }}{{ pad_token }}{{ image_token }}{{ messages[0].content }}";
    let template = ChatTemplate::new(source, &tokenizer).unwrap();
    let prompt = template.render(&[Message::new("user", "a")], &[], RenderTime(0)).unwrap();
    let ids = encode_chat(&tokenizer, &prompt).unwrap();
    assert_eq!(ids.iter().map(|id| tokenizer.text(*id).unwrap()).collect::<Vec<_>>(), ["<m>", "<i>", "a"]);
}

#[test]
fn the_chat_template_is_taken_from_the_first_file_that_has_one() {
    let named = json!({ "chat_template": [{ "name": "tool_use", "template": "x" }, { "name": "default", "template": "b" }] });
    let mut files = folder(&[
        ("tokenizer_config.json", &named),
        ("chat_template.json", &json!({ "chat_template": "c" })),
    ]);
    files.insert("chat_template.jinja".to_owned(), "\u{feff}a\r\n".into());

    for (file, expected) in
        [("chat_template.jinja", "a\n"), ("tokenizer_config.json", "b"), ("chat_template.json", "c")]
    {
        assert_eq!(chat_template(&files).as_deref(), Some(expected));
        files.remove(file);
    }

    assert_eq!(chat_template(&files), None);
}

#[test]
fn a_minimal_tokenizer_with_a_byte_order_mark_and_pythons_numbers_is_read() {
    let bytes =
        json!({ "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": false });
    let model = json!({ "type": "BPE", "vocab": { "a": 0, "Ġ": 1, "Ġa": 2 }, "merges": [["Ġ", "a"]] });
    let file = format!("\u{feff}{}", json!({ "pre_tokenizer": bytes, "model": model }));

    let config = r#"{"time_step_limit": [-Infinity, NaN], "eos_token_id": 0}"#;
    let files = [("tokenizer.json".to_owned(), file.into()), ("config.json".to_owned(), config.into())];
    let tokenizer = Tokenizer::from_hugging_face(&files.into()).unwrap();
    assert_eq!(encode(&tokenizer, " a", EncodeOptions::PROMPT).unwrap(), [TokenId(2)]);
    assert_eq!(decode(&tokenizer, &[TokenId(2)]).unwrap(), " a");
    assert!(tokenizer.ends().contains(&TokenId(0)));
}

#[test]
fn a_missing_tokenizer_is_told_apart_from_a_damaged_one() {
    let error = |name| Tokenizer::from_hugging_face(&folder(&[(name, &json!({}))])).err().expect("a refusal");
    assert!(error("tekken.json").is_unknown_tokenizer());
    assert!(error("tekken.json").to_string().contains("no tokenizer.json"));
    assert!(!error("tokenizer.json").is_unknown_tokenizer());

    let mut rare = byte_level(&[("a", "Isolated", false)]);
    rare["pre_tokenizer"]["pretokenizers"][1]["add_prefix_space"] = true.into();
    let error = Tokenizer::from_hugging_face(&folder(&[("tokenizer.json", &rare)])).err().expect("a refusal");
    assert!(error.is_unknown_tokenizer() && error.to_string().contains("attached engine"), "{error}");
}

#[test]
fn a_malicious_tokenizer_gives_an_error() {
    let grow = json!({ "type": "Replace", "pattern": { "String": "a" }, "content": "a".repeat(5000) });
    let missing = json!([{ "SpecialToken": { "id": "none", "type_id": 0 } }]);
    for (path, value) in [
        ("/model/vocab/a", json!(4_000_000_000_u32)),
        ("/model/merges/0", json!("<unk> <unk>")),
        (
            "/model",
            json!({ "type": "BPE", "vocab": { "a": 0 }, "merges": ["a a"], "continuing_subword_prefix": "###" }),
        ),
        ("/model", json!({ "type": "WordLevel", "vocab": {}, "unk_token": "none" })),
        ("/added_tokens/0/content", json!("x".repeat(5000))),
        ("/normalizer", json!({ "type": "Precompiled", "precompiled_charsmap": "?" })),
        ("/normalizer", json!({ "type": "Sequence", "normalizers": [grow, grow, grow] })),
        ("/pre_tokenizer", json!({ "type": "FixedLength", "length": 0 })),
        ("/pre_tokenizer/pretokenizers", json!(vec![json!({ "type": "Whitespace" }); 100])),
        ("/post_processor/cls/1", json!(9999)),
        (
            "/post_processor",
            json!({ "type": "TemplateProcessing", "single": missing, "pair": missing, "special_tokens": {} }),
        ),
        ("/decoder", grow.clone()),
    ] {
        let mut file = byte_level(&[]);
        *file.pointer_mut(path).expect("a part of the file") = value;
        let tokenizer = Tokenizer::from_hugging_face(&folder(&[("tokenizer.json", &file)]));
        assert!(
            tokenizer.map_or(true, |tokenizer| encode(&tokenizer, "a", EncodeOptions::PROMPT).is_err()),
            "{path}"
        );
    }
}
