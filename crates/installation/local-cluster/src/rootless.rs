//! Test clusters of an ordinary user.
//!
//! Such a user's commands enter a _session_: a user namespace in which the user is root and has further IDs for the
//! pods, with a mount namespace that pins the machines. They stay in the host's network. One process holds the session
//! for as long as a command is in it or a cluster runs.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use host::{process, run_dir};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::{self, AccessFlags, User};

use crate::list;
use crate::network::SWITCH;
use crate::programs::{await_readiness, run};
use crate::user::INSIDE;
pub use crate::user::is_rootless;

/// In the session's directory: each command in the session has a shared lock on it.
const IN_USE: &str = "in-use";
/// In the session's directory: it is locked by the command that looks for the holder, or starts it.
const ENTERING: &str = "entering";
/// How many further user and group IDs a session needs. Images have files and users up to `nobody`.
const IDS: u64 = 65_536;
const CGROUPS: &str = "/sys/fs/cgroup";

fn directory() -> PathBuf {
    list::base().join("session")
}

fn open_lock(name: &str) -> Result<File> {
    let path = directory().join(name);
    atomic_file::make_private(&directory())?;
    File::options().append(true).create(true).open(&path).with_context(|| format!("open {}", path.display()))
}

/// Makes this process root in its user's session, which it starts if there is none.
///
/// # Safety
/// No other thread may run.
pub unsafe fn enter() -> Result<()> {
    if delegated_cgroup().is_none()
        && let Err(error) = ask_for_cgroup()
    {
        tracing::debug!("the user's systemd gave this command no cgroup: {error:#}");
    }

    let in_use = open_lock(IN_USE)?;
    in_use.lock_shared()?;
    let entering = open_lock(ENTERING)?;
    entering.lock()?;

    match run_dir::server(&directory()) {
        Some(holder) => join(holder as u32)?,
        None => start()?,
    }

    // The lock lasts as long as this process.
    std::mem::forget(in_use);
    // SAFETY: by the caller's promise.
    unsafe {
        std::env::set_var(INSIDE, "1");
        std::env::remove_var("SUDO_UID");
    }
    Ok(())
}

/// Has the user's systemd move this process into a scope of its own, because the cgroup of a login belongs to root.
fn ask_for_cgroup() -> Result<()> {
    let membership = || std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let pid = std::process::id().to_string();
    let scope = format!("isopod-{}.scope", pki::random_text(8));

    let mut call = Command::new("busctl");
    call.args(["--user", "call", "org.freedesktop.systemd1", "/org/freedesktop/systemd1"]);
    call.args(["org.freedesktop.systemd1.Manager", "StartTransientUnit", "ssa(sv)a(sa(sv))"]);
    run(call.args([&scope, "fail", "1", "PIDs", "au", "1", &pid, "0"]))?;

    // The call only queues a job.
    let deadline = Instant::now() + Duration::from_secs(10);
    while !membership().contains(&scope) {
        ensure!(Instant::now() < deadline, "{scope} has not started");
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

fn join(holder: u32) -> Result<()> {
    let working_directory = std::env::current_dir().unwrap_or_else(|_| "/".into());
    let open = |name: &str| File::open(format!("/proc/{holder}/ns/{name}"));
    let (user, mounts) = (open("user")?, open("mnt")?);

    setns(user, CloneFlags::CLONE_NEWUSER).context("enter the user namespace")?;
    setns(mounts, CloneFlags::CLONE_NEWNS).context("enter the mount namespace")?;
    Ok(std::env::set_current_dir(working_directory)?)
}

/// Starts the holder of a new session, and joins it.
fn start() -> Result<()> {
    let maps = [
        id_map("newuidmap", "/etc/subuid", unistd::geteuid().as_raw())?,
        id_map("newgidmap", "/etc/subgid", unistd::getegid().as_raw())?,
    ];

    let mut command = Command::new(std::env::current_exe()?);
    command.arg("hold-session").env(INSIDE, "1").current_dir("/");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    process::detach(&mut command);
    // SAFETY: unshare is a single system call.
    unsafe { command.pre_exec(|| Ok(unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS)?)) };
    let mut holder = command.spawn().map_err(|error| forbidden(error.into()))?;

    prepare(&mut holder, maps).inspect_err(|_| drop(holder.kill()))
}

fn prepare(holder: &mut Child, maps: [IdMap; 2]) -> Result<()> {
    for IdMap { program, own, first } in maps {
        let numbers =
            [holder.id().into(), 0, own.into(), 1, 1, first, IDS].map(|number: u64| number.to_string());
        run(Command::new(program).args(numbers)).map_err(forbidden)?;
    }
    let output = holder.stdout.take().context("the session's process has no output")?;
    let is_holding = await_readiness(holder, output).context("start the session's process")?;
    ensure!(is_holding, "the session's process has ended");

    join(holder.id()).map_err(forbidden)?;
    // These are the settings of root's clusters, which the user may not read.
    let settings = Path::new("/etc/isopod");
    let hidden = match settings.is_dir() {
        true => mount(Some("tmpfs"), settings, Some("tmpfs"), MsFlags::empty(), Some("mode=755")),
        false => Ok(()),
    };
    hidden.map_err(|error| forbidden(error.into()))
}

/// The arguments with which `program` gives a session its user's or group's IDs.
struct IdMap {
    program: &'static str,
    /// Becomes root.
    own: u32,
    /// The first of the further IDs.
    first: u64,
}

fn id_map(program: &'static str, file: &str, own: u32) -> Result<IdMap> {
    ensure!(
        process::find_program(program).is_some(),
        "a test cluster without root needs {program}. Install it (apt-get install uidmap), or use sudo"
    );

    let uid = unistd::geteuid();
    let name = User::from_uid(uid)?.map_or_else(|| uid.to_string(), |user| user.name);
    let first = first_id(&std::fs::read_to_string(file).unwrap_or_default(), &[&name, &uid.to_string()]);
    let first = first.with_context(|| {
        format!(
            "a test cluster without root needs {IDS} IDs for {name} in {file}. Use sudo, or add a free range, as with: \
             sudo usermod --add-subuids 200000-265535 --add-subgids 200000-265535 {}",
            terminal::shell_word(&name)
        )
    })?;
    Ok(IdMap { program, own, first })
}

/// The beginning of a large enough range that the text of subuid(5) gives to one of the `owners`.
fn first_id(ranges: &str, owners: &[&str]) -> Option<u64> {
    ranges.lines().find_map(|line| match line.trim().split(':').collect::<Vec<_>>()[..] {
        [owner, first, count] if owners.contains(&owner) && count.parse::<u64>().ok()? >= IDS => {
            first.parse().ok()
        }
        _ => None,
    })
}

/// Adds what the machine must allow to an error from making a user namespace.
fn forbidden(error: anyhow::Error) -> anyhow::Error {
    let remedy =
        remedy(|setting| std::fs::read_to_string(format!("/proc/sys/{}", setting.replace('.', "/"))).ok());
    anyhow!("this machine does not let you make a user namespace ({error:#}). Use sudo, or {remedy}")
}

/// `read` gives the value of a kernel setting.
fn remedy(read: impl Fn(&str) -> Option<String>) -> String {
    let settings = [
        ("kernel.apparmor_restrict_unprivileged_userns", "1", "0"),
        ("kernel.unprivileged_userns_clone", "0", "1"),
        ("user.max_user_namespaces", "0", "15000"),
    ];
    match settings
        .into_iter()
        .find(|(name, forbids, _)| read(name).is_some_and(|value| value.trim() == *forbids))
    {
        Some((name, _, allows)) => format!("allow it with: sudo sysctl -w {name}={allows}"),
        None => "if this is a container, start it with --privileged".to_owned(),
    }
}

/// The process that holds a session. It ends when no command is in the session, and none of its clusters runs.
pub fn hold() -> Result<()> {
    let _found_by = run_dir::Lock::take(&directory())?;
    let in_use = open_lock(IN_USE)?;
    terminal::print_line!("holding");

    loop {
        in_use.lock()?;
        // A list that cannot be read may have a running cluster.
        if list::all().is_ok_and(|plans| plans.iter().all(|plan| plan.namespace_dir().find(SWITCH).is_none()))
        {
            // The next command waits for the lock until this process is gone.
            std::mem::forget(in_use);
            return Ok(());
        }
        in_use.unlock()?;
        std::thread::sleep(Duration::from_secs(2));
    }
}

/// The cgroup below which this process can give pods their limits: one of version 2 that belongs to the user and has
/// this process below it. `None` if there is no such cgroup.
pub(crate) fn delegated_cgroup() -> Option<String> {
    let memberships = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    let own = memberships.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let is_usable = |cgroup: &&Path| {
        let path = |file: &str| Path::new(CGROUPS).join(cgroup).join(file);
        let controllers = std::fs::read_to_string(path("cgroup.controllers")).unwrap_or_default();
        ["cpu", "memory", "pids"]
            .iter()
            .all(|needed| controllers.split_whitespace().any(|name| name == *needed))
            && unistd::access(&path("cgroup.procs"), AccessFlags::W_OK).is_ok()
    };

    // The highest one outlasts the terminal or job that has started the cluster.
    let highest = Path::new(own).ancestors().skip(1).filter(is_usable).last()?;
    Some(format!("/{}", highest.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_gets_the_users_first_range_that_is_large_enough() {
        let ranges = "bob:100000:65536\r\nada:170000:100\n1000:200000:65536\nada:300000:65536\n";

        assert_eq!(first_id(ranges, &["ada", "1000"]), Some(200_000));
        assert_eq!(first_id(ranges, &["bob", "1001"]), Some(100_000));
        assert_eq!(first_id(ranges, &["eve", "1002"]), None);
    }

    #[test]
    fn a_refusal_names_the_setting_that_forbids_user_namespaces() {
        let on_ubuntu =
            |name: &str| Some(if name.starts_with("kernel.") { "1\n" } else { "15000\n" }.to_owned());

        assert!(remedy(on_ubuntu).ends_with("sysctl -w kernel.apparmor_restrict_unprivileged_userns=0"));
        assert!(remedy(|_| None).contains("--privileged"));
    }
}
