//! Reads a call from the environment and standard input, and prints its result.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use serde_json::{Value, json};

use crate::plugins::invoke;
use crate::request::{Command, Request, is_identifier};
use crate::types::{self, Error};
use crate::{LAUNCHER_FLAG, netns};

/// The name under which this process was started, directly or through a launcher, if that was a CNI call.
pub fn plugin_of_this_process() -> Option<String> {
    std::env::var_os("CNI_COMMAND")?;
    let is_launched = std::env::args_os().nth(1).is_some_and(|flag| flag == LAUNCHER_FLAG);
    let program = std::env::args_os().nth(if is_launched { 2 } else { 0 })?;
    Some(Path::new(&program).file_name()?.to_string_lossy().into_owned())
}

/// The entry for the plugin `plugin_name`: environment and standard input in, standard output and exit code out.
pub fn main(plugin_name: &str) -> ExitCode {
    let mut input = String::new();
    let (version, outcome) = match std::io::stdin().take(4 << 20).read_to_string(&mut input) {
        Ok(_) => answer(plugin_name, &|name| std::env::var(name).unwrap_or_default(), &input),
        Err(e) => (
            types::VERSIONS[0].to_owned(),
            Err(Error::new(types::IO_FAILURE, format!("error reading from stdin: {e}"))),
        ),
    };
    match outcome {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(value)) => {
            println!("{value}");
            ExitCode::SUCCESS
        }
        Err(e) => {
            println!("{:#}", e.to_json(&version));
            ExitCode::FAILURE
        }
    }
}

pub(crate) fn answer(
    plugin: &str,
    env: &dyn Fn(&str) -> String,
    input: &str,
) -> (String, Result<Option<Value>, Error>) {
    let command = env("CNI_COMMAND");
    if command == "VERSION" {
        let version = serde_json::from_str::<Value>(input)
            .ok()
            .and_then(|v| v["cniVersion"].as_str().map(str::to_owned))
            .unwrap_or_else(|| types::VERSIONS[0].to_owned());
        let out = json!({ "cniVersion": version, "supportedVersions": types::VERSIONS });
        return (version, Ok(Some(out)));
    }
    match read_request(&command, env, input) {
        Ok((command, request)) => {
            let version = request.version().to_owned();
            let outcome = invoke(plugin, command, &request);
            (version.clone(), outcome.map(|success| success.map(|s| s.to_json(&version))))
        }
        Err((version, e)) => (version, Err(e)),
    }
}

fn read_request(
    command: &str,
    env: &dyn Fn(&str) -> String,
    input: &str,
) -> Result<(Command, Request), (String, Error)> {
    let mut version = types::VERSIONS[types::VERSIONS.len() - 1].to_owned();
    let parsed = (|| {
        let command = match command {
            "ADD" => Command::Add,
            "DEL" => Command::Del,
            "CHECK" => Command::Check,
            "GC" => Command::Gc,
            "STATUS" => Command::Status,
            other => {
                let msg = format!("unknown CNI_COMMAND: {other}");
                return Err(Error::new(types::INVALID_ENVIRONMENT, msg));
            }
        };
        let required: &[&str] = match command {
            Command::Add | Command::Check => &["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME", "CNI_PATH"],
            Command::Del => &["CNI_CONTAINERID", "CNI_IFNAME", "CNI_PATH"],
            Command::Gc => &["CNI_PATH"],
            Command::Status => &[],
        };
        let missing: Vec<&str> = required.iter().copied().filter(|name| env(name).is_empty()).collect();
        if !missing.is_empty() {
            let msg = format!("required env variables [{}] missing", missing.join(","));
            return Err(Error::new(types::INVALID_ENVIRONMENT, msg));
        }
        let config: Value = serde_json::from_str(input)
            .map_err(|e| Error::new(types::DECODING, format!("error unmarshall network config: {e}")))?;
        let requested = config["cniVersion"].as_str().unwrap_or("0.1.0");
        requested.clone_into(&mut version);
        if !types::VERSIONS.contains(&requested) {
            let mut e = Error::new(types::INCOMPATIBLE_VERSION, "incompatible CNI versions");
            e.details = format!("config is {requested:?}, plugin supports {:?}", types::VERSIONS);
            return Err(e);
        }
        let too_old = match command {
            Command::Check => ["0.3.0", "0.3.1"].contains(&requested),
            Command::Gc | Command::Status => requested != "1.1.0",
            _ => false,
        };
        if too_old {
            let msg = format!("config version does not allow {}", command.name());
            return Err(Error::new(types::INCOMPATIBLE_VERSION, msg));
        }
        let name = config["name"].as_str().unwrap_or_default();
        if name.is_empty() {
            return Err(Error::config("missing network name:"));
        }
        if !is_identifier(name) {
            return Err(Error::config(format!("invalid characters found in network name: {name}")));
        }
        if matches!(command, Command::Add | Command::Check | Command::Del) {
            check_ids(&env("CNI_CONTAINERID"), &env("CNI_IFNAME"))?;
        }
        let netns = env("CNI_NETNS");
        if command == Command::Add && netns::is_host(Path::new(&netns)) {
            let msg = format!("plugin's netns and netns from CNI_NETNS should not be the same: {netns:?}");
            return Err(Error::new(types::INVALID_ENVIRONMENT, msg));
        }
        let raw_args = env("CNI_ARGS");
        Ok((
            command,
            Request {
                container_id: env("CNI_CONTAINERID"),
                netns,
                ifname: env("CNI_IFNAME"),
                args: types::parse_args(&raw_args)?,
                raw_args,
                path: env("CNI_PATH").split(':').filter(|p| !p.is_empty()).map(PathBuf::from).collect(),
                config,
            },
        ))
    })();
    parsed.map_err(|e| (version, e))
}

fn check_ids(container_id: &str, ifname: &str) -> Result<(), Error> {
    let bad = |msg: String| Err(Error::new(types::INVALID_ENVIRONMENT, msg));
    if !is_identifier(container_id) {
        return bad(format!("invalid characters in containerID: {container_id}"));
    }
    if ifname.len() > 15 {
        return bad(format!(
            "interface name is too long: interface name should be less than 16 characters: {ifname}"
        ));
    }
    if ifname == "." || ifname == ".." {
        return bad("interface name is . or ..".into());
    }
    if ifname.contains(|c: char| c == '/' || c == ':' || c.is_whitespace()) {
        return bad(format!("interface name contains / or : or whitespace characters: {ifname}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn env_of(pairs: &'static [(&'static str, &'static str)]) -> impl Fn(&str) -> String {
        move |name| pairs.iter().find(|(k, _)| *k == name).map_or(String::new(), |(_, v)| (*v).to_owned())
    }

    #[test]
    fn bad_calls_are_answered_with_the_codes_of_the_specification() {
        type Env = &'static [(&'static str, &'static str)];
        const FULL: Env = &[
            ("CNI_COMMAND", "ADD"),
            ("CNI_CONTAINERID", "c1"),
            ("CNI_NETNS", "/nowhere"),
            ("CNI_IFNAME", "eth0"),
            ("CNI_PATH", "/opt"),
        ];
        const LONG: Env = &[
            ("CNI_COMMAND", "DEL"),
            ("CNI_CONTAINERID", "c1"),
            ("CNI_IFNAME", "sixteencharacter"),
            ("CNI_PATH", "/"),
        ];
        let cases: &[(Env, &str, u32, &str)] = &[
            (&[("CNI_COMMAND", "WAT")], "{}", 4, "unknown CNI_COMMAND: WAT"),
            (
                &[("CNI_COMMAND", "DEL"), ("CNI_PATH", "/")],
                "{}",
                4,
                "required env variables [CNI_CONTAINERID,CNI_IFNAME] missing",
            ),
            (FULL, "{", 6, "error unmarshall network config"),
            (FULL, r#"{"name":"n"}"#, 1, "incompatible CNI versions"),
            (FULL, r#"{"name":"n","cniVersion":"2.0.0"}"#, 1, "incompatible CNI versions"),
            (FULL, r#"{"cniVersion":"1.0.0"}"#, 7, "missing network name"),
            (FULL, r#"{"cniVersion":"1.0.0","name":"../x"}"#, 7, "invalid characters"),
            (LONG, r#"{"cniVersion":"1.0.0","name":"x"}"#, 4, "interface name is too long"),
            (
                &[("CNI_COMMAND", "GC"), ("CNI_PATH", "/")],
                r#"{"cniVersion":"1.0.0","name":"x"}"#,
                1,
                "config version does not allow GC",
            ),
        ];
        for (env, input, code, msg) in cases {
            let e = answer("loopback", &env_of(env), input).1.unwrap_err();
            assert_eq!(e.code, *code, "{e}");
            assert!(e.msg.contains(msg), "{} lacks {msg}", e.msg);
        }
    }

    #[test]
    fn reports_supported_versions() {
        let env = env_of(&[("CNI_COMMAND", "VERSION")]);
        let out = answer("bridge", &env, r#"{"cniVersion":"0.4.0"}"#).1.unwrap().unwrap();
        assert_eq!(out["cniVersion"], "0.4.0");
        assert!(out["supportedVersions"].as_array().unwrap().contains(&json!("1.0.0")));
    }
}
