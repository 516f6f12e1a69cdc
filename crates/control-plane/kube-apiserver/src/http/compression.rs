//! gzip compression of large responses.

use std::io::{self, BufWriter, IntoInnerError, Read, Write};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use futures::{Stream, stream};
use http::{HeaderValue, Response, header};

use super::body::{Body, BoxError};

/// Smaller responses are not worth compressing.
const COMPRESS_FROM: u64 = 128 << 10;
/// The chunk size for compressing and sending documents.
const PIECE_BYTES: usize = 64 << 10;

/// Compresses the body when it is big, or streamed (lists that do not fit a chunk).
pub fn compress(response: Response<Body>) -> Response<Body> {
    let size = http_body::Body::size_hint(response.body());
    let big = match size.exact() {
        Some(exact) => exact >= COMPRESS_FROM,
        None => true,
    };
    if !big
        || response.status() != http::StatusCode::OK
        || response.headers().contains_key(header::CONTENT_ENCODING)
    {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    parts.headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    parts.headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    parts.headers.remove(header::CONTENT_LENGTH);
    let encoder = Some(GzEncoder::new(Vec::new(), Compression::new(1)));
    Response::from_parts(parts, Body::stream(Compressed { body, encoder }))
}

/// Compresses the output of `write` at a high level, for cached documents.
pub fn gzip<T>(write: impl FnOnce(&mut dyn Write) -> io::Result<T>) -> io::Result<(T, Bytes)> {
    // The encoder takes much longer for many small pieces.
    let mut out = BufWriter::with_capacity(PIECE_BYTES, GzEncoder::new(Vec::new(), Compression::new(6)));
    let result = write(&mut out)?;
    let encoder = out.into_inner().map_err(IntoInnerError::into_error)?;
    Ok((result, encoder.finish()?.into()))
}

/// Decompresses the output of [`gzip`].
pub fn gunzip(compressed: Bytes) -> Body {
    let mut decoder = GzDecoder::new(compressed.reader());
    Body::stream(stream::iter(std::iter::from_fn(move || {
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        match decoder.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut piece) {
            Ok(0) => None,
            Ok(_) => Some(Ok(piece.into())),
            Err(error) => Some(Err(error.into())),
        }
    })))
}

struct Compressed {
    body: Body,
    encoder: Option<GzEncoder<Vec<u8>>>,
}

impl Stream for Compressed {
    type Item = Result<Bytes, BoxError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            let Some(encoder) = &mut this.encoder else { return Poll::Ready(None) };
            match http_body::Body::poll_frame(Pin::new(&mut this.body), cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error))),
                Poll::Ready(Some(Ok(frame))) => {
                    let Ok(data) = frame.into_data() else { continue };
                    encoder.write_all(&data)?;
                    if encoder.get_ref().len() >= 16 << 10 {
                        return Poll::Ready(Some(Ok(std::mem::take(encoder.get_mut()).into())));
                    }
                }
                Poll::Ready(None) => {
                    let rest = this.encoder.take().map(GzEncoder::finish).transpose()?.unwrap_or_default();
                    return Poll::Ready(Some(Ok(rest.into())));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn compressed_documents_round_trip() {
        let pieces: Vec<Vec<u8>> = (0..200u8).map(|i| vec![i; 1000 + usize::from(i)]).collect();
        let write = |out: &mut dyn Write| pieces.iter().try_for_each(|p| out.write_all(p));
        let ((), compressed) = gzip(write).unwrap();
        assert!(compressed.len() < 10_000);
        let sent = gunzip(compressed).collect(usize::MAX).await.unwrap();
        assert!(sent == pieces.concat());
    }
}
