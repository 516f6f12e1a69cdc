//! The settings of a node that k3s and kubeadm have in common.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::files;
use crate::settings::{KUBELET, Settings};

/// Sets the node's name. The kubelet's certificate has it even if the host was renamed, or k3s added a suffix.
pub fn name_node(certificate: &Path, settings: &mut Settings) -> Result<()> {
    let certified = |text: String| {
        let (_, pem) = x509_parser::pem::parse_x509_pem(text.as_bytes()).ok()?;
        let parsed = pem.parse_x509().ok()?;
        let user = parsed.subject().iter_common_name().next()?.as_str().ok()?;
        user.strip_prefix("system:node:").map(str::to_owned)
    };

    let name =
        match certified(files::read_text(certificate)?).or(settings.get("node-name").map(str::to_owned)) {
            Some(name) => name,
            None => nix::unistd::gethostname()?.to_string_lossy().into_owned(),
        };
    settings.set("node-name", name.to_lowercase());
    Ok(())
}

/// Takes the kubelet's directory out of its flags: Isopod's kubelet has its own.
pub fn take_kubelet_dir(root: &Path, settings: &mut Settings) -> PathBuf {
    let usual = root.join("var/lib/kubelet");
    let directory = settings.argument(KUBELET, "root-dir").map_or(usual.clone(), PathBuf::from);
    if let Some(words) = settings.flags.get_mut(KUBELET) {
        words.retain(|word| !word.starts_with("root-dir="));
    }
    if directory != usual {
        let why = format!(
            "the kubelet's files will be in Isopod's data directory, and storage drivers that name {} must be changed",
            directory.display()
        );
        settings.refuse("kubelet-dir", why);
    }
    directory
}

/// Keeps a variable if it names an HTTP proxy.
pub fn keep_proxy(name: &str, value: &str, settings: &mut Settings) {
    let name = name.trim_start_matches("CONTAINERD_").to_uppercase();
    if ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"].contains(&name.as_str()) {
        settings.proxies.entry(name).or_insert_with(|| value.to_owned());
    }
}
