//! Adds a cluster to `~/.kube/config` of the invoking user, also under sudo.

use std::fs::{File, TryLockError};
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use apimachinery::codec::yaml;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use client::JsonApi;
use nix::unistd::{Gid, Uid, User, chown, fchown};
use serde_json::{Value, json};
use terminal::{command, print_line};

use super::{admin, parse};
use crate::cli::caller;
use crate::cli::installation::Installation;

const FILE_BYTES_MAX: u64 = 1 << 20;
const ANSWER_WITHIN: Duration = Duration::from_secs(15);
const LOCK_WITHIN: Duration = Duration::from_secs(30);
const AUTHORITY: &str = "certificate-authority-data";

/// What a kubeconfig needs for one cluster.
pub struct Entries {
    /// Of the context and the cluster.
    name: String,
    user_name: String,
    pub cluster: Value,
    user: Value,
    namespace: Value,
    /// The field by which an older entry of this name is known to be the same cluster.
    identity: &'static str,
}

impl Entries {
    /// The first cluster and user of a kubeconfig. With the same CA at another address, it is the same cluster.
    pub fn of(config: &Value, name: &str) -> Entries {
        Entries {
            name: name.into(),
            user_name: name.into(),
            cluster: config["clusters"][0]["cluster"].clone(),
            user: config["users"][0]["user"].clone(),
            namespace: config["contexts"][0]["context"]["namespace"].clone(),
            identity: AUTHORITY,
        }
    }

    /// Here the CA settles nothing, because a rehearsal has that of the live cluster.
    fn of_this_machine(config: &Value, name: &str) -> Entries {
        Entries { user_name: format!("{name}-admin"), identity: "server", ..Entries::of(config, name) }
    }
}

/// Merges this machine's cluster, with a credential for this user of this machine.
pub async fn own(installation: &Installation) -> Result<()> {
    let server = installation.readable_server().and_then(|server| server.node().node_name());
    let label = format!("{}@{}", caller::user()?.name, server.as_deref().unwrap_or("server"));

    let config = parse(admin::issue(installation, &label).await?.as_bytes())?;
    add_to_users(&Entries::of_this_machine(&config, &installation.readable_local()?.merged_context()))
}

/// Merges a kubeconfig from a server, once it is known to work from this machine.
pub async fn file(path: &Path, name: Option<&str>) -> Result<()> {
    let config = read_exported(path).with_context(|| format!("read the kubeconfig {}", path.display()))?;
    let name =
        name.or(config["contexts"][0]["name"].as_str()).context("the kubeconfig's context has no name")?;
    let entries = Entries::of(&config, name);

    let alone = client::kubeconfig::parse(merged(Value::Null, &entries)?.to_string().as_bytes())?;
    let api = JsonApi::new(client::connect(client::kubeconfig::config(alone).await?)?);
    api.with_timeout(ANSWER_WITHIN).get("/api").await.with_context(|| {
        format!(
            "nothing was merged, because {} cannot be used from here. Check the firewall, or run isopod kubeconfig export \
             with another --address",
            entries.cluster["server"].as_str().unwrap_or_default()
        )
    })?;
    add_to_users(&entries)
}

fn read_exported(path: &Path) -> Result<Value> {
    let source: Box<dyn Read> =
        if path == Path::new("-") { Box::new(std::io::stdin()) } else { Box::new(File::open(path)?) };
    let mut text = Vec::new();
    source.take(FILE_BYTES_MAX + 1).read_to_end(&mut text)?;
    ensure!(text.len() as u64 <= FILE_BYTES_MAX, "it is larger than 1 MiB");

    let config = parse(&text)?;
    ensure!(!config.is_null(), "it is empty");

    // Other credentials would let the file's author run programs or read files on this machine.
    let fields = config["users"][0]["user"].as_object().into_iter().flat_map(|user| user.keys());
    let mut fields = Vec::from_iter(fields.map(String::as_str));
    fields.sort_unstable();
    ensure!(
        ["clusters", "users", "contexts"].iter().all(|list| listed(&config, list).count() == 1)
            && config["clusters"][0]["cluster"][AUTHORITY].is_string()
            && fields == ["client-certificate-data", "client-key-data"],
        "expected one cluster and one user with embedded certificates, as isopod kubeconfig export prints them"
    );
    Ok(config)
}

fn add_to_users(entries: &Entries) -> Result<()> {
    let user = caller::user()?;
    let target = user.dir.join(".kube/config");
    add_to_file(&target, entries, &user)?;

    let name = &entries.name;
    print_line!(
        "added the context {name} to {}; {} selects it",
        target.display(),
        command!("kubectl config use-context", name)
    );
    Ok(())
}

fn add_to_file(target: &Path, entries: &Entries, user: &User) -> Result<()> {
    let target = target.canonicalize().unwrap_or_else(|_| target.to_owned());
    let _lock = lock_directory(target.parent().unwrap_or(Path::new("/")), user)?;

    let existing = match std::fs::read(&target) {
        Ok(text) => parse(&text).with_context(|| format!("read {}", target.display()))?,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Value::Null,
        Err(error) => return Err(error).with_context(|| format!("read {}", target.display())),
    };

    let merged = merged(existing, entries).with_context(|| format!("merge into {}", target.display()))?;
    replace(&target, &yaml::write(&merged), user)
}

/// Removes the context that `merge` has made for a cluster of this machine from the user's kubeconfig. `is_of_cluster`
/// knows that cluster by its server's URL.
pub fn remove_merged(is_of_cluster: impl Fn(&str) -> bool) -> Result<()> {
    let user = caller::user()?;
    let Ok(target) = user.dir.join(".kube/config").canonicalize() else { return Ok(()) };
    let _lock = lock_directory(target.parent().unwrap_or(Path::new("/")), &user)?;
    let mut config = parse(&std::fs::read(&target)?).with_context(|| format!("read {}", target.display()))?;

    let is_merged = |entry: &&Value| {
        entry["name"].as_str().is_some_and(|name| name == "isopod" || name.starts_with("isopod-"))
            && entry["cluster"]["server"].as_str().is_some_and(&is_of_cluster)
    };
    let Some(name) = listed(&config, "clusters").find(is_merged).map(|entry| entry["name"].clone()) else {
        return Ok(());
    };

    remove_context(&mut config, &name);
    replace(&target, &yaml::write(&config), &user)?;
    print_line!("removed the context {} from {}", name.as_str().unwrap_or_default(), target.display());
    Ok(())
}

/// Removes the context `name` of the cluster `name`, and its cluster and user unless another context has them.
fn remove_context(config: &mut Value, name: &Value) {
    let is_own = |entry: &Value| entry["name"] == *name && entry["context"]["cluster"] == *name;
    let Some(context) =
        listed(config, "contexts").find(|entry| is_own(entry)).map(|entry| entry["context"].clone())
    else {
        return;
    };

    config["contexts"] = listed(config, "contexts").filter(|entry| !is_own(entry)).cloned().collect();
    for (list, kind) in [("clusters", "cluster"), ("users", "user")] {
        if listed(config, "contexts").all(|other| other["context"][kind] != context[kind]) {
            config[list] =
                listed(config, list).filter(|entry| entry["name"] != context[kind]).cloned().collect();
        }
    }
    if config["current-context"] == *name {
        config["current-context"] = "".into();
    }
}

/// Waits for other merges, and creates the directory if needed. The file cannot carry the lock, because it is replaced.
fn lock_directory(path: &Path, user: &User) -> Result<File> {
    if !path.exists() {
        std::fs::create_dir_all(path).with_context(|| format!("create {}", path.display()))?;
        chown(path, Some(user.uid), Some(user.gid))?;
    }

    let directory = File::open(path).with_context(|| format!("open {}", path.display()))?;
    let deadline = Instant::now() + LOCK_WITHIN;
    loop {
        match directory.try_lock() {
            Ok(()) => return Ok(directory),
            Err(TryLockError::WouldBlock) => {
                ensure!(
                    Instant::now() < deadline,
                    "another program has locked {}. Try again",
                    path.display()
                );
                std::thread::sleep(Duration::from_millis(20));
            }
            Err(TryLockError::Error(error)) => {
                return Err(error).with_context(|| format!("lock {}", path.display()));
            }
        }
    }
}

/// Merges `new` into `existing`, replacing the entries of an earlier merge.
pub fn merged(existing: Value, new: &Entries) -> Result<Value> {
    let mut config = match existing {
        Value::Null => json!({"apiVersion": "v1", "kind": "Config", "preferences": {}}),
        Value::Object(_) => existing,
        _ => bail!("not a valid kubeconfig"),
    };
    check_names_are_free(&config, new)?;
    check_same_holder(&config, new)?;

    let mut context = json!({"cluster": new.name, "user": new.user_name});
    if !new.namespace.is_null() {
        context["namespace"] = new.namespace.clone();
    }
    let entries = [
        ("clusters", "cluster", &new.name, &new.cluster),
        ("users", "user", &new.user_name, &new.user),
        ("contexts", "context", &new.name, &context),
    ];
    for (list, kind, name, value) in entries {
        if config[list].is_null() {
            config[list] = json!([]);
        }
        let Some(list) = config[list].as_array_mut() else { bail!("its {list} field is not a list") };
        let entry = json!({"name": name, kind: value});
        match list.iter_mut().find(|entry| entry["name"] == *name) {
            None => list.push(entry),
            Some(old) => {
                let previous = std::mem::replace(old, entry);
                // The user has set these with kubectl config.
                for field in ["namespace", "proxy-url"] {
                    if old[kind][field].is_null()
                        && let Some(value) = previous[kind].get(field)
                    {
                        old[kind][field] = value.clone();
                    }
                }
            }
        }
    }

    if config["current-context"].as_str().unwrap_or_default().is_empty() {
        config["current-context"] = json!(new.name);
    }
    Ok(config)
}

/// Fails if a context of another cluster uses one of the names. The same address with other keys is the same cluster,
/// recreated.
fn check_names_are_free(config: &Value, new: &Entries) -> Result<()> {
    for entry in listed(config, "contexts") {
        let context = &entry["context"];
        let Some(old) = listed(config, "clusters").find(|old| old["name"] == context["cluster"]) else {
            continue;
        };
        let has_same = |field: &str| old["cluster"][field] == new.cluster[field];

        let has_name = entry["name"] == new.name || context["cluster"] == new.name;
        let has_user = context["user"] == new.user_name && !has_same(AUTHORITY);
        if (has_name || has_user) && !has_same("server") && !has_same(new.identity) {
            bail!(
                "{} is the name of another cluster there, at {}. If that one is gone, run {}; \
                 otherwise rename its cluster, user and context in the file",
                new.name,
                old["cluster"]["server"].as_str().unwrap_or("an unknown address"),
                command!("kubectl config delete-context", entry["name"].as_str().unwrap_or(&new.name))
            );
        }
    }
    Ok(())
}

/// Fails if a file would replace the credentials of someone else, of which there may be no other copy.
fn check_same_holder(config: &Value, new: &Entries) -> Result<()> {
    let name = &new.user_name;
    let is_from_file = new.identity == AUTHORITY;
    let is_used = listed(config, "contexts").any(|entry| entry["context"]["user"] == *name);

    if is_from_file
        && is_used
        && let Some(old) = listed(config, "users").find(|old| old["name"] == *name)
    {
        let old_holder = holder(&old["user"]);
        ensure!(
            old_holder == holder(&new.user),
            "{name} has the credentials of {} there. Choose another --context-name, or discard them with {}",
            old_holder.as_deref().unwrap_or("another user"),
            command!("kubectl config delete-user", name)
        );
    }
    Ok(())
}

/// The name in a user's embedded certificate.
fn holder(user: &Value) -> Option<String> {
    let certificate = BASE64_STANDARD.decode(user["client-certificate-data"].as_str()?).ok()?;
    pki::certificate::common_name(&String::from_utf8_lossy(&certificate))
}

fn listed<'a>(config: &'a Value, list: &str) -> impl Iterator<Item = &'a Value> {
    config[list].as_array().into_iter().flatten()
}

/// Replaces a user's file atomically, preserving mode and owner or setting them for a new file.
fn replace(target: &Path, text: &str, user: &User) -> Result<()> {
    let old = std::fs::metadata(target).ok();
    let (uid, gid) =
        old.as_ref().map_or((user.uid, user.gid), |m| (Uid::from_raw(m.uid()), Gid::from_raw(m.gid())));
    let mode = old.map_or(0o600, |old| old.mode() & 0o777);

    let write = || {
        let mut replacement = atomic_file::Replacement::begin(target, mode)?;
        replacement.write_all(text.as_bytes())?;
        fchown(replacement.file(), Some(uid), Some(gid))?;
        replacement.commit()
    };
    write().with_context(|| format!("write {}", target.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_leaves_other_clusters_alone() {
        let new = parse(config(pki::holders::ADMIN).as_bytes()).unwrap();
        let fresh = merged(Value::Null, &Entries::of_this_machine(&new, "isopod")).unwrap();
        assert_eq!(fresh["current-context"], "isopod");
        let other = json!({
            "clusters": [{"name": "work", "cluster": {"server": "https://work"}}], "users": [{"name": "me", "user": {}}],
            "contexts": [{"name": "work", "context": {"cluster": "work", "user": "me"}}], "current-context": "work",
        });
        let both = merged(other.clone(), &Entries::of_this_machine(&new, "isopod")).unwrap();
        assert_eq!(both["clusters"][0], other["clusters"][0]);
        assert_eq!(both["clusters"][1]["cluster"]["server"], "https://127.0.0.1:6443");
        assert_eq!(both["current-context"], "work");
        assert_eq!(
            merged(both.clone(), &Entries::of_this_machine(&new, "isopod")).unwrap(),
            both,
            "it may be repeated"
        );
        let error = merged(other, &Entries::of_this_machine(&new, "work")).unwrap_err().to_string();
        assert!(error.contains("https://work"), "{error}");
        assert!(kube::config::Kubeconfig::from_yaml(&yaml::write(&both)).is_ok());
    }

    #[test]
    fn a_removed_context_takes_only_its_own_entries_and_selects_no_other() {
        let new = parse(config("ada").as_bytes()).unwrap();
        let own = merged(Value::Null, &Entries::of_this_machine(&new, "isopod-dev")).unwrap();
        let mut both = merged(own, &Entries::of(&new, "production")).unwrap();

        remove_context(&mut both, &"isopod-dev".into());

        let mut want = merged(Value::Null, &Entries::of(&new, "production")).unwrap();
        want["current-context"] = "".into();
        assert_eq!(both, want);
    }

    #[test]
    fn merging_again_keeps_the_namespace_that_the_user_chose() {
        let entries = Entries::of(&parse(config("ada").as_bytes()).unwrap(), "home");
        let mut before = merged(Value::Null, &entries).unwrap();
        before["contexts"][0]["context"]["namespace"] = "shop".into();

        assert_eq!(merged(before.clone(), &entries).unwrap(), before);
    }

    #[test]
    fn merges_at_the_same_time_all_take_effect() {
        let home = tempfile::tempdir().unwrap();
        let target = home.path().join(".kube/config");
        let user = User::from_uid(Uid::effective()).unwrap().unwrap();
        let new = parse(config("ada").as_bytes()).unwrap();

        std::thread::scope(|scope| {
            for number in 0..8 {
                let entries = Entries::of(&new, &format!("site-{number}"));
                let (target, user) = (&target, &user);
                scope.spawn(move || add_to_file(target, &entries, user).unwrap());
            }
        });

        let all = parse(&std::fs::read(&target).unwrap()).unwrap();
        assert_eq!(listed(&all, "contexts").count(), 8);
    }

    #[test]
    fn a_merged_key_is_on_one_line() {
        let home = tempfile::tempdir().unwrap();
        let target = home.path().join("config");
        let pair = pki::self_signed("ada", &[], &[]).unwrap();
        let new = parse(pki::kubeconfig("https://home", "authority", "ada", &pair).as_bytes()).unwrap();
        let entries = Entries::of(&new, "home");

        add_to_file(&target, &entries, &User::from_uid(Uid::effective()).unwrap().unwrap()).unwrap();

        let line = format!("client-key-data: {}\n", entries.user["client-key-data"].as_str().unwrap());
        assert!(std::fs::read_to_string(&target).unwrap().contains(&line));
    }

    #[test]
    fn a_file_replaces_only_credentials_of_the_same_user() {
        let issue = |user: &str| {
            let pair = pki::certificate::self_signed(user, &[], &[]).unwrap();
            let text = pki::kubeconfig("https://home", "authority", user, &pair);
            Entries::of(&parse(text.as_bytes()).unwrap(), "home")
        };
        let before = merged(Value::Null, &issue("ada")).unwrap();

        assert_ne!(merged(before.clone(), &issue("ada")).unwrap(), before);
        let error = merged(before, &issue("carl")).unwrap_err().to_string();
        assert!(error.contains("the credentials of ada"), "{error}");
    }

    #[test]
    fn a_cluster_that_no_context_uses_is_replaced() {
        let new = parse(config(pki::holders::ADMIN).as_bytes()).unwrap();
        let left =
            json!({"clusters": [{"name": "isopod", "cluster": {"server": "https://old"}}], "contexts": null});
        assert_eq!(
            merged(left, &Entries::of_this_machine(&new, "isopod")).unwrap()["clusters"],
            new["clusters"]
        );
    }

    #[test]
    fn an_exported_cluster_may_change_its_address_but_takes_no_name_of_another() {
        let new = parse(config("ada").as_bytes()).unwrap();
        let mut entries = Entries::of(&new, "home");
        let before = merged(Value::Null, &entries).unwrap();
        entries.cluster["server"] = "https://elsewhere".into();
        assert_eq!(merged(before, &entries).unwrap()["clusters"][0]["cluster"], entries.cluster);

        let other = json!({
            "clusters": [{"name": "a", "cluster": {"server": "https://work"}}],
            "contexts": [{"name": "b", "context": {"cluster": "a", "user": "c"}}],
        });
        for name in ["a", "b", "c"] {
            assert!(merged(other.clone(), &Entries::of(&new, name)).is_err(), "{name}");
        }
    }

    #[test]
    fn only_a_file_with_embedded_certificates_is_merged() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let with_program = config("ada") + "    exec: {command: x}\n";
        for (text, is_valid) in
            [(config("ada"), true), (with_program, false), (String::new(), false), ("[1]".into(), false)]
        {
            std::fs::write(&file, &text).unwrap();
            assert_eq!(read_exported(file.path()).is_ok(), is_valid, "{text}");
        }
    }

    fn config(user: &str) -> String {
        let pair = pki::Pair { certificate: "c".into(), key: "k".into() };
        pki::kubeconfig("https://127.0.0.1:6443", "authority", user, &pair)
    }
}
