//! Pulls the images that deployments name, and removes them when no version has them any more.
//!
//! For example, a model moves from image A to B, and a month later to C. The node keeps B for a rollback, and removes A, if it has pulled
//! that itself. The file `images.json` in its data directory lists such images. It never removes any other.

mod ledger;
mod preparations;
mod runtime;

use std::collections::BTreeSet;
use std::path::PathBuf;

use helixflow_env::Env;
use helixflow_model::ImageName;
use tokio::sync::Mutex;

use self::ledger::PulledImage;
pub(crate) use self::preparations::ImagePreparations;
use self::runtime::LocalImage;
use crate::attached::config::EngineConfig;
use crate::attached::process::container::ContainerRuntime;
use crate::config::NodeConfig;

/// The images of a node's deployments.
pub(crate) struct ImageStore {
    env: Env,
    ledger: PathBuf,
    /// The images in the node's configuration, which belong to its admin.
    configured: Vec<String>,
    /// Pulls and removals take turns, so that an image which appears during a pull is the pulled one.
    turn: Mutex<()>,
}

impl ImageStore {
    pub(crate) fn new(config: &NodeConfig, env: &Env) -> Self {
        Self {
            env: env.clone(),
            ledger: config.data_dir.join("images.json"),
            configured: config.engines.iter().filter_map(|engine| engine.image.clone()).collect(),
            turn: Mutex::default(),
        }
    }

    /// Returns whether the machine has an engine's image.
    pub(crate) async fn has(engine: &EngineConfig) -> bool {
        let Some((runtime, image)) = ContainerRuntime::of(engine).zip(engine.image.as_ref()) else {
            return false;
        };
        runtime.describe_image(image).await.is_some()
    }

    /// Ensures that the machine has an engine's image, and returns its digest. Only a tag or a missing image needs the registry.
    pub(crate) async fn fetch(&self, engine: &EngineConfig) -> Result<String, String> {
        let runtime = ContainerRuntime::of(engine).ok_or("the engine has no image")?;
        let name = ImageName::parse(engine.image.as_deref().unwrap_or_default())
            .map_err(|error| error.to_string())?;
        let reference = name.reference();

        // A pull would move a tag in the configuration on, and with it all deployments that name no image.
        let is_same =
            |configured: &String| ImageName::parse(configured).is_ok_and(|own| own.reference() == reference);
        let may_be_local = name.digest.is_some() || self.configured.iter().any(is_same);

        let local = if may_be_local { runtime.describe_image(&reference).await } else { None };
        let image = match local {
            Some(image) => image,
            None => self.pull(&runtime, &name).await.map_err(|error| {
                format!("the image {reference} cannot be pulled: {error}; check its name, and the node's login to the registry")
            })?,
        };

        let digest = name.digest.as_deref().or(image.digest_in(&name.repository));
        let no_digest =
            || format!("the image {reference} has no digest, since it is from no registry: push it to one");
        digest.map(str::to_owned).ok_or_else(no_digest)
    }

    async fn pull(&self, runtime: &ContainerRuntime, name: &ImageName) -> Result<LocalImage, String> {
        let _turn = self.turn.lock().await;
        let reference = name.reference();
        let ids_before = runtime.image_ids().await?;

        tracing::info!(image = reference, "pulling an image");
        runtime.pull(&reference).await?;
        let image = runtime.describe_image(&reference).await.ok_or("it has disappeared after its pull")?;

        let mut ledger = self.read_ledger();
        let earlier =
            ledger.extract_if(.., |pulled| pulled.id == image.id && pulled.runtime == runtime.0).last();
        if earlier.is_none() && ids_before.contains(&image.id) {
            return Ok(image);
        }

        let digests =
            image.names.iter().filter(|own| own.repository == name.repository && own.digest.is_some());
        let mut names = earlier.map(|pulled| pulled.names).unwrap_or_default();
        names.extend(digests.map(ImageName::reference));
        names.insert(reference);

        ledger.push(PulledImage {
            runtime: runtime.0.clone(),
            id: image.id.clone(),
            names,
            requested_unix_ms: self.env.wall_clock.now_unix_ms(),
            was_deployed: false,
        });
        self.write_ledger(&ledger);

        Ok(image)
    }

    /// Removes the images that the node has pulled, and that are not among those of the versions. Returns the names that they had.
    pub(crate) async fn remove_obsolete(&self, deployed: &BTreeSet<String>) -> Vec<String> {
        let _turn = self.turn.lock().await;
        let before = self.read_ledger();
        let now = self.env.wall_clock.now_unix_ms();

        let mut kept = Vec::new();
        let mut removed = Vec::new();
        for mut pulled in before.iter().cloned() {
            pulled.was_deployed |= pulled.is_among(deployed);

            if pulled.is_obsolete(deployed, now) && self.release(&pulled).await {
                removed.extend(pulled.names);
            } else {
                kept.push(pulled);
            }
        }

        if kept != before {
            self.write_ledger(&kept);
        }

        removed
    }

    /// Removes an image, or leaves it to an admin who uses it. Returns `false` if the node has to try again.
    async fn release(&self, pulled: &PulledImage) -> bool {
        let runtime = ContainerRuntime(pulled.runtime.clone());

        if let Some(image) = runtime.describe_image(&pulled.id).await {
            if pulled.is_adopted(&image.names) || self.is_configured(&runtime, &image).await {
                return true;
            }

            // A tag may stand for a newer image by now, so only the names that this one still has are removed. Docker drops some of them
            // together, and refuses the last one while a container runs, so the result is read afterwards.
            for name in &image.names {
                let _ = runtime.remove_image(&name.reference()).await;
            }
            if image.names.is_empty() {
                let _ = runtime.remove_image(&image.id).await;
            }
        }

        let is_gone = runtime.image_ids().await.is_ok_and(|ids| !ids.contains(&pulled.id));
        if is_gone {
            tracing::info!(names = ?pulled.names, "an image that no version has any more is removed");
        }

        is_gone
    }

    async fn is_configured(&self, runtime: &ContainerRuntime, image: &LocalImage) -> bool {
        for name in &self.configured {
            if runtime.describe_image(name).await.is_some_and(|configured| configured.id == image.id) {
                return true;
            }
        }

        false
    }

    /// Without a readable ledger, no image counts as the node's own.
    fn read_ledger(&self) -> Vec<PulledImage> {
        let bytes = self.env.disk.read(&self.ledger).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    fn write_ledger(&self, ledger: &[PulledImage]) {
        let json = serde_json::to_vec(ledger).unwrap_or_default();
        if let Err(error) = self.env.disk.write_durably(&self.ledger, &json) {
            tracing::warn!(%error, "the list of pulled images cannot be stored, so an old one may stay on the disk");
        }
    }
}
