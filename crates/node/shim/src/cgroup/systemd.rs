//! Asks systemd for the scope of a pause process. systemd drops the scope by itself when the process exits.

use std::error::Error;
use std::io;
use std::time::Duration;

use rustbus::connection::Timeout;
use rustbus::message_builder::{MarshalledMessage, MessageBuilder};
use rustbus::{Marshal, RpcConn, Signature, standard_messages};

const SERVICE: &str = "org.freedesktop.systemd1";
const NO_SUCH_UNIT: &str = "org.freedesktop.systemd1.NoSuchUnit";
const TIMEOUT: Timeout = Timeout::Duration(Duration::from_secs(30));

/// The value of a unit's property, which D-Bus carries as a variant.
#[derive(Marshal, Signature)]
enum Property {
    Text(String),
    Flag(bool),
    Number(u64),
    Processes(Vec<u32>),
}

/// A transient unit that holds processes.
#[derive(Debug, PartialEq)]
pub struct Scope {
    slice: String,
    unit: String,
}

impl Scope {
    /// Parses the `SLICE:PREFIX:NAME` of an OCI spec. Returns `None` for defaults and names that need escaping.
    pub fn parse(text: &str) -> Option<Scope> {
        let [slice, prefix, name] = text.split(':').collect::<Vec<_>>()[..] else { return None };
        let is_word = |word: &str| {
            word.starts_with(|c: char| c.is_ascii_alphanumeric())
                && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        };
        let is_plain =
            [slice.strip_suffix(".slice")?, prefix, name].iter().all(|part| part.split('-').all(is_word));
        is_plain.then(|| Scope { slice: slice.to_owned(), unit: format!("{prefix}-{name}.scope") })
    }

    /// The path of its cgroup: `a-b.slice` is in `a.slice`.
    pub fn path(&self) -> String {
        let parents = self.slice.match_indices('-').map(|(end, _)| format!("/{}.slice", &self.slice[..end]));
        format!("{}/{}/{}", parents.collect::<String>(), self.slice, self.unit)
    }

    /// Starts the scope with the smallest share of CPU time. Returns when the process is in it.
    pub fn start(&self, pid: i32) -> io::Result<()> {
        self.run_start_job(pid)
            .map_err(|error| io::Error::other(format!("failed to start {}: {error}", self.unit)))
    }

    fn run_start_job(&self, pid: i32) -> Result<(), Box<dyn Error>> {
        let mut bus = RpcConn::system_conn(TIMEOUT)?;
        let rule = format!("type='signal',sender='{SERVICE}',member='JobRemoved',arg2='{}'", self.unit);
        call(&mut bus, standard_messages::add_match(&rule))?;
        let reply = call(&mut bus, self.start_request(pid)?)?;

        loop {
            let signal = bus.wait_signal(TIMEOUT)?;
            let header = &signal.dynheader;
            if header.sender != reply.dynheader.sender || header.member.as_deref() != Some("JobRemoved") {
                continue;
            }
            let (_, _, _, result) =
                signal.body.parser().get4::<u32, rustbus::wire::ObjectPath<&str>, &str, &str>()?;
            return if result == "done" {
                Ok(())
            } else {
                Err(format!("the job's result is {result}").into())
            };
        }
    }

    pub(super) fn start_request(&self, pid: i32) -> Result<MarshalledMessage, Box<dyn Error>> {
        let properties = [
            ("Description", Property::Text("Pod sandbox".into())),
            ("Slice", Property::Text(self.slice.clone())),
            ("PIDs", Property::Processes(vec![pid.try_into()?])),
            // This enables every controller, and with them the statistics.
            ("Delegate", Property::Flag(true)),
            // At shutdown, the kubelet stops pods in its own order.
            ("DefaultDependencies", Property::Flag(false)),
            ("CollectMode", Property::Text("inactive-or-failed".into())),
            ("CPUWeight", Property::Number(1)),
        ];
        let further_units: &[(&str, &[(&str, Property)])] = &[];

        let mut request = method("StartTransientUnit");
        request.body.push_param4(self.unit.as_str(), "replace", &properties[..], further_units)?;
        Ok(request)
    }
}

/// Stops a unit, if systemd still has it.
pub fn stop(unit: &str) -> io::Result<()> {
    let request_stop = || -> Result<MarshalledMessage, Box<dyn Error>> {
        let mut request = method("StopUnit");
        request.body.push_param2(unit, "replace")?;
        call(&mut RpcConn::system_conn(TIMEOUT)?, request)
    };
    match request_stop() {
        Err(error) if !error.to_string().starts_with(NO_SUCH_UNIT) => {
            Err(io::Error::other(format!("failed to stop {unit}: {error}")))
        }
        _ => Ok(()),
    }
}

fn method(name: &str) -> MarshalledMessage {
    let call = MessageBuilder::new().call(name).with_interface(format!("{SERVICE}.Manager"));
    call.on("/org/freedesktop/systemd1").at(SERVICE).build()
}

fn call(bus: &mut RpcConn, mut request: MarshalledMessage) -> Result<MarshalledMessage, Box<dyn Error>> {
    let sent = bus.send_message(&mut request)?.write_all();
    let serial = sent.map_err(rustbus::connection::ll_conn::force_finish_on_error)?;

    let reply = bus.wait_response(serial, TIMEOUT)?;
    match &reply.dynheader.error_name {
        Some(name) => {
            Err(format!("{name}: {}", reply.body.parser().get::<&str>().unwrap_or_default()).into())
        }
        None => Ok(reply),
    }
}
