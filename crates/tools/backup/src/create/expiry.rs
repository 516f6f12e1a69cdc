//! Deletes expired backups, and frees their space.

use anyhow::{Context, Result};
use jiff::{SignedDuration, Timestamp};
use journal::lock::{Extent, Loan, Lock};
use recovery::say;

use super::Run;
use crate::catalog::Catalog;
use crate::repository_use::RepositoryUse;
use crate::retention;

const WEEK: SignedDuration = SignedDuration::from_hours(7 * 24);

impl Run<'_> {
    /// `catalog` includes the new backup. Returns the lock for [`Run::prune`], if that is due.
    pub(super) fn expire(
        &mut self,
        lock: &Lock,
        catalog: &Catalog,
        is_scheduled: bool,
    ) -> Result<Option<RepositoryUse>> {
        let Some(deleting) = self.try_excluding_readers(lock)? else {
            say!(
                "note: no backup expires this time, because a restore or a verification is reading the repository"
            );
            return Ok(None);
        };

        // An earlier failure stands until there is another attempt.
        self.faults.expiry = None;
        self.forget_expired(catalog)?;
        let Some(since) = self.prune_deferred_since else { return Ok(None) };
        // A wrong clock may have recorded a time in the future.
        let waited = Timestamp::now().duration_since(since).abs();
        if is_prune_due(waited, is_scheduled, self.broken_uploads > 0) {
            return Ok(Some(deleting));
        }

        if self.broken_uploads > 0 {
            say!(
                "note: expired backups keep their space for now, so that the interrupted upload can continue"
            );
        }
        Ok(None)
    }

    /// Removes what a failed write has left, and applies the retention, which may have been lowered for that reason.
    pub(super) fn make_room(&mut self, lock: &Lock) -> Result<()> {
        let _deleting =
            self.try_excluding_readers(lock)?.context("a restore or a verification is reading it")?;
        self.restic.discard_failed_uploads(|| false)?;

        self.forget_expired(&Catalog::read(self.restic)?)?;
        if self.prune_deferred_since.is_some() {
            self.restic.prune()?;
            self.prune_deferred_since = None;
        }
        Ok(())
    }

    /// `None` while a restore runs on any server, or a command on this server reads the repository.
    fn try_excluding_readers(&self, lock: &Lock) -> Result<Option<RepositoryUse>> {
        match lock.try_add(Extent::cluster())? {
            true => RepositoryUse::try_delete(self.config),
            false => Ok(None),
        }
    }

    fn forget_expired(&mut self, catalog: &Catalog) -> Result<()> {
        let flags = &self.config.flags;
        let policy = retention::Policy {
            daily: flags.backup_keep_daily,
            weekly: flags.backup_keep_weekly,
            monthly: flags.backup_keep_monthly,
        };

        let expired = retention::expired(catalog, &self.backup.lineage.cluster, policy, Timestamp::now());
        if !expired.is_empty() {
            crate::delete::forget(self.restic, &expired)?;
            expired.iter().for_each(|backup| say!("deleted the expired backup {}", backup.name));
            self.prune_deferred_since.get_or_insert(self.backup.began);
            crate::application_status::forget(self.api, &expired)?;
        } else if policy.keeps_all() {
            // The repository may have become append-only.
            self.prune_deferred_since = None;
        }
        Ok(())
    }

    pub(super) fn prune(&mut self, _deleting: RepositoryUse, loan: &Loan) -> Result<()> {
        if crate::delete::prune_until_restore(self.config, self.restic, Some((self.api, loan)))? {
            self.prune_deferred_since = None;
        }
        Ok(())
    }
}

/// Pruning walks the whole repository, and deletes the data of interrupted uploads. Yet a volume that fails in every
/// backup must not let the repository grow without end.
fn is_prune_due(waited: SignedDuration, is_scheduled: bool, has_broken_upload: bool) -> bool {
    if has_broken_upload { waited >= WEEK * 2 } else { !is_scheduled || waited >= WEEK }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheduled_backups_prune_weekly_and_broken_uploads_get_another_week() {
        for (is_scheduled, has_broken_upload, days) in
            [(false, false, 0), (true, false, 7), (true, true, 14), (false, true, 14)]
        {
            let is_due = |day: &i64| {
                is_prune_due(SignedDuration::from_hours(24 * day), is_scheduled, has_broken_upload)
            };
            assert_eq!((0..99).find(is_due), Some(days));
        }
    }
}
