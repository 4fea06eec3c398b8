//! The images of deployments in the life of a node: the first pull for an admin's change, the pull before a start, and the removal.

use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::StandbyLink;
use helixflow_model::ImageName;
use helixflow_proto::v1::PreparedImage;
use tokio::time::{Instant, sleep};

use super::engines::AttachedEngines;
use crate::attached::check::assessment::image_objection;
use crate::attached::config::EngineConfig;
use crate::attached::images::ImageStore;

/// The interval at which the node tries again to remove an image, which a container may still have used.
const REMOVAL_INTERVAL: Duration = Duration::from_secs(60);

impl AttachedEngines {
    /// Pulls an image, and asks the engine in it for its flags. If the deadline passes first, the result is empty, and the work goes on.
    pub(crate) async fn prepare_image(
        self: &Arc<Self>,
        engine: &str,
        image: &str,
        deadline: Instant,
    ) -> PreparedImage {
        let Some(configured) = self.configured(engine) else {
            return refused(format!("there is no engine {engine}"));
        };
        let config = match self.allowed_images.apply(configured, image) {
            Ok(config) => config,
            Err(refusal) => return refused(refusal.to_string()),
        };

        let engines = Arc::clone(self);
        let work = async move { engines.pull_and_ask(config).await };
        self.preparations.join(engine, image, work, deadline).await.unwrap_or_else(refused)
    }

    async fn pull_and_ask(&self, config: EngineConfig) -> PreparedImage {
        let digest = match self.images.fetch(&config).await {
            Ok(digest) => digest,
            Err(refusal) => return refused(refusal),
        };

        // The answer is stored under the name that the version will have.
        let pinned = ImageName::parse(&ImageName::pin(config.image.as_deref().unwrap_or_default(), &digest));
        let config = EngineConfig { image: pinned.ok().map(|name| name.reference()), ..config };
        let answer = self.probes.answer(&config).await;

        let objection = image_objection(&config, answer.as_ref()).unwrap_or_default();
        PreparedImage { digest, objection, refusal: String::new() }
    }

    /// Pulls the image of a deployment unless the machine has it. `show` gets the text for the wait.
    pub(super) async fn ensure_image(
        &self,
        config: &EngineConfig,
        show: impl Fn(String),
    ) -> Result<(), String> {
        if ImageStore::has(config).await {
            return Ok(());
        }

        show(format!("pulling the image {}", config.image.as_deref().unwrap_or_default()));
        self.images.fetch(config).await.map(drop)
    }

    /// Removes the images that the node has pulled, whenever the cluster's versions no longer have them.
    pub(super) async fn remove_old_images(&self, link: &StandbyLink) {
        let mut orders = link.orders.subscribe();

        loop {
            let deployed = orders.borrow_and_update().images.clone();
            if let Some(deployed) = &deployed {
                for image in self.images.remove_obsolete(deployed).await {
                    self.probes.forget(&image);
                }
            }

            tokio::select! {
                _ = orders.changed() => {}
                () = sleep(REMOVAL_INTERVAL) => {}
            }
        }
    }
}

fn refused(refusal: String) -> PreparedImage {
    PreparedImage { refusal, ..PreparedImage::default() }
}
