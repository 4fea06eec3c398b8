//! Decodes a data URL, and checks an image file by its header. Pure.

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use helixflow_proto::error::Reason;
use imagesize::ImageType;

use crate::request::error::RequestError;

/// The size of the largest image file.
pub(super) const MAX_IMAGE_BYTES: usize = 20 << 20;
/// More than the photos of a phone have. A small file can claim a size that would fill the engine's memory.
const MAX_MEGAPIXELS: usize = 64;
/// Clients do not always pad.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Why an image cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ImageProblem {
    #[error("the image is not valid base64: send a URL of the form data:image/png;base64,DATA")]
    Encoding,
    #[error("the image is not a PNG, JPEG, GIF or WebP file: convert it")]
    Format,
    #[error("the image is larger than {} MiB: scale it down", MAX_IMAGE_BYTES >> 20)]
    TooLarge,
    #[error("the image has {0} x {1} pixels, but must have 1 to {MAX_MEGAPIXELS} million: scale it")]
    Pixels(usize, usize),
    #[error("a request may have at most {0} images")]
    TooMany(usize),
    #[error("the images of a request may have at most {0} MiB together")]
    TotalTooLarge(usize),
    #[error(
        "images are not downloaded from this host: send a data URL, or ask an admin to add the host to images.allowed_hosts"
    )]
    HostNotAllowed,
    #[error("the image cannot be downloaded ({0}): send it as a data URL")]
    Download(String),
    #[error("too many images are being downloaded: try again in a moment")]
    Busy,
}

impl From<ImageProblem> for RequestError {
    fn from(problem: ImageProblem) -> Self {
        match problem {
            ImageProblem::Busy => Self::new(Reason::QueueFull, problem.to_string()),
            _ => Self::invalid("messages", problem.to_string()),
        }
    }
}

pub(super) fn is_data_url(url: &str) -> bool {
    url.get(.."data:".len()).is_some_and(|scheme| scheme.eq_ignore_ascii_case("data:"))
}

/// Returns the file in a data URL. Its media type is ignored, since clients often name the wrong one.
pub(super) fn decode(url: &str) -> Result<Vec<u8>, ImageProblem> {
    let (_, data) = url.split_once(',').ok_or(ImageProblem::Encoding)?;
    // `base64` and MIME encoders break lines, and some libraries use the URL-safe alphabet.
    let repaired =
        || data.replace(|letter: char| letter.is_ascii_whitespace(), "").replace('-', "+").replace('_', "/");
    BASE64.decode(data).or_else(|_| BASE64.decode(repaired())).map_err(|_| ImageProblem::Encoding)
}

/// Returns the text in a data URL of plain text, source code or JSON.
pub(crate) fn decode_text(url: &str) -> Option<String> {
    let (kind, _) = url.strip_prefix("data:")?.split_once(";base64,")?;
    let is_text = kind.starts_with("text/") || kind.starts_with("application/json");
    String::from_utf8(is_text.then(|| decode(url))?.ok()?).ok()
}

/// Returns the media type of a file that is within the limits.
pub(super) fn media_type(data: &[u8]) -> Result<&'static str, ImageProblem> {
    if data.len() > MAX_IMAGE_BYTES {
        return Err(ImageProblem::TooLarge);
    }

    let media_type = match imagesize::image_type(data) {
        Ok(ImageType::Png) => "image/png",
        Ok(ImageType::Jpeg) => "image/jpeg",
        Ok(ImageType::Gif) => "image/gif",
        Ok(ImageType::Webp) => "image/webp",
        _ => return Err(ImageProblem::Format),
    };

    let size = imagesize::blob_size(data).map_err(|_| ImageProblem::Format)?;
    let fits = (1..=MAX_MEGAPIXELS * 1_000_000).contains(&size.width.saturating_mul(size.height));
    if fits { Ok(media_type) } else { Err(ImageProblem::Pixels(size.width, size.height)) }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::{any, prop, proptest};

    use super::*;

    /// Returns the header of a PNG file.
    pub(in crate::request::images) fn png(width: u32, height: u32) -> Vec<u8> {
        [b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR", &width.to_be_bytes()[..], &height.to_be_bytes(), &[8, 2, 0, 0, 0]]
            .concat()
    }

    #[test]
    fn base64_is_read_as_programs_write_it() {
        for data in ["+/8=", "+/8", "-_8=", "+/\r\n8=\n"] {
            assert_eq!(decode(&format!("data:image/jpg;base64,{data}")), Ok(vec![0xfb, 0xff]), "{data}");
        }
        assert_eq!(decode("data:image/svg+xml,<svg/>"), Err(ImageProblem::Encoding));
    }

    #[test]
    fn the_header_decides_the_type_and_the_size() {
        assert_eq!(media_type(&png(8000, 8000)), Ok("image/png"));
        assert_eq!(media_type(&png(8001, 8000)), Err(ImageProblem::Pixels(8001, 8000)));
        assert_eq!(media_type(&png(0, 1)), Err(ImageProblem::Pixels(0, 1)));
        assert_eq!(media_type(b"%PDF-1.7 and so on"), Err(ImageProblem::Format));
    }

    proptest! {
        #[test]
        fn no_file_causes_a_panic(start in 0..4_usize, rest in prop::collection::vec(prop::sample::select(vec![0, 1, 0xc0, 0xff]), 0..40), last in any::<u8>()) {
            let starts: [&[u8]; 4] = [b"\x89PNG", b"\xff\xd8\xff", b"GIF89a", b"RIFF\0\0\0\0WEBPVP8"];
            let _ = media_type(&[starts[start], &[last], &rest].concat());
        }
    }
}
