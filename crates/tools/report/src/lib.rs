//! `isopod report`: collects logs, settings and API objects into an archive for a bug report, without secrets.
//!
//! Structured data enters the archive only through allow-lists: `fields` for API objects and `settings` for flags. Both
//! pass the values that they leave out to `scrub`, which removes these values from all free text, such as logs and
//! messages. `host` and `cluster` read the sources. A source that fails is listed in the archive, and does not fail the
//! report.

mod cluster;
mod config;
mod fields;
mod host;
mod part;
mod scrub;
mod settings;

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::{Context, Result};
pub use config::{Config, Source};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::future::join_all;
pub use host::machine_sources;
pub use settings::Setting;

use crate::part::{Content, Part};
use crate::scrub::{Scrubber, Secrets};

/// Writes the bug report as a `.tar.gz` archive with mode 0600 at `path`, which must not exist. Returns a line for each
/// source that could not be collected, with the reason.
pub async fn write(config: &Config, path: &Path) -> Result<Vec<String>> {
    anyhow::ensure!(
        path.symlink_metadata().is_err(),
        "{} already exists; choose another name",
        path.display()
    );

    let mut secrets = Secrets::default();
    let parts = collect(config, &mut secrets).await;
    let scrubber = secrets.into_scrubber()?;

    let mut files = Vec::new();
    let mut missing = Vec::new();
    for Part { name, content, error } in parts {
        missing.extend(error.map(|error| format!("{name}: {}", scrubber.text(&format!("{error:#}")))));
        files.extend(content.map(|content| (name, render(content, &scrubber))));
    }
    files.push(("not-collected.txt".into(), missing.join("\n") + "\n"));

    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let file = file.with_context(|| format!("create {}", path.display()))?;
    if let Err(error) = pack(file, &files) {
        let _ = fs::remove_file(path);
        return Err(error).with_context(|| format!("write {}", path.display()));
    }
    Ok(missing)
}

/// Reads all parts of the report. Adds the secret values that it meets to `secrets`; the parts are not scrubbed yet.
async fn collect(config: &Config, secrets: &mut Secrets) -> Vec<Part> {
    let settings = Content::Text(settings::describe(&config.settings, secrets));
    for path in &config.credential_files {
        secrets.add_file(path);
    }

    let local =
        join_all(config.sources.iter().map(|(name, source)| host::read(name, source, config.timeout)));
    let (mut parts, objects) = tokio::join!(local, cluster::read(config, secrets));
    parts.extend(objects);
    parts.push(Part { name: "configuration.txt".into(), content: Some(settings), error: None });
    parts
}

/// Returns a part's content as text, with secrets removed.
fn render(content: Content, scrubber: &Scrubber) -> String {
    match content {
        Content::Text(text) => scrubber.text(&text),
        Content::Json(mut value) => {
            scrubber.json(&mut value);
            format!("{value:#}\n")
        }
    }
}

/// Writes `files`, each a name and its text, to `file` as a `.tar.gz` archive.
fn pack(file: File, files: &[(String, String)]) -> std::io::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(jiff::Timestamp::now().as_second().unsigned_abs());
        archive.append_data(&mut header, format!("isopod-report/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_report_without_a_cluster_is_private_lists_its_gaps_and_overwrites_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        fs::write(path("log"), b"joined with PLANTED-1 \xff\nlogged in with PLANTED-2\n").unwrap();
        fs::write(path("token"), "\u{feff}PLANTED-1\r\n").unwrap();
        fs::write(path("registries"), "auth: {username: me, password: 'PLANTED-2'}\n").unwrap();
        let config = Config {
            sources: vec![
                ("log".into(), Source::File(path("log"))),
                ("absent".into(), Source::File(path("absent"))),
                ("hangs".into(), Source::Command(vec!["sleep".into(), "600".into()])),
            ],
            settings: Vec::new(),
            credential_files: vec![path("token"), path("registries")],
            kubeconfig: path("kubeconfig"),
            node: None,
            timeout: Duration::from_millis(100),
        };

        let missing = write(&config, &path("report")).await.unwrap();
        let names: Vec<_> = missing.iter().map(|line| line.split(':').next().unwrap()).collect();
        assert_eq!(names, ["absent", "hangs", "cluster"]);
        assert_eq!(path("report").metadata().unwrap().permissions().mode() & 0o777, 0o600);

        let packed = fs::read(path("report")).unwrap();
        let text = std::io::read_to_string(flate2::read::GzDecoder::new(&packed[..])).unwrap();
        assert!(text.contains("joined with [removed]") && !text.contains("PLANTED"), "{text}");

        assert!(write(&config, &path("report")).await.is_err());
        assert_eq!(fs::read(path("report")).unwrap(), packed);
    }
}
