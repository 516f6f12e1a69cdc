//! gzip compression of large responses.

use std::io::{self, BufWriter, IntoInnerError, Read, Write};

use bytes::{Buf, Bytes};
use flate2::read::GzDecoder;
use flate2::write::{DeflateEncoder, GzEncoder};
use flate2::{Compression, Crc};
use futures::{Stream, StreamExt as _, stream};
use http::{HeaderValue, Response, header};
use http_body_util::BodyExt as _;

use super::body::{Body, BoxError};

/// Smaller responses are not worth compressing.
const COMPRESS_FROM: u64 = 128 << 10;
/// The chunk size for compressing and sending documents.
const PIECE_BYTES: usize = 64 << 10;
/// A watch's smaller batches, such as single events, are not worth setting up a compressor for.
const COMPRESS_EVENTS_FROM: usize = 16 << 10;
/// The most pieces of a watch that are compressed together.
const BATCH_PIECES_MAX: usize = 16;

/// Half of what an uncompressed block of DEFLATE can hold.
const BLOCK_BYTES_MAX: usize = 32 << 10;
/// A block of this size shows whether the data can be compressed.
const SAMPLE_BYTES_MIN: usize = 16 << 10;
/// After a block that has not shrunk by a tenth, so many are sent as they are. Data that is compressed already, as in
/// Helm's releases, takes the compressor the longest.
const BLOCKS_LEFT_AS_THEY_ARE: usize = 31;

/// Begins a gzip stream without a name or a time (RFC 1952).
const GZIP_HEADER: &[u8] = &[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// An empty block of DEFLATE (RFC 1951), at which a decompressor hands over all that it has.
const FLUSH_BLOCK: &[u8] = &[0, 0, 0, 0xff, 0xff];
const LAST_BLOCK: &[u8] = &[1, 0, 0, 0xff, 0xff];

/// Compresses the body when it is big, or streamed (lists that do not fit a chunk).
pub fn compress(response: Response<Body>) -> Response<Body> {
    let size = http_body::Body::size_hint(response.body());
    let big = match size.exact() {
        Some(exact) => exact >= COMPRESS_FROM,
        None => true,
    };
    if !big {
        return response;
    }
    encoded(response, |body| {
        in_gzip_stream(body.into_data_stream(), |blocks, piece| blocks.compressed(&piece?))
    })
}

/// Compresses a watch without delaying its events. A compressor takes some hundred KiB, which an idle watch should not
/// hold, so each batch has its own.
pub fn compress_watch(response: Response<Body>) -> Response<Body> {
    encoded(response, |body| {
        in_gzip_stream(body.into_data_stream().ready_chunks(BATCH_PIECES_MAX), |blocks, batch| {
            let data = batch.into_iter().collect::<Result<Vec<Bytes>, _>>()?.concat();
            let out = if data.len() < COMPRESS_EVENTS_FROM {
                blocks.as_they_are(&data)
            } else {
                blocks.compressed(&data)?
            };
            blocks.encoder = None;
            Ok(out)
        })
    })
}

/// One gzip stream, with the blocks that `encode` makes of each piece.
fn in_gzip_stream<T: Send + 'static>(
    pieces: impl Stream<Item = T> + Send + Unpin + 'static,
    encode: fn(&mut Blocks, T) -> Result<Bytes, BoxError>,
) -> Body {
    let blocks = stream::unfold(Some((pieces, Blocks::default())), move |state| async move {
        let (mut pieces, mut blocks) = state?;
        let Some(piece) = pieces.next().await else {
            let end =
                [LAST_BLOCK, &blocks.crc.sum().to_le_bytes(), &blocks.crc.amount().to_le_bytes()].concat();
            return Some((Ok(Bytes::from(end)), None));
        };
        Some((encode(&mut blocks, piece), Some((pieces, blocks))))
    });
    Body::stream(stream::iter([Bytes::from_static(GZIP_HEADER)]).map(Ok).chain(blocks))
}

/// Makes the DEFLATE blocks of one gzip stream. The output of each call ends with a flush.
#[derive(Default)]
struct Blocks {
    crc: Crc,
    /// `None` after a block that it has not seen, since its references to earlier data would then be wrong.
    encoder: Option<Box<DeflateEncoder<Vec<u8>>>>,
    /// How many of the next blocks are not compressed.
    left_as_they_are: usize,
}

impl Blocks {
    fn compressed(&mut self, data: &[u8]) -> Result<Bytes, BoxError> {
        let mut out =
            Vec::with_capacity(if self.left_as_they_are > 0 { data.len() + data.len() / 1024 } else { 0 });
        let blocks = data.len().div_ceil(BLOCK_BYTES_MAX).max(1);
        for block in data.chunks(data.len().div_ceil(blocks).max(1)) {
            if self.left_as_they_are > 0 {
                self.left_as_they_are -= 1;
                self.store(block, &mut out);
                continue;
            }

            self.crc.update(block);
            let encoder = self
                .encoder
                .get_or_insert_with(|| DeflateEncoder::new(Vec::new(), Compression::fast()).into());
            encoder.write_all(block)?;
            encoder.flush()?;

            let compressed = encoder.get_mut();
            if block.len() >= SAMPLE_BYTES_MIN && compressed.len() > block.len() / 10 * 9 {
                self.left_as_they_are = BLOCKS_LEFT_AS_THEY_ARE;
            }
            out.append(compressed);
        }

        if self.encoder.is_none() {
            out.extend_from_slice(FLUSH_BLOCK);
        }
        Ok(out.into())
    }

    /// For data that fits into one block.
    fn as_they_are(&mut self, data: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(data.len() + 2 * FLUSH_BLOCK.len());
        self.store(data, &mut out);
        out.extend_from_slice(FLUSH_BLOCK);
        out.into()
    }

    fn store(&mut self, block: &[u8], out: &mut Vec<u8>) {
        self.crc.update(block);
        self.encoder = None;

        let length = block.len() as u16;
        for part in [&[0][..], &length.to_le_bytes(), &(!length).to_le_bytes(), block] {
            out.extend_from_slice(part);
        }
    }
}

/// Replaces the body of a successful response with its gzip form.
fn encoded(response: Response<Body>, encode: impl FnOnce(Body) -> Body) -> Response<Body> {
    if response.status() != http::StatusCode::OK || response.headers().contains_key(header::CONTENT_ENCODING)
    {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    parts.headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    parts.headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    parts.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(parts, encode(body))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_batch_of_a_watch_can_be_decompressed_before_the_next() {
        let (sender, events) = futures::channel::mpsc::unbounded::<Bytes>();
        let response = compress_watch(Response::new(Body::stream(events.map(Ok))));
        let mut sent = response.into_body().into_data_stream();
        let mut client = flate2::write::GzDecoder::new(Vec::new());
        client.write_all(&sent.next().await.unwrap().unwrap()).unwrap();

        for size in (0..60).flat_map(|step| [step, step * 5003]) {
            let batch: Vec<u8> = (0..size).map(|_| rand::random::<u8>() % 4).collect();
            sender.unbounded_send(batch.clone().into()).unwrap();
            let piece = sent.next().await.unwrap().unwrap();
            assert!(piece.ends_with(&FLUSH_BLOCK[1..]), "{size}");
            assert!(size < 20_000 || piece.len() < size, "{size}");

            client.write_all(&piece).unwrap();
            client.flush().unwrap();
            assert!(std::mem::take(client.get_mut()) == batch, "{size}");
        }

        drop(sender);
        client.write_all(&sent.next().await.unwrap().unwrap()).unwrap();
        client.finish().unwrap();
    }

    #[tokio::test]
    async fn data_that_does_not_shrink_is_mostly_sent_as_it_is_and_what_follows_is_compressed_again() {
        let noise: Vec<u8> = (0..2_000_000).map(|_| rand::random()).collect();
        let text = b"the same text, again and again; ".repeat(100_000);
        let pieces = [&text[..50_000], &noise, b"", b"}", &text].map(Bytes::copy_from_slice);

        let response = compress(Response::new(Body::stream(stream::iter(pieces.clone()).map(Ok))));
        let sent = response.into_body().collect(usize::MAX).await.unwrap();

        let samples =
            noise.chunks(100_000).filter(|part| memchr::memmem::find(&sent, &part[..100]).is_some());
        assert!(samples.count() >= 17);
        assert!(sent.len() < noise.len() + text.len() / 3);
        assert!(gunzip(sent).collect(usize::MAX).await.unwrap() == pieces.concat());
    }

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
