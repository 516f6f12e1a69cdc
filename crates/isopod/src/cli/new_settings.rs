//! Refuses settings of `isopod up` that would not have the effect that their user expects.

use std::path::Path;

use anyhow::{Result, bail, ensure};
use clap::ValueEnum;
use host::{run_dir, unit};

use crate::settings::saved::lasting;
use crate::settings::{Flags, Part, ServerFlags, Settings};

/// Fails if the running server lacks some of these settings, since it reads no new ones. `has_nodes` is true for a
/// cluster of `--nodes`.
pub fn refuse_new_settings(settings: &Settings, run_dir: &Path, has_nodes: bool) -> Result<()> {
    let settings = &settings.with_unit()?;
    let running = run_dir::read_flags(run_dir, run_dir::FLAGS);
    let mut new = new_flags(settings, &running.clone().unwrap_or_default())?;

    // The server of `--nodes` has further flags, so it is compared by the `up` that runs on its own machine.
    if !has_nodes && running.is_some_and(|running| !settings.are_those_of(&running)) {
        let edited = run_dir::started(run_dir).map(|time| settings.edited_since(time)).unwrap_or_default();
        let edited = edited.iter().filter(|file| *file != Path::new(unit::FLAGS));
        new.extend(edited.map(|file| format!("the edit of {}", file.display())));
    }

    ensure!(
        new.is_empty(),
        "the server is running already, so nothing was changed. To apply {}, repeat this command with --restart",
        new.join(", ")
    );
    Ok(())
}

/// The given flags, as `--name`, whose values are neither those of the `running` server nor what a start without them
/// would have. The flags that are never saved do not count.
fn new_flags(settings: &Settings, running: &Flags) -> Result<Vec<String>> {
    let without = settings.without_given_flags();
    let (_, with_defaults) = settings.typed::<ServerFlags>()?;
    let without_with_defaults = without.typed::<ServerFlags>().map(|(_, values)| values).unwrap_or_default();

    let mut new = Vec::new();
    for (flag, values) in lasting(&settings.given()) {
        let is_unchanged = running.get(&flag) == Some(&values)
            || without.values(&flag) == values
            || with_defaults.get(&flag).is_some_and(|value| without_with_defaults.get(&flag) == Some(value));
        let is_same_file =
            flag == "config" && (without.has_read(Path::new(&values[0])) || settings.are_those_of(running));
        // A test cluster gets these from the host, without its server.
        let is_of_host = ["publish", "mount", "registry-port"].contains(&flag.as_str());
        if !is_unchanged && !is_same_file && !is_of_host {
            new.push(format!("--{flag}"));
        }
    }
    Ok(new)
}

/// Refuses a `--disable` on the command line that would turn on what the owner has turned off, as a side effect.
pub fn check_disabled(flags: &ServerFlags, settings: &Settings) -> Result<()> {
    if !settings.is_on_command_line("disable") {
        return Ok(());
    }

    // A server has never run with a list that has an unknown part.
    let before = settings.without_given_flags().effective_values("disable");
    let before =
        before.iter().flat_map(|list| list.split(',')).filter_map(|name| Part::from_str(name, false).ok());
    check_list(&before.collect::<Vec<_>>(), &flags.disable)
}

/// A list that only drops parts is meant to turn them on. One that also adds a part has probably forgotten them.
fn check_list(before: &[Part], now: &[Part]) -> Result<()> {
    let forgotten: Vec<Part> = before.iter().copied().filter(|part| !now.contains(part)).collect();
    if forgotten.is_empty() || now.iter().all(|part| before.contains(part)) {
        return Ok(());
    }

    let names = |parts: &[Part]| {
        let values = parts.iter().filter_map(ValueEnum::to_possible_value);
        values.map(|value| value.get_name().to_owned()).collect::<Vec<_>>().join(",")
    };
    bail!(
        "nothing was changed: this list would turn {} on again. Pass --disable {}; to turn a part on, leave it out in a second command",
        names(&forgotten),
        names(&[&forgotten, now].concat())
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_server_is_refused_the_settings_that_it_lacks() {
        use crate::settings::{Reader, pairs};

        let directory = tempfile::tempdir().unwrap();
        let (run_dir, config) = (directory.path(), directory.path().join("config.yaml"));
        let settings = |line: &str| {
            let line =
                format!("data-dir={0} run-dir={0} config={1} {line}", run_dir.display(), config.display());
            Settings::load(
                crate::settings::Input { command_line: pairs(&line), ..Default::default() },
                Reader::Server,
            )
        };
        let refusal =
            |line| refuse_new_settings(&settings(line), run_dir, false).err().map(|error| error.to_string());

        std::fs::write(&config, "node-name: a").unwrap();
        let first = settings("disable=ingress");
        crate::settings::saved::keep_flags(&run_dir.join(data_dir::UP_FLAGS), &lasting(&first.given()))
            .unwrap();
        host::run_dir::write_pid(run_dir).unwrap();
        host::run_dir::write_flags(run_dir, host::run_dir::FLAGS, &first.configured()).unwrap();

        for line in ["", "disable=ingress node-name=a", "https-listen-port=6443 publish=80 token=t"] {
            assert_eq!(refusal(line), None, "{line}");
        }
        let lacking = refusal("disable=servicelb notify-url=https://ntfy.example.org/a").unwrap();
        assert!(
            lacking.contains("apply --disable, --notify-url, repeat this command with --restart"),
            "{lacking}"
        );

        let save = |text: &str| {
            std::fs::write(&config, text).unwrap();
            let later = std::time::SystemTime::now() + std::time::Duration::from_secs(1);
            std::fs::File::options().write(true).open(&config).unwrap().set_modified(later).unwrap();
        };
        save("# A comment changes nothing.\nnode-name: a");
        assert_eq!(refusal(""), None);
        save("node-name: a\nbind-address: 127.0.0.1");
        assert!(refusal("").unwrap().contains("the edit of"));
    }

    #[test]
    fn disabling_one_part_does_not_turn_another_on() {
        let before = [Part::Ingress, Part::Servicelb];
        check_list(&before, &[Part::Ingress]).unwrap();
        check_list(&before, &[Part::Ingress, Part::Servicelb, Part::ClusterDns]).unwrap();

        let refusal = check_list(&before, &[Part::ClusterDns]).unwrap_err().to_string();
        assert!(refusal.contains("Pass --disable ingress,servicelb,cluster-dns"), "{refusal}");
    }
}
