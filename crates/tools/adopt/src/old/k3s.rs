//! The layout of k3s.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail};

use super::installation::{Found, Installation, Kind, Server, Store};
use super::unit::{self, Unit};
use super::{k3s_containerd, k3s_flags, k3s_kubelet, node};
use crate::config::Host;
use crate::files;
use crate::settings::{Flags, KUBELET, Settings, last, list};

/// What k3s itself writes into `server/manifests`.
const BUNDLED_MANIFESTS: [&str; 7] =
    ["ccm", "coredns", "local-storage", "metrics-server", "rolebindings", "runtimes", "traefik"];
const IMAGE_ARCHIVES: [&str; 4] = [".tar", ".tar.gz", ".tgz", ".tar.zst"];

pub fn find(root: &Path, host: &dyn Host, settings: &mut Settings) -> Result<Option<Found>> {
    let unit = find_unit(root)?;
    let configuration = root.join("etc/rancher/k3s");
    let flags = k3s_flags::read(&unit, &configuration.join("config.yaml"), host)?;
    let directory = last(&flags, "data-dir").map_or(root.join("var/lib/rancher/k3s"), PathBuf::from);
    let has_server_files = files::exists(&directory.join("server/tls"))?;
    if !has_server_files && !files::exists(&directory.join("agent"))? {
        return Ok(None);
    }
    let is_server = has_server_files && unit.command.get(1).is_none_or(|command| command != "agent");

    k3s_flags::translate(&flags, is_server, host, settings);
    for (name, value) in &unit.environment {
        node::keep_proxy(name, value, settings);
    }
    node::name_node(&directory.join("agent/client-kubelet.crt"), settings)?;
    k3s_kubelet::translate(&directory.join("agent/etc/kubelet.conf.d"), settings)?;
    implied_files(root, settings)?;
    if settings.get("container-runtime-endpoint").is_none() {
        let has_nonroot_devices = last(&flags, "nonroot-devices")
            .is_some_and(|value| !k3s_flags::is_off(value))
            && !settings.ignores("nonroot-devices");
        k3s_containerd::translate(&directory.join("agent/etc/containerd"), has_nonroot_devices, settings)?;
    }

    let kubelet_dir = node::take_kubelet_dir(root, settings);
    let static_pods =
        settings.get("pod-manifest-path").map_or(directory.join("agent/pod-manifests"), PathBuf::from);
    let beside_k3s = unit.command.first().and_then(|program| Path::new(program).parent()).map(Path::to_owned);
    let script_dirs: Vec<_> = beside_k3s.into_iter().chain([root.join("usr/local/bin")]).collect();
    // A server's working directory is its own.
    let logins = node::registry_logins(root, &unit, &[&kubelet_dir, &directory.join("server")]);
    Ok(Some(Found {
        uninstalled: vec![configuration, directory.clone(), kubelet_dir.clone()],
        data_files: data_files(&directory, &flags)?.into_iter().chain(logins).collect(),
        static_pods: files::entries(&static_pods)?,
        killall_script: search_path::find_in("k3s-killall.sh", &script_dirs),
        ctr_link: search_path::find_in("ctr", &script_dirs)
            .filter(|ctr| ctr.read_link().is_ok_and(|target| target.ends_with("k3s"))),
        installation: Installation {
            kind: Kind::K3s,
            unit: unit.name,
            kubelet_dir,
            node_kubeconfig: directory.join("agent/kubelet.kubeconfig"),
            shared_runtime: settings.get("container-runtime-endpoint").map(str::to_owned),
            server: is_server.then(|| server(&directory.join("server"), &flags)).transpose()?,
            directory,
        },
    }))
}

fn find_unit(root: &Path) -> Result<Unit> {
    let mut units = Vec::new();
    for name in unit::names(root, "k3s")? {
        let unit = unit::read(root, &name)?;
        if unit.command.iter().any(|word| word == "server" || word == "agent") {
            units.push(unit);
        } else if unit.command.iter().any(|word| word.contains("k3s server") || word.contains("k3s agent")) {
            bail!(
                "{name} starts k3s through a shell, so its flags are unknown. Let ExecStart name k3s itself"
            );
        }
    }

    if units.len() > 1 {
        let names: Vec<_> = units.iter().map(|unit| unit.name.clone()).collect();
        units.retain(|unit| {
            root.join("etc/systemd/system/multi-user.target.wants").join(&unit.name).is_symlink()
        });
        if units.len() != 1 {
            bail!("k3s has several units: {}. Enable only the one to adopt", names.join(", "));
        }
    }
    units.pop().map_or_else(|| unit::read(root, "k3s.service"), Ok)
}

fn server(directory: &Path, flags: &Flags) -> Result<Server> {
    let file = |flag: &str| last(flags, flag).map(PathBuf::from);
    let tls = |name: &str| Some(directory.join("tls/etcd").join(name));
    let store = match last(flags, "datastore-endpoint") {
        _ if files::exists(&directory.join("db/etcd/member"))? => Store::Etcd {
            directory: Some(directory.join("db/etcd")),
            endpoints: vec!["https://127.0.0.1:2379".into()],
            ca: tls("server-ca.crt"),
            certificate: tls("client.crt"),
            key: tls("client.key"),
        },
        Some(url) if url.starts_with("http") => Store::Etcd {
            directory: None,
            endpoints: list(flags, "datastore-endpoint").map(str::to_owned).collect(),
            ca: file("datastore-cafile"),
            certificate: file("datastore-certfile"),
            key: file("datastore-keyfile"),
        },
        // The rest of the URL may have a password.
        Some(url) => bail!(
            "k3s has a datastore-endpoint of the kind {}. Only etcd and k3s' own SQLite file can be adopted",
            url.split(':').next().unwrap_or_default()
        ),
        None => Store::Sqlite(directory.join("db/state.db")),
    };
    Ok(Server { keys: directory.to_owned(), store })
}

/// The files that k3s reads although no flag names them.
fn implied_files(root: &Path, settings: &mut Settings) -> Result<()> {
    let registries = root.join("etc/rancher/k3s/registries.yaml");
    let has_own_runtime = settings.get("container-runtime-endpoint").is_none();
    if has_own_runtime && files::exists(&registries)? && !settings.leaves_out("private-registry") {
        settings.set_default("private-registry", registries.display());
    }

    let providers = root.join("var/lib/rancher/credentialprovider");
    if files::exists(&providers.join("config.yaml"))? {
        for (flag, name) in [
            ("image-credential-provider-config", "config.yaml"),
            ("image-credential-provider-bin-dir", "bin"),
        ] {
            settings.add_default_argument(KUBELET, flag, &providers.join(name).to_string_lossy());
        }
    }
    Ok(())
}

fn data_files(directory: &Path, flags: &Flags) -> Result<Vec<(PathBuf, PathBuf)>> {
    let mut found = Vec::new();
    let server = directory.join("server");
    for file in files::below(&server.join("manifests"))? {
        let place = file.strip_prefix(&server)?.to_owned();
        let stem = |path: &Path| files::name(&path.with_extension(""));
        let top = place.iter().nth(1).map(|name| stem(Path::new(name))).unwrap_or_default();
        let is_disabled = list(flags, "disable").any(|name| name == top || name == stem(&file));
        if !is_disabled && !BUNDLED_MANIFESTS.contains(&top.as_str()) {
            found.push((file, place));
        }
    }

    for file in files::below(&server.join("static"))? {
        found.push((file.clone(), file.strip_prefix(&server)?.to_owned()));
    }

    for file in files::entries(&directory.join("agent/images"))? {
        let name = files::name(&file);
        if IMAGE_ARCHIVES.iter().any(|ending| name.ends_with(ending)) {
            found.push((file, Path::new("images").join(name)));
        }
    }
    Ok(found)
}
