//! Velero's backup hooks: commands in a pod's annotations that run before and after its volumes are copied. The kubelet
//! runs them, so that a post hook also follows when the backup is killed.

use std::sync::Arc;
use std::time::Duration;

use cri::Cri;
use k8s_openapi::api::core::v1::Pod;
use volume_copy::HookOutcome;

use crate::model::pods::PodHandle;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// One pod must not hold up the backups of all others for ever.
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);
/// These would stop the node's whole file system, and with it the store and the copy that the post hook waits for.
const FREEZERS: [&str; 2] = ["fsfreeze", "xfs_freeze"];

#[derive(Clone, Copy)]
pub enum Phase {
    Pre,
    Post,
}

#[derive(Debug, PartialEq)]
struct Hook {
    container: String,
    command: Vec<String>,
    timeout: Duration,
    may_fail: bool,
}

pub fn has_any(pod: &Pod) -> bool {
    [Phase::Pre, Phase::Post].into_iter().any(|phase| Hook::of(pod, phase).is_some())
}

/// Runs the hooks of pods, one after the other.
pub async fn run(cri: &Cri, pods: &[Arc<PodHandle>], phase: Phase) -> HookOutcome {
    let mut outcome = HookOutcome::default();
    for pod in pods {
        let Some(object) = pod.decode() else { continue };
        let Some(hook) = Hook::of(&object, phase) else { continue };
        let what = format!(
            "the {} hook of the pod {}",
            if matches!(phase, Phase::Pre) { "pre" } else { "post" },
            pod.name
        );

        if hook.only_freezes() {
            outcome.notes.push(format!("{what} was not run: freezing the pod takes the place of fsfreeze"));
            continue;
        }

        let ended = match has_unusable_hook(&object) {
            true => Err("fsfreeze would stop the node's whole disk; remove it from both hooks".to_owned()),
            false => hook.run(cri, pod).await,
        };
        if let Err(why) = ended {
            let list = if hook.may_fail { &mut outcome.notes } else { &mut outcome.failures };
            list.push(format!("{what} failed: {why}"));
        }
    }
    outcome
}

/// Whether a hook of the pod freezes a file system among other work. Then neither hook may run: a pre hook could take a
/// lock that only the post hook releases.
fn has_unusable_hook(pod: &Pod) -> bool {
    let mut hooks = [Phase::Pre, Phase::Post].into_iter().filter_map(|phase| Hook::of(pod, phase));
    hooks.any(|hook| hook.freezes() && !hook.only_freezes())
}

impl Hook {
    fn of(pod: &Pod, phase: Phase) -> Option<Hook> {
        let annotations = pod.metadata.annotations.as_ref()?;
        let get = |prefix: &str, key: &str| {
            annotations.get(&format!("{prefix}hook.backup.velero.io/{key}")).filter(|value| !value.is_empty())
        };
        let prefix = match phase {
            Phase::Post => "post.",
            Phase::Pre if get("pre.", "command").is_some() => "pre.",
            Phase::Pre => "",
        };

        let command = get(prefix, "command")?;
        let first_container = &pod.spec.as_ref()?.containers.first()?.name;
        let timeout = get(prefix, "timeout").and_then(|text| apimachinery::duration::parse(text));
        Some(Hook {
            container: get(prefix, "container").unwrap_or(first_container).clone(),
            command: serde_json::from_str(command).unwrap_or_else(|_| vec![command.clone()]),
            timeout: timeout.filter(|timeout| !timeout.is_zero()).unwrap_or(DEFAULT_TIMEOUT).min(TIMEOUT_MAX),
            may_fail: get(prefix, "on-error").is_some_and(|mode| mode == "Continue"),
        })
    }

    fn freezes(&self) -> bool {
        self.command.iter().any(|word| FREEZERS.iter().any(|freezer| word.contains(freezer)))
    }

    /// Whether it freezes or thaws a file system, and does nothing that a backup could miss.
    fn only_freezes(&self) -> bool {
        let script = match &self.command[..] {
            [_, option, script] if option.starts_with('-') && option.ends_with('c') => script.clone(),
            words => words.join(" "),
        };
        let commands = script.split([';', '&', '|', '\n', '(', '`']);
        let mut programs =
            commands.filter_map(|command| command.split_whitespace().next()?.rsplit('/').next());
        self.freezes()
            && programs
                .all(|program| FREEZERS.contains(&program) || ["sync", "sleep", "true"].contains(&program))
    }

    async fn run(&self, cri: &Cri, pod: &PodHandle) -> Result<(), String> {
        let observed = pod.observed();
        let container = observed.newest(&self.container).filter(|container| container.running());
        let container = container.ok_or_else(|| {
            format!("the container {:.63} does not run", self.container.escape_debug().to_string())
        })?;

        let ended = cri.exec_sync(&container.id, self.command.clone(), Some(self.timeout)).await;
        let why = match ended {
            Ok(ended) if ended.exit_code == 0 => return Ok(()),
            Ok(ended) => format!("exit code {} {}", ended.exit_code, String::from_utf8_lossy(&ended.stderr)),
            Err(error) => error.to_string(),
        };
        // An administrator's terminal shows this.
        Err(format!("{:.500}", why.trim().replace(char::is_control, " ")))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hooks_have_veleros_syntax_and_defaults() {
        let pod = json!({"spec": {"containers": [{"name": "first"}, {"name": "db"}]}, "metadata": {"annotations": {
            "hook.backup.velero.io/command": "/bin/flush now",
            "post.hook.backup.velero.io/command": r#"["sh", "-c", "a b"]"#,
            "post.hook.backup.velero.io/container": "db",
            "post.hook.backup.velero.io/timeout": "2m",
            "post.hook.backup.velero.io/on-error": "Continue",
        }}});
        let pod: Pod = apimachinery::object::typed(&pod).unwrap();
        let hook = |container: &str, command: &[&str], seconds, may_fail| {
            let command = command.iter().map(ToString::to_string).collect();
            Some(Hook {
                container: container.into(),
                command,
                timeout: Duration::from_secs(seconds),
                may_fail,
            })
        };

        assert_eq!(Hook::of(&pod, Phase::Pre), hook("first", &["/bin/flush now"], 30, false));
        assert_eq!(Hook::of(&pod, Phase::Post), hook("db", &["sh", "-c", "a b"], 120, true));
    }

    #[test]
    fn a_hook_with_fsfreeze_is_dispensable_only_if_it_does_nothing_else() {
        for (command, is_dispensable, is_unusable) in [
            (r#"["/sbin/fsfreeze", "--unfreeze", "/data"]"#, true, false),
            (r#"["sh", "-c", "sync && xfs_freeze -u /data || true"]"#, true, false),
            (r#"["sh", "-c", "fsfreeze -u /data; unlock-tables"]"#, false, true),
            ("/scripts/fsfreeze.sh", false, true),
            ("sync", false, false),
        ] {
            let pod = json!({"spec": {"containers": [{"name": "db"}]},
                "metadata": {"annotations": {"post.hook.backup.velero.io/command": command}}});
            let pod: Pod = apimachinery::object::typed(&pod).unwrap();

            assert_eq!(Hook::of(&pod, Phase::Post).unwrap().only_freezes(), is_dispensable, "{command}");
            assert_eq!(has_unusable_hook(&pod), is_unusable, "{command}");
        }
    }
}
