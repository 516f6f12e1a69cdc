//! The files of a volume outlive mistakes, a missing disk, a move and an image's `VOLUME`. A dead mount blocks only its pod.

use std::fs;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::mount::{MsFlags, mount};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::cluster::{BUSYBOX, Cluster, until};
use crate::machine::{output, try_output};
use crate::several::{Several, with_nodes};

const VOLUMES: &str = "/api/v1/nodes/node-2/proxy/localVolumes";

/// Unmounted when dropped.
struct Mounted(PathBuf);

impl Mounted {
    fn small_disk(path: PathBuf) -> Mounted {
        fs::create_dir_all(&path).unwrap();
        output(Command::new("mount").args(["-t", "tmpfs", "-o", "size=16m", "tmpfs"]).arg(&path));
        Mounted(path)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if let Err(why) =
            try_output(Command::new("umount").args(["--lazy", "--no-canonicalize"]).arg(&self.0))
        {
            println!("umount: {why}");
        }
    }
}

pub fn files_outlive_mistakes_and_a_move(cluster: &Cluster) {
    let disk = Mounted::small_disk(cluster.directory.join("small-disk"));
    with_nodes(cluster, "trash", "2", &["--trash-retention", "5h"], |several| {
        let name = start_database(several);
        let refusal = several.try_kubectl(&format!("delete --raw {VOLUMES}/{name}")).unwrap_err();
        assert!(refusal.contains("Conflict"), "{refusal}");

        the_pod_waits_for_its_volume_and_follows_it(several, &name, &disk.0);
        a_deleted_volume_returns_from_the_trash(several, &name, &disk.0);
    });
}

/// Returns the name of the volume's directory.
fn start_database(several: &Several) -> String {
    until("the service account", || several.try_kubectl("get serviceaccount default").ok());
    several.apply(&format!(
        r#"
apiVersion: v1
kind: List
items:
- {{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: data, annotations: {{volumeType: hostPath}}}},
   spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}}}
- {{apiVersion: v1, kind: Pod, metadata: {{name: db}}, spec: {{nodeSelector: {{kubernetes.io/hostname: node-2}},
   volumes: [{{name: data, persistentVolumeClaim: {{claimName: data}}}}],
   containers: [{{name: db, image: "{BUSYBOX}", command: [sh, -c, "trap exit TERM; sleep 600 & wait"],
     volumeMounts: [{{name: data, mountPath: /data}}]}}]}}}}
"#
    ));
    until("the database", || {
        several.try_kubectl("exec db -- dd if=/dev/zero of=/data/table bs=1M count=4").ok()
    });
    format!("{}_default_data", several.kubectl("get pvc data -o jsonpath={.spec.volumeName}"))
}

fn the_pod_waits_for_its_volume_and_follows_it(several: &Several, name: &str, disk: &Path) {
    let on_its_way = disk.join(".moving");
    output(Command::new("mv").arg(several.data_of("node-2").join("volumes").join(name)).arg(&on_its_way));
    several
        .restart("2", &["--trash-retention", "5h", "--default-local-storage-path", disk.to_str().unwrap()]);
    until("the remedy", || {
        several.kubectl("get events").contains("is missing. Mount its disk").then_some(())
    });

    fs::rename(on_its_way, disk.join(name)).unwrap();
    until("the pod with its files", || several.try_kubectl("exec db -- test -s /data/table").ok());
}

fn a_deleted_volume_returns_from_the_trash(several: &Several, name: &str, disk: &Path) {
    let trash = |line: &str| output(several.client("trash").args(["--node", "node-2"]).args(line.split(' ')));
    let wait_for_trash = || {
        until("the volume to go", || several.kubectl("get pv -o name").is_empty().then_some(()));
        let listed = trash("list");
        assert!(listed.contains("default/data") && listed.contains("5 MB"), "{listed}");
        assert!(listed.contains("in 4h5") || listed.contains("in 5h"), "{listed}");
    };
    // Without its claim, the volume is deleted again as soon as it is applied.
    let mut volumes: Value = serde_json::from_str(&several.kubectl("get pv -o json")).unwrap();
    volumes["items"][0]["metadata"]["resourceVersion"].take();

    several.kubectl("delete pod/db pvc/data");
    wait_for_trash();
    assert!(output(&mut several.isopod("status")).contains("(isopod trash list)"));
    trash(&format!("restore {name}"));
    assert!(disk.join(name).join("table").exists());

    several.apply(&volumes.to_string());
    wait_for_trash();
    fs::write(disk.join("filler"), vec![1; (12 << 20) - (1 << 18)]).unwrap();
    until("the erasure for disk space", || {
        several.kubectl("get events -A").contains("TrashErased").then_some(())
    });
    assert_eq!(trash("list"), "the trash is empty\n");

    fs::remove_file(disk.join("filler")).unwrap();
    fs::create_dir(disk.join(name)).unwrap();
    fs::write(disk.join(name).join("table"), vec![1; 4 << 20]).unwrap();
    several.apply(&volumes.to_string());
    wait_for_trash();
    assert!(try_output(several.client("trash").arg("delete")).unwrap_err().contains("pass --yes"));
    assert!(trash("delete --yes").contains("erased 1 volume, 4.2 MB"));
    assert_eq!(trash("list"), "the trash is empty\n");
}

pub fn an_images_volume_hides_no_claim(cluster: &Cluster) {
    import_busybox_with_volumes(cluster, json!({"/db/data": {}, "/scratch": {}}));
    let namespace = cluster.namespace("declared");
    let manifest = r#"
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data},
   spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
- {apiVersion: v1, kind: Pod, metadata: {name: db}, spec: {terminationGracePeriodSeconds: 1,
   volumes: [{name: data, persistentVolumeClaim: {claimName: data}}],
   containers: [{name: db, image: "with-volumes:1", command: [sleep, "600"],
     securityContext: {readOnlyRootFilesystem: true}, volumeMounts: [{name: data, mountPath: /db}]}]}}
"#;

    for rows in ["1", "2"] {
        namespace.apply(manifest);
        namespace.wait("condition=Ready", "pod/db");
        let script = "touch /scratch/file && echo row >>/db/data/table && wc -l </db/data/table";
        assert_eq!(namespace.exec("db", script).trim(), rows);
        namespace.kubectl("delete pod db");
    }
}

/// As `with-volumes:1`.
fn import_busybox_with_volumes(cluster: &Cluster, volumes: Value) {
    let unpacked = tempfile::tempdir().unwrap();
    let at = |name: &str| unpacked.path().join(name);
    let read = |name: &str| serde_json::from_slice::<Value>(&fs::read(at(name)).unwrap()).unwrap();
    output(Command::new("tar").arg("-xf").arg(cluster.image("busybox.tar")).current_dir(&unpacked));

    let original = &read("manifest.json")[0];
    let mut config = read(original["Config"].as_str().unwrap());
    config["config"]["Volumes"] = volumes;
    let manifest =
        json!([{"Config": "config.json", "RepoTags": ["with-volumes:1"], "Layers": original["Layers"]}]);
    fs::write(at("config.json"), config.to_string()).unwrap();
    fs::write(at("manifest.json"), manifest.to_string()).unwrap();

    output(
        Command::new("tar")
            .args([
                "-cf",
                "image.tar",
                "manifest.json",
                "config.json",
                original["Layers"][0].as_str().unwrap(),
            ])
            .current_dir(&unpacked),
    );
    output(&mut cluster.isopod("images", &["import".as_ref(), at("image.tar").as_os_str()]));
}

pub fn a_dead_mount_is_named_and_blocks_no_restart(cluster: &Cluster) {
    // Nobody serves this file system.
    let Ok(device) = fs::File::options().read(true).write(true).open("/dev/fuse") else {
        return prerequisites::kernel_lacks("FUSE");
    };
    let nas = Mounted(cluster.directory.join("nas"));
    fs::create_dir(&nas.0).unwrap();
    let options = format!("fd={},rootmode=40000,user_id=0,group_id=0,allow_other", device.as_raw_fd());
    mount(Some("nas"), &nas.0, Some("fuse"), MsFlags::empty(), Some(options.as_str())).unwrap();

    let namespace = cluster.namespace("dead-mount");
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "media"}, "spec": {
        "volumes": [{"name": "films", "hostPath": {"path": nas.0.join("films"), "type": "Directory"}}],
        "containers": [{"name": "c", "image": BUSYBOX, "volumeMounts": [{"name": "films", "mountPath": "/films"}]}]}});
    namespace.apply(&pod.to_string());
    until("the event", || namespace.kubectl("get events").contains("nas/films did not answer").then_some(()));

    let server = cluster.server_pid();
    kill(Pid::from_raw(server), Signal::SIGTERM).unwrap();
    until("the server's end", || fs::read_link(format!("/proc/{server}/exe")).err());
    cluster.up();
    namespace.kubectl("delete pod media --timeout=60s");
}
