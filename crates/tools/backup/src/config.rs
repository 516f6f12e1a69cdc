//! A server's flags about backups.

use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use apimachinery::cron::Schedule;
use data_dir::BACKUP_STATE;
use recovery::server::LocalServer;

/// Turns off a flag that `isopod up` remembers.
const NONE: &str = "none";
/// With fewer bytes per second, nodes would take a backup for stalled.
const UPLOAD_LIMITS: std::ops::RangeInclusive<f64> = 100e3..=100e9;

#[derive(Clone, Debug, clap::Args)]
#[group(id = "backups")]
pub struct Flags {
    /// Restic repository for backups: an absolute directory, s3://BUCKET/FOLDER, s3:https://HOST/BUCKET/FOLDER, or none
    #[arg(long, value_name = "DIR-OR-URL", value_parser = location, hide_env_values = true)]
    pub backup_repository: Option<String>,
    /// Another repository, with the same password, that gets each backup of the cluster too, such as sftp:HOST:DIR, or none
    #[arg(long, value_name = "DIR-OR-URL", value_parser = location, hide_env_values = true)]
    pub backup_second_repository: Option<String>,
    /// File with the repository's password. Keep a copy elsewhere: nothing can be restored without it
    #[arg(long, value_name = "FILE")]
    pub backup_password_file: Option<PathBuf>,
    /// File with NAME=VALUE lines for restic, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    #[arg(long, value_name = "FILE")]
    pub backup_env_file: Option<PathBuf>,
    /// CA certificates of the repository's server [default: the system's]
    #[arg(long, value_name = "FILE")]
    pub backup_ca_file: Option<PathBuf>,
    /// Backup schedule, in cron syntax and local time, or none
    #[arg(long, default_value = "30 3 * * *", value_name = "SCHEDULE")]
    pub backup_schedule_cron: String,
    /// Number of days whose last backup is kept
    #[arg(long, default_value_t = 7, value_name = "N")]
    pub backup_keep_daily: u16,
    /// Number of weeks whose last backup is kept
    #[arg(long, default_value_t = 4, value_name = "N")]
    pub backup_keep_weekly: u16,
    /// Number of months whose last backup is kept
    #[arg(long, default_value_t = 6, value_name = "N")]
    pub backup_keep_monthly: u16,
    /// Most bytes per second that a backup uploads, such as 500K or 2M, or none
    #[arg(long, value_name = "RATE")]
    pub backup_upload_limit: Option<UploadLimit>,
}

/// The value of `--backup-upload-limit`.
#[derive(Clone, Copy, Debug, Default)]
pub struct UploadLimit {
    pub bytes_per_second: Option<u64>,
}

impl std::str::FromStr for UploadLimit {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<UploadLimit, Self::Err> {
        if text == NONE {
            return Ok(UploadLimit::default());
        }

        let size = text.trim_end_matches("/s").trim_end_matches('B');
        let rate = [('k', 1e3), ('K', 1e3), ('M', 1e6), ('G', 1e9)]
            .into_iter()
            .find_map(|(unit, factor)| Some(size.strip_suffix(unit)?.parse::<f64>().ok()? * factor))
            .filter(|rate| UPLOAD_LIMITS.contains(rate))
            .ok_or("expected bytes per second between 100K and 100G, such as 2M, or none")?;
        Ok(UploadLimit { bytes_per_second: Some(rate as u64) })
    }
}

fn location(text: &str) -> Result<String, &'static str> {
    // The flag is remembered as it was written, and used from other working directories.
    let is_valid = text == NONE || text.starts_with('/') || text.contains(':');
    is_valid.then(|| text.to_owned()).ok_or("expected an absolute path, such as /mnt/backups, or a URL")
}

impl Flags {
    pub fn repository(&self) -> Option<&str> {
        self.backup_repository.as_deref().filter(|location| *location != NONE)
    }

    /// `None` also while backups are off.
    pub fn second_repository(&self) -> Option<&str> {
        self.repository().and(self.backup_second_repository.as_deref()).filter(|location| *location != NONE)
    }

    /// A repository that is merely not set may be a mistake, which must not silence the alerts.
    pub fn is_turned_off(&self) -> bool {
        self.backup_repository.as_deref() == Some(NONE)
    }

    pub fn check(&self) -> Result<()> {
        anyhow::ensure!(
            self.repository().is_none() || self.backup_password_file.is_some(),
            "--backup-repository needs --backup-password-file"
        );
        anyhow::ensure!(
            self.second_repository()
                .is_none_or(|second| Some(Path::new(second)) != self.repository().map(Path::new)),
            "--backup-second-repository must differ from --backup-repository"
        );
        self.schedule().map(drop)
    }

    pub fn schedule(&self) -> Result<Option<Schedule>> {
        let text = &self.backup_schedule_cron;
        let schedule = (text != NONE).then(|| Schedule::parse(text)).transpose();
        schedule.map_err(|why| anyhow!("--backup-schedule-cron {text:?}: {why}"))
    }
}

/// The flags, and the server that a command runs on.
#[derive(Clone, Debug)]
pub struct Config {
    pub flags: Flags,
    pub data_dir: PathBuf,
    pub node_name: String,
}

impl Config {
    pub(crate) fn server(&self) -> LocalServer<'_> {
        LocalServer { data_dir: &self.data_dir, node_name: &self.node_name }
    }

    /// The data directory, for a command that takes a lock. This creates the directory for the state of backups in it,
    /// without which restic has no temporary files, and readers are not kept from a deletion.
    pub(crate) fn prepared_data_dir(&self) -> Result<&Path> {
        self.server().state_dir()?;
        Ok(&self.data_dir)
    }

    /// The same configuration, with the two repositories swapped. `None` if there is no second repository.
    pub(crate) fn for_second_repository(&self) -> Option<Config> {
        let flags = Flags {
            backup_repository: Some(self.flags.second_repository()?.to_owned()),
            backup_second_repository: self.flags.backup_repository.clone(),
            ..self.flags.clone()
        };
        Some(Config { flags, ..self.clone() })
    }

    /// The file that names the backup whose snapshot has been restored, until its volumes are too.
    pub(crate) fn restore_marker(&self) -> PathBuf {
        self.data_dir.join(BACKUP_STATE).join("restoring")
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    fn with_repositories(first: &str, second: &str) -> Flags {
        let line = format!(
            "up --backup-password-file /password --backup-repository {first} --backup-second-repository {second}"
        );
        let matches = Flags::augment_args(clap::Command::new("up")).get_matches_from(line.split(' '));
        Flags::from_arg_matches(&matches).unwrap()
    }

    #[test]
    fn the_second_repository_differs_from_the_first_and_is_turned_off_with_it() {
        let both = with_repositories("/backups", "sftp:b:/backups");
        assert!(both.check().is_ok());
        assert_eq!(both.second_repository(), Some("sftp:b:/backups"));

        assert_eq!(with_repositories("/backups", "none").second_repository(), None);
        assert_eq!(with_repositories("none", "sftp:b:/backups").second_repository(), None);
        assert!(with_repositories("/backups", "/backups/").check().is_err());
    }
}
