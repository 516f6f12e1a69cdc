//! Keeps a component's nftables tables in the kernel. While the kernel has the rules that were last sent, only
//! differences are sent. The whole table is sent at first, after a failure, and after another program has changed it.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use backoff::{Backoff, Delays};
use netwatch::{Changes, table_exists};
use tokio::time::Instant;

use crate::command::{Nft, apply, exists};
use crate::learned::learned_addresses;
use crate::table::Table;
use crate::watch::Watch;

/// The delays before a failed sync is tried again.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// The delays before a table that another program has changed is restored. They grow, so that two programs that both
/// claim a table do not rewrite it as fast as they can.
const RESTORE: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
/// How long no other program may change a restored table, for the [`RESTORE`] delay to return to its minimum.
const QUIET: Duration = Duration::from_secs(60);

/// What a sync sent to the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// Nothing was sent, because the table was up to date.
    Nothing,
    /// Only the changes were sent.
    Difference,
    /// The whole table was replaced.
    Whole,
}

/// Keeps the nftables tables of one name up to date in the kernel. There is one such table in each family (such as `ip`
/// or `ip6`) that is synced.
pub struct Driver {
    table: &'static str,
    /// The purpose of the rules, as a phrase for log messages, such as `for services`.
    subject: &'static str,
    /// For each family, whether the kernel's table is known to have the rules that were last sent.
    in_sync: BTreeMap<&'static str, bool>,
    watch: Watch,
    nft: Nft,
    /// When the tables that are out of sync are to be replaced. `None` if no replacement is scheduled.
    due: Option<Instant>,
    retry: Delays,
    restore: RestoreDelays,
    failures: u64,
}

impl Driver {
    pub fn new(table: &'static str, subject: &'static str) -> Driver {
        Driver {
            table,
            subject,
            in_sync: BTreeMap::new(),
            watch: Watch::open(),
            nft: Nft::default(),
            due: None,
            retry: RETRY.delays(),
            restore: RestoreDelays::default(),
            failures: 0,
        }
    }

    /// Whether the kernel's table of this family has the rules that were last sent. If not, the next sync replaces the
    /// whole table, so the caller need not compute a difference.
    pub fn is_in_sync(&self, family: &str) -> bool {
        self.in_sync.get(family) == Some(&true)
    }

    /// Makes the next sync of this family replace the table.
    pub fn invalidate(&mut self, family: &'static str) {
        self.in_sync.insert(family, false);
    }

    /// The number of nftables transactions that have failed in syncs so far.
    pub fn failures(&self) -> u64 {
        self.failures
    }

    /// Brings a family's table in the kernel up to date. `difference` has the nft commands for the changes since the
    /// last sync, and is used if the kernel still has the rules of that sync. Otherwise, or if it fails, `whole` is
    /// called for the transactions that replace the table; they are joined into one if the table exists already. After
    /// an error, sync again when [`Driver::due`] returns.
    pub async fn sync(
        &mut self,
        family: &'static str,
        difference: &str,
        whole: impl FnOnce() -> Vec<String>,
    ) -> io::Result<Applied> {
        self.catch_up();
        let was_in_sync = self.is_in_sync(family);
        if was_in_sync && difference.is_empty() {
            return Ok(Applied::Nothing);
        }

        // The table counts as unknown while it is written, in case this future is dropped.
        self.invalidate(family);
        let outcome = if was_in_sync && self.update(family, difference).await {
            Ok(Applied::Difference)
        } else {
            replace(family, self.table, whole()).await.map(|()| Applied::Whole)
        };
        self.in_sync.insert(family, outcome.is_ok());
        self.skip_own_events();

        if outcome.is_err() {
            self.failures += 1;
            self.due.get_or_insert_with(|| Instant::now() + self.retry.next_delay());
        } else if self.in_sync.values().all(|in_sync| *in_sync) {
            self.due = None;
            self.retry.reset();
        }
        outcome
    }

    /// Like [`Driver::sync`] with [`Table::full`], but a replaced table keeps the addresses that packets have added to
    /// its dynamic sets, such as the clients with session affinity. If that fails, the table is replaced without them.
    pub async fn sync_keeping_addresses(
        &mut self,
        family: &'static str,
        difference: &str,
        table: &mut Table,
    ) -> io::Result<Applied> {
        let (name, mut has_addresses) = (self.table, false);
        let whole = || {
            let learned = learned_addresses(family, name, table);
            has_addresses = !learned.is_empty();
            let mut steps = table.full();
            steps.extend(has_addresses.then_some(learned));
            steps
        };

        match self.sync(family, difference, whole).await {
            // The addresses can make the transaction too large, and the rules matter more.
            Err(error) if has_addresses => {
                let applied = self.sync(family, "", || table.full()).await?;
                tracing::warn!(table = name, %error, "failed to keep the addresses in dynamic nftables sets");
                Ok(applied)
            }
            outcome => outcome,
        }
    }

    /// Runs the `script` from [`Table::sweep`], which deletes unused chains. Returns whether it succeeded. If not, the
    /// chains stay, empty and unreferenced, until the table is replaced.
    pub async fn sweep(&mut self, script: &str) -> bool {
        if script.is_empty() {
            return true;
        }
        self.catch_up();
        let outcome = apply(script).await;
        self.skip_own_events();
        outcome
            .inspect_err(
                |error| tracing::warn!(table = self.table, %error, "failed to delete stale nftables chains"),
            )
            .is_ok()
    }

    /// Waits until a sync is due, after a failure or a change by another program. Safe to cancel.
    pub async fn due(&mut self) {
        loop {
            if let Some(due) = self.due {
                tokio::time::sleep_until(due).await;
                self.due = None;
                return;
            }
            let changes = self.watch.changed().await;
            self.note(&changes);
        }
    }

    /// Applies the script `difference` to the kernel's table. Returns whether it succeeded.
    async fn update(&mut self, family: &str, difference: &str) -> bool {
        let Err(error) = self.nft.apply(difference).await else { return true };
        self.failures += 1;
        tracing::warn!(
            family,
            table = self.table,
            %error,
            "an nftables transaction failed; replacing the whole table"
        );
        false
    }

    /// Processes the kernel's pending change events. Marks the tables that another program has changed as out of sync,
    /// and schedules their replacement.
    fn catch_up(&mut self) {
        let changes = self.watch.pending();
        self.note(&changes);
    }

    fn note(&mut self, changes: &Changes) {
        let table = self.table;
        self.mark_damaged(|family| changes.damaged(family, table));
    }

    /// Discards the change events of this driver's own transaction, which have all arrived when it ends. The events of
    /// a firewall reload may be among them, so if other tables were touched, this checks that the driver's tables still
    /// exist.
    fn skip_own_events(&mut self) {
        let table = self.table;
        if self.watch.pending().touch_others(|name| name == table) {
            self.mark_damaged(|family| !table_exists(family, table));
        }
    }

    /// Marks the families for which `is_damaged` returns true as out of sync, and schedules their replacement.
    fn mark_damaged(&mut self, is_damaged: impl Fn(&str) -> bool) {
        let mut any = false;
        for (family, in_sync) in &mut self.in_sync {
            if *in_sync && is_damaged(family) {
                (*in_sync, any) = (false, true);
            }
        }
        if any {
            tracing::warn!(
                table = self.table,
                "another program removed or changed the nftables rules {}; restoring them",
                self.subject
            );
            let at = self.restore.schedule(Instant::now());
            self.due = Some(self.due.map_or(at, |due| due.min(at)));
        }
    }
}

/// Replaces a table by running the transactions in `steps`. If the table exists, they run as one transaction, so that
/// traffic never meets a partial table.
async fn replace(family: &str, table: &str, steps: Vec<String>) -> io::Result<()> {
    if steps.len() > 1 && exists(family, table).await {
        return apply(&steps.concat()).await;
    }
    for step in steps {
        apply(&step).await?;
    }
    Ok(())
}

/// The back-off for restoring a table that another program has changed. The delay is short after occasional damage, and
/// grows with repeated damage.
#[derive(Default)]
struct RestoreDelays {
    /// When the last restore was due, and how many restores there have been in a row. `None` before the first.
    last: Option<(Instant, u32)>,
}

impl RestoreDelays {
    /// Returns when to restore a table that was found damaged at `now`, and advances the back-off.
    fn schedule(&mut self, now: Instant) -> Instant {
        let before = self.last.filter(|(at, _)| now < *at + QUIET).map_or(0, |(_, count)| count);
        let count = before.saturating_add(1);
        let at = now + RESTORE.after(count);
        self.last = Some((at, count));
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restores_slow_down_while_damage_repeats() {
        let (mut delays, mut now) = (RestoreDelays::default(), Instant::now());
        assert!(delays.schedule(now) < now + 2 * RESTORE.first);
        for _ in 0..12 {
            now = delays.schedule(now);
        }
        assert!(delays.schedule(now) > now + RESTORE.max / 2);
        now += RESTORE.max + QUIET;
        assert!(delays.schedule(now) < now + 2 * RESTORE.first);
    }

    fn in_namespace(test: impl AsyncFnOnce(Driver) + Send + 'static) {
        if !testkit::netns::privileged() {
            return;
        }
        testkit::netns::Namespace::new().run(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async { test(Driver::new("ours", "of a test")).await });
        });
    }

    async fn sync(driver: &mut Driver, family: &'static str, difference: &str) -> Applied {
        let whole = || vec![format!("add table {family} ours\n"), format!("add chain {family} ours base\n")];
        driver.sync(family, difference, whole).await.unwrap()
    }

    async fn becomes_due(driver: &mut Driver) {
        tokio::time::timeout(Duration::from_secs(30), driver.due()).await.unwrap();
    }

    #[test]
    fn a_table_is_replaced_at_first_and_after_failures() {
        in_namespace(async |mut driver| {
            for (difference, applied) in [
                ("add chain ip ours a", Applied::Whole),
                ("", Applied::Nothing),
                ("add chain ip ours b", Applied::Difference),
                ("", Applied::Nothing),
                ("delete chain ip ours absent", Applied::Whole),
            ] {
                assert_eq!(sync(&mut driver, "ip", difference).await, applied, "{difference}");
                assert_eq!(driver.due, None);
            }
            assert!(driver.sync("ip6", "", || vec!["nonsense".to_owned()]).await.is_err());
            assert_eq!(driver.failures(), 2);
            // The success of another family does not cancel the retry.
            assert_eq!(sync(&mut driver, "ip", "add chain ip ours c").await, Applied::Difference);
            becomes_due(&mut driver).await;
            assert_eq!(sync(&mut driver, "ip6", "").await, Applied::Whole);
        });
    }

    #[test]
    fn the_tables_of_all_families_are_restored() {
        in_namespace(async |mut driver| {
            // At the start, then with damage that is noticed while idle, then only by the next sync.
            for (damage, waits) in [(false, false), (true, true), (true, false)] {
                if damage {
                    apply("flush ruleset").await.unwrap();
                }
                if waits {
                    becomes_due(&mut driver).await;
                }
                for family in ["ip", "ip6"] {
                    assert_eq!(sync(&mut driver, family, "").await, Applied::Whole, "{family} {waits}");
                    assert!(exists(family, "ours").await);
                }
            }
            apply("add table ip theirs").await.unwrap();
            assert_eq!(sync(&mut driver, "ip", "").await, Applied::Nothing);
            // A reload whose events arrive among those of a transaction.
            assert_eq!(sync(&mut driver, "ip", "flush ruleset").await, Applied::Difference);
            becomes_due(&mut driver).await;
            assert!(!driver.is_in_sync("ip") && !driver.is_in_sync("ip6"));
        });
    }
}
