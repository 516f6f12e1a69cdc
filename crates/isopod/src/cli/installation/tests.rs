use std::path::Path;
use std::{fs, io};

use host::run_dir::Record;
use rustls::CertificateError;
use serde_json::json;

use super::*;
use crate::settings::{Input, Reader, pairs};

fn local(root: &Path, name: Option<&str>) -> Local {
    let name = name.map(|name| format!("name={name}")).unwrap_or_default();
    Installation::of(&format!(
        "data-dir={0}/data run-dir={0}/run write-kubeconfig={0}/admin {name}",
        root.display()
    ))
    .local
}

const HERE: &str = "https://127.0.0.1:6443";
const THERE: &str = "https://192.0.2.77:6443";
const REMOTE: &str = "isopod at https://192.0.2.77:6443";
const DEFAULT: &str = "isopod in ~/.local/share/isopod on this machine";
const BLUE: &str = "isopod-blue on this machine";
const REFUSED: &str = "contradicting-selectors";

/// A home directory with a default cluster, one named blue, and the kubeconfigs `default`, `blue` and `remote`.
struct Home(tempfile::TempDir);

impl Home {
    fn new() -> Home {
        let home = Home(tempfile::tempdir().unwrap());
        for name in [None, Some("blue")] {
            let paths = crate::settings::ClusterPaths::personal(home.0.path(), name);
            home.write_kubeconfig(&paths.kubeconfig, &paths.data_dir, HERE);
            home.write_kubeconfig(name.unwrap_or("default"), &paths.data_dir, HERE);
            fs::create_dir_all(&paths.run_dir).unwrap();
            let record =
                Record { data_dir: paths.data_dir, kubeconfig: paths.kubeconfig, ..Record::default() };
            record.write(&paths.run_dir).unwrap();
        }
        home.write_kubeconfig("remote", "elsewhere", THERE);
        home
    }

    /// Each has the context's name and the comment of the default cluster's, as copies from other machines do.
    fn write_kubeconfig(&self, file: impl AsRef<Path>, data_dir: impl AsRef<Path>, server: &str) {
        let root = self.0.path();
        let keys = pki::Pki::open(&root.join(data_dir).join("pki")).unwrap();
        let text = pki::kubeconfig(server, keys.ca_certificate(), "admin", &keys.admin().unwrap());
        let file = root.join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text + &host::witness::comment(&root.join(".local/share/isopod"))).unwrap();
    }

    fn resolve(&self, scope: Scope, flags: &str, variables: &str) -> Result<Installation, Outage> {
        let root = self.0.path();
        let expand = |text: &str| pairs(&text.replace('~', root.to_str().unwrap()));
        let mut variables = expand(variables);
        let listed = variables.remove("KUBECONFIG").into_iter().flatten();
        let listed = listed.flat_map(|list| Vec::from_iter(std::env::split_paths(&list))).collect();

        let input =
            Input { command_line: expand(flags), variables, home: Some(root.into()), ..Input::default() };
        let user = UserFiles { listed, system: root.join("system"), home: Some(root.join("home")) };
        resolve::resolve(Settings::load(input, Reader::Command), Need { scope, may_be_new: false }, &user)
    }

    /// The name of the chosen cluster, or the cause of the refusal.
    fn chosen(&self, scope: Scope, flags: &str, variables: &str) -> String {
        match self.resolve(scope, flags, variables) {
            Ok(installation) => installation.name().replace(self.0.path().to_str().unwrap(), "~"),
            Err(outage) => outage.cause.into(),
        }
    }
}

#[test]
fn another_cluster_in_kubeconfig_is_noticed_unless_a_flag_selects() {
    let home = Home::new();
    let root = home.0.path();
    let other = |flags: &str, file: &str| {
        let user = UserFiles { listed: vec![root.join(file)], system: root.join("system"), home: None };
        let installation = home.resolve(Scope::Machine, flags, "").unwrap();
        installation.other_for(Scope::Server, &user).map(|other| other.name())
    };

    assert_eq!(other("", "blue").as_deref(), Some(BLUE));
    assert_eq!(other("", "default"), None);
    assert_eq!(other("name=blue", "default"), None);
}

#[test]
fn a_forwarded_port_does_not_hide_that_kubeconfig_means_another_local_cluster() {
    let home = Home::new();
    let root = home.0.path();
    let user = UserFiles { listed: vec![root.join("forwarded")], system: root.join("system"), home: None };
    let installation = home.resolve(Scope::Machine, "", "").unwrap();

    home.write_kubeconfig("forwarded", ".local/share/isopod-blue", THERE);
    let other = installation.other_for(Scope::Server, &user).unwrap();
    assert_eq!(other.probably_local().unwrap().selector().to_string(), "--name blue");

    home.write_kubeconfig("forwarded", ".local/share/isopod", THERE);
    assert!(installation.other_for(Scope::Server, &user).is_none());
}

#[test]
fn flags_select_the_same_cluster_for_every_command() {
    let home = Home::new();
    for scope in [Scope::Machine, Scope::Server, Scope::Admin, Scope::Api] {
        for (flags, variables, want) in [
            ("", "", DEFAULT),
            ("", "name=blue", BLUE),
            ("name=blue", "KUBECONFIG=~/remote", BLUE),
            ("name=no-such", "KUBECONFIG=~/remote", "no-cluster"),
            ("kubeconfig=~/blue", "", BLUE),
            ("write-kubeconfig=~/blue", "", BLUE),
            ("kubeconfig=~/default", "name=blue", DEFAULT),
            ("kubeconfig=~/remote", "", REMOTE),
            ("kubeconfig=~/absent", "", "invalid-kubeconfig"),
            ("context=isopod", "KUBECONFIG=~/absent:~/remote", REMOTE),
            ("context=typo", "", "no-context"),
            ("name=blue kubeconfig=~/blue", "", BLUE),
            ("name=blue kubeconfig=~/default", "", REFUSED),
            ("data-dir=~/.local/share/isopod run-dir=~/.local/state/isopod-blue", "", REFUSED),
        ] {
            assert_eq!(home.chosen(scope, flags, variables), want, "{scope:?}: {variables} {flags}");
        }
    }
}

#[test]
fn the_variable_kubeconfig_counts_unless_the_command_is_about_this_machine() {
    let home = Home::new();
    for scope in [Scope::Server, Scope::Admin, Scope::Api] {
        assert_eq!(home.chosen(scope, "", "KUBECONFIG=~/blue"), BLUE);
        assert_eq!(home.chosen(scope, "", "KUBECONFIG=~/remote"), REMOTE);
        assert_eq!(home.chosen(scope, "", "KUBECONFIG=~/remote name=blue"), REFUSED);
    }
    assert_eq!(home.chosen(Scope::Machine, "", "KUBECONFIG=~/remote"), DEFAULT);
}

#[test]
fn only_clients_of_the_api_prefer_the_usual_kubeconfigs_to_the_configured_one() {
    let home = Home::new();
    for (from, to, want) in [("remote", "home", REMOTE), ("blue", "system", BLUE)] {
        fs::copy(home.0.path().join(from), home.0.path().join(to)).unwrap();
        assert_eq!(home.chosen(Scope::Api, "", ""), want);
        assert_eq!(home.chosen(Scope::Admin, "", ""), DEFAULT);
    }
}

#[test]
fn a_named_cluster_without_its_kubeconfig_is_reached_by_its_merged_context() {
    let home = Home::new();
    let root = home.0.path();
    let merged = fs::read_to_string(root.join("blue")).unwrap().replace("isopod", "isopod-blue");
    fs::write(root.join("home"), merged).unwrap();
    fs::remove_file(root.join(".config/isopod/blue.yaml")).unwrap();

    let blue = home.resolve(Scope::Api, "name=blue", "KUBECONFIG=~/remote").unwrap();
    assert_eq!(blue.kubeconfig_path(), root.join("home"));
}

#[test]
fn a_merged_context_counts_only_if_it_leads_to_this_machines_cluster() {
    let home = Home::new();
    let root = home.0.path();
    let installation = home.resolve(Scope::Machine, "", "").unwrap();

    for (file, want) in [("default", true), ("blue", false), ("remote", false), ("absent", false)] {
        let user = UserFiles { listed: Vec::new(), system: root.join("system"), home: Some(root.join(file)) };
        assert_eq!(installation.is_merged(&user), want, "{file}");
    }
}

#[test]
fn on_a_laptop_a_command_for_servers_says_where_to_run_it() {
    let home = Home::new();
    let root = home.0.path();
    let mut laptop = home.resolve(Scope::Server, "", "").unwrap();
    laptop.local = local(root, None);
    let user = UserFiles { listed: vec![root.join("remote")], system: root.join("system"), home: None };
    let explain = |works_on| laptop.explain(anyhow::anyhow!("symptom"), works_on, &user).to_string();

    for text in [WorksOn::Server, WorksOn::Repository].map(explain) {
        assert!(
            text.starts_with("this command works only on a server") && !text.contains("symptom"),
            "{text}"
        );
    }
    assert_eq!(explain(WorksOn::Machine), "symptom");
}

#[test]
fn a_copied_kubeconfig_gives_no_access_to_the_local_clusters_files() {
    let home = Home::new();
    let own = ".local/share/isopod";
    // Another machine's file as it is, a rehearsal, and a cluster from the same snapshot.
    for (keys, server) in [("elsewhere", HERE), (own, "https://127.0.0.1:16443"), (own, THERE)] {
        home.write_kubeconfig("copy", keys, server);
        let copy = home.resolve(Scope::Server, "kubeconfig=~/copy", "").unwrap();
        assert!(!copy.is_local() && copy.data_dir().is_err() && copy.server().is_err(), "{keys} {server}");
    }
}

#[test]
fn a_flag_of_up_that_seems_to_choose_a_node_or_server_is_refused() {
    let home = Home::new();
    fs::create_dir(home.0.path().join(".local/share/isopod/etcd")).unwrap();
    for flags in
        ["nodes=2", "server=https://other.test", "datastore-endpoint=a", "kubeconfig=~/remote node-name=a"]
    {
        assert_eq!(home.chosen(Scope::Admin, flags, ""), REFUSED, "{flags}");
    }

    fs::write(home.0.path().join(".local/share/isopod/up.yaml"), "server: https://other.test").unwrap();
    assert_eq!(home.chosen(Scope::Admin, "server=https://other.test tls-san=a", ""), DEFAULT);
}

#[test]
fn the_data_directory_in_a_named_configuration_is_not_exchanged_for_the_running_clusters() {
    let home = Home::new();
    let root = home.0.path();
    let text = "data-dir: ~/elsewhere\nrun-dir: ~/.local/state/isopod\nwrite-kubeconfig: ~/remote\n";
    fs::write(root.join("green.yaml"), text.replace('~', root.to_str().unwrap())).unwrap();

    let green = home.resolve(Scope::Server, "config=~/green.yaml", "").unwrap();
    assert_eq!(green.data_dir().unwrap(), root.join("elsewhere"));
    assert!(green.local().is_err(), "the processes are another cluster's");
}

#[test]
fn a_file_that_cannot_be_read_is_named() {
    for file in ["state/isopod/isopod.json", "state/isopod/nodes.json", "share/isopod/up.yaml"] {
        let home = Home::new();
        fs::write(home.0.path().join(".local").join(file), "[").unwrap();
        let error = home.resolve(Scope::Server, "", "").unwrap().data_dir().unwrap_err();
        assert!(error.to_string().contains(file), "{error}");
    }
}

#[test]
fn the_files_of_a_cluster_tell_how_its_server_ended() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let outage = || local(root, Some("blue")).outage().unwrap();
    assert_eq!(outage().cause, "no-cluster");

    fs::create_dir_all(root.join("data-green/pki")).unwrap();
    assert!(local(root, None).outage().unwrap().to_string().contains("--name green"));

    fs::create_dir_all(root.join("data/pki")).unwrap();
    assert_eq!(outage().cause, "cluster-stopped");
    assert!(outage().to_string().contains(" up --name blue --data-dir "));

    fs::create_dir(root.join("run")).unwrap();
    fs::write(root.join("run/isopod.json"), json!({"dataDir": root.join("data")}).to_string()).unwrap();
    fs::write(root.join("data/isopod.log"), "routine\n".repeat(9000) + "no space\x1bleft\n").unwrap();
    assert_eq!(outage().cause, "server-exited");
    assert!(outage().to_string().contains("| no space left"));

    fs::write(root.join("run/progress.json"), "{}").unwrap();
    assert_eq!(outage().cause, "server-crashed");
}

#[tokio::test]
async fn one_stopped_server_of_several_does_not_mean_that_the_cluster_is_down() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let unlistened = tokio::net::TcpSocket::new_v4().unwrap();
    unlistened.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let peer = format!("http://{}", unlistened.local_addr().unwrap());
    fs::create_dir_all(root.join("data/pki")).unwrap();
    fs::write(root.join("data/isopod.json"), json!({"peers": [peer]}).to_string()).unwrap();

    let config = kube::Config::new(peer.parse().unwrap());
    let text = local(root, None).outage_among_peers(&config).await.unwrap().to_string();
    assert!(text.starts_with("This machine's server is not running."), "{text}");
    assert!(text.contains(&format!("No other server is ready at {peer}")), "{text}");
}

#[test]
fn a_removed_server_that_has_joined_as_an_agent_stays_one_after_a_reboot() {
    use data_dir::Stage;

    for (stage, flags, is_agent) in [
        (Stage::Removed, json!({}), true),
        (Stage::Removed, json!(null), false),
        (Stage::Member, json!({}), false),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        fs::create_dir_all(data.join("etcd")).unwrap();
        fs::write(data.join("isopod.json"), json!({"stage": stage}).to_string()).unwrap();
        let cluster = json!({"servers": [THERE], "settings": {}, "flags": flags});
        fs::write(data.join("cluster.json"), cluster.to_string()).unwrap();

        assert_eq!(local(directory.path(), None).is_worker(), is_agent, "{stage:?} {flags}");
    }
}

#[test]
fn a_stopped_agent_is_no_stopped_server() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    fs::create_dir_all(root.join("data/pki")).unwrap();
    fs::write(root.join("data/cluster.json"), json!({"servers": [THERE], "settings": {}}).to_string())
        .unwrap();

    let agent = local(root, None);
    assert!(agent.outage().is_none());
    let text = agent.without_kubeconfig().to_string();
    assert!(text.contains(THERE) && text.contains("The agent is not running"), "{text}");
}

#[tokio::test]
async fn a_closed_port_is_recognized_through_the_real_client() {
    let unlistened = tokio::net::TcpSocket::new_v4().unwrap();
    unlistened.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let config = kube::Config::new(format!("http://{}", unlistened.local_addr().unwrap()).parse().unwrap());

    let error = probe::get(&client::connect(config.clone()).unwrap(), "/api").await.unwrap_err();
    assert_eq!(probe::explain(&error, &config).cause, "connection-refused");
}

#[test]
fn failed_requests_are_told_apart() {
    let mut config = kube::Config::new("https://server.test".parse().unwrap());
    let network = |error: outbound::Error| kube::Error::Service(error.into());
    let tls =
        |problem| network(outbound::Error::Tls(io::Error::other(rustls::Error::InvalidCertificate(problem))));
    let status = |code: u16| kube::Error::Api(apimachinery::object::typed(&json!({"code": code})).unwrap());
    for (error, cause) in [
        (network(outbound::Error::HandshakeTimeout), "server-silent"),
        (network(outbound::Error::NoAddress), "unreachable"),
        (tls(CertificateError::UnknownIssuer), "foreign-kubeconfig"),
        (tls(CertificateError::NotValidForName), "wrong-server-name"),
        (status(401), "credentials-rejected"),
        (status(404), "not-an-api-server"),
        (status(502), "server-failing"),
    ] {
        assert_eq!(probe::explain(&error, &config).cause, cause);
    }

    let expired = fixtures::Draft::default().valid_until(2020).self_signed();
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, expired.pem).unwrap();
    config.auth_info.client_certificate = Some(file.path().display().to_string());
    assert!(probe::explain(&status(401), &config).to_string().contains("expired on 2020-01-01"));
}

#[tokio::test]
async fn a_kubeconfig_may_come_through_a_pipe() {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    let home = Home::new();
    let (reader, mut writer) = io::pipe().unwrap();
    writer.write_all(&fs::read(home.0.path().join("default")).unwrap()).unwrap();
    drop(writer);

    let choice = Choice::read(&[format!("/dev/fd/{}", reader.as_raw_fd()).into()], None).unwrap();
    assert!(choice.client(choice.config().await.unwrap()).await.is_ok());
}
