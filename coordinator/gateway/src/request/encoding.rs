//! Decompresses the body of an HTTP request, or a gRPC message.

use std::io::{self, Read};

use flate2::read::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};

/// For error messages.
pub(crate) const SUPPORTED: &str = "gzip, deflate, br or zstd";
const BROTLI_BUFFER_BYTES: usize = 4096;
/// The largest window is 16 MiB: Brotli's own limit, and twice what RFC 9659 allows for zstd in HTTP.
const MAX_WINDOW_LOG: u32 = 24;
/// The first seven bits of Brotli's large-window extension, whose decoder fills up to a gigabyte before it returns anything.
const BROTLI_LARGE_WINDOW: u8 = 0x11;

/// A content coding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ContentCoding {
    Identity,
    Gzip,
    Deflate,
    Brotli,
    Zstd,
}

impl ContentCoding {
    /// Parses the header's value. Returns `None` for an unknown coding, and for several.
    pub(crate) fn parse(header: &[u8]) -> Option<Self> {
        match header.trim_ascii().to_ascii_lowercase().as_slice() {
            // Some clients put the character set into this header.
            b"" | b"identity" | b"utf-8" | b"utf8" => Some(Self::Identity),
            b"gzip" | b"x-gzip" => Some(Self::Gzip),
            b"deflate" => Some(Self::Deflate),
            b"br" => Some(Self::Brotli),
            b"zstd" => Some(Self::Zstd),
            _ => None,
        }
    }

    /// Returns the decompressed body, or `None` if it has more than `limit` bytes.
    pub(crate) fn decode(self, body: Vec<u8>, limit: usize) -> io::Result<Option<Vec<u8>>> {
        let compressed = body.as_slice();
        match self {
            Self::Identity => Ok(Some(body)),
            Self::Gzip => read_up_to(MultiGzDecoder::new(compressed), limit),
            // HTTP's "deflate" has a zlib header, which some clients leave out.
            Self::Deflate => read_up_to(ZlibDecoder::new(compressed), limit)
                .or_else(|_| read_up_to(DeflateDecoder::new(compressed), limit)),
            Self::Brotli if compressed.first().is_some_and(|first| first & 0x7f == BROTLI_LARGE_WINDOW) => {
                Err(io::Error::other("Brotli's large windows are not supported: use one of at most 16 MiB"))
            }
            Self::Brotli => {
                read_up_to(brotli_decompressor::Decompressor::new(compressed, BROTLI_BUFFER_BYTES), limit)
            }
            Self::Zstd => {
                let mut decoder = zstd::Decoder::new(compressed)?;
                decoder.window_log_max(MAX_WINDOW_LOG)?;
                read_up_to(decoder, limit)
            }
        }
    }
}

fn read_up_to(reader: impl Read, limit: usize) -> io::Result<Option<Vec<u8>>> {
    let mut decoded = Vec::new();
    reader.take(limit as u64 + 1).read_to_end(&mut decoded)?;
    Ok((decoded.len() <= limit).then_some(decoded))
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::read::{DeflateEncoder, GzEncoder, ZlibEncoder};

    use super::*;

    const TEXT: &[u8] = br#"{"model": "m"}"#;

    fn samples() -> [(&'static str, Vec<u8>); 5] {
        let all = |encoder: &mut dyn Read| read_up_to(encoder, 1000).unwrap().unwrap();
        [
            ("GZip", all(&mut GzEncoder::new(TEXT, Compression::best()))),
            ("deflate", all(&mut ZlibEncoder::new(TEXT, Compression::best()))),
            ("deflate", all(&mut DeflateEncoder::new(TEXT, Compression::best()))),
            // One uncompressed meta-block of 14 bytes.
            ("br", [b"\x8b\x06\x80", TEXT, b"\x03"].concat()),
            ("zstd", zstd::encode_all(TEXT, 3).unwrap()),
        ]
    }

    #[test]
    fn a_window_above_the_limit_is_refused() {
        // An empty stream with a window of 1 GiB.
        let error = ContentCoding::Brotli.decode(vec![0x11, 0xde], 1000).unwrap_err();
        assert!(error.to_string().contains("16 MiB"), "{error}");

        for (log, is_read) in [(MAX_WINDOW_LOG, true), (MAX_WINDOW_LOG + 1, false)] {
            let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
            encoder.window_log(log).unwrap();
            io::Write::write_all(&mut encoder, TEXT).unwrap();
            assert_eq!(ContentCoding::Zstd.decode(encoder.finish().unwrap(), 1000).is_ok(), is_read, "{log}");
        }
    }

    #[test]
    fn each_coding_is_decoded_within_the_limit() {
        for (name, body) in samples() {
            let coding = ContentCoding::parse(name.as_bytes()).unwrap();
            assert_eq!(coding.decode(body.clone(), TEXT.len()).unwrap().as_deref(), Some(TEXT), "{name}");
            assert_eq!(coding.decode(body.clone(), TEXT.len() - 1).unwrap(), None, "{name}");
            let truncated = coding.decode(body[..body.len() / 2].to_vec(), TEXT.len());
            assert_ne!(truncated.ok().flatten().as_deref(), Some(TEXT), "{name}");
        }
        assert_eq!(ContentCoding::parse(b"gzip, br"), None);
    }
}
