//! containerd's configuration: Isopod's settings, with the user's drop-in files merged over them. containerd's own
//! `imports` would not do, because its version 1 replaces a plugin's whole section.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use image_sources::Registries;
use serde_json::{Value, json};

use super::choice::{Choice, Shim};
use super::handler::{self, ShimSetting, has_own_shim, oci_runtime};
use super::release::{self, Release};
use super::runtimes::{self, Installed, RUNC_SHIM, RUNTIMES, Runtime};
use super::{Containerd, GOGC_WITH_RUNC, find_program, has_sys_resource};
use crate::runtime::layer_sizes;
use crate::runtime::snapshotter::OVERLAYFS;

/// The one CRI plugin of the configuration's version 2; from version 3 on it keeps only the streaming server.
const CRI: &str = "io.containerd.grpc.v1.cri";
const CRI_IMAGES: &str = "io.containerd.cri.v1.images";
const CRI_RUNTIME: &str = "io.containerd.cri.v1.runtime";
/// From version 4 on, each socket belongs to a plugin.
const GRPC_SERVER: &str = "io.containerd.server.v1.grpc";
const TTRPC_SERVER: &str = "io.containerd.server.v1.ttrpc";
/// Settings by which Isopod finds containerd and its files, and one that would undo the merging.
const RESERVED: [&str; 5] =
    ["/root", "/state", "/grpc/address", "/plugins/io.containerd.server.v1.grpc/address", "/imports"];
/// Plugins that Isopod does not need; each costs memory or start-up time.
const UNUSED_SNAPSHOTTERS: [&str; 6] = ["aufs", "btrfs", "devmapper", "native", "zfs", "blockfile"];
const UNUSED_PLUGINS: [&str; 4] = [
    "io.containerd.internal.v1.opt",
    "io.containerd.internal.v1.tracing",
    "io.containerd.tracing.processor.v1.otlp",
    "io.containerd.nri.v1.nri",
];
/// The restart monitor's names in containerd 1 and 2. It acts on a container's labels, which an image can set, and can
/// make the shim run any binary of the host as a logger (CVE-2026-53488). Kubernetes does not use it.
const RESTART_MONITORS: [&str; 2] =
    ["io.containerd.internal.v1.restart", "io.containerd.monitor.container.v1.restart"];
/// The handlers that may get Isopod's shim. It starts sandboxes itself, which other runtimes need to see.
const PLAIN_HANDLERS: [&str; 3] = ["runc", "crun", "test-handler"];

/// What the machine and its administrator add to the configuration.
#[derive(Clone, Default)]
pub struct Additions {
    default_handler: Option<String>,
    runtimes: Installed,
    lacks_runc: bool,
    /// Set if the installed crun is too old.
    pub(super) crun_fault: Option<String>,
    pub(super) choice: Choice,
    pub(super) shim_setting: ShimSetting,
    /// Where the drop-in files are read again before each start of containerd.
    pub drop_in_dir: Option<PathBuf>,
    /// All drop-in files, merged.
    drop_ins: Value,
    /// The installed containerd. It is only asked if the drop-in files need a certain release.
    release: Option<Release>,
    pub(super) registries: Registries,
}

impl Additions {
    /// Detects the runtimes, and reads the `*.toml` files of a directory and a `registries.yaml`.
    pub fn read(
        default_runtime: Option<&str>,
        drop_ins: Option<&Path>,
        registries: Option<&Path>,
    ) -> Result<Additions> {
        let mut additions = Additions::default();
        additions.detect(find_program);
        let by_class = RUNTIMES.iter().find(|runtime| Some(runtime.class) == default_runtime);
        additions.default_handler =
            by_class.map(|runtime| runtime.handler).or(default_runtime).map(str::to_owned);
        if let Some(directory) = drop_ins {
            ensure!(directory.is_dir(), "{} is not a directory", directory.display());
            additions.drop_in_dir = Some(directory.to_owned());
            additions.read_drop_ins()?;
        }
        if let Some(path) = registries {
            let text = fs::read(path).map_err(atomic_file::at(path))?;
            additions.registries =
                Registries::read(&text).with_context(|| format!("in {}", path.display()))?;
        }
        Ok(additions)
    }

    fn detect(&mut self, find: impl Fn(&str) -> Option<PathBuf>) {
        self.lacks_runc = find("runc").is_none();
        self.runtimes = runtimes::detect(&find);
        self.detect_release(find);
    }

    fn detect_release(&mut self, find: impl Fn(&str) -> Option<PathBuf>) {
        let program = release::first_to_read(self.version()).and_then(|_| find("containerd"));
        self.release = program.and_then(|program| release::of(&program));
    }

    pub(super) fn crun(&self) -> Option<&Path> {
        self.runtimes.iter().find(|(runtime, _)| runtime.handler == "crun").map(|(_, path)| path.as_path())
    }

    /// crun serves the handler `runc` on a machine that has only crun.
    fn stand_in_for_runc(&self) -> Option<&Path> {
        self.crun().filter(|_| self.lacks_runc)
    }

    /// Whether the user has asked for crun, and runc can take over if it fails. With a drop-in file for either handler,
    /// another default would change the settings of ordinary pods.
    pub(super) fn prefers_crun(&self) -> bool {
        let given = runtimes_in(&self.drop_ins);
        let is_chosen = self.default_handler.as_deref() == Some("crun");
        let is_adjusted = given.get("default_runtime_name").is_some()
            || ["runc", "crun"].iter().any(|handler| given["runtimes"].get(handler).is_some());
        is_chosen && self.crun().is_some() && !self.lacks_runc && !is_adjusted
    }

    fn default_handler(&self) -> &str {
        let has_fallen_back = self.prefers_crun() && !self.choice.crun;
        self.default_handler.as_deref().filter(|_| !has_fallen_back).unwrap_or("runc")
    }

    fn read_drop_ins(&mut self) -> Result<()> {
        let Some(directory) = &self.drop_in_dir else { return Ok(()) };
        let mut paths = mounts::entries(directory).map_err(atomic_file::at(directory))?;
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "toml"));
        paths.sort();

        self.drop_ins = Value::Null;
        for path in paths {
            let text = fs::read_to_string(&path).map_err(atomic_file::at(&path))?;
            self.add_drop_in(&text).with_context(|| format!("in {}", path.display()))?;
        }
        self.detect_release(find_program);
        Ok(())
    }

    fn add_drop_in(&mut self, text: &str) -> Result<()> {
        let mut file: Value = toml::from_str(text)?;
        for setting in RESERVED {
            ensure!(file.pointer(setting).is_none(), "{} cannot be set here", setting[1..].replace('/', "."));
        }

        let has = |plugins: [&str; 2]| plugins.iter().any(|plugin| file["plugins"].get(plugin).is_some());
        let of_plugins: Option<u64> = if has([GRPC_SERVER, TTRPC_SERVER]) {
            Some(4)
        } else {
            has([CRI_IMAGES, CRI_RUNTIME]).then_some(3)
        };
        match (file["version"].as_u64(), of_plugins) {
            (Some(own), Some(least)) => {
                ensure!(own >= least, "it has version {own}, and plugins of version {least}");
            }
            (None, Some(least)) => file["version"] = least.max(self.version()).into(),
            (None, None) if file["plugins"].get(CRI).is_some() => file["version"] = 2.into(),
            _ => {}
        }

        let (own, earlier) = (&file["version"], &self.drop_ins["version"]);
        ensure!(own.is_null() || matches!(own.as_u64(), Some(2..=4)), "version must be 2, 3 or 4");
        ensure!(
            own.is_null() || earlier.is_null() || own == earlier,
            "it has version {own}, an earlier file {earlier}"
        );
        merge(&mut self.drop_ins, file);
        Ok(())
    }

    /// Whether only containerd can tell that the result is valid.
    pub(super) fn has_drop_ins(&self) -> bool {
        !self.drop_ins.is_null()
    }

    /// The configuration's version. 2 serves every containerd, so later ones are for drop-in files that need them.
    fn version(&self) -> u64 {
        self.drop_ins["version"].as_u64().unwrap_or(2)
    }

    fn check_release(&self) -> Result<()> {
        let version = self.version();
        let Some(needed @ [major, minor]) = release::first_to_read(version) else { return Ok(()) };

        ensure!(
            self.release.is_none_or(|installed| installed >= needed),
            "containerd's drop-in files have version {version}, which needs containerd {major}.{minor}. \
             Write them in version 2"
        );
        Ok(())
    }

    /// Whether the directory of CNI plugins must be given as a list. In version 2, containerd converts it itself.
    fn needs_bin_dirs(&self) -> bool {
        let oldest = release::first_to_read(self.version());
        oldest.is_some_and(|oldest| self.release.unwrap_or(oldest) >= release::WITH_BIN_DIRS)
    }

    pub(super) fn snapshotter(&self) -> Option<&str> {
        let plugins = &self.drop_ins["plugins"];
        plugins[CRI_IMAGES]["snapshotter"].as_str().or(plugins[CRI]["containerd"]["snapshotter"].as_str())
    }
}

/// Tables are merged, other values replaced.
fn merge(base: &mut Value, over: Value) {
    match (base, over) {
        (Value::Object(base), Value::Object(over)) => {
            over.into_iter().for_each(|(name, value)| merge(base.entry(name).or_insert(Value::Null), value));
        }
        (base, over) => *base = over,
    }
}

/// The part of a configuration that has the runtimes.
fn runtimes_in(config: &Value) -> &Value {
    &config["plugins"][runtime_plugin(config)]["containerd"]
}

fn runtime_plugin(config: &Value) -> &'static str {
    if config["version"].as_u64() >= Some(3) { CRI_RUNTIME } else { CRI }
}

/// Replaces `bin_dir` with `bin_dirs`, unless a drop-in file has set that. containerd refuses to have both.
fn list_cni_directories(config: &mut Value) {
    let Some(cni) = config["plugins"][CRI_RUNTIME]["cni"].as_object_mut() else { return };
    if let Some(directory) = cni.remove("bin_dir") {
        cni.entry("bin_dirs").or_insert_with(|| json!([directory]));
    }
}

fn known_runtimes_in(config: &Value) -> Vec<&'static Runtime> {
    RUNTIMES.iter().filter(|runtime| runtimes_in(config)["runtimes"].get(runtime.handler).is_some()).collect()
}

/// containerd reads mirrors beside a `config_path` without complaint, but then fails to load its CRI plugin.
fn check_mirrors(config: &Value) -> Result<()> {
    for plugin in [CRI, CRI_IMAGES] {
        let registry = &config["plugins"][plugin]["registry"];
        let has_mirrors = registry["mirrors"].as_object().is_some_and(|mirrors| !mirrors.is_empty());
        ensure!(
            !has_mirrors || registry["config_path"].as_str().is_none_or(str::is_empty),
            "a drop-in file of containerd sets registry.mirrors, with which it would run no pods. \
             Move the mirrors to registries.yaml (--private-registry)"
        );
    }
    Ok(())
}

impl Containerd {
    /// The known runtimes that pods can ask for.
    pub fn runtimes(&self) -> Vec<&'static Runtime> {
        known_runtimes_in(&self.settings(OVERLAYFS))
    }

    /// Whether pods can run whose RuntimeClass names this handler.
    pub fn has_handler(&self, handler: &str) -> bool {
        runtimes_in(&self.settings(OVERLAYFS))["runtimes"].get(handler).is_some()
    }

    /// The handler on which the choice is tried: the default one, unless that is neither crun nor runc.
    pub(super) fn trial_handler(&self) -> &'static str {
        if runtimes_in(&self.settings(OVERLAYFS))["default_runtime_name"] == "crun" { "crun" } else { "runc" }
    }

    /// Whether a trial would run on Isopod's shim.
    pub(super) fn may_use_own_shim(&self) -> bool {
        let mut with_shim = self.clone();
        with_shim.additions.choice = Choice { own_shim: true, crun: false };
        let config = with_shim.settings(OVERLAYFS);
        has_own_shim(&runtimes_in(&config)["runtimes"][with_shim.trial_handler()])
    }

    /// Isopod's shim, if it is chosen.
    pub(super) fn chosen_shim(&self) -> Option<&Path> {
        match &self.shim {
            Shim::Isopod(path) if self.additions.choice.own_shim => Some(path),
            _ => None,
        }
    }

    fn set_shims(&self, config: &mut Value) {
        let place = format!("/plugins/{}/containerd/runtimes", runtime_plugin(config));
        for (name, handler) in config.pointer_mut(&place).and_then(Value::as_object_mut).into_iter().flatten()
        {
            handler::reset_copied_type(handler);
            if let Some(shim) = self.chosen_shim().filter(|_| PLAIN_HANDLERS.contains(&name.as_str())) {
                handler::set_own_shim(handler, shim, self.additions.shim_setting);
            }
        }
    }

    /// Says what pods without a RuntimeClass run on.
    pub(super) fn describe_default(&self) -> String {
        let config = self.settings(OVERLAYFS);
        let name = runtimes_in(&config)["default_runtime_name"].as_str().unwrap_or_default();
        let handler = &runtimes_in(&config)["runtimes"][name];
        let Some(program) = oci_runtime(handler) else { return format!("new pods run on {name}") };

        let shim = match handler["runtime_path"].as_str() {
            _ if has_own_shim(handler) => "Isopod's shim",
            None | Some("") => "containerd's shim",
            Some(path) => path,
        };
        format!("new pods run on {program}, with {shim}")
    }

    /// The sandbox image, which a drop-in file may have changed.
    pub(super) fn configured_sandbox_image(&self) -> String {
        let plugins = &self.additions.drop_ins["plugins"];
        let given = plugins[CRI_IMAGES]["pinned_images"]["sandbox"].as_str();
        given.or(plugins[CRI]["sandbox_image"].as_str()).unwrap_or(&self.sandbox_image).to_owned()
    }

    /// The known runtimes that containerd was last started with.
    pub(crate) fn started_runtimes(&self) -> Option<Vec<&'static Runtime>> {
        Some(known_runtimes_in(&self.started_config()?))
    }

    /// The OCI runtime that a new sandbox with this handler gets. The empty name stands for the default handler.
    pub(crate) fn started_program(&self, name: &str) -> Option<String> {
        let config = self.started_config()?;
        let table = runtimes_in(&config);
        let name = if name.is_empty() { table["default_runtime_name"].as_str()? } else { name };
        handler::oci_program(&table["runtimes"][name]).map(str::to_owned)
    }

    fn started_config(&self) -> Option<Value> {
        toml::from_str(&fs::read_to_string(self.config_file()).ok()?).ok()
    }

    /// These settings with the runtimes that are installed now, unless the default runtime is no longer among them.
    pub(super) fn with_current_runtimes(&self, find: impl Fn(&str) -> Option<PathBuf>) -> Containerd {
        let mut current = self.clone();
        current.detect_shim_setting(&find);
        current.additions.detect(find);
        if current.config(OVERLAYFS).is_ok() { current } else { self.clone() }
    }

    /// The setting depends on the installed release of containerd.
    pub(super) fn detect_shim_setting(&mut self, find: impl Fn(&str) -> Option<PathBuf>) {
        if let Some(program) = find("containerd").filter(|_| matches!(self.shim, Shim::Isopod(_))) {
            self.additions.shim_setting = ShimSetting::for_program(&program);
        }
    }

    /// Whether containerd gives containers AppArmor profiles.
    pub(super) fn uses_apparmor(&self) -> bool {
        let config = self.settings(OVERLAYFS);
        config["plugins"][runtime_plugin(&config)]["disable_apparmor"] != true
    }

    /// These settings with the drop-in files as they are now. `None` if the files have not changed.
    pub(super) fn with_changed_drop_ins(&self) -> Result<Option<Containerd>> {
        let mut current = self.clone();
        current.additions.read_drop_ins()?;
        Ok((current.additions.drop_ins != self.additions.drop_ins).then_some(current))
    }

    pub(super) fn config(&self, snapshotter: &str) -> Result<String> {
        let config = self.settings(snapshotter);
        self.additions.check_release()?;
        check_mirrors(&config)?;
        ensure!(
            self.additions.default_handler.as_deref() != Some("runc")
                || self.additions.stand_in_for_runc().is_none(),
            "the default runtime \"runc\" is missing. Install runc"
        );
        let default = runtimes_in(&config)["default_runtime_name"].as_str().unwrap_or_default();
        if runtimes_in(&config)["runtimes"].get(default).is_none() {
            let known = RUNTIMES.iter().find(|runtime| runtime.handler == default);
            let remedy = known.map_or("Define it in a drop-in file".into(), |runtime| {
                format!("Install {}", runtime.program)
            });
            anyhow::bail!("the default runtime {default:?} is missing. {remedy}");
        }
        Ok(format!("# Written by Isopod at every start of containerd.\n{}", toml::to_string(&config)?))
    }

    fn settings(&self, snapshotter: &str) -> Value {
        let unused = UNUSED_SNAPSHOTTERS.iter().filter(|name| **name != snapshotter);
        let unused = unused.map(|name| format!("io.containerd.snapshotter.v1.{name}"));
        let version = self.additions.version();
        let mut config = json!({
            "version": version,
            "root": self.store_dir().to_string_lossy(),
            "state": self.state.join("state").to_string_lossy(),
            "disabled_plugins": unused.chain(UNUSED_PLUGINS.map(String::from)).collect::<Vec<_>>(),
            "oom_score": 0,
            "debug": {"level": "warn"},
            "plugins": {
                CRI: {"stream_server_address": "127.0.0.1", "stream_server_port": "0"},
                // Looks for garbage once a second. By default the interval follows the length of a collection, and on a fast disk
                // an idle containerd wakes many times a second.
                "io.containerd.gc.v1.scheduler": {"pause_threshold": 0.0},
                // Keeps containerd's own value from the shims. Only containerd 2 has this setting.
                "io.containerd.shim.v1.manager": {"env": [format!("GOGC={GOGC_WITH_RUNC}")]},
            },
        });

        let socket = self.socket().to_string_lossy().into_owned();
        if version >= 4 {
            // Earlier versions derive this address. Version 4 would take that of the machine's own containerd.
            config["plugins"][TTRPC_SERVER] = json!({"address": format!("{socket}.ttrpc")});
            config["plugins"][GRPC_SERVER] = json!({"address": socket});
        } else {
            config["grpc"] = json!({"address": socket});
        }

        let mut registry = json!({"config_path": self.registry_dir.to_string_lossy()});
        if !self.additions.registries.logins.is_empty() {
            registry["configs"] = json!(self.additions.registries.logins);
        }
        let plugins = &mut config["plugins"];
        if version >= 3 {
            plugins[CRI_RUNTIME] = self.runtime_settings();
            plugins[CRI_IMAGES] = json!({"snapshotter": snapshotter, "pinned_images": {"sandbox": self.sandbox_image}, "registry": registry});
        } else {
            merge(&mut plugins[CRI], self.runtime_settings());
            merge(
                &mut plugins[CRI],
                json!({"containerd": {"snapshotter": snapshotter}, "sandbox_image": self.sandbox_image, "registry": registry}),
            );
        }
        let images = if version >= 3 { CRI_IMAGES } else { CRI };
        plugins[images]["stats_collect_period"] = layer_sizes::RUNTIME_PERIOD.as_secs().into();
        // containerd 2 imports and pulls through this plugin, which otherwise unpacks for overlayfs alone.
        if snapshotter != OVERLAYFS {
            let platform = format!("linux/{}", crate::host::machine::architecture());
            plugins["io.containerd.transfer.v1.local"] =
                json!({"unpack_config": [{"platform": platform, "snapshotter": snapshotter}]});
        }
        if self.additions.has_drop_ins() {
            // If a setting breaks this plugin, containerd then ends with the cause instead of running without it.
            config["required_plugins"] = json!([CRI]);
            merge(&mut config, self.additions.drop_ins.clone());
        }
        // After the merge, because a drop-in file replaces the whole list.
        if let Some(disabled) = config["disabled_plugins"].as_array_mut() {
            disabled.extend(RESTART_MONITORS.map(Value::from));
        }
        if self.additions.needs_bin_dirs() {
            list_cni_directories(&mut config);
        }
        self.set_shims(&mut config);
        config
    }

    fn runtime_settings(&self) -> Value {
        let mut runc = json!({"runtime_type": RUNC_SHIM, "options": {"SystemdCgroup": self.systemd_cgroup}});
        if let Some(crun) = self.additions.stand_in_for_runc() {
            runc["options"]["BinaryName"] = crun.to_string_lossy().into();
        }
        // Upstream's tests of RuntimeClasses expect the second.
        let mut runtimes = json!({"runc": runc, "test-handler": runc});
        for (runtime, program) in &self.additions.runtimes {
            runtimes[runtime.handler] = runtime.settings(program, self.systemd_cgroup);
        }
        let mut settings = json!({
            "restrict_oom_score_adj": !has_sys_resource(),
            "enable_unprivileged_ports": true,
            "enable_unprivileged_icmp": true,
            "max_container_log_line_size": 16384,
            "enable_cdi": true,
            "cdi_spec_dirs": ["/etc/cdi", "/var/run/cdi"],
            "disable_apparmor": !crate::host::machine::apparmor_enabled(),
            "enable_selinux": self.selinux,
            "cni": {
                "bin_dir": self.cni_bin_dir.to_string_lossy(),
                "conf_dir": self.cni_conf_dir.to_string_lossy(),
                "max_conf_num": 1,
                // Saves containerd 2 a run of the loopback plugin.
                "use_internal_loopback": true,
            },
            "containerd": {"default_runtime_name": self.additions.default_handler(), "runtimes": runtimes},
        });
        if !self.has_cgroups {
            settings["disable_cgroup"] = true.into();
        }
        settings
    }
}

#[cfg(test)]
mod tests {
    use cri::SHARED_PROCESSES_ANNOTATION;

    use super::*;

    const SHIM: &str = "/d/containerd-shim-isopod-v2";

    /// On a machine that has gVisor.
    fn containerd(default: &str, drop_ins: &[&str]) -> Result<Containerd> {
        let runtimes = runtimes::detect(|program| program.contains("runsc").then(|| program.into()));
        let mut additions =
            Additions { default_handler: Some(default.into()), runtimes, ..Additions::default() };
        drop_ins.iter().try_for_each(|text| additions.add_drop_in(text))?;
        Ok(Containerd { additions, ..crate::Config::new("n", "/d", "/r").containerd })
    }

    #[test]
    fn in_a_user_namespace_containerd_leaves_oom_scores_and_apparmor_alone() {
        const INSIDE: &str = "ISOPOD_TEST_IN_USER_NAMESPACE";
        if std::env::var_os(INSIDE).is_some() {
            let settings = containerd("runc", &[]).unwrap().runtime_settings();
            assert!(settings["restrict_oom_score_adj"] == true && settings["disable_apparmor"] == true);
        } else if prerequisites::root() {
            let mut again = std::process::Command::new("unshare");
            // Root of a user namespace cannot enter another user's home directory, where this program may be.
            again.stdin(std::fs::File::open(std::env::current_exe().unwrap()).unwrap());
            again.args(["--map-root-user", "/proc/self/fd/0"]);
            let output = again.arg("in_a_user_namespace_containerd").env(INSIDE, "1").output().unwrap();
            assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
        }
    }

    /// CVE-2026-53488.
    #[test]
    fn the_restart_monitor_is_disabled_whatever_a_drop_in_lists() {
        for drop_ins in [&[][..], &["disabled_plugins = []"], &["version = 3"]] {
            let config = containerd("runc", drop_ins).unwrap().settings(OVERLAYFS);
            let disabled = config["disabled_plugins"].as_array().unwrap();
            assert!(RESTART_MONITORS.iter().all(|name| disabled.contains(&json!(name))), "{drop_ins:?}");
        }
    }

    #[test]
    fn a_drop_in_of_either_version_adds_to_isopods_settings() {
        for (plugin, version) in [(CRI, 2), (CRI_RUNTIME, 3)] {
            let kata = format!(
                "[plugins.'{plugin}'.containerd.runtimes.kata]\nruntime_type = 'io.containerd.kata-qemu.v2'"
            );
            let containerd = containerd("kata", &[&kata, "debug.level = 'info'"]).unwrap();
            let config: Value = toml::from_str(&containerd.config("native").unwrap()).unwrap();
            assert_eq!((&config["version"], &config["debug"]["level"]), (&json!(version), &json!("info")));
            assert_eq!(config["plugins"][plugin]["cni"]["bin_dir"], "/d/cni/bin");
            assert_eq!(
                config["plugins"]["io.containerd.transfer.v1.local"]["unpack_config"][0]["snapshotter"],
                "native"
            );
            assert_eq!(
                containerd.runtimes().iter().map(|runtime| runtime.class).collect::<Vec<_>>(),
                ["gvisor", "kata"]
            );
        }
    }

    #[test]
    fn cni_plugins_are_named_by_the_one_key_that_the_installed_containerd_reads() {
        let (single, listed) = (json!({"bin_dir": "/d/cni/bin"}), json!({"bin_dirs": ["/d/cni/bin"]}));
        for (version, release, setting, want) in [
            (2, Some([2, 4]), "", single.clone()),
            (3, Some([2, 0]), "", single.clone()),
            (3, None, "", single),
            (3, Some([2, 1]), "", listed.clone()),
            (3, Some([2, 4]), "", listed.clone()),
            (4, None, "", listed),
            (3, Some([2, 4]), "bin_dir = '/a'", json!({"bin_dirs": ["/a"]})),
            (4, Some([2, 3]), "bin_dirs = ['/a', '/b']", json!({"bin_dirs": ["/a", "/b"]})),
        ] {
            let plugin = if version == 2 { CRI } else { CRI_RUNTIME };
            let drop_in = format!("version = {version}\n[plugins.'{plugin}'.cni]\n{setting}");
            let mut containerd = containerd("runc", &[&drop_in]).unwrap();
            containerd.additions.release = release;

            let mut cni = containerd.settings(OVERLAYFS)["plugins"][plugin]["cni"].clone();
            cni.as_object_mut().unwrap().retain(|key, _| key.starts_with("bin_dir"));
            assert_eq!(cni, want, "{release:?}: {drop_in}");
        }
    }

    #[test]
    fn sockets_and_logins_are_where_each_version_reads_them() {
        for (version, grpc, images) in [
            (2, "/grpc", CRI),
            (3, "/grpc", CRI_IMAGES),
            (4, "/plugins/io.containerd.server.v1.grpc", CRI_IMAGES),
        ] {
            let mut containerd = containerd("runc", &[&format!("version = {version}")]).unwrap();
            let logins = b"configs: {registry.test: {auth: {username: u, password: p}}}";
            containerd.additions.registries = Registries::read(logins).unwrap();
            let config: Value = toml::from_str(&containerd.config(OVERLAYFS).unwrap()).unwrap();

            let socket = containerd.socket().display().to_string();
            assert_eq!(config.pointer(grpc), Some(&json!({"address": socket})));
            let ttrpc = (version == 4).then(|| json!({"address": format!("{socket}.ttrpc")}));
            assert_eq!(config["plugins"].get(TTRPC_SERVER), ttrpc.as_ref());

            let login = &config["plugins"][images]["registry"]["configs"]["registry.test"]["auth"];
            assert_eq!(login["password"], "p", "version {version}");
        }
    }

    #[test]
    fn a_drop_in_without_a_version_gets_that_of_its_plugins() {
        let (runtime, server) = (format!("[plugins.'{CRI_RUNTIME}']"), format!("[plugins.'{GRPC_SERVER}']"));
        let cases: [(&[&str], u64); 4] =
            [(&["oom_score = 1"], 2), (&[&runtime], 3), (&[&server], 4), (&["version = 4", &runtime], 4)];
        for (drop_ins, want) in cases {
            assert_eq!(containerd("runc", drop_ins).unwrap().additions.version(), want, "{drop_ins:?}");
        }
    }

    #[test]
    fn a_version_that_the_installed_containerd_cannot_read_is_refused() {
        for (version, release, is_read) in
            [(2, [1, 6], true), (3, [1, 7], false), (3, [2, 0], true), (4, [2, 2], false), (4, [2, 3], true)]
        {
            let mut containerd = containerd("runc", &[&format!("version = {version}")]).unwrap();
            containerd.additions.release = Some(release);
            assert_eq!(containerd.config(OVERLAYFS).is_ok(), is_read, "{version} on {release:?}");
        }
    }

    /// With its best candidate, on a machine that has these programs. `setting` is in the table of containerd's runtimes.
    fn preferred(programs: &str, default: Option<&str>, setting: &str) -> Containerd {
        let mut containerd = crate::Config::new("n", "/d", "/r").containerd;
        containerd.shim = Shim::Isopod(SHIM.into());
        let additions = &mut containerd.additions;
        additions.default_handler = default.map(str::to_owned);
        additions.detect(|name| programs.split(' ').any(|p| p == name).then(|| Path::new("/bin").join(name)));
        additions.add_drop_in(&format!("[plugins.'{CRI}'.containerd]\n{setting}")).unwrap();
        containerd.additions.choice = containerd.candidates()[0];
        containerd
    }

    #[test]
    fn runc_and_isopods_shim_are_preferred_unless_the_user_has_chosen() {
        for (programs, default, setting, want) in [
            ("runc crun", None, "", "runc, with Isopod's shim"),
            ("runc crun", Some("crun"), "", "crun, with Isopod's shim"),
            ("runc crun", Some("crun"), "runtimes.crun.base_runtime_spec = '/s'", "crun, with Isopod's shim"),
            ("runc crun", None, "default_runtime_name = 'crun'", "crun, with Isopod's shim"),
            ("runc", None, "", "runc, with Isopod's shim"),
            ("crun", None, "", "crun, with Isopod's shim"),
            ("runc crun", Some("runc"), "", "runc, with Isopod's shim"),
            ("runc crun containerd-shim-runsc-v1", Some("runsc"), "", "runsc"),
            ("runc crun", None, "default_runtime_name = 'runc'", "runc, with Isopod's shim"),
            ("runc crun", None, "runtimes.runc.base_runtime_spec = '/s'", "runc, with Isopod's shim"),
            ("runc crun", None, "runtimes.runc.options.BinaryName = '/x'", "x, with containerd's shim"),
            ("runc crun", None, "runtimes.runc.runtime_path = '/x'", "runc, with /x"),
            ("runc crun", None, "runtimes.runc.runtime_type = 'io.containerd.x.v1'", "runc"),
        ] {
            let summary = preferred(programs, default, setting).describe_default();
            assert_eq!(summary, format!("new pods run on {want}"), "{programs}; {setting}");
        }
    }

    #[test]
    fn crun_does_not_stand_in_for_a_runc_that_was_asked_for() {
        let refusal = preferred("crun", Some("runc"), "").config(OVERLAYFS).unwrap_err();
        assert!(refusal.to_string().contains("Install runc"), "{refusal}");
    }

    #[test]
    fn the_shim_gets_its_annotation_beside_those_of_a_drop_in() {
        let config = preferred("runc", None, "runtimes.runc.pod_annotations = ['a']").settings(OVERLAYFS);
        let passed_on = &runtimes_in(&config)["runtimes"]["runc"]["pod_annotations"];
        assert_eq!(*passed_on, json!(["a", SHARED_PROCESSES_ANNOTATION]));
    }

    #[test]
    fn nvidia_gvisor_and_kata_keep_their_shims() {
        let programs = "runc nvidia-container-runtime containerd-shim-runsc-v1 containerd-shim-kata-v2";
        let config = preferred(programs, None, "").settings(OVERLAYFS);
        for (name, path) in [("runc", Some(SHIM)), ("nvidia", None), ("runsc", None), ("kata", None)] {
            assert_eq!(runtimes_in(&config)["runtimes"].get(name).unwrap()["runtime_path"].as_str(), path);
        }
    }

    #[test]
    fn runc_takes_over_from_a_crun_that_is_too_old() {
        let mut current = preferred("runc crun", Some("crun"), "");
        current.additions.crun_fault = Some("too old".into());
        current.additions.choice = current.candidates()[0];
        assert_eq!(current.describe_default(), "new pods run on runc, with Isopod's shim");
    }

    #[test]
    fn settings_that_would_not_work_are_refused() {
        let cases: [(&str, &[&str], &str); 9] = [
            (
                "runc",
                &["plugins.'io.containerd.grpc.v1.cri'.registry.mirrors.a.endpoint = []"],
                "registries.yaml",
            ),
            ("crun", &[], "Install crun"),
            ("other", &[], "Define it"),
            ("runc", &["grpc.address = '/x'"], "grpc.address cannot be set"),
            ("runc", &["version = 2", "version = 3"], "an earlier file 2"),
            ("runc", &["version = 1"], "must be 2, 3 or 4"),
            (
                "runc",
                &["plugins.'io.containerd.server.v1.grpc'.address = '/x'"],
                "grpc.address cannot be set",
            ),
            ("runc", &["version = 3\n[plugins.'io.containerd.server.v1.grpc']"], "plugins of version 4"),
            ("runc", &["[broken"], "line 1"),
        ];
        for (default, drop_ins, want) in cases {
            let refusal = containerd(default, drop_ins)
                .and_then(|containerd| containerd.config(OVERLAYFS))
                .unwrap_err();
            assert!(refusal.to_string().contains(want), "{refusal}");
        }
    }

    #[test]
    fn runtimes_are_detected_again_but_the_default_one_is_never_lost() {
        let only_nvidia =
            |program: &str| (program == "nvidia-container-runtime").then(|| PathBuf::from(program));
        for (default, class) in [("runc", "nvidia"), ("runsc", "gvisor")] {
            let current = containerd(default, &[]).unwrap().with_current_runtimes(only_nvidia);
            assert_eq!(current.runtimes().iter().map(|runtime| runtime.class).collect::<Vec<_>>(), [class]);
        }
    }

    #[test]
    fn drop_ins_are_read_from_a_directory_that_appears_later() {
        let directory = tempfile::tempdir().unwrap();
        let mut containerd = containerd("runc", &[]).unwrap();
        containerd.additions.drop_in_dir = Some(directory.path().join("later"));
        assert!(containerd.with_changed_drop_ins().unwrap().is_none());

        let text = "\u{feff}oom_score = -5\r\n";
        atomic_file::replace(&directory.path().join("later/a.toml"), text.as_bytes()).unwrap();
        assert_eq!(containerd.with_changed_drop_ins().unwrap().unwrap().settings(OVERLAYFS)["oom_score"], -5);
    }
}
