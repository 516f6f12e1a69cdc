//! The node's iSCSI initiator: sessions through `iscsiadm`, SCSI and multipath devices through sysfs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mounts::entries;
use tokio::time::{Instant, sleep};

use super::{Disk, Error, Initiator, Usage};
use crate::host::locks::Locks;
use crate::volumes::disk::{is_being_prepared, run, succeed};
use crate::volumes::mounter::Mounter;

const DEVICE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_ATTEMPTS: usize = 5;
/// Failed portals are not retried after this time, because other volumes wait for the lock.
const RETRY_WINDOW: Duration = Duration::from_secs(30);
/// The exit codes of `iscsiadm` for a session that exists already, and for one that is gone.
const SESSION_EXISTS: i32 = 15;
const NOTHING_FOUND: [i32; 2] = [2, 21];

/// By portal: a discovery resets the credentials that were set for any of its targets.
static LOGINS: Locks = Locks::new();

/// The programs and directories of the host.
#[derive(Clone)]
pub(super) struct Host {
    pub mounter: Mounter,
    pub iscsiadm: PathBuf,
    pub multipath: PathBuf,
    pub dev: PathBuf,
    pub sys: PathBuf,
    /// How long `multipathd` gets to combine the paths of a disk with several portals.
    pub multipath_timeout: Duration,
}

impl Host {
    pub fn new(mounter: &Mounter) -> Host {
        Host {
            mounter: mounter.clone(),
            iscsiadm: "iscsiadm".into(),
            multipath: "multipath".into(),
            dev: "/dev".into(),
            sys: "/sys".into(),
            multipath_timeout: Duration::from_secs(10),
        }
    }
}

fn attribute(directory: &Path, name: &str) -> String {
    std::fs::read_to_string(directory.join(name)).unwrap_or_default().trim().to_owned()
}

fn names(directory: &Path) -> Vec<String> {
    let paths = entries(directory).unwrap_or_default();
    paths.iter().filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect()
}

impl Host {
    /// Logs in to the disk's portals. Returns its multipath device if there is one, or else its first path.
    pub async fn attach(&self, disk: &Disk, usage: &Usage) -> Result<PathBuf, Error> {
        if let Some(initiator) = &disk.initiator {
            self.create_interface(&disk.interface, initiator).await?;
        }
        let mut pending = disk.addresses();
        let timeout = if pending.len() > 1 { self.multipath_timeout } else { Duration::ZERO };
        let mut paths: Vec<String> = Vec::new();
        let mut last_error = Error::NoPortal;
        let started = Instant::now();
        for attempt in 1..=MAX_ATTEMPTS {
            for portal in std::mem::take(&mut pending) {
                match self.attach_path(disk, &portal, usage).await {
                    Ok(device) => paths.push(device),
                    Err(error) => {
                        last_error = Error::Attach { portal: portal.clone(), error: Box::new(error) };
                        pending.push(portal);
                    }
                }
            }
            let is_redundant = paths.len() > 1 && attempt > 1;
            if pending.is_empty() || paths.is_empty() || is_redundant || started.elapsed() > RETRY_WINDOW {
                break;
            }
        }
        let Some(first) = paths.first() else { return Err(last_error) };
        if !pending.is_empty() {
            tracing::warn!(
                iqn = disk.iqn,
                lun = disk.lun,
                error = %last_error,
                "an iSCSI disk is attached without some of its paths"
            );
        }
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(device) = self.multipath_device(&paths) {
                return Ok(self.dev.join(device));
            }
            if Instant::now() >= deadline {
                return Ok(self.dev.join(first));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Creates a copy of an interface with another initiator name.
    async fn create_interface(&self, name: &str, initiator: &Initiator) -> Result<(), Error> {
        if name == initiator.template {
            return Err(Error::InterfaceIsTemplate(name.to_owned()));
        }
        let template = self.admin(&["-m", "iface", "-I", &initiator.template], &["-o", "show"], &[]).await?;
        let mut settings: BTreeMap<&str, &str> =
            template.lines().filter_map(|line| line.split_once(" = ")).collect();
        settings.retain(|key, value| {
            key.starts_with("iface.") && *key != "iface.iscsi_ifacename" && *value != "<empty>"
        });
        settings.insert("iface.initiatorname", &initiator.name);
        let interface = ["-m", "iface", "-I", name];
        self.admin(&interface, &["-o", "new"], &[SESSION_EXISTS]).await?;
        for (key, value) in settings {
            self.admin(&interface, &["-o", "update", "-n", key, "-v", value], &[SESSION_EXISTS]).await?;
        }
        Ok(())
    }

    /// Attaches the disk through one portal, and returns the name of its SCSI device.
    async fn attach_path(&self, disk: &Disk, portal: &str, usage: &Usage) -> Result<String, Error> {
        if self.session(disk, portal).is_none() {
            self.log_in(disk, portal, usage).await?;
        }
        let session = self.session(disk, portal).ok_or(Error::NoSession)?;
        let adapter = session.parent().and_then(Path::file_name).ok_or(Error::NoScsiHost)?;
        let scan = self.sys.join("class/scsi_host").join(adapter).join("scan");
        // Any channel and target, but only this LUN.
        let scanned = tokio::fs::write(&scan, format!("- - {}", disk.lun)).await;
        scanned.map_err(atomic_file::at(&scan))?;
        let deadline = Instant::now() + DEVICE_TIMEOUT;
        while Instant::now() < deadline {
            if let Some(device) = self.device(disk, portal).filter(|name| self.dev.join(name).exists()) {
                return Ok(device);
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(Error::NoDevice { lun: disk.lun, iqn: disk.iqn.clone() })
    }

    async fn log_in(&self, disk: &Disk, portal: &str, usage: &Usage) -> Result<(), Error> {
        let _guard = LOGINS.lock(portal).await;
        let discovery = ["-m", "discoverydb", "-t", "sendtargets", "-p", portal, "-I", &disk.interface];
        let node = ["-m", "node", "-p", portal, "-T", &disk.iqn, "-I", &disk.interface];
        self.admin(&discovery, &["-o", "new"], &[]).await?;
        self.authenticate(&discovery, "discovery.sendtargets.auth.authmethod", &usage.discovery_secret)
            .await?;
        self.admin(&discovery, &["--discover"], &[]).await?;
        // Keeps the target's other LUNs off this node. Old versions of open-iscsi lack the setting.
        let _ = self.admin(&node, &["-o", "update", "-n", "node.session.scan", "-v", "manual"], &[]).await;
        self.authenticate(&node, "node.session.auth.authmethod", &usage.session_secret).await?;
        self.admin(&node, &["--login"], &[SESSION_EXISTS]).await?;
        // A target that is gone must not hold up the next boot.
        self.admin(&node, &["-o", "update", "-n", "node.startup", "-v", "manual"], &[]).await.map(drop)
    }

    async fn authenticate(
        &self,
        of: &[&str],
        method: &str,
        secret: &BTreeMap<String, String>,
    ) -> Result<(), Error> {
        if secret.is_empty() {
            return Ok(());
        }
        let chap = [(method.to_owned(), "CHAP".to_owned())];
        // Secrets often list the keys of mutual CHAP without a value.
        let given = secret.iter().filter(|(_, value)| !value.is_empty());
        for (name, value) in chap.iter().map(|(name, value)| (name, value)).chain(given) {
            let update = [of, &["-o", "update", "-n", name, "-v", value]].concat();
            let (code, _) = run(&self.mounter, &self.iscsiadm, &update).await?;
            // The output is left out of the error: it repeats the secret.
            if code != 0 {
                return Err(Error::SettingRefused { name: name.clone(), code });
            }
        }
        Ok(())
    }

    /// Removes the disk's devices, sessions and interface, except those that the `others` still need.
    pub async fn detach(&self, disk: &Disk, others: &[Disk]) -> Result<(), Error> {
        let paths = self.paths(disk);
        let multipath = self.multipath_device(&paths);
        if paths.iter().chain(&multipath).any(|name| is_being_prepared(&self.dev.join(name))) {
            return Err(Error::BeingPrepared { lun: disk.lun, iqn: disk.iqn.clone() });
        }
        // One multipath device spans all paths to a LUN, whichever volume attached them.
        let shares_lun = others.iter().any(|other| other.iqn == disk.iqn && other.lun == disk.lun);
        if !shares_lun {
            self.remove_devices(disk).await;
        }
        for portal in disk.addresses() {
            let shares_session = others.iter().any(|other| {
                other.iqn == disk.iqn
                    && other.interface == disk.interface
                    && other.addresses().contains(&portal)
            });
            if !shares_session {
                let node = ["-m", "node", "-p", &portal, "-T", &disk.iqn, "-I", &disk.interface];
                self.admin(&node, &["--logout"], &NOTHING_FOUND).await?;
                self.admin(&node, &["-o", "delete"], &NOTHING_FOUND).await?;
            }
        }
        let owns_interface =
            disk.initiator.as_ref().is_some_and(|initiator| initiator.template != disk.interface);
        let shares_interface = others.iter().any(|other| other.interface == disk.interface);
        if owns_interface && !shares_interface {
            // Not fatal: creating the interface may be what failed.
            let deleted =
                self.admin(&["-m", "iface", "-I", &disk.interface], &["-o", "delete"], &NOTHING_FOUND).await;
            if let Err(error) = deleted {
                tracing::warn!(interface = disk.interface, %error, "failed to delete an iSCSI interface");
            }
        }
        Ok(())
    }

    /// Flushes the multipath device and deletes the SCSI devices, which would go stale in a session that stays open.
    async fn remove_devices(&self, disk: &Disk) {
        let paths = self.paths(disk);
        if let Some(name) = self.multipath_device(&paths) {
            let device = self.dev.join(name).display().to_string();
            if let Err(error) = succeed(&self.mounter, &self.multipath, &["-f", &device], &[]).await {
                tracing::warn!(%device, %error, "failed to flush a multipath device");
            }
        }
        for device in paths {
            if let Err(error) =
                tokio::fs::write(self.sys.join("block").join(&device).join("device/delete"), "1").await
            {
                tracing::warn!(%device, %error, "failed to delete a SCSI device");
            }
        }
    }

    /// Runs an `iscsiadm` operation on a record.
    async fn admin(&self, record: &[&str], operation: &[&str], accepted: &[i32]) -> Result<String, Error> {
        Ok(succeed(&self.mounter, &self.iscsiadm, &[record, operation].concat(), accepted).await?)
    }

    /// Whether `link` resolves to the disk's multipath device or, if it has none, to one of its paths.
    pub fn is_device_of(&self, disk: &Disk, link: &Path) -> bool {
        let Ok(target) = link.canonicalize() else { return false };
        let paths = self.paths(disk);
        match self.multipath_device(&paths) {
            Some(name) => target.ends_with(name),
            None => paths.iter().any(|name| target.ends_with(name)),
        }
    }

    /// The sysfs device directory of the disk's session with a portal.
    fn session(&self, disk: &Disk, portal: &str) -> Option<PathBuf> {
        let sessions = self.sys.join("class/iscsi_session");
        let name = names(&sessions).into_iter().find(|name| {
            let (session, number) = (sessions.join(name), name.trim_start_matches("session"));
            let connection = self.sys.join(format!("class/iscsi_connection/connection{number}:0"));
            let address = attribute(&connection, "persistent_address");
            let port = attribute(&connection, "persistent_port");
            attribute(&session, "targetname") == disk.iqn
                && attribute(&session, "ifacename") == disk.interface
                && format!("{address}:{port}") == portal.replace(['[', ']'], "")
        })?;
        sessions.join(name).join("device").canonicalize().ok()
    }

    /// The name of the disk's SCSI device behind a portal. `/dev/disk/by-path` is ambiguous here: its names omit the
    /// initiator, and a target may show each initiator a different disk under the same LUN.
    fn device(&self, disk: &Disk, portal: &str) -> Option<String> {
        let session = self.session(disk, portal)?;
        names(&session).iter().find_map(|target| {
            let unit = format!("{}:{}", target.strip_prefix("target")?, disk.lun);
            names(&session.join(target).join(unit).join("block")).pop()
        })
    }

    fn paths(&self, disk: &Disk) -> Vec<String> {
        disk.addresses().iter().filter_map(|portal| self.device(disk, portal)).collect()
    }

    /// The name of the multipath device on top of any of `paths`. Other holders, such as LVM volumes, do not count.
    fn multipath_device(&self, paths: &[String]) -> Option<String> {
        let block = self.sys.join("block");
        let mut holders = paths.iter().flat_map(|name| names(&block.join(name).join("holders")));
        holders.find(|holder| attribute(&block.join(holder), "dm/uuid").starts_with("mpath-"))
    }
}
