//! The actions `start`, which finds or starts the pod's server, and `-info`.

use std::fs::{self, File};
use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixListener;
use std::os::unix::process::{CommandExt, parent_id};
use std::path::Path;
use std::process::{Command, Stdio};

use nix::errno::Errno;
use prost::Message;

use crate::bundle::{self, Spec};
use crate::error::{Context, Result};
use crate::flags::Flags;
use crate::messages::{Any, BootstrapParams, BootstrapResult, RuntimeInfo, RuntimeVersion};
use crate::options::{self, Options};
use crate::{cgroup, events, socket};

const MAX_INPUT: u64 = 10 << 20;
const FEATURES_TYPE: &str = "types.containerd.io/opencontainers/runtime-spec/1/features/Features";
/// With version 3, containerd 2 would clean up only the sandbox after a dead server, not the other containers.
const TASK_API_VERSION: i32 = 2;

/// containerd sends bootstrap parameters from 2.3 on, and before that only the options.
struct Input {
    params: Option<BootstrapParams>,
    options: Options,
}

impl Input {
    fn parse(input: &[u8], flags: &Flags) -> Result<Self> {
        let params = BootstrapParams::decode(input).ok();
        let params =
            params.filter(|params| params.instance_id == flags.id && params.namespace == flags.namespace);
        let packed = match &params {
            Some(params) => {
                let mut extensions = params.extensions.iter().flat_map(|extension| &extension.value);
                extensions.find(|packed| packed.is(options::TYPE)).cloned()
            }
            None => Some(Any::decode(input)?),
        };
        Ok(Self { params, options: Options::unpack(packed.as_ref())? })
    }

    fn socket_directory(&self) -> &Path {
        match &self.params {
            Some(params) if !params.socket_dir.is_empty() => Path::new(&params.socket_dir),
            _ => Path::new(socket::DEFAULT_DIRECTORY),
        }
    }

    fn answer(&self, address: String) -> Vec<u8> {
        if self.params.is_none() {
            return address.into_bytes();
        }
        BootstrapResult { version: TASK_API_VERSION, address, protocol: "ttrpc".into() }.encode_to_vec()
    }
}

/// Runs in the bundle. It must not log: containerd reads standard error as part of the answer.
pub fn start(flags: &Flags) -> Result<Vec<u8>> {
    let input = Input::parse(&read_input()?, flags)?;
    let spec = Spec::read(Path::new("."))?;
    let name = socket::name(&flags.address, &flags.namespace, spec.group().unwrap_or(&flags.id));
    let path = input.socket_directory().join(name);

    let address = format!("unix://{}", path.display());
    bundle::write(Path::new(bundle::ADDRESS), address.as_bytes())?;

    if let Some(listener) = socket::claim(&path).context(format_args!("failed to listen at {address}"))? {
        spawn_server(flags, &input, listener).inspect_err(|_| drop(fs::remove_file(&path)))?;
    }
    Ok(input.answer(address))
}

/// The server gets the listening socket as its standard input.
fn spawn_server(flags: &Flags, input: &Input, listener: UnixListener) -> Result<()> {
    // The server inherits all of these.
    follow_oom_score()?;
    if std::env::var_os("SCHED_CORE").is_some_and(|value| !value.is_empty()) {
        enable_core_scheduling()?;
    }
    let shim_cgroup = &input.options.shim_cgroup;
    if !shim_cgroup.is_empty() {
        cgroup::join(shim_cgroup, std::process::id() as i32)
            .context(format_args!("failed to join the cgroup {shim_cgroup}"))?;
    }

    let log = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("log");
    let mut command = Command::new(std::env::current_exe().context("failed to find the shim's program")?);
    command
        .arg0(std::env::args_os().next().unwrap_or_default())
        .args(["-namespace", &flags.namespace, "-id", &flags.id, "-address", &flags.address])
        .args(flags.debug.then_some("-debug"))
        .envs(input.params.iter().map(|params| (events::ADDRESS_VARIABLE, &params.ttrpc_address)))
        // With it, the runtime would wait for each container to report to containerd's service manager.
        .env_remove("NOTIFY_SOCKET")
        .process_group(0)
        .stdin(OwnedFd::from(listener))
        .stdout(Stdio::null())
        .stderr(log.context("failed to open the shim's log")?);
    command.spawn().map(drop).context("failed to start the shim's server")
}

/// Makes the kernel kill a shim just before it would kill containerd.
fn follow_oom_score() -> Result<()> {
    let failure = "failed to read containerd's OOM score";
    let text = fs::read_to_string(format!("/proc/{}/oom_score_adj", parent_id())).context(failure)?;
    let score: i32 = text.trim().parse().context(failure)?;
    fs::write("/proc/self/oom_score_adj", (score + 1).min(1000).to_string())
        .context("failed to set the OOM score")
}

fn enable_core_scheduling() -> Result<()> {
    let create = libc::PR_SCHED_CORE_CREATE as usize;
    let scope = libc::PR_SCHED_CORE_SCOPE_THREAD_GROUP as usize;
    // SAFETY: this operation takes only numbers.
    let result = unsafe { libc::prctl(libc::PR_SCHED_CORE, create, 0usize, scope, 0usize) };
    Errno::result(result).map(drop).context("failed to enable core scheduling")
}

/// Describes the shim and its OCI runtime. containerd 2 offers user namespaces by these features.
pub fn info() -> Result<Vec<u8>> {
    let packed = Any::decode(read_input()?.as_slice())?;
    let options = Options::unpack(Some(&packed))?;

    let binary = options.binary();
    let output =
        Command::new(binary).arg("features").output().context(format_args!("failed to run {binary}"))?;
    // Older runtimes lack the command.
    let features =
        output.status.success().then(|| Any { type_url: FEATURES_TYPE.into(), value: output.stdout });

    let info = RuntimeInfo {
        name: "io.containerd.isopod.v2".into(),
        version: Some(RuntimeVersion { version: env!("CARGO_PKG_VERSION").into() }),
        options: packed.is(options::TYPE).then_some(packed),
        features,
    };
    Ok(info.encode_to_vec())
}

fn read_input() -> Result<Vec<u8>> {
    let mut input = Vec::new();
    std::io::stdin().take(MAX_INPUT).read_to_end(&mut input).context("failed to read standard input")?;
    Ok(input)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_containerd_is_answered_in_its_own_protocol() {
        let flags = Flags { id: "c".into(), namespace: "n".into(), ..Flags::default() };
        let options = b"\x0a\x1acontainerd.runc.v1.Options\x12\x06\x32\x04crun".as_slice();
        let params = [b"\x0a\x01c\x12\x01n\x42\x26\x0a\x24", options, b"\x4a\x02/s"].concat();

        let cases: [(&[u8], _, _, &[u8]); 3] = [
            (b"", "runc", "/run/containerd/s", b"a"),
            (options, "crun", "/run/containerd/s", b"a"),
            (&params, "crun", "/s", b"\x08\x02\x12\x01a\x1a\x05ttrpc"),
        ];
        for (input, binary, directory, answer) in cases {
            let input = Input::parse(input, &flags).unwrap();
            assert_eq!(input.options.binary(), binary);
            assert_eq!(input.socket_directory(), Path::new(directory));
            assert_eq!(input.answer("a".into()), answer);
        }
    }
}
