//! Reads image archives: uncompressed, or compressed with `gzip` or `zstd`.

use std::fs::File;
use std::io::{BufReader, Read, Seek};
use std::path::Path;

use anyhow::{Context, Result, bail};

/// The decompressed archive; `None` if it is not compressed.
pub fn unpacked(path: &Path) -> Result<Option<Box<dyn Read + Send>>> {
    let mut file = File::open(path)?;
    let mut start = [0; 6];
    let length = read_start(&mut file, &mut start)?;
    file.rewind()?;
    let file = BufReader::with_capacity(1 << 16, file);
    Ok(match &start[..length] {
        [] => bail!("the file is empty"),
        [0x1f, 0x8b, ..] => Some(Box::new(flate2::bufread::MultiGzDecoder::new(file))),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => {
            let frames = ruzstd::decoding::StreamingDecoder::new(file).context("zstd")?;
            Some(Box::new(frames))
        }
        [b'B', b'Z', b'h', ..] => {
            bail!("bzip2 is not supported; unpack it first: bunzip2 {}", path.display())
        }
        [0xfd, b'7', b'z', b'X', b'Z', ..] => {
            bail!("xz is not supported; unpack it first: unxz {}", path.display())
        }
        _ => None,
    })
}

fn read_start(file: &mut File, into: &mut [u8]) -> std::io::Result<usize> {
    let mut length = 0;
    while length < into.len() {
        match file.read(&mut into[length..])? {
            0 => break,
            more => length += more,
        }
    }
    Ok(length)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn decompresses_gzip_and_zstd_and_rejects_other_compression() {
        let directory = tempfile::tempdir().unwrap();
        let content = b"an archive of images".repeat(10_000);
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&content).unwrap();
        let gzip = gzip.finish().unwrap();
        let zstd =
            ruzstd::encoding::compress_to_vec(&content[..], ruzstd::encoding::CompressionLevel::Fastest);
        let path = directory.path().join("a.tar");
        for (bytes, packed) in [(gzip, true), (zstd, true), (content.clone(), false)] {
            std::fs::write(&path, bytes).unwrap();
            let read = unpacked(&path).unwrap();
            assert_eq!(read.is_some(), packed);
            if let Some(mut read) = read {
                let mut all = Vec::new();
                read.read_to_end(&mut all).unwrap();
                assert!(all == content);
            }
        }
        for (bytes, why) in [(&b""[..], "empty"), (b"\xfd7zXZ\0", "unxz"), (b"BZh91", "bunzip2")] {
            std::fs::write(&path, bytes).unwrap();
            let error = unpacked(&path).err().unwrap().to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
