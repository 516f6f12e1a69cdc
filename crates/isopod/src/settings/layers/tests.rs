use super::*;
use crate::settings::saved::keep_flags;
use crate::settings::{Part, ServerFlags, pairs};

/// A machine whose configuration file is in its data directory.
struct Machine(tempfile::TempDir);

impl Machine {
    fn new(config: &str) -> Machine {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("config.yaml"), config).unwrap();
        Machine(directory)
    }

    fn remember(&self, flags: &str) {
        keep_flags(&self.0.path().join(data_dir::UP_FLAGS), &pairs(flags)).unwrap();
    }

    fn input(&self, line: &str) -> Input {
        let line = format!("config={0}/config.yaml data-dir={0} {line}", self.0.path().display());
        Input { command_line: pairs(&line), ..Input::default() }
    }

    fn settings(&self, line: &str) -> Settings {
        Settings::load(self.input(line), Reader::Server)
    }

    fn flags(&self, line: &str) -> ServerFlags {
        self.settings(line).typed().unwrap().0
    }
}

#[test]
fn each_source_overrides_those_after_it() {
    let machine = Machine::new("node-name: file\ncluster-domain: file\ntls-san: [a, b]\ndisable-agent: true");
    machine.remember("tls-san=old disable=ingress");
    let variables = pairs("node-name=variable cluster-domain=variable");
    let settings = Settings::load(Input { variables, ..machine.input("node-name=line") }, Reader::Server);

    let (flags, _) = settings.typed::<ServerFlags>().unwrap();
    assert_eq!(flags.node_name.as_deref(), Some("line"));
    assert_eq!(flags.cluster_domain, "variable");
    assert_eq!(flags.tls_san, ["a", "b"]);
    assert!(flags.disable_agent && !flags.has(Part::Ingress));
}

#[test]
fn an_unknown_setting_is_a_mistake_unless_k3s_has_it_and_it_protects_nothing() {
    for (config, want) in [
        ("secrets_encryption: true", "The nearest flag is secrets-encryption"),
        ("bind-adress: 127.0.0.1", "The nearest flag is bind-address"),
        ("Notify-URL: https://ntfy.example.org/a", "The nearest flag is notify-url"),
        ("node-name: a\n---\nsecrets-encryption: true", "remove the --- above it"),
        ("protect-kernel-defaults: true", "--kubelet-arg protect-kernel-defaults=true"),
    ] {
        let settings = Machine::new(config).settings("");
        let refusal = settings.refuse_mistakes().unwrap_err().to_string();
        assert!(refusal.contains("config.yaml") && refusal.ends_with(want), "{refusal}");
        assert!(settings.complete::<ServerFlags>().is_ok(), "a server boots with {config}");
    }

    let settings = Machine::new("disable-cloud-controller: true").settings("");
    settings.refuse_mistakes().unwrap();
    assert!(settings.warnings[0].contains("is a flag of k3s"));
}

#[test]
fn the_flags_of_the_last_run_replace_a_failed_configuration_until_that_is_edited() {
    let machine = Machine::new("tls-san: old\ndisable: []");
    let (config, run_dir) =
        (machine.0.path().join("config.yaml"), format!("run-dir={}", machine.0.path().display()));
    let last_run = machine.settings(&format!("{run_dir} https-listen-port=7443")).configured();

    machine.remember("https-listen-port=7443 node-name=a");
    assert!(machine.settings(&run_dir).are_those_of(&last_run));

    std::fs::write(&config, "tls-san: new\nbind-address: 192.0.2.9").unwrap();
    let failed = machine.settings(&run_dir);
    assert!(!failed.are_those_of(&last_run));

    failed.set_fallback(&last_run).unwrap();
    let started = failed.or_fallback();
    assert_eq!(started.configured(), last_run);
    assert_eq!(started.reload().configured(), last_run);
    assert!(started.mistakes[0].contains("failed to start"), "{:?}", started.mistakes);

    let later = std::time::SystemTime::now() + std::time::Duration::from_secs(1);
    std::fs::File::options().write(true).open(&config).unwrap().set_modified(later).unwrap();
    assert_eq!(machine.settings(&run_dir).or_fallback().value("tls-san"), Some("new"));
}

#[test]
fn a_command_finds_the_remembered_flags_by_the_run_directory_alone() {
    let machine = Machine::new("");
    machine.remember("backup-repository=/backups");
    let directory = machine.0.path();
    host::run_dir::Record { data_dir: directory.into(), ..Default::default() }.write(directory).unwrap();

    let mut input = machine.input(&format!("run-dir={}", directory.display()));
    input.command_line.remove("data-dir");
    assert_eq!(Settings::load(input, Reader::Command).value("backup-repository"), Some("/backups"));
}

#[test]
fn a_flag_may_get_what_it_requires_from_a_file() {
    let line = "acme-directory=https://ca.test";
    assert!(Machine::new("acme-email: a@b.test").flags(line).acme_directory.is_some());
    assert!(Machine::new("").settings(line).typed::<ServerFlags>().is_err());
}

#[test]
fn a_wrong_value_is_reported_with_its_file() {
    let error = Machine::new("https-listen-port: many").settings("").typed::<ServerFlags>().unwrap_err();
    assert!(error.to_string().contains("config.yaml: invalid value 'many'"), "{error}");
    assert!(Machine::new("- a list").settings("").check_complete().is_err());
}

#[test]
fn a_named_cluster_gets_its_own_directories() {
    let command_line = pairs("config=/dev/null name=no-such run-dir=/r");
    let paths = Settings::load(Input { command_line, ..Input::default() }, Reader::Command).paths();
    assert_eq!(
        [paths.data_dir, paths.run_dir, paths.kubeconfig],
        ["/var/lib/isopod-no-such", "/r", "/etc/isopod/no-such.yaml"].map(PathBuf::from)
    );
}

#[test]
fn an_ordinary_users_control_plane_is_in_the_home_directory_where_later_commands_find_it() {
    let home = tempfile::tempdir().unwrap();
    let paths = |line: &str, reader| {
        let command_line = pairs(&format!("config=/dev/null {line}"));
        Settings::load(Input { command_line, home: Some(home.path().into()), ..Input::default() }, reader)
            .paths()
    };
    assert_eq!(paths("", Reader::Command), ClusterPaths::system(None));

    let own = paths("disable-agent=true", Reader::Server);
    assert_eq!(own, ClusterPaths::personal(home.path(), None));
    pki::Pki::open(&own.data_dir.join("pki")).unwrap();
    assert_eq!(paths("", Reader::Command), own);
}

#[test]
fn immutable_flags_default_to_their_first_start_values() {
    let machine = Machine::new("");
    data_dir::claim(machine.0.path(), &[("service-cidr".into(), "10.50.0.0/16".into())].into()).unwrap();
    assert_eq!(machine.settings("").values("service-cidr"), ["10.50.0.0/16"]);
    assert_eq!(machine.settings("service-cidr=10.60.0.0/16").values("service-cidr"), ["10.60.0.0/16"]);
}

#[test]
fn a_new_cluster_with_nothing_but_ipv6_gets_such_ranges() {
    for (flag, want) in [
        ("node-ip=2001:db8::1", true),
        ("cluster-cidr=fd01::/56", true),
        ("node-ip=192.0.2.1,2001:db8::1", false),
    ] {
        assert_eq!(Machine::new("").flags(flag).service_cidr[0].addr().is_ipv6(), want, "{flag}");
    }
}

#[test]
fn a_token_file_replaces_a_configured_token_now_and_at_later_starts() {
    assert_eq!(Machine::new("token: old").flags("token-file=/new").token, None);

    let machine = Machine::new("");
    machine.remember("token=old");
    machine.remember("token-file=/new");
    let later = machine.flags("");
    assert_eq!((later.token, later.token_file), (None, Some("/new".into())));
}

#[test]
fn a_clusters_encryption_configuration_replaces_a_saved_secrets_encryption() {
    for config in ["", "secrets-encryption: true"] {
        let machine = Machine::new(config);
        machine.remember("secrets-encryption=true");
        assert_eq!(machine.flags("").secrets_encryption, Some(true));

        data_dir::claim(machine.0.path(), &[(ENCRYPTION_FLAG.into(), "/e".into())].into()).unwrap();
        assert_eq!(machine.flags("").secrets_encryption, None);
        assert_eq!(machine.settings("").value(ENCRYPTION_FLAG), Some("/e"));
    }
}

#[test]
fn a_server_that_has_joined_keeps_the_secrets_from_its_variables() {
    let machine = Machine::new("");
    let lookup = |name: &std::ffi::OsStr| (name == "ISOPOD_NOTIFY_URL").then(|| "https://a.test".into());
    let variables = Catalogue::new().flags_of_variables(lookup).unwrap();
    let settings = Settings::load(Input { variables, ..machine.input("") }, Reader::Server);
    assert_eq!(settings.reload().value("notify-url"), Some("https://a.test"));
}

#[test]
fn flag_values_are_found_by_name_and_have_no_secret() {
    let secrets =
        ["token", "etcd-s3-access-key", "etcd-s3-secret-key", "etcd-s3-session-token", "etcd-s3-proxy"];
    let machine = Machine::new(&secrets.map(|flag| format!("{flag}: hidden\n")).concat());
    let settings = machine.settings("tls-san=a,b disable-agent=true node-name=n");
    let (_, values) = settings.typed::<ServerFlags>().unwrap();

    assert!(!values.values().any(|value| value == "hidden"));
    for (name, value) in [
        ("tls-san", "[a,b]"),
        ("disable-agent", "true"),
        ("node-name", "n"),
        ("node-ip", "[]"),
        ("https-listen-port", "6443"),
        ("log-level", "info"),
    ] {
        assert_eq!(values[name], value, "{name}");
    }
}

#[test]
fn an_edit_without_effect_is_reported_with_what_overrides_it() {
    let machine = Machine::new("node-name: edited\ntls-san: a\ncluster-domain: edited\ndisable: ingress");
    let drop_ins = machine.0.path().join("config.yaml.d");
    keep_flags(&drop_ins.join("up.yaml"), &pairs("node-name=saved tls-san+=b disable=ingress")).unwrap();
    let unit =
        vec![Setting { flag: "cluster-domain".into(), values: vec!["a".into()], file: "/unit".into() }];
    let settings = Settings::load(Input { unit, ..machine.input("") }, Reader::Server);

    assert_eq!(
        settings.overridden().join("\n").replace(machine.0.path().to_str().unwrap(), ""),
        "cluster-domain in /config.yaml has no effect, because /unit overrides it\n\
         node-name in /config.yaml has no effect, because /config.yaml.d/up.yaml overrides it"
    );
}

#[test]
fn a_flag_that_loses_to_the_configuration_is_reported_when_it_is_saved_and_at_later_starts() {
    let machine = Machine::new("node-name: file\ncluster-domain: same\ntls-san: a\ndisable: []");
    let short = |lines: Vec<String>| lines.join("\n").replace(machine.0.path().to_str().unwrap(), "");
    let line = "node-name=given cluster-domain=same disable=ingress https-listen-port=1";

    assert_eq!(
        short(machine.settings(line).lost_at_next_start(&pairs(line))),
        "--node-name holds only for this start, because /config.yaml overrides the saved flags. To keep the value, \
         change or remove node-name there"
    );

    machine.remember(line);
    assert_eq!(machine.flags("").node_name.as_deref(), Some("file"));
    assert_eq!(
        short(machine.settings("https-listen-port=2").overridden()),
        "node-name in /up.yaml has no effect, because /config.yaml overrides it"
    );
}

#[test]
fn a_command_that_a_server_starts_has_its_settings_whatever_the_files_say() {
    for file in ["backup-keep-daily: many\nbackup-env-file: /new", "half: [edited"] {
        let machine = Machine::new(file);
        let input = Input { running: Some(pairs("backup-keep-daily=9")), ..machine.input("") };
        let (flags, _) = Settings::load(input, Reader::Command).complete::<ServerFlags>().unwrap();
        assert_eq!((flags.backups.backup_keep_daily, flags.backups.backup_env_file), (9, None));
    }
}

#[test]
fn the_clusters_flags_replace_unchanged_ones_in_every_spelling() {
    use cluster_settings::flags::{Local, Stored, complete};

    let machine = Machine::new("disable-helm-controller: true\nfailover: upstream");
    let seen = machine.settings("").own_cluster_flags().unwrap();
    let cluster = Stored::default().with_values(&[("disable".into(), "ingress,servicelb".into())].into());
    Local { cluster, running: complete(&seen), seen, ..Local::default() }.write(machine.0.path()).unwrap();
    let shared = |settings: Settings| {
        let values = settings.typed::<ServerFlags>().unwrap().0.shared();
        format!("{} {}", values["disable"], values["failover"])
    };

    assert_eq!(shared(machine.settings("failover=upstream")), "ingress,servicelb ");
    assert_eq!(shared(machine.settings("failover=upstream").insisting()), "ingress,servicelb upstream");
    assert_eq!(shared(machine.settings("").with_last_cluster_flags()), "helm-controller upstream");
    assert_eq!(shared(Settings::load(machine.input(""), Reader::Command)), "helm-controller upstream");

    std::fs::write(machine.0.path().join("config.yaml"), "disable: []").unwrap();
    assert_eq!(shared(machine.settings("")), " ");
}
