//! `isopod kubeconfig`: prints and issues kubeconfigs, and merges this cluster's entries into the user's.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::unistd::{Gid, Uid, User, chown, fchown};
use serde_json::{Value, json};

use crate::cli::installation::{Installation, Local};
use crate::host::output::print_line;
use crate::server::credentials::{Request, control, users};

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Flags {
    /// Merge the cluster into the calling user's ~/.kube/config, keeping its other entries
    #[arg(long)]
    merge: bool,
    /// Print a new kubeconfig for this colleague, which can be revoked
    #[arg(long, value_name = "NAME", requires = "role")]
    user: Option<String>,
    /// What the colleague may do: a cluster role such as view, edit or admin, or a role of the namespace
    #[arg(long, requires = "user")]
    role: Option<String>,
    /// The namespace that the colleague's access is limited to [default: the whole cluster]
    #[arg(short, long, requires = "user")]
    namespace: Option<String>,
    /// Lifetime of the colleague's kubeconfig, such as 8h or 30d [default: 90d]
    #[arg(long, requires = "user", value_parser = terminal::duration::parse)]
    ttl: Option<Duration>,
    /// List the kubeconfigs of colleagues
    #[arg(long)]
    list: bool,
    /// Revoke all kubeconfigs of this colleague
    #[arg(long, value_name = "NAME")]
    revoke: Option<String>,
}

const TTL: Duration = Duration::from_secs(90 * 24 * 3600);

pub async fn run(installation: &Installation, flags: Flags) -> Result<()> {
    let Flags { merge, user, role, namespace, ttl, list, revoke } = flags;
    let request = match (merge, user.zip(role), list, revoke) {
        (false, None, false, None) => {
            return crate::cli::tools::print_kubeconfig(installation.readable_local()?);
        }
        (true, None, false, None) => return merge_into_users(installation.readable_local()?),
        (false, Some((name, role)), false, None) => {
            Request::AddUser(users::Wanted { name, role, namespace, ttl: ttl.unwrap_or(TTL) })
        }
        (false, None, true, None) => Request::ListUsers,
        (false, None, false, Some(name)) => Request::RevokeUser { name },
        _ => bail!("choose one of --merge, --user, --list and --revoke"),
    };
    let data_dir = installation.data_dir()?;
    if !list {
        installation.announce();
    }
    print_line!("{}", control::send(data_dir, &request).await?);
    Ok(())
}

/// Merges the cluster into `~/.kube/config` of the invoking user, also under sudo.
fn merge_into_users(local: &Local) -> Result<()> {
    let source = local.own_kubeconfig();
    let text =
        std::fs::read(&source).with_context(|| format!("read {}; is the cluster up?", source.display()))?;
    let user = calling_user()?;
    let target = user.dir.join(".kube/config");
    let existing = match std::fs::read(&target) {
        Ok(text) => parse(&text).with_context(|| format!("read {}", target.display()))?,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Value::Null,
        Err(error) => return Err(error).with_context(|| format!("read {}", target.display())),
    };
    let name = local.merged_context();
    let merged = merged(existing, &parse(&text)?, &name)
        .with_context(|| format!("merge into {}", target.display()))?;
    replace(&target, &serde_saphyr::to_string(&merged)?, &user)?;
    print_line!(
        "added the context {name} to {}; kubectl config use-context {name} selects it",
        target.display()
    );
    Ok(())
}

fn calling_user() -> Result<User> {
    let through_sudo = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse().ok()).map(Uid::from_raw);
    let uid = through_sudo.filter(|_| Uid::effective().is_root()).unwrap_or_else(Uid::effective);
    let mut user = User::from_uid(uid)?.with_context(|| format!("user {uid} has no home directory"))?;
    if uid == Uid::effective()
        && let Some(home) = std::env::var_os("HOME")
    {
        user.dir = home.into();
    }
    Ok(user)
}

fn parse(text: &[u8]) -> Result<Value> {
    if text.iter().all(u8::is_ascii_whitespace) {
        return Ok(Value::Null);
    }
    let (json, _) = apimachinery::codec::yaml::to_json(text).map_err(|error| anyhow::anyhow!("{error}"))?;
    Ok(serde_json::from_slice(&json)?)
}

/// Merges the cluster of `new` into `existing` under `name`, replacing the entries of an earlier merge.
fn merged(existing: Value, new: &Value, name: &str) -> Result<Value> {
    let mut config = match existing {
        Value::Null => json!({"apiVersion": "v1", "kind": "Config", "preferences": {}}),
        Value::Object(_) => existing,
        _ => bail!("not a valid kubeconfig"),
    };
    check_name_is_free(&config, &new["clusters"][0]["cluster"], name)?;

    let user = format!("{name}-admin");
    let context = json!({"cluster": name, "user": user});
    let entries = [
        ("clusters", "cluster", name, new["clusters"][0]["cluster"].clone()),
        ("users", "user", user.as_str(), new["users"][0]["user"].clone()),
        ("contexts", "context", name, context),
    ];
    for (list, kind, name, value) in entries {
        if config[list].is_null() {
            config[list] = json!([]);
        }
        let Some(list) = config[list].as_array_mut() else { bail!("its {list} field is not a list") };
        let entry = json!({"name": name, kind: value});
        match list.iter_mut().find(|entry| entry["name"] == name) {
            None => list.push(entry),
            Some(old) => *old = entry,
        }
    }
    if config["current-context"].as_str().unwrap_or_default().is_empty() {
        config["current-context"] = json!(name);
    }
    Ok(config)
}

/// Fails if a context uses another cluster under `name`. The same address with other keys is the same cluster, recreated.
fn check_name_is_free(config: &Value, cluster: &Value, name: &str) -> Result<()> {
    let old = config["clusters"].as_array().into_iter().flatten().find(|entry| entry["name"] == name);
    let context =
        config["contexts"].as_array().into_iter().flatten().find(|entry| entry["context"]["cluster"] == name);

    if let Some((old, context)) = old.zip(context)
        && old["cluster"]["server"] != cluster["server"]
    {
        bail!(
            "{name} is the name of another cluster there, at {}. If that one is gone, run kubectl config delete-context {}; \
             otherwise rename its cluster, user and context in the file",
            old["cluster"]["server"].as_str().unwrap_or("an unknown address"),
            context["name"].as_str().unwrap_or(name)
        );
    }
    Ok(())
}

/// Replaces a user's file atomically, preserving mode and owner or setting them for a new file.
fn replace(target: &Path, text: &str, user: &User) -> Result<()> {
    let target = target.canonicalize().unwrap_or_else(|_| target.to_owned());
    let directory = target.parent().unwrap_or(Path::new("/"));
    if !directory.exists() {
        std::fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
        chown(directory, Some(user.uid), Some(user.gid))?;
    }
    let old = std::fs::metadata(&target).ok();
    let (uid, gid) =
        old.as_ref().map_or((user.uid, user.gid), |m| (Uid::from_raw(m.uid()), Gid::from_raw(m.gid())));
    let mode = old.map_or(0o600, |old| old.mode() & 0o777);

    let write = || {
        let mut replacement = atomic_file::Replacement::begin(&target, mode)?;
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
        let fresh = merged(Value::Null, &new, "isopod").unwrap();
        assert_eq!(fresh["current-context"], "isopod");
        let other = json!({
            "clusters": [{"name": "work", "cluster": {"server": "https://work"}}], "users": [{"name": "me", "user": {}}],
            "contexts": [{"name": "work", "context": {"cluster": "work", "user": "me"}}], "current-context": "work",
        });
        let both = merged(other.clone(), &new, "isopod").unwrap();
        assert_eq!(both["clusters"][0], other["clusters"][0]);
        assert_eq!(both["clusters"][1]["cluster"]["server"], "https://127.0.0.1:6443");
        assert_eq!(both["current-context"], "work");
        assert_eq!(merged(both.clone(), &new, "isopod").unwrap(), both, "it may be repeated");
        let error = merged(other, &new, "work").unwrap_err().to_string();
        assert!(error.contains("https://work"), "{error}");
        assert!(kube::config::Kubeconfig::from_yaml(&serde_saphyr::to_string(&both).unwrap()).is_ok());
    }

    #[test]
    fn a_cluster_that_no_context_uses_is_replaced() {
        let new = parse(config(pki::holders::ADMIN).as_bytes()).unwrap();
        let left =
            json!({"clusters": [{"name": "isopod", "cluster": {"server": "https://old"}}], "contexts": null});
        assert_eq!(merged(left, &new, "isopod").unwrap()["clusters"], new["clusters"]);
    }

    fn config(user: &str) -> String {
        let pair = pki::Pair { certificate: "c".into(), key: "k".into() };
        pki::kubeconfig("https://127.0.0.1:6443", "authority", user, &pair)
    }
}
