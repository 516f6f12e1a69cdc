//! `isopod compose`: gives the crate `compose` its cluster, and the images and containers of this machine's node.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, ensure};
use compose::{Container, Login, Runtime};
use cri::Cri;
use cri::api::AuthConfig;
use image_name::ImageName;
use image_transfer::NodeImages;
use node::{compose_init, images};
use serde_json::Value;

use crate::cli::images::builders;
use crate::cli::installation::{Installation, Outage};

/// containerd 1.6 never gives up on a download that has stalled.
const PULL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3 * 3600);

#[derive(Debug, clap::Args)]
pub struct Flags {
    #[command(flatten)]
    arguments: compose::Arguments,
}

pub async fn run(installation: Result<Installation, Outage>, flags: Flags) -> ! {
    if let Ok(installation) = &installation {
        application::advice::select_cluster(installation.selecting_flags());
    }

    let code = Box::pin(flags.arguments.run(&Cluster(installation))).await.unwrap_or_else(|error| {
        terminal::note!("isopod: {error:#}");
        terminal::exit_status(&error).into()
    });
    std::process::exit(code)
}

/// A project can be converted without a cluster, so a failure to find one counts only when it is needed.
pub struct Cluster(pub Result<Installation, Outage>);

impl compose::Machine for Cluster {
    type Runtime = Containerd;

    async fn connect(&self) -> Result<kube::Client> {
        Ok(self.0.as_ref().map_err(Outage::clone)?.client().await?)
    }

    fn has_node(&self, node: &str) -> bool {
        self.0.as_ref().is_ok_and(|installation| installation.machine_of(node).is_some())
    }

    fn runtime(&self, node: &str) -> Option<Containerd> {
        let machine = self.0.as_ref().ok()?.machine_of(node)?;
        let socket = machine.runtime_socket();
        UnixStream::connect(&socket).ok()?;
        Some(Containerd {
            cri: Cri::new(&socket.to_string_lossy()),
            socket,
            run_dir: machine.run_dir.clone(),
        })
    }

    fn declare_files(&self, node: &str, namespace: &str, files: &[String]) -> Result<()> {
        let installation = self.0.as_ref().map_err(Outage::clone)?;
        let machine = installation.machine_of(node).context("the node is on another machine")?;
        files
            .iter()
            .try_for_each(|file| recovery::projects::declare_project_file(&machine.data_dir, namespace, file))
    }

    fn command_to_share(&self, node: &str, paths: &[&str]) -> Option<String> {
        let installation = self.0.as_ref().ok()?;
        installation.machine_of(node)?;
        let local = installation.local().ok()?;
        let plan = local.plan.as_ref()?;

        let missing: Vec<&str> = paths.iter().copied().filter(|path| !plan.shares(path.as_ref())).collect();
        let present = plan.mounts.iter().map(ToString::to_string);
        let all: Vec<String> = present.chain(missing.iter().map(ToString::to_string)).collect();
        (!missing.is_empty())
            .then(|| format!("{} {}", local.command("up"), terminal::CommandLine::flags("--mount", &all)))
    }

    async fn update_config(&self) -> Result<update::Config> {
        super::update::config(self.0.as_ref().map_err(Outage::clone)?).await
    }

    fn cluster_name(&self) -> String {
        self.0.as_ref().map(Installation::name_for_plan).unwrap_or_default()
    }
}

pub struct Containerd {
    cri: Cri,
    socket: PathBuf,
    run_dir: PathBuf,
}

fn full_name(image: &str) -> Result<String> {
    ImageName::new(image).full().with_context(|| format!("{image:?} is not an image's name"))
}

impl Containerd {
    async fn ctr(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let output = images::ctr(&self.socket)?.args(arguments).output().await.context("run ctr")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(output.stdout)
    }
}

impl Runtime for Containerd {
    fn images(&self) -> NodeImages {
        NodeImages::at_socket(&self.socket)
    }

    async fn provide_helper(&self) -> Result<()> {
        compose_init::import(&self.socket).await
    }

    async fn pull(&self, image: &str, login: Option<Login>) -> Result<()> {
        let auth = login.map(|Login { username, password, identity_token }| AuthConfig {
            username,
            password,
            identity_token,
            ..AuthConfig::default()
        });
        let pulled =
            tokio::time::timeout(PULL_TIMEOUT, self.cri.pull_image(&full_name(image)?, auth, None)).await;
        pulled.context("the pull did not end within three hours")?.map_err(|error| anyhow!("{error}"))?;

        cri::ctr::sync_imports(&self.socket).await.context("write the image to the disk")
    }

    async fn load(&self, image: &str) -> Result<bool> {
        // An archive does not keep a registry's digest.
        let Some(found) = builders::find_own(image).filter(|_| !image.contains('@')) else {
            return Ok(false);
        };
        // Podman would save an image that it built under a short name as localhost/NAME.
        image_transfer::import_here(&self.socket, &found.save(Some(image))?).await?;
        Ok(true)
    }

    async fn release(&self, id: &str, tags: &[&str]) -> Result<bool> {
        let Some(image) = self.cri.image_status(id).await? else { return Ok(false) };
        let containers = self.cri.list_containers(None).await?;
        let is_used = containers
            .iter()
            .any(|container| container.image_ref == id || image.repo_digests.contains(&container.image_ref));
        if is_used || image.pinned {
            return Ok(false);
        }

        let own = tags.iter().map(|tag| full_name(tag)).collect::<Result<Vec<_>>>()?;
        if image.repo_tags.iter().all(|tag| own.contains(tag)) {
            self.cri.remove_image(id).await?;
            return Ok(true);
        }
        for tag in image.repo_tags.iter().filter(|tag| own.contains(tag)) {
            self.ctr(&["images", "rm", tag]).await?;
        }
        Ok(false)
    }

    async fn container(&self, id: &str) -> Result<Container> {
        let details = self.cri.container_details(id).await?;
        let info: Value =
            serde_json::from_str(details.info.get("info").context("the runtime is not containerd")?)?;
        let pid = info["pid"].as_u64().filter(|pid| *pid > 0).context("the container has ended")?;

        // A node of `--nodes` has mounts of its own.
        let peer = tokio::net::UnixStream::connect(&self.socket).await?.peer_cred()?;
        let containerd = peer.pid().context("find containerd's process")?;
        let root = std::fs::File::open(format!("/proc/{containerd}/root/proc/{pid}/root"));
        let [program, state] = oci_runtime(&info["runtimeOptions"]);
        let runtime =
            ["nsenter", "--mount", &format!("--target={containerd}"), "--", &program, "--root", &state]
                .map(Into::into);

        Ok(Container {
            id: id.to_owned(),
            root: root.context("open the container's files")?,
            process: info["runtimeSpec"]["process"].clone(),
            runtime: runtime.into(),
            scratch: self.run_dir.clone(),
        })
    }
}

/// The program that runs a container, and its state directory. Isopod's shim gets its options as a data URL.
fn oci_runtime(options: &Value) -> [String; 2] {
    let inline = options["config_path"].as_str().and_then(|url| url.strip_prefix("data:application/json,"));
    let inline: Value = inline.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    let option = |key: &str, inline_key: &str| {
        options[key].as_str().or(inline[inline_key].as_str()).filter(|value| !value.is_empty())
    };

    let state = option("root", "Root").unwrap_or("/run/containerd/runc");
    [option("binary_name", "BinaryName").unwrap_or("runc").to_owned(), format!("{state}/k8s.io")]
}
