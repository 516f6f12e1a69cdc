use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitStatus, Output};
use std::sync::Arc;
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags};
use serde_json::json;
use tokio::sync::Notify;

use super::*;
use crate::volumes::mounter::Mounts;

/// Replaces `iscsiadm` and `multipath`. A login to 192.0.2.N creates session N with LUN 3 as `sdN`; 192.0.2.9 is down.
const FAKE_PROGRAM: &str = r#"#!/bin/sh
cd "$(dirname "$0")" || exit 1
echo "$*" >>log
case "$*" in
*192.0.2.9*--discover) exit 4;;
*show) printf '%s\n' '# BEGIN RECORD' 'iface.iscsi_ifacename = default' 'iface.hwaddress = <empty>' 'iface.transport_name = tcp';;
*--logout) exit 21;;
*--login)
  address=${4%:*}; n=${address##*.}
  session=sys/class/iscsi_session/session$n connection=sys/class/iscsi_connection/connection$n:0 device=sys/devices/host$n/session$n
  mkdir -p dev $session $connection sys/class/scsi_host/host$n sys/block/sd$n/device $device/target$n:0:0/$n:0:0:3/block/sd$n
  ln -sfn "$PWD/$device" $session/device
  echo "$6" >$session/targetname; echo "$8" >$session/ifacename
  echo $address >$connection/persistent_address; echo 3260 >$connection/persistent_port
  touch dev/sd$n; exit 15;;
esac
"#;

fn fake_host(root: &Path) -> Host {
    let (script, program) = (root.join("script"), root.join("program"));
    std::fs::write(&script, FAKE_PROGRAM).unwrap();
    // Copied by another process: executing a file written here fails with ETXTBSY if another test forks meanwhile.
    assert!(std::process::Command::new("install").arg(script).arg(&program).status().unwrap().success());
    Host {
        mounter: Mounter::default(),
        iscsiadm: program.clone(),
        multipath: program,
        dev: root.join("dev"),
        sys: root.join("sys"),
        multipath_timeout: Duration::ZERO,
    }
}

/// The commands that the fake host has run.
fn commands(root: &Path) -> Vec<String> {
    std::fs::read_to_string(root.join("log")).unwrap_or_default().lines().map(String::from).collect()
}

fn count(root: &Path, suffix: &str) -> usize {
    commands(root).iter().filter(|command| command.ends_with(suffix)).count()
}

fn block_disk(initiator: &str) -> Disk {
    let source =
        json!({"targetPortal": "192.0.2.1", "iqn": disk().iqn, "lun": 3, "initiatorName": initiator});
    Disk::new(&apimachinery::object::typed::<Source>(&source).unwrap(), "data", true)
}

fn disk() -> Disk {
    let portals = vec!["192.0.2.1".into(), "192.0.2.2".into()];
    Disk {
        portals,
        iqn: "iqn.2026-01.example:disk".into(),
        lun: 3,
        interface: "default".into(),
        ..Disk::default()
    }
}

#[test]
fn portals_have_a_port() {
    for (text, expected) in [
        ("192.0.2.1", "192.0.2.1:3260"),
        ("192.0.2.1:3261", "192.0.2.1:3261"),
        ("target.example", "target.example:3260"),
        ("2001:db8::1", "[2001:db8::1]:3260"),
        ("[2001:db8::1]", "[2001:db8::1]:3260"),
        ("[2001:db8::1]:3261", "[2001:db8::1]:3261"),
    ] {
        assert_eq!(portal(text), expected);
    }
}

#[tokio::test]
async fn attach_logs_in_with_chap_and_detach_logs_out() {
    let root = tempfile::tempdir().unwrap();
    let host = fake_host(root.path());
    let single = Disk { portals: vec!["192.0.2.1".into(), "192.0.2.1:3260".into()], ..disk() };
    let secret = BTreeMap::from([
        ("node.session.auth.username".to_owned(), "me".to_owned()),
        ("node.session.auth.username_in".to_owned(), String::new()),
    ]);
    let usage = Usage { session_secret: secret, ..Usage::default() };
    assert_eq!(host.attach(&single, &usage).await.unwrap(), host.dev.join("sd1"));
    assert_eq!(std::fs::read_to_string(host.sys.join("class/scsi_host/host1/scan")).unwrap(), "- - 3");
    host.detach(&single, &[]).await.unwrap();
    let node = "-m node -p 192.0.2.1:3260 -T iqn.2026-01.example:disk -I default";
    let discovery = "-m discoverydb -t sendtargets -p 192.0.2.1:3260 -I default";
    let expected = [
        format!("{discovery} -o new"),
        format!("{discovery} --discover"),
        format!("{node} -o update -n node.session.scan -v manual"),
        format!("{node} -o update -n node.session.auth.authmethod -v CHAP"),
        format!("{node} -o update -n node.session.auth.username -v me"),
        format!("{node} --login"),
        format!("{node} -o update -n node.startup -v manual"),
        format!("{node} --logout"),
        format!("{node} -o delete"),
    ];
    assert_eq!(commands(root.path()), expected);
}

#[test]
fn a_disk_is_in_use_while_a_pod_has_it() {
    let place = Path::new("/k/plugins/kubernetes.io/iscsi/iface-default/a b");
    let global = "36 25 8:16 / /k/plugins/kubernetes.io/iscsi/iface-default/a\\040b rw - ext4 /dev/sdb rw\n";
    let pod = "37 25 8:16 / /k/pods/u/volumes/kubernetes.io~iscsi/v rw - ext4 /dev/sdb rw\n";
    let other = "38 25 8:32 / /other rw - ext4 /dev/sdc rw\n";
    let is_shared = |table: &str| is_shared(&MountTable(table.into()), place);
    assert!(is_shared(&[global, pod, other].concat()));
    assert!(!is_shared(&[global, other].concat()));
    assert!(!is_shared(other));
    assert!(!is_shared(&[global, &global.replace("iface-default", "iface-other")].concat()));
}

#[test]
fn attached_disks_are_restored_from_their_records() {
    let root = tempfile::tempdir().unwrap();
    let place = global_path(root.path(), &disk());
    std::fs::create_dir_all(&place).unwrap();
    std::fs::write(record(&place), serde_json::to_string(&disk()).unwrap()).unwrap();
    assert_eq!(recorded(root.path()), [(place, disk())]);
}

#[test]
fn records_of_earlier_versions_are_readable() {
    let old = r#"{"portals":["192.0.2.1","192.0.2.2"],"iqn":"iqn.2026-01.example:disk","lun":3,"interface":"default"}"#;
    assert_eq!(serde_json::from_str::<Disk>(old).unwrap(), disk());
    let path = "/k/plugins/kubernetes.io/iscsi/iface-default/192.0.2.1:3260-iqn.2026-01.example:disk-lun-3";
    assert_eq!(global_path(Path::new("/k"), &disk()), Path::new(path));
}

#[tokio::test]
async fn attach_prefers_the_multipath_device_and_tolerates_failed_portals() {
    for (portals, holder, expected, discoveries) in [
        ("1 2", "mpath-36", Some("dm-0"), 2),
        ("1 2", "LVM-x", Some("sd1"), 2),
        ("2", "mpath-36", Some("dm-0"), 1),
        ("9 1", "", Some("sd1"), 6),
        ("9 1 2", "mpath-36", Some("dm-0"), 4),
        ("9", "", None, 1),
    ] {
        let root = tempfile::tempdir().unwrap();
        let host = fake_host(root.path());
        std::fs::create_dir_all(host.sys.join("block/sd2/holders/dm-0")).unwrap();
        atomic_file::replace(&host.sys.join("block/dm-0/dm/uuid"), holder.as_bytes()).unwrap();
        let wanted = Disk { portals: portals.split(' ').map(|n| format!("192.0.2.{n}")).collect(), ..disk() };
        let device = host.attach(&wanted, &Usage::default()).await.ok();
        assert_eq!(device, expected.map(|name| host.dev.join(name)), "{portals} {holder}");
        assert_eq!(count(root.path(), "--discover"), discoveries, "{portals}");
        host.detach(&wanted, &[]).await.unwrap();
        assert_eq!(count(root.path(), "/dm-0"), usize::from(expected == Some("dm-0")), "flushes");
    }
}

#[tokio::test]
async fn detach_keeps_what_other_volumes_use() {
    for (other, deleted, logouts) in [
        (Disk { iqn: "iqn.other".into(), ..disk() }, true, 2),
        (Disk { lun: 4, ..disk() }, true, 0),
        (Disk { lun: 4, portals: vec!["192.0.2.2".into()], ..disk() }, true, 1),
        (Disk { block: true, ..disk() }, false, 0),
    ] {
        let root = tempfile::tempdir().unwrap();
        let host = fake_host(root.path());
        host.attach(&disk(), &Usage::default()).await.unwrap();
        host.detach(&disk(), std::slice::from_ref(&other)).await.unwrap();
        assert_eq!(host.sys.join("block/sd1/device/delete").exists(), deleted, "{other:?}");
        assert_eq!(count(root.path(), "--logout"), logouts, "{other:?}");
    }
}

#[tokio::test]
async fn initiator_name_gets_an_interface_of_its_own() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path();
    let (host, usage, link) = (fake_host(root), Usage::default(), root.join("link"));
    publish(&host, root, &block_disk("iqn.a"), &usage, &link, async { Ok(()) }).await.unwrap();
    for (rejected, reason) in [
        (block_disk("iqn.b"), "another initiator"),
        (Disk { interface: "a/b".into(), ..block_disk("") }, "not a valid"),
    ] {
        let error = publish(&host, root, &rejected, &usage, &link, async { Ok(()) }).await.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
    detach_unused(&host, root).await.unwrap();
    let all = commands(root);
    let operations: Vec<&str> =
        all.iter().filter_map(|c| c.strip_prefix("-m iface -I 192.0.2.1:3260:data -o ")).collect();
    assert_eq!(
        operations,
        ["new", "update -n iface.initiatorname -v iqn.a", "update -n iface.transport_name -v tcp", "delete"]
    );
    assert_eq!(count(root, "-I 192.0.2.1:3260:data --login"), 1);
}

#[tokio::test]
async fn a_block_volume_stays_attached_until_its_last_pod_is_gone() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path();
    let (host, wanted) = (fake_host(root), block_disk(""));
    // A link from before a reboot, whose target is another disk now.
    atomic_file::replace(&host.dev.join("sd7"), b"").unwrap();
    replace_link(&host.dev.join("sd7"), &global_path(root, &wanted)).unwrap();
    for pod in ["pods/a", "pods/b"] {
        let link = root.join(pod).join(POD_DEVICES).join("data");
        publish(&host, root, &wanted, &Usage::default(), &link, async { Ok(()) }).await.unwrap();
        assert!(link.canonicalize().unwrap().ends_with("dev/sd1"));
    }
    assert_eq!(count(root, "--login"), 1);
    for (pod, logouts, records) in [("pods/a", 0, 1), ("pods/b", 1, 0)] {
        std::fs::remove_dir_all(root.join(pod)).unwrap();
        detach_unused(&host, root).await.unwrap();
        assert_eq!((count(root, "--logout"), recorded(root).len()), (logouts, records), "{pod}");
    }
}

#[test]
fn a_second_path_to_the_kubelets_directory_is_no_use_of_a_disk() {
    let global = "plugins/kubernetes.io/iscsi/iface-default/a";
    let lines = |path: &str| {
        ["/k", "/mnt/data"].map(|root| format!("36 25 8:16 / {root}/{path} rw - ext4 /dev/sdb rw\n")).concat()
    };
    let is_shared = |table: &str| is_shared(&MountTable(table.into()), &Path::new("/k").join(global));
    assert!(!is_shared(&lines(global)));
    assert!(is_shared(&[lines(global), lines("pods/u/volumes/kubernetes.io~iscsi/v")].concat()));
}

/// Runs the fake host's program and no other. `fsck` lasts until it is told to finish.
#[derive(Default)]
struct SlowCheck {
    started: Notify,
    finish: Notify,
}

#[async_trait]
impl Mounts for SlowCheck {
    fn table(&self) -> io::Result<MountTable> {
        Ok(MountTable(Vec::new()))
    }

    fn mount(
        &self,
        _: Option<&Path>,
        _: &Path,
        _: Option<&str>,
        _: MsFlags,
        _: Option<&str>,
    ) -> nix::Result<()> {
        Ok(())
    }

    fn unmount(&self, _: &Path, _: MntFlags) -> nix::Result<()> {
        Ok(())
    }

    async fn run(&self, program: &Path, arguments: &[&str]) -> io::Result<Output> {
        if program.is_absolute() {
            let real = Mounter::default();
            return real.run(program, arguments).await;
        }
        if program == Path::new("fsck") {
            self.started.notify_one();
            self.finish.notified().await;
        }
        let said = if program == Path::new("blkid") { "TYPE=ext4" } else { "" };
        Ok(Output { status: ExitStatus::from_raw(0), stdout: said.into(), stderr: Vec::new() })
    }
}

#[tokio::test]
async fn a_disk_stays_attached_until_the_check_for_a_deleted_pod_has_ended() {
    let (temporary, check) = (tempfile::tempdir().unwrap(), Arc::new(SlowCheck::default()));
    let root = temporary.path();
    let host = Host { mounter: Mounter(check.clone()), ..fake_host(root) };
    let wanted = Disk { block: false, ..block_disk("") };
    let (usage, path) = (Usage::default(), root.join("pod"));
    let setup = publish(&host, root, &wanted, &usage, &path, async { Ok(()) });
    tokio::select! {
        outcome = setup => panic!("the disk was not checked: {outcome:?}"),
        () = check.started.notified() => {}
    }
    assert!(detach_unused(&host, root).await.is_err());
    assert!(!host.sys.join("block/sd1/device/delete").exists());
    assert_eq!((count(root, "--logout"), in_use(root).len()), (0, 1));

    check.finish.notify_one();
    let detached = async {
        while detach_unused(&host, root).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), detached).await.unwrap();
    assert_eq!((count(root, "--logout"), in_use(root).len()), (1, 0));
}

#[tokio::test]
async fn a_disk_that_is_slow_holds_up_no_other() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path();
    let check = Arc::new(SlowCheck::default());
    let host = Host { mounter: Mounter(check.clone()), ..fake_host(root) };
    let slow = Disk { block: false, ..block_disk("") };
    let other = Disk { iqn: "iqn.other".into(), portals: vec!["192.0.2.2".into()], ..block_disk("") };
    let (usage, [path, link]) = (Usage::default(), ["pod", "link"].map(|name| root.join(name)));
    let come_and_go = async {
        check.started.notified().await;
        publish(&host, root, &other, &usage, &link, async { Ok(()) }).await.unwrap();
        assert!(detach_unused(&host, root).await.is_err(), "the slow disk is left for a retry");
    };
    tokio::select! {
        outcome = publish(&host, root, &slow, &usage, &path, async { Ok(()) }) => panic!("{outcome:?}"),
        outcome = tokio::time::timeout(Duration::from_secs(20), come_and_go) => outcome.unwrap(),
    }
    assert_eq!(in_use(root), [slow.unique_name()]);
}

#[tokio::test]
async fn a_disk_whose_record_is_empty_is_still_released() {
    for (portal, block) in [("my-nas.example:3260", false), ("[2001:db8::1]:3261", true)] {
        let root = tempfile::tempdir().unwrap();
        let disk = Disk { portals: vec![portal.into()], block, ..disk() };
        let place = global_path(root.path(), &disk);
        atomic_file::replace(&record(&place), b"").unwrap();
        assert_eq!(recorded(root.path()), [(place, disk)]);

        detach_unused(&fake_host(root.path()), root.path()).await.unwrap();
        assert_eq!(count(root.path(), "--logout"), 1);
        assert_eq!(recorded(root.path()), []);
    }
}
