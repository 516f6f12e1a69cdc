//! The command line of a restore.

use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use application::advice;

use super::request::{ChosenFiles, Request, Subject};

#[derive(Clone, Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("files").multiple(true).requires("scope").conflicts_with_all(["no_isolation", "to", "keep_node", "keep_path", "force"]))]
#[command(group = clap::ArgGroup::new("scope").multiple(true).args(["namespace", "application"]))]
pub struct Flags {
    /// A name from isopod backup list, or latest
    backup: String,
    /// Restore this application's data in place, and create the objects and files that it lacks
    #[arg(conflicts_with_all = ["into", "to", "keep_node", "keep_path", "force", "values_of", "new_volume"])]
    application: Option<String>,
    /// Restore only what this namespace lacks, into the running cluster
    #[arg(short, long, value_parser = namespace)]
    namespace: Option<String>,
    /// Restore only the files of this claim, in place of those that it has; OLD=NEW gives the claim NEW the saved
    /// files of OLD; may be repeated
    #[arg(long, group = "files", value_name = "[OLD=]NAME", value_parser = claim)]
    claim: Vec<ClaimFlag>,
    /// Like --claim, for a host path that the namespace's pods mount; OLD=NEW gives a path that has moved its saved
    /// files
    #[arg(long, group = "files", conflicts_with = "into", value_name = "[OLD=][NODE:]PATH")]
    bind_mount: Vec<String>,
    /// Restore only this file or directory within it, and a database's logs with it; may be repeated
    #[arg(long, requires = "files", value_name = "PATH", value_parser = inner_path)]
    path: Vec<PathBuf>,
    /// Write those files to this directory on this machine instead
    #[arg(long, requires = "files", conflicts_with_all = ["host_paths", "into"], value_name = "DIR")]
    to_dir: Option<PathBuf>,
    /// Erase the files that are replaced in a claim, --bind-mount or --to-dir, instead of keeping them
    #[arg(long, requires = "scope")]
    overwrite: bool,
    /// Restore only the values of this secret/NAME or configmap/NAME, and keep a copy of the present ones;
    /// secret/OLD=secret/NEW gives NEW the saved values of OLD; may be repeated
    #[arg(long, requires = "namespace", value_name = "KIND/NAME")]
    #[arg(conflicts_with_all = ["files", "overwrite", "host_paths", "to", "keep_node", "keep_path", "new_volume"])]
    values_of: Vec<String>,
    /// Allow writing to host paths: all except system directories, or those in these directories [default: those of
    /// applications when restoring a whole cluster, otherwise none]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "/", value_delimiter = ',')]
    #[arg(conflicts_with = "into", value_name = "DIR", value_parser = absolute_path)]
    host_paths: Vec<PathBuf>,
    /// Restore that namespace under this name, with volumes of its own
    #[arg(long, requires = "namespace", value_name = "NAMESPACE", value_parser = namespace)]
    into: Option<String>,
    /// Let that copy connect to other namespaces and hosts, and keep its Ingresses, host ports and schedules
    #[arg(long, requires = "into")]
    no_isolation: bool,
    /// Also restore the role bindings that were deleted since the backup
    #[arg(long, requires = "scope", conflicts_with_all = ["files", "values_of"])]
    role_bindings: bool,
    /// The node that gets the volumes [default: each volume's own node, or this server's if that is gone]
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// Nodes whose files come before the backup's, even if they do not answer now
    #[arg(long, value_delimiter = ',', value_name = "NODE")]
    keep_node: Vec<String>,
    /// Keep the files in this host path and in those within it, even if they are not the backup's; may be repeated
    #[arg(long, conflicts_with = "into", value_name = "PATH", value_parser = absolute_path)]
    keep_path: Vec<PathBuf>,
    /// Give these claims, whose CSI or NFS storage is lost, new volumes of their classes; the old ones are retained
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["files", "into"], value_name = "NAMESPACE/CLAIM")]
    new_volume: Vec<String>,
    /// Go on without the files, volumes and images that cannot be read or do not fit
    #[arg(long)]
    partial: bool,
    /// Move the state of a stopped cluster on this machine aside; its volumes stay
    #[arg(long, conflicts_with = "namespace")]
    force: bool,
    /// How long to wait for the applications to answer; 0 skips that check [default: 5m]
    #[arg(long, value_name = "DURATION", value_parser = terminal::duration::parse)]
    wait_timeout: Option<Duration>,
    #[command(flatten)]
    consent: terminal::Consent,
}

/// The value of one `--claim` flag. Both names are equal unless the value is written as `OLD=NEW`.
#[derive(Clone, Debug)]
struct ClaimFlag {
    /// The claim in the backup whose files are restored (`OLD`).
    saved: String,
    /// The live claim that gets the files (`NEW`).
    target: String,
}

impl Flags {
    /// Turns the flags into a request. `is_stopped` returns true if this machine has no running cluster, or only a
    /// cluster whose restore is unfinished. Flags that name no part of the cluster then mean the whole cluster.
    pub(super) fn into_request(
        self,
        is_stopped: impl FnOnce() -> anyhow::Result<bool>,
    ) -> anyhow::Result<Request> {
        let mut files = ChosenFiles {
            application: self.application,
            paths: self.path,
            to_dir: self.to_dir,
            ..ChosenFiles::default()
        };
        self.claim.into_iter().try_for_each(|claim| add_claim(&mut files, claim))?;
        self.bind_mount.iter().try_for_each(|text| add_bind_mount(&mut files, text))?;

        let subject = if files.application.is_some() || files.has_places() {
            Subject::Files(files)
        } else if !self.values_of.is_empty() {
            Subject::Values(self.values_of)
        } else if self.namespace.is_some() {
            Subject::Namespace
        } else if is_stopped()? {
            Subject::WholeCluster { force: self.force }
        } else {
            let down = advice::isopod("down");
            ensure!(!self.force, "the server is running. To replace its cluster, stop it first: {down}");
            Subject::LostVolumes
        };

        Ok(Request {
            backup: self.backup,
            subject,
            namespace: self.namespace,
            into: self.into,
            no_isolation: self.no_isolation,
            role_bindings: self.role_bindings,
            to: self.to,
            keep_node: self.keep_node,
            keep_path: self.keep_path,
            new_volume: self.new_volume,
            host_paths: self.host_paths,
            own_paths: Vec::new(),
            cluster: String::new(),
            data_dirs: Vec::new(),
            overwrite: self.overwrite,
            partial: self.partial,
            wait_timeout: self.wait_timeout,
            consent: self.consent,
        })
    }
}

/// Parses a value of `--path`, which must be a relative path within a volume.
fn inner_path(text: &str) -> Result<PathBuf, &'static str> {
    let path: PathBuf = Path::new(text).components().filter(|part| *part != Component::CurDir).collect();
    let is_valid =
        path.file_name().is_some() && path.components().all(|part| matches!(part, Component::Normal(_)));
    is_valid.then_some(path).ok_or("expected a path within the volume, such as 2024/a.jpg")
}

/// Parses a value of `--claim`: `NAME` or `OLD=NEW`.
fn claim(text: &str) -> Result<ClaimFlag, &'static str> {
    let (saved, target) = text.split_once('=').unwrap_or((text, text));
    let is_valid = [saved, target].iter().all(|name| !name.is_empty() && !name.contains('='));
    let claim = ClaimFlag { saved: claim_name(saved), target: claim_name(target) };
    is_valid.then_some(claim).ok_or("expected the name of a claim, or OLD=NEW")
}

/// Adds a `--claim` to the chosen `files`. Fails if one claim would get the files of two saved claims, or if `OLD=NEW`
/// is combined with `--to-dir`.
fn add_claim(files: &mut ChosenFiles, ClaimFlag { saved, target }: ClaimFlag) -> anyhow::Result<()> {
    if files.claims.contains(&target) {
        let earlier = files.saved_name(&target);
        ensure!(earlier == saved, "the claim {target} cannot get the files of both {earlier} and {saved}");
        return Ok(());
    }

    if saved != target {
        ensure!(
            files.to_dir.is_none(),
            "--to-dir writes to no claim. Name only the saved one: --claim {saved}"
        );
        files.saved_names.insert(target.clone(), saved);
    }
    files.claims.push(target);
    Ok(())
}

/// Adds a `--bind-mount` to the chosen `files`, and fails like [`add_claim`]. A path may contain `=`, so that sign
/// separates `OLD` from `NEW` only before `/`, `./`, `../` or `NODE:/`.
fn add_bind_mount(files: &mut ChosenFiles, text: &str) -> anyhow::Result<()> {
    let is_path = |rest: &str| {
        rest.split_once('/')
            .is_some_and(|(first, _)| matches!(first, "" | "." | "..") || first.ends_with(':'))
    };
    let mut halves = text.match_indices('=').map(|(position, _)| (&text[..position], &text[position + 1..]));
    let (saved, target) = halves.find(|(_, rest)| is_path(rest)).unwrap_or((text, text));
    ensure!(!saved.is_empty(), "--bind-mount expects a path, or OLD=NEW");

    if files.bind_mounts.iter().any(|known| known == target) {
        let earlier = files.saved_path(target);
        ensure!(earlier == saved, "{target} cannot get the files of both {earlier} and {saved}");
        return Ok(());
    }

    if saved != target {
        ensure!(
            files.to_dir.is_none(),
            "--to-dir writes to no bind mount. Name only the saved one: --bind-mount {saved}"
        );
        files.saved_paths.insert(target.to_owned(), saved.to_owned());
    }
    files.bind_mounts.push(target.to_owned());
    Ok(())
}

/// Normalizes a claim's name, so that users can also write a volume's name from a Compose file: `db_data` becomes
/// `db-data`.
pub(super) fn claim_name(text: &str) -> String {
    text.to_lowercase().replace('_', "-")
}

fn absolute_path(text: &str) -> Result<PathBuf, &'static str> {
    text.starts_with('/').then(|| text.into()).ok_or("expected an absolute path")
}

fn namespace(text: &str) -> Result<String, &'static str> {
    let is_valid = apimachinery::validation::is_dns1123_label(text);
    is_valid.then(|| text.to_owned()).ok_or("expected at most 63 lower case letters, digits and '-'")
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    #[test]
    fn an_interrupted_restore_is_repeated_with_its_flags_and_the_name_of_its_backup() {
        for flags in [
            "blog -n home --bind-mount /srv/blog --path a.jpg --overwrite",
            "-n shop --into copy --no-isolation --role-bindings",
            "-n shop --values-of secret/db",
            "-n shop --claim old-data=data --claim photos --path a.jpg",
            "blog --bind-mount ./old=./new --bind-mount /srv/year=2027/a",
            "--to two --keep-node one --keep-path /srv --new-volume shop/db --host-paths=/mnt --partial",
        ] {
            let words = ["restore", "latest", "--yes"].into_iter().chain(flags.split(' '));
            let matches = Flags::augment_args(clap::Command::new("restore")).get_matches_from(words);
            let request = Flags::from_arg_matches(&matches).unwrap().into_request(|| Ok(false)).unwrap();

            assert_eq!(request.arguments("7").join(" "), format!("7 {flags}"));
        }
    }

    #[test]
    fn a_claim_gets_the_files_of_only_one_saved_claim() {
        let parse = |flags: &str| -> anyhow::Result<Request> {
            let words = "restore latest -n shop".split(' ').chain(flags.split(' '));
            let matches = Flags::augment_args(clap::Command::new("restore")).try_get_matches_from(words)?;
            Flags::from_arg_matches(&matches)?.into_request(|| Ok(false))
        };

        let swap = parse("--claim a=b --claim b=a --claim a=b --claim c=c").unwrap();
        assert_eq!(swap.arguments("7").join(" "), "7 -n shop --claim a=b --claim b=a --claim c");
        for flags in [
            "--claim a=",
            "--claim =b",
            "--claim a=b=c",
            "--claim a=c --claim b=c",
            "--claim b --claim a=b",
            "--claim a=b --to-dir out",
            "--bind-mount =/b",
            "--bind-mount /a=/c --bind-mount /b=/c",
            "--bind-mount /a=/b --to-dir out",
        ] {
            assert!(parse(flags).is_err(), "{flags}");
        }
    }

    #[test]
    fn only_a_sign_before_a_path_divides_a_bind_mount() {
        for (text, saved, target) in [
            ("/srv/old=/srv/new", "/srv/old", "/srv/new"),
            ("./old=../new", "./old", "../new"),
            ("one:/a=two:/a", "one:/a", "two:/a"),
            ("/year=2027/a", "/year=2027/a", "/year=2027/a"),
            ("/year=2026=/year=2027", "/year=2026", "/year=2027"),
        ] {
            let mut files = ChosenFiles::default();
            add_bind_mount(&mut files, text).unwrap();
            assert_eq!((files.saved_path(target), &*files.bind_mounts[0]), (saved, target));
        }
    }

    #[test]
    fn an_applications_own_paths_need_no_flag_unless_they_can_control_the_machine() {
        let paths = ["/srv/blog", "/etc/cron.d", "/home/ann/.ssh"];
        let request = Request { own_paths: paths.map(String::from).into(), ..Request::default() };

        assert_eq!(paths.map(|path| request.allows(path)), [true, false, false]);
        assert!(!request.allows("/srv/blog/other"));
    }

    #[test]
    fn only_a_cluster_that_is_stopped_is_replaced() {
        let subject = |flags: &str, is_stopped| {
            let words = ["restore", "latest"].into_iter().chain(flags.split_whitespace());
            let matches = Flags::augment_args(clap::Command::new("restore")).get_matches_from(words);
            let request = Flags::from_arg_matches(&matches).unwrap().into_request(|| Ok(is_stopped));
            request.ok().map(|request| request.subject)
        };

        assert_eq!(subject("--force", true), Some(Subject::WholeCluster { force: true }));
        assert_eq!(subject("--force", false), None);
        assert_eq!(subject("", false), Some(Subject::LostVolumes));
        assert_eq!(subject("-n shop", true), Some(Subject::Namespace));
    }

    #[test]
    fn a_copy_can_get_newer_files_for_its_claims_but_never_writes_to_host_paths() {
        let accepts = |flags: &str| {
            let words = "restore latest -n shop --into copy".split(' ').chain(flags.split(' '));
            Flags::augment_args(clap::Command::new("restore")).try_get_matches_from(words).is_ok()
        };

        assert!(accepts("--claim data"));
        for flags in ["--bind-mount /srv", "--claim data --host-paths", "--claim data --to-dir out"] {
            assert!(!accepts(flags), "{flags}");
        }
    }
}
