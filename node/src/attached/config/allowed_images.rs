//! Decides which images of deployments a node runs. Pure.
//!
//! An image is code that runs on the machine, so the machine's own configuration permits it, and no admin of the cluster can.

use std::collections::BTreeSet;

use helixflow_model::{ImageName, InvalidImageName};

use super::EngineConfig;

/// The reason why a node does not run an image.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ImageRefusal {
    #[error(transparent)]
    Invalid(#[from] InvalidImageName),
    #[error("the engine {0} does not run in a container: give it an `image` in the nodes' configuration")]
    NoContainer(String),
    #[error(
        "images of {0} are not permitted: add that repository to `allowed_images` in the nodes' configuration"
    )]
    Forbidden(String),
}

/// The repositories whose images a node runs.
pub(crate) struct AllowedImages(BTreeSet<String>);

impl AllowedImages {
    /// Returns the listed repositories, or without a list those of the engines' own images.
    pub(crate) fn new(listed: Option<&[String]>, engines: &[EngineConfig]) -> Self {
        let names: Vec<&String> = match listed {
            Some(listed) => listed.iter().collect(),
            None => engines.iter().filter_map(|engine| engine.image.as_ref()).collect(),
        };

        let images = names.into_iter().filter_map(|name| ImageName::parse(name).ok());
        Self(images.map(|image| image.repository).collect())
    }

    /// Returns an engine's configuration with another image in place of its own.
    pub(crate) fn apply(&self, engine: &EngineConfig, image: &str) -> Result<EngineConfig, ImageRefusal> {
        let image = ImageName::parse(image)?;

        if engine.image.is_none() {
            return Err(ImageRefusal::NoContainer(engine.name.clone()));
        }
        if !self.0.contains(&image.repository) {
            return Err(ImageRefusal::Forbidden(image.repository));
        }

        Ok(EngineConfig { image: Some(image.reference()), ..engine.clone() })
    }
}

/// Checks the value of `allowed_images`. A tag is refused, since it would seem to permit less than it does.
pub(crate) fn check_repositories(listed: &[String]) -> Result<(), String> {
    let is_repository =
        |name: &str| ImageName::parse(name).is_ok_and(|image| image.tag.is_none() && image.digest.is_none());

    match listed.iter().find(|name| !is_repository(name)) {
        Some(name) => {
            Err(format!("{name:?} is not a repository: write it without a tag, like vllm/vllm-openai"))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn engine(image: Option<&str>) -> EngineConfig {
        EngineConfig { image: image.map(str::to_owned), ..EngineConfig::known("vllm").unwrap().remove(0) }
    }

    #[test]
    fn by_default_only_the_repositories_of_the_engines_are_permitted() {
        let engines = [engine(Some("vllm/vllm-openai:v0.35.0"))];
        let image = |name| {
            AllowedImages::new(None, &engines).apply(&engines[0], name).map(|engine| engine.image.unwrap())
        };

        assert_eq!(
            image("docker.io/vllm/vllm-openai:v0.36.0").unwrap(),
            "docker.io/vllm/vllm-openai:v0.36.0"
        );

        for other in
            ["vllm/vllm-openai-next:1", "vllm/vllm-openai/inner:1", "registry.example/vllm/vllm-openai:1"]
        {
            assert!(matches!(image(other), Err(ImageRefusal::Forbidden(_))), "{other}");
        }
    }

    #[test]
    fn a_list_replaces_the_default() {
        let engines = [engine(Some("vllm/vllm-openai:v0.35.0"))];
        let allowed = AllowedImages::new(Some(&["registry.example/team/vllm".to_owned()]), &engines);

        assert!(allowed.apply(&engines[0], "registry.example/team/vllm:1").is_ok());
        assert!(allowed.apply(&engines[0], "vllm/vllm-openai:v0.36.0").is_err());
    }

    #[test]
    fn an_engine_on_the_machine_takes_no_image() {
        let allowed = AllowedImages::new(Some(&["vllm/vllm-openai".to_owned()]), &[]);

        assert_eq!(
            allowed.apply(&engine(None), "vllm/vllm-openai:1"),
            Err(ImageRefusal::NoContainer("vllm".to_owned()))
        );
    }

    #[test]
    fn the_list_has_no_tags() {
        assert_eq!(check_repositories(&["registry.example:5000/vllm".to_owned()]), Ok(()));
        assert!(check_repositories(&["vllm/vllm-openai:v0.36.0".to_owned()]).is_err());
    }
}
