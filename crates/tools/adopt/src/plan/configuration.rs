//! Turns the settings into Isopod's configuration files.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::carried::Carrier;
use super::draft::Plan;
use crate::files;
use crate::old::unit;
use crate::settings::API_SERVER;
use crate::steps::Step;

const FLAGS_FILE: &str = "/etc/isopod/config.yaml.d/adopted.yaml";
const FILES_DIR: &str = "/etc/isopod/adopted";
const CONTAINERD_DIR: &str = "/etc/isopod/containerd.d";
const ENVIRONMENT_FILE: &str = "/etc/default/isopod";

impl Plan<'_> {
    /// Keeps Isopod from writing into the old installation.
    pub fn redirect_output(&mut self) {
        for flag in ["default-local-storage-path", "etcd-snapshot-dir"] {
            if self.settings.get(flag).is_some_and(|path| self.is_uninstalled(Path::new(path))) {
                self.settings.flags.remove(flag);
            }
        }

        let log = self.settings.argument(API_SERVER, "audit-log-path");
        if log.is_some_and(|path| self.is_uninstalled(Path::new(path))) {
            let words = self.settings.flags.entry(API_SERVER.into()).or_default();
            words.retain(|word| !word.starts_with("audit-log-path="));
            words.push("audit-log-path=/var/log/isopod-audit.log".into());
        }
    }

    /// Has the settings checked while they still name the original files.
    pub fn check_settings(&mut self, scratch: &Path) -> Result<()> {
        let mut flags = self.settings.flags.clone();
        for file in &self.settings.generated {
            let path = scratch.join(file.name);
            files::write(&path, &file.text, 0o600)?;
            flags.entry(file.component.into()).or_default().push(format!("{}={}", file.flag, path.display()));
        }
        if !self.settings.containerd_drop_ins.is_empty() {
            let directory = scratch.join("containerd.d");
            for file in files::entries(self.containerd_dir())?.iter().filter(|file| file.is_file()) {
                files::write(&directory.join(files::name(file)), files::read(file)?, 0o600)?;
            }
            for (path, text) in self.containerd_drop_ins(&directory) {
                files::write(&path, text, 0o600)?;
            }
            flags.insert("containerd-config-dir".into(), vec![directory.display().to_string()]);
        }

        for problem in self.host.check_start(&flags) {
            let is_about_flag = problem.starts_with("--") || problem.starts_with("kubelet:");
            let hint = if problem.contains("containerd") && !self.settings.containerd_drop_ins.is_empty() {
                ". --ignore containerd-config leaves your additions to k3s' containerd behind"
            } else if is_about_flag {
                ". --ignore NAME leaves a flag, a feature gate or a kubelet's field behind"
            } else {
                ""
            };
            self.settings.refusals.push(problem + hint);
        }
        // If this fails, the refusals above say why.
        if let Ok(kubelet) = self.host.kubelet_settings(&flags) {
            self.try_pods(&*kubelet)?;
        }

        // A later drop-in would win without a word.
        for later in files::entries(Path::new(FLAGS_FILE).parent().unwrap_or(Path::new("/")))? {
            let is_read = later.extension().is_some_and(|ending| ending == "yaml" || ending == "yml");
            if is_read && later.as_path() > Path::new(FLAGS_FILE) {
                for name in self.host.read_flags(&later)?.keys().filter(|name| flags.contains_key(*name)) {
                    self.settings.refuse("drop-ins", format!("{} would override {name}", later.display()));
                }
            }
        }
        Ok(())
    }

    fn containerd_dir(&self) -> &Path {
        Path::new(self.settings.get("containerd-config-dir").unwrap_or(CONTAINERD_DIR))
    }

    fn containerd_drop_ins(&self, directory: &Path) -> impl Iterator<Item = (PathBuf, &String)> {
        let texts = self.settings.containerd_drop_ins.iter().enumerate();
        texts.map(move |(number, text)| (directory.join(format!("00-adopted-{number:02}.toml")), text))
    }

    pub fn add_configuration(&mut self) -> Result<()> {
        let files_dir = Path::new(FILES_DIR);
        let mut steps = Vec::new();
        for (from, place) in &self.found.data_files {
            steps.push(Step::Copy { from: from.clone(), to: self.config.data_dir.join(place) });
        }

        self.settings.flags.remove("pod-manifest-path");
        for from in self.found.static_pods.iter().filter(|path| path.is_file()) {
            let directory = files_dir.join("static-pods");
            steps.push(Step::Copy { from: from.clone(), to: directory.join(files::name(from)) });
            self.settings.set("pod-manifest-path", directory.display());
        }

        let mut carrier = Carrier::new(&self.found.uninstalled, files_dir);
        for value in self.settings.flags.values_mut().flatten() {
            *value = carrier.flag_value(value)?;
        }
        for file in std::mem::take(&mut self.settings.generated) {
            let path = files_dir.join(file.name);
            self.settings.add(file.component, &format!("{}={}", file.flag, path.display()));
            steps.push(Step::Write { path, text: carrier.text(&file.text, None)?, mode: 0o600 });
        }
        for (path, text) in self.containerd_drop_ins(self.containerd_dir()) {
            steps.push(Step::Write { path, text: carrier.text(text, None)?, mode: 0o600 });
        }
        steps.extend(carrier.into_steps());
        self.facts.encryption_config = self.settings.get("encryption-provider-config").map(PathBuf::from);

        let mut text = format!("# The settings that isopod adopt took over from {}.\n", self.facts.old.kind);
        for (flag, values) in self.settings.flags.iter().filter(|(_, values)| !values.is_empty()) {
            text += &format!("{flag}: {}\n", serde_json::to_string(values)?);
        }
        steps.push(Step::Write { path: FLAGS_FILE.into(), text, mode: 0o600 });
        steps.extend(self.proxy_file()?);

        for step in steps {
            if let Step::Write { path, .. } | Step::Copy { to: path, .. } = &step
                && files::exists(path)?
            {
                self.settings.refusals.push(format!("{} exists already. Move it away", path.display()));
            }
            self.steps.push(step);
        }
        Ok(())
    }

    fn proxy_file(&mut self) -> Result<Option<Step>> {
        let path = PathBuf::from(ENVIRONMENT_FILE);
        let present = unit::read_environment(&path)?;
        let mut missing = self.facts.proxies.clone();
        missing.retain(|name, _| !present.keys().any(|known| known.eq_ignore_ascii_case(name)));
        if missing.is_empty() {
            return Ok(None);
        }

        if files::exists(&path)? {
            let names: Vec<_> = missing.into_keys().collect();
            self.settings
                .refuse("proxy", format!("{ENVIRONMENT_FILE} lacks the old cluster's {}", names.join(", ")));
            return Ok(None);
        }
        let text = missing.iter().map(|(name, value)| format!("{name}={value:?}\n")).collect();
        Ok(Some(Step::Write { path, text, mode: 0o600 }))
    }
}
