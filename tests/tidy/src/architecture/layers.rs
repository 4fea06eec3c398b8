//! The direction of imports between modules.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::tree::{TextFile, text_files};
use crate::workspace::workspace_root;

/// Source folders with modules that may import only from those before them. All but the root of the node list every module.
const LAYERS: [(&str, &[&str]); 5] = [
    (
        GATEWAY,
        &[
            "request",
            "accounting",
            "nodes",
            "admission",
            "dispatch",
            "streams",
            "handover",
            "checks",
            "inference",
            "batches",
            "api",
        ],
    ),
    (NODE, &["weights", "backend", "attached", "shard"]),
    (
        "node/src/attached",
        &[
            "error", "dialect", "config", "process", "firewall", "disk", "images", "probe", "recipes",
            "plan", "check", "client", "traffic", "choice", "request", "replica",
        ],
    ),
    (
        "node/src/shard",
        &["slow_work", "schema", "text", "prompt", "response", "prefetch", "built_in", "running", "loader"],
    ),
    ("node/src/weights", &["source", "error", "settings", "progress", "disk", "transfer", "models", "fetch"]),
];
const GATEWAY: &str = "coordinator/gateway/src";
const NODE: &str = "node/src";

/// Returns the module of a file or folder, from the root of its crate.
fn module_of(path: &str) -> Vec<String> {
    let names = path.trim_end_matches(".rs").split('/').skip_while(|name| *name != "src").skip(1);
    names.filter(|name| !["mod", "lib"].contains(name)).map(str::to_owned).collect()
}

/// Adds the full form of each path that begins with `crate` or `super`. `prefix` is the path before a list in braces.
fn add_paths(
    tokens: TokenStream,
    module: &[String],
    prefix: Option<&[String]>,
    found: &mut Vec<Vec<String>>,
) {
    let mut path = prefix.map(<[_]>::to_vec);
    let mut names = Vec::new();
    for token in tokens {
        match token {
            TokenTree::Punct(punct) if punct.as_char() == ':' => {}
            TokenTree::Ident(name) => {
                match name.to_string().as_str() {
                    "crate" => path = Some(Vec::new()),
                    "super" => drop(path.get_or_insert_with(|| module.to_vec()).pop()),
                    name => path.iter_mut().for_each(|path| path.push(name.to_owned())),
                }
                names.push(name.to_string());
            }
            TokenTree::Group(group) => {
                let inner = match names.as_slice() {
                    [.., keyword, name] if keyword == "mod" => [module, std::slice::from_ref(name)].concat(),
                    _ => module.to_vec(),
                };
                let list = path.as_deref().filter(|_| group.delimiter() == Delimiter::Brace);
                add_paths(group.stream(), &inner, list, found);
                found.extend(path.take());
            }
            _ => found.extend(std::mem::replace(&mut path, prefix.map(<[_]>::to_vec))),
        }
    }

    found.extend(path);
}

/// Returns the module of `folder` that a file belongs to, and the other ones that it imports from.
fn imports(folder: &str, file: &str, source: &str) -> Option<(String, BTreeSet<String>)> {
    let folder = module_of(folder);
    let module = module_of(file);
    let mut paths = Vec::new();
    let child = |path: &[String]| path.strip_prefix(folder.as_slice())?.first().cloned();
    let own = child(&module)?;
    add_paths(source.parse().unwrap(), &module, None, &mut paths);

    let others = paths.iter().filter_map(|path| child(path)).filter(|name| *name != own).collect();
    Some((own, others))
}

/// Returns the imports between the modules of a folder.
fn import_graph(folder: &str, files: &[TextFile]) -> BTreeMap<String, BTreeSet<String>> {
    let mut graph = BTreeMap::<_, BTreeSet<_>>::new();
    let sources =
        files.iter().filter(|file| file.has_extension("rs") && Path::new(&file.path).starts_with(folder));
    for (own, others) in sources.filter_map(|file| imports(folder, &file.path, &file.text)) {
        graph.entry(own).or_default().extend(others);
    }

    graph.remove("tests");
    graph
}

#[test]
fn modules_import_only_from_the_layers_below_them() {
    let files = text_files(workspace_root()).unwrap();
    let mut violations = Vec::new();
    for (folder, layers) in LAYERS {
        let graph = import_graph(folder, &files);
        assert!(layers.iter().all(|layer| graph.contains_key(*layer)), "{folder} lacks a layer");

        for (own, others) in graph {
            let above = layers.iter().position(|layer| *layer == own).map(|position| &layers[position + 1..]);
            assert!(above.is_some() || folder == NODE, "{folder}/{own} belongs into one of {layers:?}");
            let names = above.into_iter().flatten().filter(|layer| others.contains(**layer));
            violations.extend(names.map(|name| format!("{folder}/{own} must not import from {name}")));
        }
    }

    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn the_files_of_a_layer_of_the_node_import_each_other_in_no_cycle() {
    let files = text_files(workspace_root()).unwrap();
    let folders = files.iter().filter_map(|file| file.path.strip_suffix("/mod.rs"));
    for folder in folders.filter(|folder| LAYERS[2..].iter().any(|(root, _)| folder.starts_with(root))) {
        let mut graph = import_graph(folder, &files);
        while let Some((leaf, _)) =
            graph.iter().find(|(_, others)| !others.iter().any(|name| graph.contains_key(name)))
        {
            graph.remove(&leaf.clone());
        }

        assert!(graph.is_empty(), "{folder} has a cycle among {:?}", graph.keys());
    }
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
        let (_, others) = imports("x/src", &format!("x/src/{path}"), source).unwrap();
        assert_eq!(others.contains("api"), is_found, "{source}");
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
