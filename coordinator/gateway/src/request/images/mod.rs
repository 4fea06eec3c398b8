//! Loads the images of a chat: decodes data URLs, downloads from the allowed hosts, and checks each file against the limits.
//!
//! A bad image in the user's new message fails the request. One in the history becomes a note, since clients repeat the history with
//! each request.

mod download;
mod file;

use bytes::Bytes;
use helixflow_model::TenantId;
use helixflow_proto::convert::omission_note;
use helixflow_proto::v1::{ChatImage, ChatInput};

pub use download::ImagesConfig;
use download::{Downloader, Downloads};
use file::ImageProblem;
pub(crate) use file::decode_text;

use super::chat::{TOOL, USER};
use super::error::RequestError;

/// The most images of a request. The oldest ones beyond this are omitted.
const MAX_IMAGES: usize = 100;
/// The same for their total size.
const MAX_TOTAL_BYTES: usize = 24 << 20;

/// Loads the images of all requests.
#[derive(Default)]
pub(crate) struct ImageLoader(Downloader);

impl ImageLoader {
    pub(crate) fn new(config: &ImagesConfig) -> Self {
        Self(Downloader::new(config))
    }

    /// Whether loading the images of a chat would call another host.
    pub(crate) fn needs_download(&self, chat: &ChatInput) -> bool {
        chat.images().any(|image| !file::is_data_url(image.url.trim()) && self.0.allows(image.url.trim()))
    }

    /// Leaves only images that have their data and their media type.
    pub(crate) async fn load(&self, chat: &mut ChatInput, tenant: &TenantId) -> Result<(), RequestError> {
        let question = chat.question();
        let mut budget =
            Budget { images: MAX_IMAGES, bytes: MAX_TOTAL_BYTES, downloads: self.0.begin(tenant) };
        for (index, turn) in
            chat.messages.iter_mut().enumerate().rev().filter(|(_, turn)| !turn.images.is_empty())
        {
            if ![USER, TOOL].contains(&turn.role.as_str()) {
                return Err(RequestError::invalid(
                    "messages",
                    "only messages of the user and of tools may have images",
                ));
            }

            let mut notes = Vec::new();
            for image in turn.images.iter_mut().rev() {
                notes.push(match budget.load(image).await {
                    Err(problem) if question == Some(index) || problem == ImageProblem::Busy => {
                        return Err(problem.into());
                    }
                    loaded => loaded.err().map(|problem| omission_note("image", &problem.to_string())),
                });
            }

            turn.replace_images(|_| notes.pop().flatten());
        }

        Ok(())
    }
}

/// What is left for the further images of a request.
struct Budget<'a> {
    images: usize,
    bytes: usize,
    downloads: Downloads<'a>,
}

impl Budget<'_> {
    async fn load(&mut self, image: &mut ChatImage) -> Result<(), ImageProblem> {
        self.images = self.images.checked_sub(1).ok_or(ImageProblem::TooMany(MAX_IMAGES))?;
        let url = std::mem::take(&mut image.url);
        let data: Bytes = match url.trim() {
            "" => std::mem::take(&mut image.data),
            url if file::is_data_url(url) => file::decode(url)?.into(),
            url => self.downloads.get(url).await?,
        };

        file::media_type(&data)?.clone_into(&mut image.media_type);
        self.bytes =
            self.bytes.checked_sub(data.len()).ok_or(ImageProblem::TotalTooLarge(MAX_TOTAL_BYTES >> 20))?;
        image.data = data;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::ChatTurn;

    use super::*;

    fn turn(role: &str, sizes: &[usize]) -> ChatTurn {
        let image = |size: &usize| {
            let mut data = file::tests::png(1, 1);
            data.resize(*size, 0);
            ChatImage { data: data.into(), ..ChatImage::default() }
        };
        ChatTurn { role: role.to_owned(), images: sizes.iter().map(image).collect(), ..ChatTurn::default() }
    }

    async fn load(messages: Vec<ChatTurn>) -> Result<Vec<(usize, String)>, String> {
        let mut chat = ChatInput { messages, ..ChatInput::default() };
        ImageLoader::default().load(&mut chat, &TenantId::default()).await.map_err(|error| error.message)?;
        Ok(chat.messages.into_iter().map(|turn| (turn.images.len(), turn.content)).collect())
    }

    #[tokio::test]
    async fn beyond_a_limit_the_oldest_images_become_notes_and_a_question_is_refused() {
        for (sizes, limit) in [(vec![64; MAX_IMAGES], "100 images"), (vec![MAX_TOTAL_BYTES / 2; 2], "24 MiB")]
        {
            let loaded = load(vec![turn(USER, &[64]), turn(USER, &sizes)]).await.unwrap();
            assert!(
                loaded[0].0 == 0 && loaded[0].1.starts_with("[image omitted") && loaded[0].1.contains(limit),
                "{loaded:?}"
            );
            assert_eq!(loaded[1], (sizes.len(), String::new()));
            assert!(load(vec![turn(USER, &[&sizes[..], &[64]].concat())]).await.unwrap_err().contains(limit));
        }
    }
}
