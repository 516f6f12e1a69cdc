//! What a node needs of its machine. Each error message includes the remedy.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Result, anyhow, bail};
use host::process::find_program;
use host::run_dir;

use crate::{ClusterConfig, Config, Part};

const CONTAINERD_MIN: &str = "1.6";
const NFT_MIN: &str = "1.0.1";
/// As for upstream's proxy in nftables mode. An older kernel only causes a warning, since distributions backport.
const LINUX_MIN: &str = "5.13";

/// Checks the requirements of a node that joins a remote server.
pub fn check_node(settings: &Config) -> Result<()> {
    let mut problems = Vec::new();
    if let Err(error) = settings.check_flags() {
        problems.push(format!("{error:#}"));
    }
    node(settings, &mut problems);
    report(problems)
}

pub fn report(problems: Vec<String>) -> Result<()> {
    if problems.is_empty() {
        return Ok(());
    }
    bail!("this machine is not ready for Isopod:\n  - {}", problems.join("\n  - "))
}

/// The kubelet's settings, as far as the flags and their files decide them.
pub fn kubelet_config(settings: &Config) -> Result<kubelet::Config> {
    let given = settings.components.kubelet()?;
    let name = settings.node_name().unwrap_or_default();
    let mut config = kubelet::Config::new(name, &settings.data_dir, &settings.run_dir);
    // The kubelet logs the warnings when it starts.
    let silent = tracing::subscriber::NoSubscriber::default();
    config.container_runtime_endpoint = settings.container_runtime_endpoint.clone();
    tracing::subscriber::with_default(silent, || {
        given.apply(&mut config)?;
        settings.components.runtime.apply(&mut config)
    })?;
    Ok(config)
}

/// Reads the kubelet's settings as it will, so that one that cannot be honoured stops the start.
pub fn kubelet_settings(settings: &Config) -> Result<()> {
    // Mistakes in the flags themselves are reported with those of the other components.
    if settings.components.kubelet().is_err() {
        return Ok(());
    }

    let mut config = kubelet_config(settings)?;
    config.containerd.check()?;
    // The node's own certificates are issued during the start.
    config.tls.take_if(|(certificate, _)| certificate.starts_with(settings.pki_dir()));
    config.client_ca_file.take_if(|authority| authority.starts_with(settings.pki_dir()));
    config.check()
}

/// Warnings about labels and taints of the flags that will not reach the Node.
pub fn registration_warnings(settings: &Config) -> Vec<String> {
    kubelet_config(settings)
        .map(|config| kubelet::config::registration::warnings(&config))
        .unwrap_or_default()
}

/// For `up` only. A server that starts unattended keeps its control plane running, and waits for the ports.
pub fn kubelet_ports_are_free(settings: &Config) -> Result<()> {
    let given = settings.components.kubelet()?;
    let mut config = kubelet::Config::new("", &settings.data_dir, &settings.run_dir);
    tracing::subscriber::with_default(tracing::subscriber::NoSubscriber::default(), || {
        given.apply(&mut config)
    })?;

    for port in config.serve.then_some(config.port).into_iter().chain(config.read_only_port) {
        let listener = transport::socket::listen((config.address, port).into());
        if listener.is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse) {
            bail!(
                "the kubelet's port {port} is in use. Stop the program that has it, such as another Kubernetes; \
                 `ss -ltnp sport = {port}` names it"
            );
        }
    }
    Ok(())
}

/// Fails if network policies would not hold between the pods of this machine. For `up` only: a node that starts
/// unattended runs its pods, and reports the condition `NetworkPoliciesFailed`.
pub fn policies_can_hold(cluster: &ClusterConfig) -> Result<()> {
    // Another network plugin may need no bridge.
    if [Part::NetworkPolicy, Part::Flannel].iter().any(|part| cluster.disable.contains(part)) {
        return Ok(());
    }

    flannel::check_bridge_filter_can_work(&cluster.cluster_cidr).map_err(|error| {
        anyhow!(
            "{error:#}\nTo run the cluster without network policies, give a server --disable network-policy"
        )
    })
}

/// Adds what the machine lacks. The caller checks [`host::privileges`] first.
pub fn node(settings: &Config, problems: &mut Vec<String>) {
    if let Err(error) = kubelet_settings(settings) {
        problems.push(format!("kubelet: {error:#}"));
    }
    // Some features work without the modules, so failing to load them is not fatal.
    for missing in [flannel::modules::load_bridge_filter(), flannel::modules::load_overlay()] {
        if let Err(warning) = missing {
            terminal::note!("isopod: warning: {warning}");
        }
    }
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    if is_older(&kernel, LINUX_MIN) {
        terminal::note!(
            "isopod: warning: Services and subPath mounts may fail on Linux {}. Install Linux {LINUX_MIN} or later",
            kernel.trim()
        );
    }
    if settings.cluster.flannel_backend.starts_with("wireguard")
        && let Err(missing) = flannel::modules::load_wireguard()
    {
        problems.push(format!("{missing}. Choose another --flannel-backend"));
    }
    if settings.container_runtime_endpoint.is_none() {
        let runtime = if find_program("crun").is_some() { "crun" } else { "runc" };
        for (program, package) in [("containerd", "containerd"), ("ctr", "containerd"), (runtime, runtime)] {
            if find_program(program).is_none() {
                problems.push(format!(
                    "{program} is missing. Install it (apt-get install {package}), or use a running runtime with \
                     --container-runtime-endpoint"
                ));
            }
        }
        if version_of("containerd").is_some_and(|text| is_older(&text, CONTAINERD_MIN)) {
            problems.push(format!(
                "containerd is too old for this kubelet. Install containerd {CONTAINERD_MIN} or later"
            ));
        }
    }
    match find_program("nft").map(|nft| std::process::Command::new(nft).arg("--version").output()) {
        None => problems.push("nft is missing. Install it (apt-get install nftables)".into()),
        Some(Ok(output)) => problems.extend(old_nft(&String::from_utf8_lossy(&output.stdout))),
        Some(Err(error)) => problems.push(format!("nft does not run: {error}")),
    }

    if settings.cgroup_root != host::privileges::NO_CGROUPS {
        let cgroups = Path::new("/sys/fs/cgroup");
        problems.extend(missing_controllers(cgroups).or_else(|| occupied_cgroup(cgroups)));
    }
}

/// What a program says of its version.
fn version_of(program: &str) -> Option<String> {
    let output = std::process::Command::new(find_program(program)?).arg("--version").output().ok()?;
    String::from_utf8(output.stdout).ok()
}

/// The first word of `text` that is a version, as numbers.
fn version_in(text: &str) -> Option<Vec<u32>> {
    let numbers = |word: &str| -> Vec<u32> {
        word.trim_start_matches('v')
            .split(|c: char| !c.is_ascii_digit())
            .map_while(|part| part.parse().ok())
            .collect()
    };
    text.split_whitespace().map(numbers).find(|numbers| numbers.len() > 1)
}

/// False if `text` has no version.
fn is_older(text: &str, least: &str) -> bool {
    version_in(text).is_some_and(|version| Some(version) < version_in(least))
}

/// `version` is what `nft --version` prints.
fn old_nft(version: &str) -> Option<String> {
    is_older(version, NFT_MIN).then(|| {
        format!("{} cannot load the rules for services. Install nftables {NFT_MIN} or later", version.trim())
    })
}

fn missing_controllers(cgroups: &Path) -> Option<String> {
    let unified = std::fs::read_to_string(cgroups.join("cgroup.controllers")).ok();
    let is_there = |name: &str| match &unified {
        Some(list) => list.split_whitespace().any(|known| known == name),
        None => cgroups.join(name).join("cgroup.procs").exists(),
    };
    let missing: Vec<&str> = ["cpu", "memory", "pids"].into_iter().filter(|name| !is_there(name)).collect();
    let remedy = match unified {
        Some(_) => {
            "Enable them for this cgroup; Raspberry Pi OS needs cgroup_enable=memory in /boot/firmware/cmdline.txt"
        }
        None => "Mount cgroup v2 (mount -t cgroup2 none /sys/fs/cgroup), or run on a host where it is",
    };
    (!missing.is_empty()).then(|| {
        format!(
            "{} lacks cgroup controllers that pods need: {}. {remedy}",
            cgroups.display(),
            missing.join(", ")
        )
    })
}

/// With cgroup v2, a cgroup with processes cannot pass its memory controller on. Only the machine's root, which has no
/// `cgroup.type`, is exempt: a container's topmost cgroup is not.
fn occupied_cgroup(cgroups: &Path) -> Option<String> {
    let has_content = |file| std::fs::read(cgroups.join(file)).is_ok_and(|content| !content.is_empty());

    (has_content("cgroup.type") && has_content("cgroup.procs")).then(|| {
        format!(
            "pods cannot get cgroups while this container's processes are in its topmost one. Move them, as root: \
             (cd {} && mkdir -p init && for pid in $(cat cgroup.procs); do echo $pid >init/cgroup.procs; done 2>/dev/null)",
            cgroups.display()
        )
    })
}

/// What will not work on this machine, although a server starts.
pub fn warnings(settings: &Config) -> Vec<String> {
    let mut warnings = registration_warnings(settings);
    // The proxy of the last run hands its ports over.
    let has_proxy = run_dir::confined(&settings.run_dir).has(run_dir::INGRESS_PROCESS);
    for port in [80, 443].into_iter().filter(|_| settings.has(Part::Ingress) && !has_proxy) {
        if let Err(error) = transport::socket::listen(SocketAddr::from(([0, 0, 0, 0], port))) {
            warnings.push(format!(
                "no Ingress is served on port {port}: {error}. Free the port and restart Isopod, or pass --disable ingress"
            ));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config_of(line: &str) -> Config {
        #[derive(clap::Parser)]
        struct Line {
            #[arg(long)]
            container_runtime_endpoint: Option<String>,
            #[command(flatten)]
            components: crate::flags::NodeFlags,
        }

        let Line { container_runtime_endpoint, components } =
            clap::Parser::parse_from(["node"].into_iter().chain(line.split(' ')));
        Config { container_runtime_endpoint, components, ..Config::default() }
    }

    #[test]
    fn a_taken_kubelet_port_is_named() {
        let other_program = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = other_program.local_addr().unwrap().port();
        let settings = config_of(&format!("--kubelet-arg port={port}"));

        let error = kubelet_ports_are_free(&settings).unwrap_err().to_string();
        assert!(error.contains(&format!("port {port} is in use")), "{error}");
    }

    #[test]
    fn machines_on_which_no_pod_would_work_are_recognized() {
        for (version, is_old) in [("v0.9.8", true), ("v1.0.0", true), ("v1.0.1", false), ("v1.1.3", false)] {
            assert_eq!(old_nft(&format!("nftables {version} (A Name)")).is_some(), is_old, "{version}");
        }
        let cgroups = tempfile::tempdir().unwrap();
        std::fs::write(cgroups.path().join("cgroup.controllers"), "cpuset cpu io pids\n").unwrap();
        assert!(missing_controllers(cgroups.path()).unwrap().contains("need: memory."));
    }

    #[test]
    fn only_a_container_must_keep_its_topmost_cgroup_free_of_processes() {
        for (is_container, processes, is_refused) in
            [(true, "1\n", true), (true, "", false), (false, "1\n", false)]
        {
            let cgroups = tempfile::tempdir().unwrap();
            std::fs::write(cgroups.path().join("cgroup.procs"), processes).unwrap();
            if is_container {
                std::fs::write(cgroups.path().join("cgroup.type"), "domain\n").unwrap();
            }

            assert_eq!(occupied_cgroup(cgroups.path()).is_some(), is_refused, "{is_container} {processes:?}");
        }
    }

    #[test]
    fn versions_are_read_as_programs_print_them() {
        for (text, least, want) in [
            (
                "containerd github.com/containerd/containerd 1.4.13~ds1 1.4.13~ds1-1~deb11u4",
                CONTAINERD_MIN,
                true,
            ),
            ("containerd containerd.io 1.6.0 39259a8f35", CONTAINERD_MIN, false),
            ("containerd github.com/containerd/containerd/v2 v2.1.9+unknown", "2.0", false),
            ("5.4.0-200-generic", LINUX_MIN, true),
            ("6.1.0-rpi7-rpi-v8", LINUX_MIN, false),
            ("unknown", LINUX_MIN, false),
        ] {
            assert_eq!(is_older(text, least), want, "{text}");
        }
    }

    #[test]
    fn the_package_and_the_docs_name_the_versions_that_are_checked() {
        let read = |path: &str| {
            std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(path))
                .unwrap()
        };
        let (package, page) = (read("scripts/release/package"), read("docs/reference/host.md"));
        for (name, least) in [("containerd", CONTAINERD_MIN), ("nftables", NFT_MIN), ("Linux", LINUX_MIN)] {
            assert!(page.contains(&format!("| {name} | {least} |")), "{name}");
            assert!(name == "Linux" || package.contains(&format!("{name} (>= {least})")), "{name}");
        }
    }

    #[test]
    fn settings_for_containerd_are_checked_before_the_start() {
        for (line, want) in [
            ("--container-shim isopod --container-runtime-endpoint unix:///x", "cannot be used with"),
            ("--default-runtime other", "is missing"),
            ("--private-registry /nonexistent", "/nonexistent"),
            ("--containerd-config-dir /nonexistent", "not a directory"),
            ("--default-runtime runc --container-runtime-endpoint unix:///x", "cannot be used with"),
        ] {
            let refusal = kubelet_settings(&config_of(line)).unwrap_err().to_string();
            assert!(refusal.contains(want), "{line}: {refusal}");
        }
    }

    #[test]
    fn a_label_that_a_node_may_not_set_is_refused_with_the_command_that_sets_it() {
        let directory = tempfile::tempdir().unwrap();
        let settings = Config {
            node_name: Some("worker".into()),
            data_dir: directory.path().to_owned(),
            ..config_of("--node-label disk=ssd,kubernetes.io/role=agent")
        };

        let error = kubelet_settings(&settings).unwrap_err().to_string();
        assert!(error.contains("kubectl label node worker kubernetes.io/role=agent"), "{error}");
    }
}
