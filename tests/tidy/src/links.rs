//! Every link in a Markdown file leads to a file and a heading, and every page that source code or a message names exists.

use std::collections::{BTreeMap, BTreeSet};

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use crate::tree::{TextFile, text_files};
use crate::workspace::workspace_root;

/// Files whose paths of pages are samples.
const SAMPLES: [&str; 2] =
    ["coordinator/gateway/src/api/http/codex_instructions.txt", "tests/tidy/src/links.rs"];

/// Returns the anchors of a page's headings, as GitHub forms them.
fn anchors(text: &str) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    let mut title = String::new();
    for event in Parser::new(text) {
        match event {
            Event::Start(Tag::Heading { .. }) => title.clear(),
            Event::Text(part) | Event::Code(part) => title.push_str(&part),
            Event::End(TagEnd::Heading(_)) => {
                let kept = title.replace(|c: char| !c.is_alphanumeric() && !"-_ ".contains(c), "");
                all.insert(kept.to_lowercase().replace(' ', "-"));
            }
            _ => {}
        }
    }

    all
}

/// Returns the path from the root of a link's target.
fn resolve(page: &str, target: &str) -> String {
    let mut parts: Vec<&str> = page.split('/').collect();
    if !target.is_empty() {
        parts.pop();
    }

    for part in target.split('/').filter(|part| !part.is_empty()) {
        if part != ".." || parts.pop().is_none() {
            parts.push(part);
        }
    }

    parts.join("/")
}

/// Returns the paths from the root that a file refers to, each with its anchor or an empty text.
fn references(file: &TextFile) -> Vec<(String, String)> {
    let is_path = |c: char| c.is_ascii_alphanumeric() || "/-_.".contains(c);
    let words = file
        .text
        .split(|c| !is_path(c))
        .map(|word| word.trim_start_matches(['.', '/']).trim_end_matches('.'));
    let pages = words.filter(|word| word.starts_with("docs/") && word.rsplit('.').next() == Some("md"));
    let mut all: Vec<_> = pages.map(|page| (page.to_owned(), String::new())).collect();

    let markdown = if file.has_extension("md") { file.text.as_str() } else { "" };
    for event in Parser::new_ext(markdown, Options::ENABLE_TABLES) {
        if let Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) = event
            && !dest_url.contains("://")
        {
            let (target, anchor) = dest_url.split_once('#').unwrap_or((&dest_url, ""));
            all.push((resolve(&file.path, target), anchor.to_owned()));
        }
    }

    all
}

fn broken(files: &[TextFile], exists: impl Fn(&str) -> bool) -> Vec<String> {
    let pages = files.iter().filter(|file| file.has_extension("md"));
    let headings: BTreeMap<_, _> = pages.map(|page| (&page.path, anchors(&page.text))).collect();
    let mut found = Vec::new();
    for file in files.iter().filter(|file| !SAMPLES.contains(&file.path.as_str())) {
        for (path, anchor) in references(file) {
            let has_anchor =
                anchor.is_empty() || headings.get(&path).is_some_and(|all| all.contains(&anchor));
            if !exists(&path) || !has_anchor {
                found.push(format!("{}: {path} {anchor}", file.path));
            }
        }
    }

    found
}

#[test]
fn every_link_and_every_named_page_exists() {
    let found = broken(&text_files(workspace_root()).unwrap(), |path| workspace_root().join(path).exists());
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn a_missing_file_or_heading_is_found() {
    let files = [
        (
            "docs/a/one.md",
            "# It's `one`\n[1](#its-one) [2](../two.md#two) [3](../two.md#three) ![4](four.png)",
        ),
        ("docs/two.md", "## Two\n```\n# Three\n```\n[5](https://example.com/five.md)"),
        ("src/main.rs", "fail(\"see docs/two.md, or docs/six.md.\")"),
    ]
    .map(|(path, text)| TextFile { path: path.to_owned(), text: text.to_owned() });
    assert_eq!(
        broken(&files, |path| files.iter().any(|file| file.path == path)),
        ["docs/a/one.md: docs/two.md three", "docs/a/one.md: docs/a/four.png ", "src/main.rs: docs/six.md "]
    );
}
