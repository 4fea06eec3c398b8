//! `make sdk-version` follows semantic versioning: it distinguishes breaking changes, additions and documentation changes.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_env::Env;
use helixflow_tests::{python, workspace_root};
use serde_json::{Value, json};

/// Returns what the script says of a change to the document.
fn judge(change: impl Fn(&mut Value)) -> Result<String> {
    let disk = Env::real().disk;
    let folder = tempfile::tempdir()?;
    let old = disk.read(&workspace_root().join("docs/openapi.json"))?;
    let mut new: Value = serde_json::from_slice(&old)?;
    change(&mut new);

    let files = ["old.json", "new.json"].map(|name| folder.path().join(name));
    disk.write_durably(&files[0], &old)?;
    disk.write_durably(&files[1], new.to_string().as_bytes())?;

    let output = Command::new(python()?)
        .arg(workspace_root().join("tests/scripts/sdk_version.py"))
        .args(files)
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    String::from_utf8(output.stdout).context("the output is not UTF-8")
}

/// A change of the document.
type Change = fn(&mut Value);

fn check(level: &str, changes: &[(&str, Change)]) -> Result<()> {
    for (reason, change) in changes {
        let answer = judge(change)?;
        let is_told = answer.starts_with(level) && answer.contains(reason);
        assert!(is_told, "{reason}: expected {level}, got {answer}");
    }
    Ok(())
}

fn request(document: &mut Value) -> &mut Value {
    &mut document["components"]["schemas"]["ChatRequest"]
}

fn answer(document: &mut Value) -> &mut Value {
    &mut document["components"]["schemas"]["ChatCompletion"]
}

fn models(document: &mut Value) -> &mut Value {
    &mut document["paths"]["/v1/models"]["get"]
}

fn remove(object: &mut Value, key: &str) {
    if let Some(object) = object.as_object_mut() {
        object.remove(key);
    }
}

fn add(list: &mut Value, value: &str) {
    if let Some(list) = list.as_array_mut() {
        list.push(json!(value));
    }
}

#[test]
fn what_breaks_callers_is_major() -> Result<()> {
    let changes: &[(&str, Change)] = &[
        ("/v1/models is gone", |new| remove(&mut new["paths"], "/v1/models")),
        ("ChatRequest properties stream is gone", |new| remove(&mut request(new)["properties"], "stream")),
        ("ChatRequest required: stream", |new| add(&mut request(new)["required"], "stream")),
        ("ChatRequest required: messages", |new| request(new)["required"] = json!(["model"])),
        ("ChatCompletion required: id", |new| answer(new)["required"] = json!(["object"])),
        ("id type string is gone", |new| answer(new)["properties"]["id"]["type"] = json!("integer")),
        ("id type null is new", |new| answer(new)["properties"]["id"]["type"] = json!(["string", "null"])),
        ("region is new", |new| {
            models(new)["parameters"] = json!([{ "name": "region", "in": "query", "required": true }]);
        }),
        ("listModels", |new| models(new)["operationId"] = json!("models")),
    ];
    check("major", changes)
}

#[test]
fn what_callers_can_newly_use_is_minor() -> Result<()> {
    let changes: &[(&str, Change)] = &[
        ("/v1/audio is new", |new| new["paths"]["/v1/audio"] = json!({ "get": {} })),
        ("delete is new", |new| new["paths"]["/v1/models"]["delete"] = json!({})),
        ("beams is new", |new| request(new)["properties"]["beams"] = json!({ "type": "integer" })),
        ("region is new", |new| models(new)["parameters"] = json!([{ "name": "region", "in": "query" }])),
        ("cost is new", |new| {
            answer(new)["properties"]["cost"] = json!({ "type": "number" });
            add(&mut answer(new)["required"], "cost");
        }),
    ];
    check("minor", changes)
}

#[test]
fn words_are_a_patch() -> Result<()> {
    let changes: &[(&str, Change)] = &[
        ("ChatRequest description", |new| request(new)["description"] = json!("A chat.")),
        ("summary has changed", |new| models(new)["summary"] = json!("Models")),
        // A property that is called like a keyword.
        ("content description", |new| {
            new["components"]["schemas"]["Message"]["properties"]["content"]["description"] = json!("Words.");
        }),
    ];
    check("patch", changes)?;
    assert_eq!(judge(|_| ())?, "none\n");

    Ok(())
}
