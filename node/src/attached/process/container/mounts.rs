//! The mounts that show one model to a container, and nothing else of the machine.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};

/// Returns the file or folder of the machine for each path in the container.
///
/// The files of a model are links to a cache outside its folder, so the target of each link is mounted as well.
pub(crate) fn model_mounts(model: &Path) -> io::Result<BTreeMap<PathBuf, PathBuf>> {
    // The other parts of a GGUF file are beside the first one.
    let has_parts = model.file_name().is_some_and(|name| name.to_string_lossy().contains("-00001-of-"))
        && model.is_file();
    let root = model.parent().filter(|_| has_parts).unwrap_or(model);
    let mut mounts = BTreeMap::from([(root.to_owned(), root.canonicalize()?)]);

    let mut folders = Vec::from_iter(root.is_dir().then(|| root.to_owned()));
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder)? {
            let entry = entry?;
            let path = entry.path();
            let kind = entry.file_type()?;
            if kind.is_dir() {
                folders.push(path);
            } else if kind.is_symlink()
                && let Ok(source) = path.canonicalize()
            {
                let target = without_dots(&folder.join(fs::read_link(&path)?));
                mounts.extend((!target.starts_with(root)).then_some((target, source)));
            }
        }
    }

    Ok(mounts)
}

/// Resolves `..` as the container does, in which no folder above the model is a link.
fn without_dots(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            plain.pop();
        } else {
            plain.push(part);
        }
    }

    plain
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "links are real files")]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_lead_to_their_files_and_to_no_other_model() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let root = folder.path().canonicalize()?;
        fs::create_dir_all(root.join("model/nested"))?;

        for file in ["blob", "cached", "other", "model/config.json"] {
            fs::write(root.join(file), "")?;
        }

        symlink(root.join("cached"), root.join("hop"))?;
        for (target, link) in
            [("../../blob", "nested/a"), ("../hop", "b"), ("config.json", "c"), ("../gone", "d")]
        {
            symlink(target, root.join("model").join(link))?;
        }

        let mounts = |pairs: &[(&str, &str)]| {
            pairs
                .iter()
                .map(|(inside, outside)| (root.join(inside), root.join(outside)))
                .collect::<BTreeMap<_, _>>()
        };

        assert_eq!(
            model_mounts(&root.join("model"))?,
            mounts(&[("model", "model"), ("blob", "blob"), ("hop", "cached")])
        );
        assert_eq!(model_mounts(&root.join("hop"))?, mounts(&[("hop", "cached")]));

        Ok(())
    }
}
