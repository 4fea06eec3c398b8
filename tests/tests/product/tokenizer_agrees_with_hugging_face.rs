//! Published tokenizers of three kinds give the same token ids as the Python package `tokenizers`.
#![expect(clippy::disallowed_methods, reason = "a test reads real files")]

use std::fs;
use std::process::Command;

use anyhow::Result;
use helixflow_tests::program::stdout_of;
use helixflow_tests::{python, workspace_root};
use helixflow_text::{EncodeOptions, Tokenizer};

#[test]
fn each_text_has_the_same_ids_with_and_without_special_tokens() -> Result<()> {
    let strings = workspace_root().join("tests/data/tokenizer/strings.json");
    let texts: Vec<String> = serde_json::from_slice(&fs::read(&strings)?)?;
    for repository in
        ["HuggingFaceTB/SmolLM2-135M-Instruct", "openai-community/gpt2", "FacebookAI/xlm-roberta-base"]
    {
        let file =
            workspace_root().join(format!("target/models/{}.tokenizer.json", repository.replace('/', "--")));
        let mut reference = Command::new(python()?);
        reference
            .arg(workspace_root().join("tests/scripts/hugging_face_tokens.py"))
            .arg(repository)
            .args([&file, &strings]);

        let expected: Vec<[Vec<u32>; 2]> = serde_json::from_str(&stdout_of(reference.output()?)?)?;
        assert_eq!(expected.len(), texts.len());

        let tokenizer =
            Tokenizer::from_hugging_face(&[("tokenizer.json".to_owned(), fs::read(file)?)].into())?;
        for (text, expected) in texts.iter().zip(expected) {
            for (add_special, expected) in [true, false].into_iter().zip(expected) {
                let ids =
                    tokenizer.encode(text, EncodeOptions { add_special, parse_special: true }, &|_| true)?;
                assert_eq!(ids.iter().map(|id| id.0).collect::<Vec<_>>(), expected, "{repository}: {text:?}");
            }
        }
    }

    Ok(())
}
