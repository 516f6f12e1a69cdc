use super::*;

/// A directory that stands for a machine's `/`.
struct Machine {
    root: tempfile::TempDir,
    paths: UsualPaths,
}

impl Machine {
    fn new() -> Machine {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().join(path);
        let mut paths = UsualPaths::new(&at("lib/isopod"), &at("run"));
        paths.kubelet_dir = at("lib/kubelet");
        paths.usual.cni_bin_dir = at("opt/cni/bin");
        paths.usual.cni_conf_dir = at("etc/cni/net.d");
        paths.is_machines_node = true;
        paths.is_default = true;
        Machine { root, paths }
    }

    /// Starts a cluster that has its own directories below `name`.
    fn start_other_cluster(&self, name: &str) -> UsualPaths {
        let data_dir = self.at(name);
        let run_dir = data_dir.join("run");
        let mut paths = UsualPaths::new(&data_dir, &run_dir);
        paths.kubelet_dir = self.paths.kubelet_dir.clone();
        paths.usual.cni_bin_dir = self.paths.usual.cni_bin_dir.clone();
        paths.usual.cni_conf_dir = self.paths.usual.cni_conf_dir.clone();
        paths.is_machines_node = true;

        paths.take(&mut kubelet::Config::new("n", data_dir, run_dir), true);
        paths
    }

    fn at(&self, path: &str) -> PathBuf {
        self.root.path().join(path)
    }

    fn write(&self, path: &str, text: &str) {
        atomic_file::replace(&self.at(path), text.as_bytes()).unwrap();
    }

    fn start_flannel(&self) {
        launchers::install(&self.paths.private).unwrap();
        conflist::write(&self.paths.private).unwrap();
    }

    /// Returns whether containerd gets the usual CNI directories.
    fn take(&self) -> bool {
        let mut config = kubelet::Config::new("n", self.at("lib/isopod"), self.at("run"));
        self.paths.take(&mut config, true);
        config.containerd.cni_conf_dir == self.paths.usual.cni_conf_dir
    }
}

#[test]
fn an_existing_node_gets_free_paths_and_a_purge_leaves_nothing() {
    let machine = Machine::new();
    machine.start_flannel();
    assert!(machine.take() && machine.take());
    assert_eq!(fs::read_link(machine.at("lib/kubelet")).unwrap(), Path::new("isopod/kubelet/host-view"));
    for path in ["opt/cni/bin/flannel", "etc/cni/net.d/10-flannel.conflist", "lib/isopod/cni/bin/flannel"] {
        assert!(machine.at(path).is_file(), "{path}");
    }

    assert!(machine.paths.purge().unwrap().is_empty());
    for path in ["lib/kubelet", "lib/.isopod-kubelet", "opt", "etc"] {
        assert!(machine.at(path).symlink_metadata().is_err(), "{path}");
    }
}

#[test]
fn directories_with_other_programs_files_are_left_alone() {
    for file in ["opt/cni/bin/macvlan", "etc/cni/net.d/10-flannel.conflist", "lib/isopod/cni/bin/multus"] {
        let machine = Machine::new();
        machine.write(file, "theirs");
        machine.write("lib/kubelet/config.yaml", "theirs");
        assert!(!machine.take(), "{file}");

        machine.start_flannel();
        machine.paths.release().unwrap();
        machine.paths.purge().unwrap();
        for file in [file, "lib/kubelet/config.yaml"] {
            assert_eq!(fs::read_to_string(machine.at(file)).unwrap(), "theirs");
        }
    }
}

#[test]
fn an_add_ons_files_stay_in_use_and_outlast_a_purge() {
    let machine = Machine::new();
    assert!(machine.take());
    machine.write("opt/cni/bin/multus", "theirs");
    machine.paths.release().unwrap();
    assert!(!machine.at("lib/kubelet").exists());

    assert!(machine.take());
    machine.start_flannel();
    assert_eq!(machine.paths.purge().unwrap(), [machine.at("opt/cni/bin/multus")]);
}

#[test]
fn the_node_yields_to_a_flannel_that_came_between_two_starts() {
    let machine = Machine::new();
    assert!(machine.take());
    machine.write("etc/cni/net.d/10-flannel.conflist", "{}");
    assert!(!machine.take());
    machine.start_flannel();
    assert_eq!(fs::read_to_string(machine.at("etc/cni/net.d/10-flannel.conflist")).unwrap(), "{}");
}

#[test]
fn only_a_recorded_link_follows_a_moved_data_directory() {
    let machine = Machine::new();
    fs::create_dir(machine.at("lib")).unwrap();
    symlink("/old/kubelet", machine.at("lib/kubelet")).unwrap();
    machine.take();
    assert!(is_link_to(&machine.at("lib/kubelet"), Path::new("/old/kubelet")));

    machine
        .write("lib/isopod/cni/host-paths.json", r#"{"kubeletLink":"/old/kubelet","directories":["/old"]}"#);
    machine.take();
    assert!(is_link_to(&machine.at("lib/kubelet"), Path::new("isopod/kubelet/host-view")));
    assert!(machine.paths.created().unwrap().directories.contains(Path::new("/old")));
}

#[test]
fn a_node_in_a_network_namespace_takes_nothing() {
    let mut machine = Machine::new();
    machine.paths.is_machines_node = false;
    machine.paths.is_default = false;
    assert!(!machine.take());
    assert!(entries(machine.root.path()).unwrap().is_empty());
}

#[test]
fn another_cluster_does_not_keep_the_paths_from_the_default_one() {
    let machine = Machine::new();
    let leads_to = |target: &str| is_link_to(&machine.at("lib/kubelet"), Path::new(target));
    let trial = machine.start_other_cluster("lib/trial");
    assert!(leads_to("trial/kubelet/host-view"));
    assert!(!machine.at("opt").exists() && !machine.at("etc").exists());

    assert!(machine.take());
    assert!(leads_to("isopod/kubelet/host-view"));

    trial.purge().unwrap();
    machine.start_other_cluster("lib/trial");
    assert!(leads_to("isopod/kubelet/host-view"));
}

#[test]
fn the_link_of_a_deleted_cluster_is_replaced() {
    let machine = Machine::new();
    machine.start_other_cluster("lib/first");
    fs::remove_dir_all(machine.at("lib/first")).unwrap();

    machine.start_other_cluster("lib/second");
    assert!(is_link_to(&machine.at("lib/kubelet"), Path::new("second/kubelet/host-view")));
}

#[test]
fn a_start_restores_the_paths_that_another_programs_uninstaller_deleted() {
    let machine = Machine::new();
    assert!(machine.take());
    machine.start_flannel();
    for path in ["lib/kubelet", "opt/cni", "etc/cni"] {
        fs::remove_dir_all(machine.at(path)).unwrap();
    }

    assert!(machine.take());
    machine.start_flannel();
    for path in ["lib/kubelet", "opt/cni/bin/flannel", "etc/cni/net.d/10-flannel.conflist"] {
        assert!(machine.at(path).exists(), "{path}");
    }
}

#[test]
fn an_upgrade_takes_the_claims_of_running_pods_out_of_the_links_reach() {
    for record in [r#"{"kubeletLink":"isopod/kubelet"}"#, ""] {
        let machine = Machine::new();
        let file = "lib/isopod/kubelet/pods/u/volumes/kubernetes.io~local-volume/pv/table";
        machine.write(file, "rows");
        machine.write("lib/isopod/cni/host-paths.json", record);
        for link in ["lib/kubelet", "lib/.isopod-kubelet"] {
            symlink("isopod/kubelet", machine.at(link)).unwrap();
        }

        machine.take();
        fs::remove_dir_all(machine.at("lib/kubelet/pods/u")).unwrap();
        assert!(machine.at(file).exists());
    }
}
