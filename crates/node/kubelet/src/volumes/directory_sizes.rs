//! The sizes of `local-path` volumes, which share their file system and may have millions of files.
//!
//! Nobody waits long for a count: the last one stands until the next has ended in the background.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Counting files is costly, so the pause between two counts of a volume grows with their number.
const PAUSE_PER_FILE: Duration = Duration::from_millis(100);
const PAUSE_MIN: Duration = Duration::from_secs(2 * 60);
const PAUSE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// A volume that nobody has asked about for so long after its count was due is forgotten.
const FORGET_AFTER: Duration = Duration::from_secs(60 * 60);
/// A scrape asks about one volume after another, and has ten seconds.
const FIRST_COUNT_WITHIN: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Size {
    pub bytes: u64,
    pub inodes: u64,
}

#[derive(Clone, Copy)]
struct Known {
    size: Option<Size>,
    /// When to count again. `None` during a count.
    due: Option<Instant>,
}

#[derive(Clone, Default)]
pub struct DirectorySizes {
    known: Arc<Mutex<HashMap<PathBuf, Known>>>,
    /// Counting several volumes at once would overload their disk.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl DirectorySizes {
    /// The last size of `directory`; `None` until its first count has ended. `count` may block.
    pub async fn of(&self, directory: &Path, count: impl FnOnce() -> Size + Send + 'static) -> Option<Size> {
        let now = Instant::now();
        let last = {
            let mut all = self.known.lock();
            all.retain(|_, known| known.due.is_none_or(|due| now < due + FORGET_AFTER));
            let known = all.entry(directory.to_owned()).or_insert(Known { size: None, due: Some(now) });
            if known.due.take_if(|due| *due <= now).is_none() {
                return known.size;
            }
            known.size
        };

        let counting = erased::spawn(self.clone().count(directory.to_owned(), count));
        match last {
            Some(last) => Some(last),
            None => tokio::time::timeout(FIRST_COUNT_WITHIN, counting).await.ok()?.ok()?,
        }
    }

    async fn count(self, directory: PathBuf, count: impl FnOnce() -> Size + Send + 'static) -> Option<Size> {
        let _turn = self.turn.lock().await;
        let size = erased::spawn_blocking(count).await.ok();

        let files = size.map_or(0, |size| u32::try_from(size.inodes).unwrap_or(u32::MAX));
        let due = Instant::now() + (PAUSE_PER_FILE * files).clamp(PAUSE_MIN, PAUSE_MAX);
        self.known.lock().insert(directory, Known { size, due: Some(due) });
        size
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_volume_is_counted_again_only_after_a_pause_that_grows_with_its_files() {
        let sizes = DirectorySizes::default();
        // The clock stands still while a count blocks, and the sleep lets that end.
        let ask_after = async |seconds: u64, bytes: u64| {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            sizes.of(Path::new("/volume"), move || Size { bytes, inodes: 6000 }).await.map(|size| size.bytes)
        };

        assert_eq!(ask_after(0, 1).await, Some(1));
        assert_eq!(ask_after(590, 2).await, Some(1));
        assert_eq!(ask_after(20, 3).await, Some(1), "the last size stands during a count");
        assert_eq!(ask_after(1, 4).await, Some(3));
    }
}
