//! Makes every check, and lists the steps. It changes nothing.

mod add_ons;
mod carried;
mod cluster;
mod configuration;
mod disk;
mod dns;
mod draft;
mod local_path;
mod parts;
mod reset_guard;
mod trial;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use cri::Cri;
pub use draft::Plan;

use crate::config::{Config, Host};
use crate::files;
use crate::old::{self, Installation, Kind};
use crate::program::{self, systemctl};
use crate::settings::{Settings, last};
use crate::steps::context::{Facts, is_listening};
use crate::steps::{Step, runtime};

const KUBELET_PORT: u16 = 10250;

/// k3s-uninstall.sh runs the script that this replaces.
const KILLALL_REPLACEMENT: &str = "#!/bin/sh
# The original would delete the network of Isopod's pods. isopod adopt --revert puts it back.
echo 'Isopod has adopted this node, and k3s is stopped. To stop the pods, run isopod down.' >&2
";

pub async fn make<'a>(config: &'a Config, host: &'a dyn Host) -> Result<Plan<'a>> {
    let mut settings = Settings { ignored: config.ignored.clone(), ..Settings::default() };
    let found = old::find(Path::new("/"), host, &mut settings)?;
    ensure!(
        !host.is_running() && !membership::life::has_cluster(&config.data_dir),
        "Isopod has a cluster of its own in {}. Move that directory away after isopod down, or delete it with isopod \
         down --purge",
        config.data_dir.display()
    );
    settings.set("data-dir", config.data_dir.display());
    settings.set("run-dir", config.run_dir.display());

    let old = found.installation.clone();
    let mut plan = Plan {
        facts: first_facts(config, &old, &settings)?,
        summary: vec![format!("{} in {}", old.kind, old.directory.display())],
        changes: Vec::new(),
        steps: Vec::new(),
        has_storage_drivers: false,
        running_pods: Vec::new(),
        runtime_classes: Vec::new(),
        config,
        host,
        found,
        settings,
    };
    plan.redirect_output();

    // Not /tmp, which may be too small for a copy of the store.
    let scratch =
        tempfile::Builder::new().prefix(".isopod-adopt-").tempdir_in(files::nearest(&config.data_dir))?;
    match (&config.join, &old.server) {
        (Some(join), _) => plan.ask_first_server(join).await?,
        (None, Some(_)) => plan.read_cluster(scratch.path()).await?,
        (None, None) => bail!(
            "this machine is a worker of a {} cluster. Run isopod adopt on a server first: it prints the command for \
             this machine",
            old.kind
        ),
    }

    plan.check_settings(scratch.path())?;
    plan.check_machine().await;
    plan.add_steps().await?;
    plan.check_disks()?;
    Ok(plan)
}

/// The facts that need no look at the cluster.
fn first_facts(config: &Config, old: &Installation, settings: &Settings) -> Result<Facts> {
    let port =
        settings.get("https-listen-port").unwrap_or("6443").parse().context("the API server's port")?;
    let bound = settings.get("bind-address").map(str::parse::<IpAddr>).transpose().context("bind-address")?;
    let address = bound.filter(|address| !address.is_unspecified()).unwrap_or(Ipv4Addr::LOCALHOST.into());
    Ok(Facts {
        old: old.clone(),
        node: last(&config.overrides, "node-name")
            .or(settings.get("node-name"))
            .unwrap_or_default()
            .to_owned(),
        node_was_ready: false,
        api_address: SocketAddr::new(address, port),
        join: config.join.clone(),
        disabled: Vec::new(),
        volumes_dir: config.data_dir.join("volumes"),
        encryption_config: None,
        replaced_encryption: None,
        patches: Vec::new(),
        proxies: settings.proxies.clone(),
        pods: Vec::new(),
        workloads: Vec::new(),
        others: Vec::new(),
        url: String::new(),
    })
}

impl Plan<'_> {
    async fn check_machine(&mut self) {
        let old = &self.facts.old;
        let settings = &mut self.settings;
        if !self.host.has_unit().await {
            let why = "no unit of systemd runs this program with these directories, so a reboot will not start Isopod";
            if Path::new("/run/systemd/system").exists() {
                settings.refuse("unit", format!("{why}. Install Isopod's package"));
            } else {
                settings.notes.push(why.into());
            }
        }

        if search_path::find_in("ip", [search_path::directories(), old.bundled_programs()].concat()).is_none()
        {
            settings.refusals.push("ip is missing. Install it (apt-get install iproute2)".into());
        }

        let endpoint = runtime::endpoint(old);
        match (Cri::new(&endpoint).list_images().await, &old.shared_runtime) {
            (Ok(images), None) => self.summary.push(format!("images: {}", images.len())),
            (Ok(_), Some(_)) => {
                self.summary.push(format!("the runtime at {endpoint}, which stays with its images"))
            }
            (Err(error), Some(_)) => settings.refusals.push(format!("{endpoint} does not answer: {error}")),
            // It is started to copy the images.
            (Err(_), None) => {}
        }

        settings.notes.push(match old.kind {
            Kind::K3s => "real k3s was not tried: this command was tested on its layout, built from upstream's programs. \
                Back up first"
                .into(),
            Kind::Kubeadm => "afterwards, run kubeadm reset only while Isopod is down".into(),
        });
    }

    async fn add_steps(&mut self) -> Result<()> {
        let old = self.facts.old.clone();
        let has_node = self.settings.get("disable-agent").is_none();
        if old.shared_runtime.is_none() && has_node {
            self.steps.push(Step::ExportImages { may_lose: self.settings.ignores("images") });
        }
        self.add_configuration()?;
        if self.facts.others.iter().any(|machine| machine.is_server) {
            let token = self.settings.get("token").unwrap_or_default().to_owned();
            self.steps.push(Step::AwaitOtherServers { token });
        }

        self.add_unit().await;
        self.steps.push(Step::StopPods);
        if has_node && (old.kind == Kind::K3s || self.facts.has("kube-proxy") || self.facts.has("flannel")) {
            self.steps.push(Step::CleanNetwork);
        }
        self.steps.push(Step::ClaimDataDir);
        if self.facts.join.is_none() {
            self.steps.push(Step::ImportStore);
        }
        self.steps.push(Step::MoveVolumes);

        if self.has_storage_drivers {
            self.free_kubelet_dir()?;
        }
        if let Some(script) = self.found.killall_script.clone() {
            self.steps
                .push(Step::Move { from: script.clone(), to: self.config.work_dir().join("k3s-killall.sh") });
            self.steps.push(Step::Write { path: script, text: KILLALL_REPLACEMENT.into(), mode: 0o755 });
        }
        if let Some(link) = self.found.ctr_link.clone() {
            self.steps.push(Step::Move { from: link, to: self.config.work_dir().join("ctr") });
        }
        if old.kind == Kind::Kubeadm {
            self.steps.extend(reset_guard::step(&search_path::directories(), &self.host.node_record()));
        }
        self.steps.push(Step::HandOver);
        Ok(())
    }

    async fn add_unit(&mut self) {
        let old = &self.facts.old;
        let was_enabled = systemctl(&["is-enabled", &old.unit]).await.is_ok();
        // A k3s agent that has restarted since its server was adopted never finishes starting.
        let state = program::command("systemctl").args(["is-active", &old.unit]).output().await;
        let was_active =
            state.is_ok_and(|state| state.status.success() || state.stdout.starts_with(b"activating"));
        if was_enabled || was_active {
            self.steps.push(Step::StopUnit { was_enabled, was_active });
        }

        let serves_api = old.kind == Kind::K3s && is_listening(self.facts.api_address).await;
        if !was_active && (serves_api || is_listening((Ipv4Addr::LOCALHOST, KUBELET_PORT)).await) {
            self.settings.refusals.push(format!(
                "the old cluster runs, but not as {}. Put its flags into its configuration file, stop it, and keep it \
                 from starting at boot",
                old.unit
            ));
        }

        self.steps.push(Step::Write {
            path: format!("/etc/systemd/system/{}.d/isopod-adopt.conf", old.unit).into(),
            text: "# An upgrade must not start this unit beside Isopod. isopod adopt --revert removes this file.\n\
                   [Unit]\nConditionPathExists=!/etc/isopod/config.yaml.d/adopted.yaml\n"
                .into(),
            mode: 0o644,
        });
    }

    /// Drivers that mount on the host need `/var/lib/kubelet` to lead to Isopod's kubelet. Without them the old directory
    /// stays, so that whatever clears it cannot reach the new pods.
    fn free_kubelet_dir(&mut self) -> Result<()> {
        let from = self.facts.old.kubelet_dir.clone();
        let to = PathBuf::from(format!("{}.before-isopod", from.display()));
        if mounts::mount_points_below(Path::new("/"))?.contains(&from) {
            let why = format!(
                "{} is a mount point, so storage drivers cannot find Isopod's kubelet there",
                from.display()
            );
            self.settings.refuse("kubelet-dir", why);
        } else if files::exists(&to)? {
            self.settings.refusals.push(format!("{} exists already. Move it away", to.display()));
        } else {
            self.steps.push(Step::Move { from, to });
        }
        Ok(())
    }
}
