//! The direction of imports between the top-level modules of a crate.

use std::path::Path;

use proc_macro2::{TokenStream, TokenTree};

use crate::tree::text_files;
use crate::workspace::workspace_root;

/// Source folders with modules that may import only from those before them. The gateway lists all its modules.
const LAYERS: [(&str, &[&str]); 2] = [
    (
        GATEWAY,
        &[
            "request",
            "accounting",
            "nodes",
            "admission",
            "dispatch",
            "streams",
            "inference",
            "batches",
            "api",
        ],
    ),
    ("node/src", &["backend", "attached", "shard"]),
];
const GATEWAY: &str = "coordinator/gateway/src";

/// Adds the names that a file takes from the root of its crate. `depth` is the number of `super` that lead there.
fn root_names(tokens: TokenStream, depth: usize, found: &mut Vec<String>) {
    let (mut is_root, mut supers, mut after_mod) = (false, 0, 0);
    for token in tokens {
        match &token {
            TokenTree::Punct(punct) if punct.as_char() == ':' => continue,
            TokenTree::Ident(name) if name == "crate" || name == "super" => {
                supers += 1;
                is_root = name == "crate" || supers == depth;
                continue;
            }
            TokenTree::Ident(name) if is_root => found.push(name.to_string()),
            TokenTree::Group(list) if is_root => {
                let list = list.stream().to_string();
                found.extend(
                    list.split(',')
                        .filter_map(|path| path.split([':', ' ']).find(|name| !name.is_empty()))
                        .map(str::to_owned),
                );
            }
            TokenTree::Group(group) => root_names(group.stream(), depth + usize::from(after_mod == 1), found),
            _ => {}
        }
        after_mod = if matches!(&token, TokenTree::Ident(name) if name == "mod") {
            2
        } else {
            after_mod - usize::from(after_mod > 0)
        };
        (is_root, supers) = (false, 0);
    }
}

/// Returns the layers above its own that a file imports from. `path` is relative to the source folder.
fn upward_imports(layers: &[&str], path: &Path, source: &str) -> Vec<String> {
    let Some(own) = layers.iter().position(|layer| path.starts_with(layer)) else { return Vec::new() };
    let mut found = Vec::new();
    root_names(
        source.parse().unwrap(),
        path.iter().count() - usize::from(path.ends_with("mod.rs")),
        &mut found,
    );
    found.retain(|name| layers[own + 1..].contains(&name.as_str()));
    found
}

#[test]
fn modules_import_only_from_the_layers_below_them() {
    let (files, mut violations) = (text_files(workspace_root()).unwrap(), Vec::new());
    for (folder, layers) in LAYERS {
        let sources = files.iter().filter(|file| file.has_extension("rs"));
        let sources: Vec<_> = sources
            .filter_map(|file| Some((Path::new(&file.path).strip_prefix(folder).ok()?, &file.text)))
            .collect();
        assert!(
            layers.iter().all(|layer| sources.iter().any(|(path, _)| path.starts_with(layer))),
            "{folder} lacks a layer"
        );
        for (path, source) in sources {
            let has_layer = layers.iter().chain(&["lib.rs", "tests"]).any(|layer| path.starts_with(layer));
            assert!(has_layer || folder != GATEWAY, "{} belongs into one of {layers:?}", path.display());
            let names = upward_imports(layers, path, source).into_iter();
            violations
                .extend(names.map(|name| format!("{folder}/{} must not import from {name}", path.display())));
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn an_upward_import_is_found_in_any_spelling() {
    for (path, source, is_found) in [
        ("core/a.rs", "use crate::api::Body;", true),
        ("core/a.rs", "use crate::{core, api::{self, Body}};", true),
        ("core/a.rs", "fn f() { super::super::api::run() }", true),
        ("core/mod.rs", "use super::api;", true),
        ("core/mod.rs", "mod tests { use super::super::api; }", true),
        ("core/mod.rs", "mod tests { use super::api; }", false),
        ("core/a.rs", "use super::api; pub(crate) fn api() {} // crate::api", false),
        ("api/a.rs", "use crate::core::Request;", false),
    ] {
        assert_eq!(
            upward_imports(&["core", "api"], Path::new(path), source).len(),
            usize::from(is_found),
            "{source}"
        );
    }
}

#[test]
fn only_the_dialects_tell_engines_apart() {
    let asks = |text: &str| {
        let product = text.split("#[cfg(test)]").next().unwrap_or_default().to_lowercase();
        [
            "is_sglang",
            "is_vllm",
            "dialect::sglang",
            "dialect::vllm",
            "dialect::llamaserver",
            "transferprotocol",
            "== \"sglang\"",
        ]
        .iter()
        .any(|words| product.contains(words))
    };
    let files = text_files(workspace_root()).unwrap();
    let sources = files.iter().filter(|file| {
        file.has_extension("rs") && file.path.starts_with("node/src") && !file.path.ends_with("tests.rs")
    });
    let (inside, outside): (Vec<_>, Vec<_>) = sources
        .filter(|file| asks(&file.text))
        .map(|file| file.path.as_str())
        .partition(|path| path.contains("/dialect/"));
    assert!(!inside.is_empty() && outside.is_empty(), "declare the difference in `EngineKind`: {outside:?}");
}
