//! The name of a model on the Hugging Face hub, as users write it: `OWNER/NAME[/FOLDER][@REVISION][:QUANTIZATION]`, the URL of a
//! page, or `hf:OWNER/NAME[@REVISION][#FILE]`. Pure.

use std::collections::BTreeSet;
use std::path::Path;

use helixflow_model::{ModelId, ModelSpec};

use crate::file_names::{id_of_file, is_path};

/// The branch of a name without a revision.
const MAIN: &str = "main";
/// The hosts that may precede `OWNER/NAME` in the address of a page.
const HOSTS: [&str; 3] = ["huggingface.co/", "www.huggingface.co/", "hf.co/"];
/// The endings of files whose page stands for their folder.
const FOLDER_FILES: [&str; 3] = [".safetensors", ".json", ".md"];

/// The text names no model on the hub.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a model on huggingface.co; write OWNER/NAME, OWNER/NAME@REVISION, OWNER/NAME:Q4_K_M or the URL of its page"
)]
pub struct InvalidHubName(String);

/// A model on the hub.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HubName {
    /// `OWNER/NAME`.
    pub repo: String,
    /// A branch, a tag or a commit.
    pub revision: String,
    /// The model's folder in the repository; empty for its top level.
    pub folder: String,
    /// The GGUF file, by its name or by its quantization.
    pub gguf: Option<String>,
    /// The model's id.
    pub id: ModelId,
    /// The other names by which clients may request the model.
    pub aliases: BTreeSet<String>,
}

/// The parts of a name.
struct NameParts<'a> {
    /// `OWNER/NAME`, and a folder or file.
    path: String,
    revision: &'a str,
    tag: Option<&'a str>,
}

impl HubName {
    /// Parses any form of a name.
    pub fn parse(text: &str) -> Result<Self, InvalidHubName> {
        // The query of a URL may contain a token.
        let text = text.trim().split('?').next().unwrap_or_default();
        let page = text.strip_prefix("https://").unwrap_or(text);
        let page = HOSTS.iter().find_map(|host| page.strip_prefix(host));
        let source = text.strip_prefix("hf://").or_else(|| text.strip_prefix("hf:"));
        let parts = page.map_or_else(|| NameParts::of_name(source.unwrap_or(text)), NameParts::of_page);
        let name = Self::of(&parts, page.or(source).is_some(), text);
        name.ok_or_else(|| InvalidHubName(text.to_owned()))
    }

    /// Returns the name with a commit in place of its revision. The id and the aliases stay.
    pub fn at_commit(self, commit: String) -> Result<Self, InvalidHubName> {
        if is_path(&commit) { Ok(Self { revision: commit, ..self }) } else { Err(InvalidHubName(commit)) }
    }

    /// Returns the model's id, unless the user chooses another.
    pub const fn id(&self) -> &ModelId {
        &self.id
    }

    /// Returns whether this name stands for the files of an earlier one, and asks for no other revision.
    pub fn repeats(&self, earlier: &Self) -> bool {
        // A deployment may name the file that a quantization stood for.
        let is_same_file = self.gguf.as_ref().is_none_or(|name| {
            earlier.gguf.as_ref().is_some_and(|file| {
                let file = file.to_lowercase();
                let name = name.to_lowercase();
                file == name || ['-', '.'].iter().any(|mark| file.ends_with(&format!("{mark}{name}.gguf")))
            })
        });

        (&self.repo, &self.folder) == (&earlier.repo, &earlier.folder)
            && is_same_file
            && [MAIN, &earlier.revision].contains(&self.revision.as_str())
    }

    /// Returns whether the text can only be meant as a model on the hub, and not as a path.
    pub fn is_address(text: &str) -> bool {
        ["https:", "hf:"].iter().chain(&HOSTS).any(|start| text.starts_with(start))
    }

    fn of(parts: &NameParts<'_>, is_address: bool, text: &str) -> Option<Self> {
        let NameParts { path, revision, tag } = parts;
        let revision = revision.replace("%2F", "/");
        let is_valid =
            is_path(path) && !path.starts_with(['.', '-']) && is_path(&revision) && tag.is_none_or(is_path);
        let mut names = path.splitn(3, '/');
        let (owner, name) = names.next().zip(names.next()).filter(|_| is_valid)?;
        let inside = names.next().unwrap_or_default();
        let (parent, last) = inside.rsplit_once('/').unwrap_or(("", inside));
        let file = last.ends_with(".gguf").then_some(last);
        let is_file = file.is_some() || FOLDER_FILES.iter().any(|ending| last.ends_with(ending));
        let folder = if is_file { parent } else { inside };

        let named =
            [owner, name, folder, file.unwrap_or_default()].into_iter().filter(|part| !part.is_empty());
        let full =
            named.collect::<Vec<_>>().join("/") + &tag.map(|tag| format!(":{tag}")).unwrap_or_default();
        // An address keeps the id that earlier releases gave it: the last name in it.
        let id = match file {
            Some(file) if is_address || ModelId::new(full.clone()).is_err() => {
                id_of_file(Path::new(file)).ok()
            }
            None if is_address && tag.is_none() && folder.is_empty() => {
                id_of_file(Path::new(&format!("{name}.folder"))).ok()
            }
            _ => ModelId::new(full.clone()).ok(),
        }?;
        let aliases = [full, text.to_owned()].into_iter();
        let aliases =
            aliases.filter(|alias| alias != id.as_str() && alias.len() <= ModelSpec::MAX_ALIAS_BYTES);
        Some(Self {
            repo: format!("{owner}/{name}"),
            revision,
            folder: folder.to_owned(),
            gguf: file.or(*tag).map(str::to_owned),
            aliases: aliases.collect(),
            id,
        })
    }
}

impl<'a> NameParts<'a> {
    /// Splits a name. The revision and the quantization may come in either order.
    fn of_name(text: &'a str) -> Self {
        let after =
            |mark: char| text.split_once(mark).and_then(|(_, rest)| rest.split(['@', ':', '#']).next());
        let path = text.split(['@', ':', '#']).next().unwrap_or_default().trim_end_matches('/');
        let path = after('#').map_or_else(|| path.to_owned(), |file| format!("{path}/{file}"));
        Self { path, revision: after('@').unwrap_or(MAIN), tag: after(':') }
    }

    /// Splits the path of a page or of a download.
    fn of_page(path: &'a str) -> Self {
        let path = path.split('#').next().unwrap_or_default().trim_end_matches('/');
        match path.splitn(5, '/').collect::<Vec<_>>()[..] {
            [owner, name, "tree" | "blob" | "resolve", revision, ref inside @ ..] => {
                Self { path: [&[owner, name], inside].concat().join("/"), revision, tag: None }
            }
            _ => Self::of_name(path),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_name_repeats_an_earlier_one_unless_it_asks_for_other_files_or_another_revision() {
        for (name, earlier, repeats) in [
            ("o/n", "https://huggingface.co/o/n", true),
            ("o/n", "o/n@v1", true),
            ("o/n:Q4_K_M", "hf:o/n@0123abc#m-q4_k_m.gguf", true),
            ("o/n@v2", "o/n", false),
            ("o/n:Q8_0", "o/n:Q4_K_M", false),
            ("o/n:F16", "o/n#m-bf16.gguf", false),
            ("o/n/bf16", "o/n", false),
            ("o/m", "o/n", false),
        ] {
            let [name, earlier] = [name, earlier].map(|text| HubName::parse(text).unwrap());
            assert_eq!(name.repeats(&earlier), repeats, "{name:?} {earlier:?}");
        }
    }

    #[test]
    fn each_form_gives_a_revision_a_folder_a_file_and_an_id() {
        for (text, expected) in [
            ("o/n-1.5", "main||-|o/n-1.5"),
            (" o/n/ ", "main||-|o/n"),
            ("o/n@refs/pr/3", "refs/pr/3||-|o/n"),
            ("o/n/bf16@v2", "v2|bf16|-|o/n/bf16"),
            ("o/n:Q4_K_M", "main||Q4_K_M|o/n:Q4_K_M"),
            ("o/n@v2:Q4_K_M", "v2||Q4_K_M|o/n:Q4_K_M"),
            ("hf.co/o/n:Q4_K_M@v2", "v2||Q4_K_M|o/n:Q4_K_M"),
            ("https://huggingface.co/o/n-1.5/", "main||-|n-1.5"),
            ("https://huggingface.co/o/n/tree/refs%2Fpr%2F3/a/b", "refs/pr/3|a/b|-|o/n/a/b"),
            ("https://huggingface.co/o/n/blob/main/config.json", "main||-|n"),
            (
                "https://huggingface.co/o/n/resolve/v2/q/m-00001-of-00002.gguf?download=true",
                "v2|q|m-00001-of-00002.gguf|m",
            ),
            ("hf:o/n@0123abc#q/m.gguf", "0123abc|q|m.gguf|m"),
        ] {
            let HubName { revision, folder, gguf, id, .. } = HubName::parse(text).unwrap();
            assert_eq!(
                format!("{revision}|{folder}|{}|{id}", gguf.as_deref().unwrap_or("-")),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn clients_can_use_the_name_as_it_was_written() {
        let aliases = |text| Vec::from_iter(HubName::parse(text).unwrap().aliases);
        assert!(aliases("o/n").is_empty());
        assert_eq!(aliases("o/n@v2"), ["o/n@v2"]);
        assert_eq!(aliases("https://huggingface.co/o/n?token=secret"), ["https://huggingface.co/o/n", "o/n"]);
    }

    #[test]
    fn paths_and_other_hosts_are_refused() {
        for text in [
            "",
            "o",
            "./o/n",
            "/o/n",
            "~/n",
            "o/../n",
            "o/n@",
            "o/n@..",
            "o/n:",
            "o/n m",
            "https://hub.test/o/n",
        ] {
            assert!(HubName::parse(text).is_err(), "{text:?} was accepted");
        }
    }

    proptest! {
        #[test]
        fn no_name_leaves_its_repository(text in "(hf:|https://huggingface.co/)?[a./@:#%2F]{0,24}") {
            if let Ok(name) = HubName::parse(&text) {
                prop_assert!(is_path(&name.repo) && is_path(&name.revision));
                prop_assert!(name.folder.is_empty() || is_path(&name.folder));
            }
        }
    }
}
