//! Debian's `docker-registry` at the switch. Nodes know it as `registry.test`.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use serde_json::{Value, json};

// The system tests include this file too.
use super::{ask, until_true};
use crate::sandbox;

const ADDRESS: &str = "192.0.2.1:5000";
const OCI: &str = "application/vnd.oci.image";

pub struct Registry {
    process: Child,
    directory: PathBuf,
}

impl Registry {
    pub fn start(directory: &Path) -> Registry {
        fs::create_dir_all(directory).expect("make the registry's directory");
        let config = json!({"version": "0.1", "log": {"level": "error"}, "http": {"addr": ADDRESS},
            "storage": {"filesystem": {"rootdirectory": directory}}});
        fs::write(directory.join("config.yaml"), config.to_string()).expect("configure the registry");

        let log = File::create(directory.join("log")).expect("make the registry's log");
        let mut command = Command::new("docker-registry");
        command.args(["serve", "config.yaml"]).current_dir(directory);
        command.stdout(log.try_clone().expect("share the log")).stderr(log);
        let process = command.spawn().expect("start docker-registry, which make deps installs");
        let registry = Registry { process, directory: directory.to_owned() };

        until_true("the registry", || ask(&format!("http://{ADDRESS}/v2/")) == "{}");
        registry
    }

    /// The `registries.yaml` of a node.
    pub fn settings() -> String {
        json!({"mirrors": {"registry.test": {"endpoint": [format!("http://{ADDRESS}")]}}}).to_string()
    }

    /// Pushes `name:tag`: the example's image of that name, and a layer with `files`, which are executable.
    /// The content of a file `version` also becomes the image's version label.
    pub fn push(&self, name: &str, tag: &str, files: &[(&str, &str)]) {
        let (mut config, base) = read_image(&sandbox::images().join(format!("{name}.tar")));
        if let Some((_, version)) = files.iter().find(|(path, _)| *path == "version") {
            config["config"]["Labels"] = json!({"org.opencontainers.image.version": version.trim()});
        }
        self.push_layers(name, tag, config, [base, archive(files)]);
    }

    /// Pushes `name:tag` with an image's configuration and these uncompressed layers, the lower one first.
    pub fn push_layers(&self, name: &str, tag: &str, mut config: Value, layers: [Vec<u8>; 2]) {
        let layers = layers.map(|layer| self.push_blob(name, "layer.v1.tar", &layer));
        config["rootfs"]["diff_ids"] = layers.iter().map(|layer| layer["digest"].clone()).collect();
        config["history"] = json!([]);
        let config = self.push_blob(name, "config.v1+json", config.to_string().as_bytes());

        let kind = format!("{OCI}.manifest.v1+json");
        let manifest = json!({"schemaVersion": 2, "mediaType": kind, "config": config, "layers": layers});
        self.put(
            &format!("http://{ADDRESS}/v2/{name}/manifests/{tag}"),
            &kind,
            manifest.to_string().as_bytes(),
        );
    }

    /// Whether a node has begun to pull an image.
    pub fn was_asked_for(&self, name: &str, tag: &str) -> bool {
        let log = fs::read_to_string(self.directory.join("log")).expect("read the registry's log");
        log.contains(&format!("/v2/{name}/manifests/{tag}?ns="))
    }

    /// Returns the blob's descriptor.
    fn push_blob(&self, name: &str, kind: &str, bytes: &[u8]) -> Value {
        let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
        let digest = format!("sha256:{}", hex::encode(hash));

        let answer = ask(&format!("-m 120 -i -X POST http://{ADDRESS}/v2/{name}/blobs/uploads/"));
        let upload = answer.lines().find_map(|line| line.strip_prefix("Location: ")).expect(&answer);
        self.put(&format!("{upload}&digest={digest}"), "application/octet-stream", bytes);
        json!({"mediaType": format!("{OCI}.{kind}"), "digest": digest, "size": bytes.len()})
    }

    fn put(&self, url: &str, kind: &str, bytes: &[u8]) {
        let file = self.directory.join("upload");
        fs::write(&file, bytes).expect("write an upload");
        let answer = ask(&format!("-m 120 -H 'Content-Type: {kind}' -T '{}' '{url}'", file.display()));
        assert_eq!(answer, "", "PUT {url}");
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The configuration and the only layer of an image archive.
pub fn read_image(path: &Path) -> (Value, Vec<u8>) {
    let mut archive = tar::Archive::new(File::open(path).expect("open an image"));
    let mut contents = archive.entries().expect("read an image").map(|entry| {
        let mut bytes = Vec::new();
        entry.and_then(|mut entry| entry.read_to_end(&mut bytes)).expect("read an image");
        bytes
    });

    let layer = contents.next().expect("a layer");
    let config = contents.next().expect("a configuration");
    (serde_json::from_slice(&config).expect("an image's configuration"), layer)
}

/// A tar archive of executable files, given by path and content.
pub fn archive(files: &[(&str, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o755);
        archive.append_data(&mut header, path, text.as_bytes()).expect("add a file");
    }
    archive.into_inner().expect("finish an archive")
}
