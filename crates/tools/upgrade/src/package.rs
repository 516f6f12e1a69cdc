//! The files that the user has named: what they are, and whether they are whole.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use sha2::{Digest, Sha256};
use terminal::note;

const CHECKSUMS: &str = "SHA256SUMS";
/// The other files of a release, which a wildcard also matches.
const COMPANIONS: [&str; 3] = [".symbols.gz", ".cdx.json", "get-isopod.sh"];
const DEB_MAGIC: &[u8; 8] = b"!<arch>\n";
const MEMBER_HEADER_BYTES: u64 = 60;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Deb,
    Tarball,
}

impl Format {
    /// The word for it in `machine.sh`.
    pub fn name(self) -> &'static str {
        match self {
            Format::Deb => "deb",
            Format::Tarball => "tarball",
        }
    }
}

/// What a file says of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contents {
    pub version: String,
    pub architecture: String,
    pub unpacked_bytes: u64,
    /// The digest of its program. `None` if a Debian package does not state it.
    pub program_sha256: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Layout {
    /// Its first bytes have its description. They may be compressed with xz, so a machine's dpkg reads them.
    Deb {
        description_bytes: u64,
    },
    Tarball(Contents),
}

/// A Debian package or a tarball.
#[derive(Clone, Debug)]
pub struct Package {
    pub path: PathBuf,
    pub layout: Layout,
    pub bytes: u64,
    pub sha256: String,
    /// Whether a file of checksums has confirmed it.
    pub is_verified: bool,
}

impl Package {
    pub fn name(&self) -> String {
        file_name(&self.path)
    }
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Reads all files once. The error names each that cannot be used.
pub fn open_all(paths: &[PathBuf]) -> Result<Vec<Package>> {
    let (lists, paths): (Vec<_>, Vec<_>) = paths.iter().partition(|path| file_name(path) == CHECKSUMS);
    let mut given: Option<Checksums> = None;
    for list in lists {
        given.get_or_insert_default().extend(read_checksums(list)?);
    }

    let mut packages: Vec<Package> = Vec::new();
    let mut failures = Vec::new();
    for path in paths {
        if COMPANIONS.iter().any(|end| file_name(path).ends_with(end)) {
            note!("leaving out {}, which is no package", path.display());
            continue;
        }
        match open(path, given.as_ref()) {
            Ok(package) if packages.iter().any(|other| other.sha256 == package.sha256) => {}
            Ok(package) => packages.push(package),
            Err(error) => failures.push(format!("{}: {error:#}", path.display())),
        }
    }

    ensure!(failures.is_empty(), "nothing was changed, as a file cannot be used:\n{}", failures.join("\n"));
    ensure!(!packages.is_empty(), "name a release's .deb or .tar.gz");
    Ok(packages)
}

fn open(path: &Path, given: Option<&Checksums>) -> Result<Package> {
    ensure!(!path.to_string_lossy().contains("://"), "this command downloads nothing. Download it first");
    let mut file = File::open(path)?;
    let metadata = file.metadata()?;
    ensure!(metadata.is_file(), "it is not a file. Name a release's .deb or .tar.gz");

    let sha256 = digest(&mut file)?;
    let is_verified = verify(path, &sha256, given)?;

    let mut magic = [0; 8];
    file.read_exact_at(&mut magic, 0).context("it is empty or cut off")?;
    let layout = match &magic {
        DEB_MAGIC => Layout::Deb { description_bytes: check_deb(&file, metadata.len())? },
        [0x1f, 0x8b, ..] => Layout::Tarball(check_tarball(File::open(path)?)?),
        _ => bail!("it is neither a .deb nor a .tar.gz"),
    };
    Ok(Package { path: path.to_owned(), layout, bytes: metadata.len(), sha256, is_verified })
}

fn digest(content: &mut impl Read) -> io::Result<String> {
    let mut hash = Sha256::new();
    let mut content = BufReader::with_capacity(1 << 16, content);
    loop {
        let chunk = content.fill_buf()?;
        if chunk.is_empty() {
            return Ok(hex::encode(hash.finalize()));
        }

        hash.update(chunk);
        let length = chunk.len();
        content.consume(length);
    }
}

/// Checksums by the names of their files.
type Checksums = BTreeMap<String, String>;

fn read_checksums(path: &Path) -> Result<Checksums> {
    let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    let entries = text.lines().filter_map(|line| line.trim_end().split_once(' '));
    let name = |rest: &str| file_name(Path::new(rest.trim_start_matches([' ', '*'])));
    Ok(entries.map(|(checksum, rest)| (name(rest), checksum.to_lowercase())).collect())
}

/// A list that the user has given must have the file. One that merely lies beside it may be of other files.
fn verify(path: &Path, sha256: &str, given: Option<&Checksums>) -> Result<bool> {
    let beside = path.with_file_name(CHECKSUMS);
    let checksums = match given {
        Some(given) => given.clone(),
        None if beside.exists() => read_checksums(&beside)?,
        None => return Ok(false),
    };

    match checksums.get(&file_name(path)) {
        Some(listed) if listed == sha256 => Ok(true),
        Some(_) => bail!("it does not match its checksum in {CHECKSUMS}. Download it again"),
        None if checksums.values().any(|listed| listed == sha256) => Ok(true),
        None if given.is_some() => bail!("{CHECKSUMS} does not list it"),
        None => Ok(false),
    }
}

/// Returns where the member with the description ends.
fn check_deb(file: &File, bytes: u64) -> Result<u64> {
    const CUT_OFF: &str = "it is damaged or cut off. Download it again";

    let mut position = DEB_MAGIC.len() as u64;
    let mut description_end = 0;
    for expected in ["debian-binary", "control.tar", "data.tar"] {
        let mut header = [0; MEMBER_HEADER_BYTES as usize];
        ensure!(file.read_exact_at(&mut header, position).is_ok(), CUT_OFF);
        ensure!(header.starts_with(expected.as_bytes()), CUT_OFF);

        let size: u64 = String::from_utf8_lossy(&header[48..58]).trim().parse().ok().context(CUT_OFF)?;
        let end = position + MEMBER_HEADER_BYTES + size;
        ensure!(end <= bytes, CUT_OFF);

        position = end.next_multiple_of(2);
        if expected == "control.tar" {
            description_end = position;
        }
    }
    Ok(description_end)
}

fn check_tarball(file: File) -> Result<Contents> {
    const NO_RELEASE: &str = "it is not a release of Isopod";

    let entries = list_tarball(file).context("it is damaged or cut off. Download it again")?;

    // The directory is named isopod-VERSION-linux-ARCHITECTURE.
    let directory = entries.iter().find_map(|entry| entry.path.strip_suffix("/install.sh"));
    let directory = directory.filter(|name| !name.contains('/')).context(NO_RELEASE)?;
    let (release, architecture) = directory.rsplit_once("-linux-").context(NO_RELEASE)?;
    let program_path = format!("{directory}/bin/isopod");
    let program = entries.iter().rfind(|entry| entry.path == program_path).context(NO_RELEASE)?;

    Ok(Contents {
        version: release.trim_start_matches("isopod-").into(),
        architecture: architecture.into(),
        unpacked_bytes: entries.iter().map(|entry| entry.bytes).sum(),
        program_sha256: Some(program.sha256.clone()),
    })
}

struct Entry {
    path: String,
    bytes: u64,
    sha256: String,
}

fn list_tarball(file: impl Read) -> io::Result<Vec<Entry>> {
    let mut archive = tar::Archive::new(flate2::bufread::MultiGzDecoder::new(BufReader::new(file)));
    let mut entries = Vec::new();
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.to_string_lossy().into_owned();
        entries.push(Entry { path, bytes: entry.size(), sha256: digest(&mut entry)? });
    }

    // The checksum of gzip comes after the end of the archive.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deb() -> Vec<u8> {
        let member = |name: &str, content: &str| format!("{name:<48}{:<10}`\n{content}", content.len());
        let members = [
            member("debian-binary", "2.0\n"),
            member("control.tar.xz", "odd") + "\n",
            member("data.tar.xz", "data"),
        ];
        format!("!<arch>\n{}", members.concat()).into_bytes()
    }

    fn tarball(directory: &str) -> Vec<u8> {
        let mut archive = tar::Builder::new(flate2::write::GzEncoder::new(Vec::new(), Default::default()));
        for name in ["install.sh", "bin/isopod"] {
            let mut header = tar::Header::new_gnu();
            header.set_size(4);
            archive.append_data(&mut header, format!("{directory}/{name}"), &b"true"[..]).unwrap();
        }
        archive.into_inner().unwrap().finish().unwrap()
    }

    fn open_files(files: &[(&str, &[u8])], named: &[&str]) -> Result<Vec<Package>> {
        let directory = tempfile::tempdir().unwrap();
        for (name, content) in files {
            std::fs::write(directory.path().join(name), content).unwrap();
        }
        open_all(&Vec::from_iter(named.iter().map(|name| directory.path().join(name))))
    }

    #[test]
    fn files_are_recognized_by_their_content_and_companions_are_left_out() {
        let files = [("a", &deb()[..]), ("b", &tarball("isopod-1.0.0-linux-arm64"))];
        let packages = open_files(&files, &["a", "b", "a", "isopod.symbols.gz"]).unwrap();

        let program_sha256 = Some(hex::encode(Sha256::digest("true")));
        let contents = Contents {
            version: "1.0.0".into(),
            architecture: "arm64".into(),
            unpacked_bytes: 8,
            program_sha256,
        };
        assert_eq!(
            Vec::from_iter(packages.into_iter().map(|package| package.layout)),
            [Layout::Deb { description_bytes: 136 }, Layout::Tarball(contents)]
        );
    }

    #[test]
    fn a_file_that_is_cut_off_anywhere_is_refused() {
        for whole in [deb(), tarball("isopod-1.0.0-linux-amd64")] {
            for length in 0..whole.len() {
                assert!(open_files(&[("a", &whole[..length])], &["a"]).is_err(), "{length} bytes");
            }
        }
    }

    #[test]
    fn every_unusable_file_is_named_with_its_reason() {
        let mut flipped = tarball("isopod-1.0.0-linux-amd64");
        let checksum = flipped.len() - 6;
        flipped[checksum] ^= 1;
        let files =
            [("flipped", &flipped[..]), ("source", &tarball("isopod-1.0.0")), ("page", b"<html>404</html>")];

        let error = open_files(&files, &["flipped", "source", "page", "gone", "https://a/b"])
            .unwrap_err()
            .to_string();
        for reason in [
            "flipped: it is damaged",
            "source: it is not a release",
            "page: it is neither",
            "gone: No such file",
            "b: this command downloads nothing",
        ] {
            assert!(error.contains(reason), "{reason} in {error}");
        }
    }

    #[test]
    fn checksums_count_if_they_are_given_or_lie_beside_the_file() {
        let right = hex::encode(Sha256::digest(deb()));
        for (list, is_given, verified) in [
            (format!("{right}  a.deb\r\n"), false, Some(true)),
            (format!("{right} *before-renaming.deb"), true, Some(true)),
            ("00  a.deb".into(), false, None),
            ("00  other.iso".into(), false, Some(false)),
            ("00  other.iso".into(), true, None),
        ] {
            let named = if is_given { &["a.deb", CHECKSUMS][..] } else { &["a.deb"] };
            let opened = open_files(&[("a.deb", &deb()), (CHECKSUMS, list.as_bytes())], named);
            assert_eq!(opened.ok().map(|packages| packages[0].is_verified), verified, "{list}");
        }
    }
}
