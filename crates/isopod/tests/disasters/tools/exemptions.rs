//! The cases in which Isopod does not keep a rule yet. `ISOPOD_STRICT=1` turns all exemptions off.

#[derive(Clone, Copy, Debug)]
pub enum Exemption {
    /// Rule 1. `latest` chooses the newest backup of the cluster even if that lacks the data, and with `--claim` or
    /// `--bind-mount` even if the application has a newer backup of its own. The owner names the backup instead.
    LatestIsNotNewestWithData,
    /// Rule 3. A restore without ample room keeps only the files that differ, and its printed way back then refuses.
    WayBackNeedsRoom,
    /// Rule 3. A restore has made the database refuse the site, and is interrupted before it prints its way
    /// back. Nothing has recorded that command, so the owner makes the repair.
    InterruptedRestoreLeavesNoWayBack,
    /// Rule 4. A node whose disk is nearly full erases the files that a restore has replaced.
    FullDiskErasesReplacedFiles,
}

impl Exemption {
    /// Call this only when the case has occurred, because it reports each use.
    pub fn is_granted(self) -> bool {
        let is_granted = crate::setting("ISOPOD_STRICT", 0) == 0;
        if is_granted {
            println!("exempted: {self:?}");
        }
        is_granted
    }
}
