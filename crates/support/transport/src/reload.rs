//! Loads a certificate again when its files change, so that it can be renewed without a restart.

use std::fmt::Display;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

/// What was made from a certificate's files, such as a TLS configuration. The files are checked on use, so it needs no
/// task.
#[derive(Debug)]
pub struct Reloaded<T> {
    value: T,
    files: Vec<PathBuf>,
    /// The state of the files from before `value` was loaded.
    loaded: Modified,
    interval: Duration,
    next_check: Instant,
}

/// When each file was last changed; `None` for one that is missing.
#[derive(Debug, PartialEq)]
pub struct Modified(Vec<Option<SystemTime>>);

impl Modified {
    fn read(files: &[PathBuf]) -> Modified {
        Modified(files.iter().map(|file| file.metadata().and_then(|file| file.modified()).ok()).collect())
    }
}

impl<T> Reloaded<T> {
    /// Loads the first value. The files are checked at most once in `interval`.
    pub fn new<E>(
        files: Vec<PathBuf>,
        interval: Duration,
        load: impl FnOnce() -> Result<T, E>,
    ) -> Result<Reloaded<T>, E> {
        let loaded = Modified::read(&files);
        Ok(Reloaded { value: load()?, files, loaded, interval, next_check: Instant::now() + interval })
    }

    /// The value, after loading it again if the files have changed.
    pub fn newest<E: Display>(&mut self, load: impl FnOnce() -> Result<T, E>) -> &T {
        if let Some(modified) = self.check() {
            self.replace(modified, load());
        }
        &self.value
    }

    /// The value as it was last loaded.
    pub fn current(&self) -> &T {
        &self.value
    }

    /// `Some` if the caller has to load the value again, and pass it to [`Reloaded::replace`].
    pub fn check(&mut self) -> Option<Modified> {
        let now = Instant::now();
        if now < self.next_check {
            return None;
        }

        self.next_check = now + self.interval;
        Some(Modified::read(&self.files)).filter(|modified| *modified != self.loaded)
    }

    /// Keeps the previous value after a failure, and tries again at the next check: a certificate and its key do not
    /// match between their two writes.
    pub fn replace(&mut self, modified: Modified, outcome: Result<T, impl Display>) {
        match outcome {
            Ok(value) => {
                tracing::info!(files = ?self.files, "reloaded a certificate");
                self.value = value;
                self.loaded = modified;
            }
            Err(error) => tracing::warn!(
                files = ?self.files,
                error = format!("{error:#}"),
                "failed to reload a certificate; the previous one stays in use"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_change_is_loaded_once_after_the_interval_and_a_failure_is_retried() {
        const INTERVAL: Duration = Duration::from_secs(10);
        let load = |value: u8| move || Ok::<_, &str>(value);
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut reloaded = Reloaded::new(vec![file.path().to_owned()], INTERVAL, load(1)).unwrap();

        file.as_file().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert_eq!(*reloaded.newest(load(2)), 1);

        for (outcome, want) in [(Err("the key does not match"), 1), (Ok(3), 3), (Ok(4), 3)] {
            tokio::time::advance(INTERVAL).await;
            assert_eq!(*reloaded.newest(|| outcome), want);
        }
    }
}
