//! The pods on the volumes that are copied. The kubelet knows them, and a worker asks it over a socket.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The pods that run on some volumes. They may change between two calls.
pub trait Users {
    /// Their cgroups, in the hierarchy that has the freezer.
    fn cgroups(&self) -> Vec<PathBuf>;
    fn has_hooks(&self) -> bool;
    fn run_pre_hooks(&mut self) -> HookOutcome;
    /// Follows every call of [`Users::run_pre_hooks`], whatever fails in between.
    fn run_post_hooks(&mut self) -> HookOutcome;
    /// Called before a freeze and after it.
    fn set_frozen(&mut self, frozen: bool);
}

#[derive(Default, Serialize, Deserialize)]
pub struct HookOutcome {
    pub failures: Vec<String>,
    pub notes: Vec<String>,
}

#[derive(Serialize, Deserialize)]
enum Call {
    Cgroups,
    HasHooks,
    RunPreHooks,
    RunPostHooks,
    SetFrozen(bool),
}

/// Lines of JSON between a kubelet and its worker, which are always the same program.
pub struct Control(BufReader<UnixStream>);

impl Control {
    pub fn new(stream: UnixStream) -> Control {
        Control(BufReader::new(stream))
    }

    pub fn send(&mut self, value: &impl Serialize) -> io::Result<()> {
        writeln!(self.0.get_mut(), "{}", serde_json::to_string(value)?)
    }

    pub fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        Ok(serde_json::from_str(&line)?)
    }
}

/// A worker's calls of the kubelet's [`Users`].
pub struct RemoteUsers(pub Control);

impl RemoteUsers {
    /// Fails while files are returning from the trash. A capture asks before its hooks and after each decisive pass.
    pub fn cgroups(&mut self) -> io::Result<Vec<PathBuf>> {
        self.call::<Result<Vec<PathBuf>, String>>(Call::Cgroups)?.map_err(io::Error::other)
    }

    pub fn has_hooks(&mut self) -> io::Result<bool> {
        self.call(Call::HasHooks)
    }

    pub fn run_pre_hooks(&mut self) -> io::Result<HookOutcome> {
        self.call(Call::RunPreHooks)
    }

    pub fn run_post_hooks(&mut self) -> io::Result<HookOutcome> {
        self.call(Call::RunPostHooks)
    }

    pub fn set_frozen(&mut self, frozen: bool) -> io::Result<()> {
        self.call(Call::SetFrozen(frozen))
    }

    fn call<T: DeserializeOwned>(&mut self, call: Call) -> io::Result<T> {
        self.0.send(&call)?;
        self.0.receive()
    }
}

/// Answers a worker's calls until it ends. If it was killed, calls `thaw` and runs the post hooks in its place.
pub fn answer_calls(
    mut control: Control,
    users: &mut dyn Users,
    check_settled: impl Fn() -> io::Result<()>,
    thaw: impl FnOnce(),
) {
    let mut is_frozen = false;
    let mut owes_post_hooks = false;
    while let Ok(call) = control.receive() {
        let answered = match call {
            Call::Cgroups => {
                let settled = check_settled().map_err(|error| error.to_string());
                control.send(&settled.map(|()| users.cgroups()))
            }
            Call::HasHooks => control.send(&users.has_hooks()),
            Call::RunPreHooks => {
                owes_post_hooks = true;
                control.send(&users.run_pre_hooks())
            }
            Call::RunPostHooks => {
                owes_post_hooks = false;
                control.send(&users.run_post_hooks())
            }
            Call::SetFrozen(frozen) => {
                is_frozen = frozen;
                users.set_frozen(frozen);
                control.send(&())
            }
        };
        if answered.is_err() {
            break;
        }
    }

    if is_frozen {
        thaw();
        users.set_frozen(false);
    }
    if owes_post_hooks {
        for why in users.run_post_hooks().failures {
            tracing::warn!("failed to run a post hook after an interrupted volume copy: {why}");
        }
    }
}
