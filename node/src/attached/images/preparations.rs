//! Keeps the work on an image going between the calls of an admin who waits for it, since a pull outlasts any call.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use helixflow_proto::v1::PreparedImage;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

/// The most images that are prepared at a time, or whose results nobody has fetched.
const MAX_PREPARATIONS: usize = 8;
/// How long a result waits for its caller. After that, the tag may stand for another image.
const RESULT_LIFETIME: Duration = Duration::from_secs(120);

/// The work on one image, which yields its result and the time of its end.
type Preparation = Shared<BoxFuture<'static, (PreparedImage, Instant)>>;

/// The images that admins wait for, by their engines and names.
#[derive(Default)]
pub(crate) struct ImagePreparations(Mutex<BTreeMap<(String, String), Preparation>>);

impl ImagePreparations {
    /// Waits for the work on an image, and starts `work` unless that is under way. If the deadline passes first, the result is empty.
    pub(crate) async fn join(
        &self,
        engine: &str,
        image: &str,
        work: impl Future<Output = PreparedImage> + Send + 'static,
        deadline: Instant,
    ) -> Result<PreparedImage, String> {
        let key = (engine.to_owned(), image.to_owned());
        let preparation = self.find_or_start(&key, work.boxed())?;
        let Ok((prepared, _)) = timeout_at(deadline, preparation).await else {
            return Ok(PreparedImage::default());
        };

        // The next call asks the registry again.
        self.0.lock().remove(&key);
        Ok(prepared)
    }

    fn find_or_start(
        &self,
        key: &(String, String),
        work: BoxFuture<'static, PreparedImage>,
    ) -> Result<Preparation, String> {
        let mut preparations = self.0.lock();
        preparations.retain(|_, preparation| {
            preparation.peek().is_none_or(|(_, ended)| ended.elapsed() < RESULT_LIFETIME)
        });

        if let Some(preparation) = preparations.get(key) {
            return Ok(preparation.clone());
        }
        if preparations.len() >= MAX_PREPARATIONS {
            return Err(format!(
                "{MAX_PREPARATIONS} images are being pulled already: try again when those are complete"
            ));
        }

        let preparation = work.map(|prepared| (prepared, Instant::now())).boxed().shared();
        tokio::spawn(preparation.clone());

        preparations.insert(key.clone(), preparation.clone());
        Ok(preparation)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_long_pull_outlasts_its_calls_and_is_delivered_once() {
        let preparations = ImagePreparations::default();
        let call = async |digest: &'static str| {
            let pull = async move {
                sleep(Duration::from_secs(25)).await;
                PreparedImage { digest: digest.to_owned(), ..PreparedImage::default() }
            };
            preparations
                .join("vllm", "image", pull, Instant::now() + Duration::from_secs(10))
                .await
                .unwrap()
                .digest
        };

        let digests = [call("first").await, call("second").await, call("third").await, call("fourth").await];
        assert_eq!(digests, ["", "", "first", ""]);
    }
}
