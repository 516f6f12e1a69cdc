//! Calls the program restic, 0.14 or later. Each of our restic snapshots holds one file or one tree.

mod host_name;
mod locks;
mod memory;
mod prune;
mod retries;
mod watchdog;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use mounts::Space;
use serde::Deserialize;
use serde_json::Value;

use self::host_name::HostName;
pub use self::memory::is_memory_scarce;
use self::retries::Retries;
pub use self::watchdog::Watched;
use crate::config::{Config, UploadLimit};
use crate::scratch::Scratch;

/// The tag and the host name of all our snapshots.
const OWNER: &str = "isopod";
const BUFFER_BYTES: usize = 256 << 10;
const OLDEST: Version = (0, 14);
const HAS_NO_SCAN: Version = (0, 15);
const HAS_REPAIR: Version = (0, 16);
const HAS_FEATURES: Version = (0, 17);
const REPORTS_MISSING_REPOSITORY: Version = (0, 17);
/// Restic reads nothing while it uploads several packs, and a node waits only so long for that. Below this many bytes
/// per second, packs get the smallest size, in MiB.
const SLOW_UPLOAD: u64 = 1_000_000;
const SMALL_PACKS: (&str, &str) = ("RESTIC_PACK_SIZE", "4");
const FEATURES: &str = "RESTIC_FEATURES";
/// Each FUSE mount can get another device number. Without this feature, restic then stores all directories anew.
const OMIT_DEVICE: &str = "device-id-for-hardlinks";

type Version = (u32, u32);

#[derive(Clone, Debug, Deserialize)]
pub struct Snapshot {
    pub id: String,
    pub paths: Vec<String>,
    pub tags: Vec<String>,
    /// The snapshot that restic has made this one from.
    pub original: Option<String>,
}

/// A snapshot's file, as `restic ls` describes it.
#[derive(Deserialize)]
pub struct Listed {
    #[serde(default)]
    pub size: u64,
    mtime: Timestamp,
}

impl Snapshot {
    /// The value of the tag `key=value`.
    pub fn tag(&self, key: &str) -> Option<&str> {
        self.tags.iter().find_map(|tag| tag.strip_prefix(key)?.strip_prefix('='))
    }

    /// `restic repair` rewrites a snapshot without the lost parts of its file, and it then passes all of restic's checks.
    pub fn is_rewritten(&self) -> bool {
        self.original.is_some()
    }

    fn full_path(&self, path: &[u8]) -> Vec<u8> {
        [b"/", self.file().as_bytes(), path].concat()
    }

    pub fn file(&self) -> &str {
        self.paths.first().and_then(|path| path.rsplit('/').next()).unwrap_or_default()
    }
}

pub struct Restic {
    location: String,
    password_file: PathBuf,
    ca_file: Option<PathBuf>,
    environment: BTreeMap<String, String>,
    state_dir: PathBuf,
    upload_limit: UploadLimit,
    version: OnceLock<Version>,
    can_omit_device: OnceLock<bool>,
    host_name: OnceLock<Option<HostName>>,
    /// Whether this command has reached the repository. From then on, restic may wait for the end of an outage.
    was_reached: AtomicBool,
    /// Lasts only for one command, since an older cache would hide damage of the repository.
    cache: OnceLock<Option<Scratch>>,
}

impl Restic {
    /// Checks the flags and their files, but does not reach the repository.
    pub fn new(config: &Config) -> Result<Restic> {
        let flags = &config.flags;
        let location = flags
            .repository()
            .context("no repository is set: add --backup-repository and --backup-password-file")?;
        let password_file =
            flags.backup_password_file.clone().context("--backup-repository needs --backup-password-file")?;
        // Only restic interprets this file, so that the repository also opens without Isopod.
        let password =
            std::fs::read(&password_file).with_context(|| format!("read {}", password_file.display()))?;
        ensure!(!password.trim_ascii().is_empty(), "the password file {} is empty", password_file.display());

        let environment =
            flags.backup_env_file.as_deref().map(read_environment).transpose()?.unwrap_or_default();
        let endpoint =
            environment.get("AWS_ENDPOINT_URL").cloned().or_else(|| std::env::var("AWS_ENDPOINT_URL").ok());
        if let Some(file) = &flags.backup_env_file {
            ensure!(
                !location.starts_with("s3://") || endpoint.is_some() || !environment.is_empty(),
                "{} sets no variable, so the backups would go to Amazon S3. Add AWS_ENDPOINT_URL and the keys, or for \
                 Amazon AWS_DEFAULT_REGION",
                file.display()
            );
        }

        Ok(Restic {
            location: in_restics_syntax(location, endpoint.as_deref()),
            // Restic runs in other working directories.
            password_file: std::path::absolute(password_file)?,
            ca_file: flags.backup_ca_file.as_ref().map(std::path::absolute).transpose()?,
            environment,
            state_dir: std::path::absolute(config.data_dir.join(data_dir::BACKUP_STATE))?,
            upload_limit: flags.backup_upload_limit.unwrap_or_default(),
            can_omit_device: OnceLock::new(),
            host_name: OnceLock::new(),
            version: OnceLock::new(),
            was_reached: AtomicBool::new(false),
            cache: OnceLock::new(),
        })
    }

    /// The repository's location, without a password that its URL may have.
    pub fn location(&self) -> String {
        match (self.location.split_once("://"), self.location.rsplit_once('@')) {
            (Some((scheme, _)), Some((_, rest))) => format!("{scheme}://{rest}"),
            _ => self.location.clone(),
        }
    }

    pub fn check_installed(&self) -> Result<()> {
        let (major, minor) = self.version()?;
        ensure!(
            (major, minor) >= OLDEST,
            "backups need restic {}.{} or later, not {major}.{minor}",
            OLDEST.0,
            OLDEST.1
        );
        Ok(())
    }

    fn version(&self) -> Result<Version> {
        if let Some(version) = self.version.get() {
            return Ok(*version);
        }
        let printed = self.run(&["version"])?;
        let version = parse_version(&printed)
            .with_context(|| format!("cannot find restic's version in {printed:?}"))?;
        Ok(*self.version.get_or_init(|| version))
    }

    pub fn is_local(&self) -> bool {
        self.location.starts_with('/')
    }

    /// The free space of the repository's disk. `None` if the repository is remote, or its file system reports none.
    pub fn free_bytes(&self) -> Option<u64> {
        let disk = self.is_local().then(|| Space::of(Path::new(&self.location)))?.ok()?;
        (disk.bytes > 0).then_some(disk.free_bytes)
    }

    /// Fails like a write to a full repository if fewer bytes are free.
    pub fn ensure_free(&self, bytes: u64) -> Result<()> {
        if bytes > 0 && self.free_bytes().is_some_and(|free| free < bytes) {
            return Err(anyhow::anyhow!("no space left for the rest of the backup").context(WriteFailed));
        }
        Ok(())
    }

    pub fn scratch(&self) -> io::Result<Scratch> {
        Scratch::new(&self.state_dir)
    }

    /// Where [`Restic::save_tree`] expects trees to be mounted.
    pub fn trees_dir(&self) -> PathBuf {
        self.state_dir.join("trees")
    }

    /// Where the last changes of updates' backups wait until restic has saved them.
    pub fn remainders_dir(&self) -> PathBuf {
        self.state_dir.join("remainders")
    }

    /// Checks that the repository has all that its snapshots need, without reading the files' data.
    pub fn check_structure(&self) -> Result<()> {
        if self.run(&["check", "--no-lock"]).is_ok() {
            return Ok(());
        }
        // Without a lock, the check also fails if another cluster prunes meanwhile.
        self.await_exclusive_lock()?;
        let checked = self.run(&["check", "--no-lock"]);
        checked.map(drop).with_context(|| format!("the repository is damaged; {}", self.repair_advice()))
    }

    pub fn repair_advice(&self) -> &'static str {
        match self.version() {
            Ok(version) if version >= HAS_REPAIR => "repair it with restic repair, or start a new one",
            _ => "repair it with restic 0.16 or later, or start a new one",
        }
    }

    /// Our snapshots; `None` if restic finds no repository.
    pub fn snapshots(&self) -> Result<Option<Vec<Snapshot>>> {
        self.check_installed()?;

        let command = self.command(&["snapshots", "--no-lock", "--json", "--tag", OWNER]);
        let retries = if self.was_reached.load(Ordering::Relaxed) {
            Retries::default()
        } else {
            Retries::of_first_contact()
        };

        match io::read_to_string(spawn_with(command, Stdio::null(), retries)?) {
            Ok(json) => {
                self.was_reached.store(true, Ordering::Relaxed);
                let snapshots: Option<_> =
                    serde_json::from_str(&json).context("read restic's list of snapshots")?;
                Ok(Some(snapshots.unwrap_or_default()))
            }
            Err(error) if means_no_repository(&error.to_string()) => Ok(None),
            Err(error) => Err(error).context(format!("cannot open the repository {}", self.location())),
        }
    }

    /// Whether this error of [`Restic::snapshots`] may mean that there is no repository, so that creating one is worth a try.
    pub fn may_be_missing(&self, error: &anyhow::Error) -> bool {
        self.version().is_ok_and(|version| may_mean_no_repository(&format!("{error:#}"), version))
    }

    pub fn init(&self) -> Result<()> {
        // Some releases would add a second master key to a repository that has only lost its configuration.
        let has_data = std::fs::read_dir(Path::new(&self.location).join("snapshots"))
            .is_ok_and(|mut all| all.next().is_some());
        ensure!(!has_data, "the repository {} is damaged: its file config is missing", self.location());
        self.run(&["init"])
            .map(drop)
            .with_context(|| format!("cannot create the repository {}", self.location()))
    }

    /// Saves what `write` produces, unless that fails. Returns its length.
    ///
    /// If this process is killed, restic may take that for the end of the file. So nothing that is saved here counts until
    /// an index, saved by [`Restic::save_whole`], names it.
    pub fn save(
        &self,
        file: &str,
        tags: &[String],
        write: impl FnOnce(&mut dyn Write) -> Result<()>,
    ) -> Result<u64> {
        // What `write` produces cannot be repeated.
        self.await_exclusive_lock().context(WriteFailed)?;
        self.save_once(file, tags, write)
    }

    /// Like [`Restic::save`] for a `write` that can be repeated, which spares a call of restic.
    pub fn save_repeatable(
        &self,
        file: &str,
        tags: &[String],
        write: impl Fn(&mut dyn Write) -> Result<()>,
    ) -> Result<u64> {
        self.retry_while_locked(|| self.save_once(file, tags, &write))
    }

    fn save_once(
        &self,
        file: &str,
        tags: &[String],
        write: impl FnOnce(&mut dyn Write) -> Result<()>,
    ) -> Result<u64> {
        let mut restic = self.start_backup(file, tags, Stdio::piped())?;
        let mut input =
            BufWriter::with_capacity(BUFFER_BYTES, Counted { out: &mut restic, bytes: 0, has_failed: false });
        let written = write(&mut input).and_then(|()| Ok(input.flush()?));
        let (Counted { bytes, has_failed, .. }, _) = input.into_parts();

        // If restic has stopped reading, its own message says why.
        if has_failed || written.is_ok() {
            finish_backup(restic, bytes)?;
        }
        written.map(|()| bytes)
    }

    /// Saves all of `content` or nothing, whenever this process is killed.
    pub fn save_whole(&self, file: &str, tags: &[String], content: &[u8]) -> Result<Snapshot> {
        let mut input = tempfile::tempfile_in(&self.state_dir).context("create a temporary file")?;
        input.write_all(content).context("write a temporary file")?;

        let id = self.retry_while_locked(|| {
            input.rewind()?;
            finish_backup(self.start_backup(file, tags, input.try_clone()?.into())?, content.len() as u64)
        })?;
        Ok(Snapshot { id, paths: vec![format!("/{file}")], tags: tags.to_vec(), original: None })
    }

    /// Saves a directory in [`Restic::trees_dir`], whose files have so many `bytes`. Returns the snapshot's ID.
    ///
    /// `is_wanted` is told restic's process ID when that starts, and `None` when it has ended.
    pub fn save_tree(
        &self,
        name: &str,
        tags: &[String],
        parent: Option<&str>,
        bytes: u64,
        is_wanted: impl Fn(Option<u32>) -> bool,
    ) -> Result<String> {
        let saved = self.retry_while_locked(|| {
            let mut command = self.backup_command(tags);
            command.args(parent.map_or(vec!["--force"], |parent| vec!["--parent", parent]));
            command.args((self.version()? >= HAS_NO_SCAN).then_some("--no-scan"));
            command.envs(self.can_omit_device().then_some((FEATURES, OMIT_DEVICE)));
            command.args(["--", name]).current_dir(self.trees_dir());

            let restic = spawn(command, Stdio::null())?;
            let saved = is_wanted(Some(restic.id())).then(|| finish_backup(restic, bytes));
            is_wanted(None);
            saved.context("the transfer has ended")?
        });

        match saved {
            // The repository is not at fault then, and one node's files must not fail the backups of all others.
            Err(error) if format!("{error:#}").contains("could not be read") => {
                bail!("{}", error.root_cause())
            }
            saved => saved,
        }
    }

    /// Restic refuses a feature that it does not know, and the user's own choice of features stays.
    fn can_omit_device(&self) -> bool {
        let is_chosen = self.environment.contains_key(FEATURES) || std::env::var_os(FEATURES).is_some();
        let is_known = || {
            self.version().is_ok_and(|version| version >= HAS_FEATURES)
                && self.run_once(&["features"]).is_ok_and(|known| known.contains(OMIT_DEVICE))
        };
        !is_chosen && *self.can_omit_device.get_or_init(is_known)
    }

    /// Makes a new snapshot of an earlier one's tar archive, without transferring it. Returns its length, or `None` if it
    /// must be saved anew.
    ///
    /// Restic takes a file's content from the parent snapshot if its length and time are the same. So it is shown an empty,
    /// sparse file that has those.
    pub fn save_again(&self, earlier: &Snapshot, tags: &[String]) -> Result<Option<u64>> {
        self.await_exclusive_lock().context(WriteFailed)?;
        let directory = self.state_dir.join("unchanged");
        let saved = self.make_placeholder(earlier, &directory).ok().map(|bytes| {
            let mut command = self.backup_command(tags);
            command.args(["--ignore-inode", "--parent", &earlier.id, earlier.file()]).current_dir(&directory);
            anyhow::Ok((finish_backup(spawn(command, Stdio::null())?, bytes)?, bytes))
        });
        let _ = std::fs::remove_dir_all(&directory);
        let Some((id, bytes)) = saved.transpose()? else { return Ok(None) };

        // If restic has read the placeholder after all, the new file is all zeros.
        let snapshot = Snapshot { id, ..earlier.clone() };
        let mut first = [0];
        if self.read(&snapshot)?.read_exact(&mut first).is_ok() && first != [0] {
            return Ok(Some(bytes));
        }
        self.forget(&[&snapshot]).context(WriteFailed)?;
        Ok(None)
    }

    pub fn list_file(&self, snapshot: &Snapshot) -> Result<Listed> {
        let listing = self.run(&["ls", "--no-lock", "--json", &snapshot.id])?;
        serde_json::from_str(listing.lines().last().unwrap_or_default()).with_context(|| {
            format!("the restic snapshot {:.8} has lost its {}", snapshot.id, snapshot.file())
        })
    }

    fn make_placeholder(&self, snapshot: &Snapshot, directory: &Path) -> Result<u64> {
        let listed = self.list_file(snapshot)?;

        std::fs::create_dir_all(directory)?;
        let placeholder = std::fs::File::create(directory.join(snapshot.file()))?;
        placeholder.set_len(listed.size)?;
        placeholder.set_modified(listed.mtime.into())?;
        Ok(listed.size)
    }

    /// A snapshot's file. Restic checks each piece against its hash, and reading fails at the first that is damaged.
    pub fn read(&self, snapshot: &Snapshot) -> Result<BufReader<Watched>> {
        self.dump(snapshot, b"")
    }

    /// A file of a snapshot's tree, or a tar archive of a directory there. `path` is empty or begins with a slash.
    pub fn dump(&self, snapshot: &Snapshot, path: &[u8]) -> Result<BufReader<Watched>> {
        let mut command = self.command(&["dump", "--no-lock", &snapshot.id]);
        command.arg(OsStr::from_bytes(&snapshot.full_path(path)));
        Ok(BufReader::with_capacity(BUFFER_BYTES, spawn(command, Stdio::null())?))
    }

    /// Writes the files of a snapshot's tree that match the patterns, which begin with a slash.
    pub fn restore(&self, snapshot: &Snapshot, patterns: &[Vec<u8>], directory: &Path) -> Result<()> {
        let mut command = self.command(&["restore", "--no-lock", &snapshot.id]);
        command.arg("--target").arg(directory);
        for pattern in patterns {
            command.arg("--include").arg(OsStr::from_bytes(&snapshot.full_path(pattern)));
        }
        io::copy(&mut spawn(command, Stdio::null())?, &mut io::sink())?;
        Ok(())
    }

    /// For snapshots that do no harm if they stay until their backup expires.
    pub fn forget_unless_busy(&self, ids: &[&str]) {
        if !ids.is_empty()
            && let Err(error) = self.run_once(&[&["forget"], ids].concat())
        {
            tracing::debug!(?ids, %error, "kept the snapshots of a backup's earlier rounds");
        }
    }

    pub fn forget(&self, snapshots: &[&Snapshot]) -> Result<()> {
        for some in snapshots.chunks(1000) {
            let arguments: Vec<&str> =
                std::iter::once("forget").chain(some.iter().map(|snapshot| &*snapshot.id)).collect();
            self.run(&arguments)?;

            // Releases 0.17 and 0.18 succeed even if the repository has refused.
            let left = self.snapshot_ids()?;
            if let Some(kept) =
                left.iter().find(|id| some.iter().any(|snapshot| id.starts_with(&snapshot.id)))
            {
                bail!("the repository did not let restic delete the snapshot {kept:.8}");
            }
        }
        Ok(())
    }

    fn snapshot_ids(&self) -> Result<Vec<String>> {
        if !self.is_local() {
            return Ok(self.run(&["list", "--no-lock", "snapshots"])?.lines().map(str::to_owned).collect());
        }

        let files =
            std::fs::read_dir(Path::new(&self.location).join("snapshots")).context("list the snapshots")?;
        files.map(|file| Ok(file?.file_name().to_string_lossy().into_owned())).collect()
    }

    /// Adds the data of interrupted uploads to restic's index, so that it is not sent again. Restic itself writes
    /// that index only now and then.
    pub fn index_uploaded_data(&self) -> Result<()> {
        let arguments: &[&str] =
            if self.version()? >= HAS_REPAIR { &["repair", "index"] } else { &["rebuild-index"] };
        self.run_once(arguments).map(drop)
    }

    pub fn run(&self, arguments: &[&str]) -> Result<String> {
        self.retry_while_locked(|| self.run_once(arguments))
    }

    fn run_once(&self, arguments: &[&str]) -> Result<String> {
        Ok(io::read_to_string(self.start(arguments, Stdio::null())?)?)
    }

    fn start_backup(&self, file: &str, tags: &[String], input: Stdio) -> Result<Watched> {
        let mut command = self.backup_command(tags);
        command.args(["--force", "--stdin", "--stdin-filename", file]);
        spawn(command, input)
    }

    fn backup_command(&self, tags: &[String]) -> Command {
        let mut arguments = vec!["backup", "--json", "--host", OWNER, "--tag", OWNER];
        arguments.extend(tags.iter().flat_map(|tag| ["--tag", tag]));
        self.command(&arguments)
    }

    fn start(&self, arguments: &[&str], input: Stdio) -> Result<Watched> {
        spawn(self.command(arguments), input)
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("restic");
        // Deleting files transfers no bytes, so only the line about each file shows the watchdog that a prune goes on.
        command.arg(if arguments[0] == "prune" { "--verbose=2" } else { "--quiet" }).args(arguments);
        if let Some(rate) = self.upload_limit.bytes_per_second {
            command.arg(format!("--limit-upload={}", rate / 1024));
            command.envs((rate < SLOW_UPLOAD).then_some(SMALL_PACKS));
        }

        command.envs(&self.environment);
        // The user's shell may be set up for another repository. Progress reports would fill a pipe that nobody reads yet.
        for name in
            ["REPOSITORY_FILE", "PASSWORD", "PASSWORD_COMMAND", "HOST", "PROGRESS_FPS", "READ_CONCURRENCY"]
        {
            command.env_remove(format!("RESTIC_{name}"));
        }
        self.fit_into_memory(&mut command);
        command.env("RESTIC_REPOSITORY", &self.location).env("RESTIC_PASSWORD_FILE", &self.password_file);
        if let Some(file) = &self.ca_file {
            command.arg("--cacert").arg(file);
        }

        // Without a cache, restic asks a remote repository for each directory separately. Pruning always needs one.
        let walks_trees = ["backup", "check", "dump", "restore"].contains(&arguments[0]);
        if (arguments[0] == "prune" || (walks_trees && !self.is_local()))
            && let Some(cache) = self.cache()
        {
            command.arg("--cache-dir").arg(cache.path());
        } else {
            command.arg("--no-cache");
        }

        if let Some(name) = self.host_name() {
            name.apply_to(&mut command);
        }
        command
    }

    fn host_name(&self) -> Option<&HostName> {
        self.host_name.get_or_init(|| HostName::own(&self.state_dir)).as_ref()
    }

    fn cache(&self) -> Option<&Scratch> {
        self.cache.get_or_init(|| self.scratch().ok()).as_ref()
    }

    /// Variables that the user has set keep their values.
    fn fit_into_memory(&self, command: &mut Command) {
        let Some(available) = volume_copy::background::available_memory() else { return };
        let is_unset = |name: &str| !self.environment.contains_key(name) && std::env::var_os(name).is_none();
        command.envs(memory::variables(available).into_iter().filter(|(name, _)| is_unset(name)));

        if is_unset("TMPDIR")
            && memory::lacks_room_in(&std::env::temp_dir(), available)
            && let Some(on_disk) = self.cache()
            && on_disk.free_bytes().is_ok_and(|free| free >= memory::TEMPORARY_BYTES)
        {
            command.env("TMPDIR", on_disk.path());
        }
    }
}

/// From a line such as `restic 0.14.0 compiled with go1.19.8 on linux/amd64`.
fn parse_version(printed: &str) -> Option<Version> {
    let mut numbers = printed.split_whitespace().nth(1)?.trim_start_matches('v').split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

fn spawn(command: Command, input: Stdio) -> Result<Watched> {
    spawn_with(command, input, Retries::default())
}

fn spawn_with(command: Command, input: Stdio, retries: Retries) -> Result<Watched> {
    match Watched::start(command, input, retries) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            bail!("backups need the program restic. Install it (apt-get install restic)")
        }
        started => started.context("start restic"),
    }
}

/// Returns the new snapshot's ID.
fn finish_backup(restic: Watched, bytes: u64) -> Result<String> {
    let output = io::read_to_string(restic).context(WriteFailed)?;
    let mut messages = output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let summary = messages.rfind(|message| message["total_bytes_processed"] == bytes).unwrap_or_default();
    let id = summary["snapshot_id"].as_str().map(str::to_owned);
    id.with_context(|| format!("restic did not confirm that it has saved {bytes} bytes"))
}

/// Marks an error of the repository, as opposed to one of the data's source.
#[derive(Debug)]
pub struct WriteFailed;

impl std::fmt::Display for WriteFailed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("cannot write to the repository")
    }
}

/// Whether a write has failed because the repository has no room. Restic tells that only in its back end's words.
pub fn is_repository_full(error: &anyhow::Error) -> bool {
    // OpenSSH's SFTP server has only its general code for a full disk. A lost connection has another.
    const SIGNS: [&str; 7] = [
        "no space left",
        "quota",
        "insufficient storage",
        "(507)",
        "minimum free",
        "cap exceeded",
        "ssh_fx_failure",
    ];

    let text = format!("{error:#}").to_lowercase();
    let is_about_temporary_file = text.contains("restic-temp-pack");
    error.is::<WriteFailed>() && !is_about_temporary_file && SIGNS.iter().any(|sign| text.contains(sign))
}

struct Counted<W> {
    out: W,
    bytes: u64,
    has_failed: bool,
}

impl<W: Write> Write for Counted<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write_all(bytes).inspect_err(|_| self.has_failed = true)?;
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Releases before 0.17 have no exit code for this.
fn means_no_repository(error: &str) -> bool {
    error.contains("unable to open config file")
        && ["no such file", "does not exist"].iter().any(|text| error.contains(text))
}

/// Releases before 0.17 report a missing repository in each back end's own words, so any failure to open its
/// configuration may mean that. A refusal does not: those releases would write over a configuration that they may not read.
fn may_mean_no_repository(error: &str, version: Version) -> bool {
    const REFUSALS: [&str; 5] = ["401", "403", "denied", "forbidden", "unauthorized"];

    let error = error.to_lowercase();
    let Some((_, cause)) = error.split_once("unable to open config file") else { return false };
    // The repository's location follows, and may have any words.
    let cause = cause.split("is there a repository").next().unwrap_or_default();
    let mut words = cause.split(|character: char| !character.is_alphanumeric());
    version < REPORTS_MISSING_REPOSITORY && !words.any(|word| REFUSALS.contains(&word))
}

fn in_restics_syntax(location: &str, endpoint: Option<&str>) -> String {
    match location.split_once("://") {
        // Restic would take the bucket for a host.
        Some(("s3", path)) => {
            format!("s3:{}/{path}", endpoint.unwrap_or("s3.amazonaws.com").trim_end_matches('/'))
        }
        Some(("http" | "https", _)) => format!("s3:{location}"),
        _ => location.to_owned(),
    }
}

fn read_environment(file: &Path) -> Result<BTreeMap<String, String>> {
    let context = || format!("read {}", file.display());
    let bytes = std::fs::read(file).with_context(context)?;
    let environment = cluster_settings::formats::environment::read(&bytes).with_context(context)?;

    for warning in environment.warnings {
        tracing::warn!("{}: {warning}", file.display());
    }
    Ok(environment.variables)
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub fn restic(location: &str, directory: &Path) -> Restic {
        let password_file = directory.join("password");
        Restic {
            location: location.into(),
            password_file,
            ca_file: None,
            environment: [].into(),
            state_dir: directory.into(),
            upload_limit: UploadLimit::default(),
            can_omit_device: OnceLock::new(),
            host_name: OnceLock::new(),
            version: OnceLock::new(),
            was_reached: AtomicBool::new(false),
            cache: OnceLock::new(),
        }
    }

    #[test]
    fn locations_are_translated_and_shown_without_passwords() {
        for (written, endpoint, want) in [
            ("/mnt/a@b", None, "/mnt/a@b"),
            ("s3://b/f", None, "s3:s3.amazonaws.com/b/f"),
            ("s3://b/f", Some("http://h:9000/"), "s3:http://h:9000/b/f"),
            ("https://h/b", None, "s3:https://h/b"),
            ("s3:https://h/b", Some("other"), "s3:https://h/b"),
            ("rest:https://user:p@ss@h/r", None, "rest:https://h/r"),
        ] {
            assert_eq!(restic(&in_restics_syntax(written, endpoint), Path::new("")).location(), want);
        }
    }

    #[test]
    fn files_come_back_and_broken_streams_damage_and_wrong_passwords_are_errors() {
        if !prerequisites::program("restic") {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let repository = directory.path().join("repository");
        let restic = restic(repository.to_str().unwrap(), directory.path());
        std::fs::write(&restic.password_file, "right").unwrap();
        assert!(restic.snapshots().unwrap().is_none());
        restic.init().unwrap();

        let content = "row\n".repeat(500_000);
        let write = |out: &mut dyn Write| Ok(out.write_all(content.as_bytes())?);
        let broken = restic.save("cut", &[], |out| write(out).and_then(|()| bail!("the node is gone")));
        assert_eq!(broken.unwrap_err().to_string(), "the node is gone");
        assert_eq!(restic.save("whole", &[], write).unwrap(), 2_000_000);
        let [snapshot] = &restic.snapshots().unwrap().unwrap()[..] else { panic!("not one snapshot") };
        assert!(io::read_to_string(restic.read(snapshot).unwrap()).unwrap() == content);

        assert_eq!(restic.save_again(snapshot, &["again=yes".into()]).unwrap(), Some(2_000_000));
        let again =
            restic.snapshots().unwrap().unwrap().into_iter().find(|other| other.tag("again").is_some());
        assert!(io::read_to_string(restic.read(&again.unwrap()).unwrap()).unwrap() == content);

        for index in std::fs::read_dir(repository.join("index")).unwrap() {
            std::fs::remove_file(index.unwrap().path()).unwrap();
        }
        assert!(io::read_to_string(restic.read(snapshot).unwrap()).is_err());
        assert_eq!(restic.save_again(snapshot, &[]).unwrap(), None);

        std::fs::write(&restic.password_file, "wrong").unwrap();
        assert!(format!("{:#}", restic.snapshots().unwrap_err()).contains("wrong password"));
        assert!(restic.save("whole", &[], write).unwrap_err().is::<WriteFailed>());
    }

    #[test]
    fn an_older_restic_may_report_a_missing_repository_in_any_words_but_those_of_a_refusal() {
        for (cause, version, expected) in [
            ("Stat: b2_download_file_by_name: 404: ", (0, 16), true),
            ("conn.Object: Object Not Found", (0, 14), true),
            ("Stat: Access Denied.", (0, 14), false),
            ("Stat: b2_download_file_by_name: 401: ", (0, 16), false),
            ("Stat: unexpected HTTP response (500)", (0, 17), false),
        ] {
            let error = format!("unable to open config file: {cause}; Is there a repository at b2:site-403");
            assert_eq!(may_mean_no_repository(&error, version), expected, "{cause}");
        }
        assert!(!may_mean_no_repository("wrong password or no key found", (0, 14)));
    }

    #[test]
    fn a_broken_connection_is_not_taken_for_a_full_repository() {
        for (message, is_full) in [
            ("write /r/data/d3/d3f6-tmp-9: no space left on device", true),
            ("unexpected HTTP response (507): 507 Insufficient Storage", true),
            (r#"Write: sftp: "Failure" (SSH_FX_FAILURE)"#, true),
            ("unable to save snapshot: connection lost", false),
            ("write /tmp/restic-temp-pack-1: no space left on device", false),
        ] {
            assert_eq!(
                is_repository_full(&anyhow::Error::msg(message).context(WriteFailed)),
                is_full,
                "{message}"
            );
        }
    }

    #[test]
    fn a_first_contact_that_keeps_failing_is_ended_with_its_cause() {
        let mut command = Command::new("sh");
        let retry = "Stat(<config/>) returned error, retrying after 1.1s: connection refused";
        command.args(["-c", "for n in 1 2 3 4 5; do echo $0 >&2; done; exec sleep 60", retry]);

        let process = spawn_with(command, Stdio::null(), Retries::of_first_contact()).unwrap();
        assert_eq!(io::read_to_string(process).unwrap_err().to_string(), "sh: connection refused");
    }

    #[test]
    fn an_upload_limit_needs_a_unit_and_reaches_restic_in_kibibytes() {
        for (written, expected) in [("none", None), ("512K", Some("500")), ("1.5MB/s", Some("1464"))] {
            let restic = Restic { upload_limit: written.parse().unwrap(), ..restic("/r", Path::new("")) };
            let command = restic.backup_command(&[]);
            let limit =
                command.get_args().find_map(|argument| argument.to_str()?.strip_prefix("--limit-upload="));
            assert_eq!(limit, expected);
        }

        for written in ["500", "1K", "-1M", "infM", "10Mbit", "10Mb"] {
            assert!(written.parse::<UploadLimit>().is_err(), "{written}");
        }
    }

    #[test]
    fn an_empty_environment_file_does_not_choose_amazon() {
        use clap::{Args as _, FromArgMatches as _};

        use crate::config::Flags;

        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_str().unwrap();
        let line =
            ["test", "--backup-repository=s3://b", "--backup-password-file", path, "--backup-env-file", path];
        let matches = Flags::augment_args(clap::Command::new("test")).get_matches_from(line);
        let flags = Flags::from_arg_matches(&matches).unwrap();
        let config = Config { flags, data_dir: "unused".into(), node_name: "a".into() };

        let has_endpoint = std::env::var("AWS_ENDPOINT_URL").is_ok();
        for (text, is_accepted) in [("# nothing\n", has_endpoint), ("AWS_ACCESS_KEY_ID=a\n", true)] {
            std::fs::write(path, text).unwrap();
            assert_eq!(Restic::new(&config).is_ok(), is_accepted, "{text}");
        }
    }
}
