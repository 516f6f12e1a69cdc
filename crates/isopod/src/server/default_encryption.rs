//! Encrypts the Secrets in the built-in store, unless a server's flags decline that.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use backoff::Backoff;
use component::Supervisor;
use etcd::rpc::Member;
use membership::about::About;
use membership::version::{self, Release};
use pki::keyring::Keyring;
use secrets_encryption::Secrets;
use tokio::time::sleep;

use super::{Config, Datastore};

/// The release whose installation turns the encryption on.
const SINCE: Release = (0, 8);
/// How often a server looks whether it may begin.
const LOOK_EVERY: Duration = Duration::from_secs(5);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));
/// After so many failed attempts, `isopod status` shows the error.
const FAILURES_TO_REPORT: u32 = 3;

/// An external datastore is left alone, because its own backups would lack the key.
fn is_wanted(config: &Config) -> bool {
    !matches!(config.datastore, Datastore::External(_)) && !config.membership.declines_encryption
}

/// Gives a new cluster its key. Call it before the store is opened, unless the server has just joined.
pub async fn prepare(config: &Config) -> Result<()> {
    if is_wanted(config) && membership::store_version(&config.data_dir).is_none() {
        secrets_encryption::create_first_key(&config.data_dir).await?;
    }
    Ok(())
}

/// Turns the encryption on in a cluster that lacks it, in the background.
#[derive(Clone)]
pub struct Conversion {
    pub config: Arc<Config>,
    /// `None` on a single server.
    pub member: Option<Arc<Member>>,
    pub keyring: Arc<Keyring>,
    pub secrets: Arc<Secrets>,
}

impl Conversion {
    pub fn start(self, components: &mut Supervisor) -> Result<()> {
        let allows_plain = secrets_encryption::allows_plain(&self.config.data_dir)?;
        if !allows_plain && self.config.secrets_encryption == Some(false) {
            tracing::warn!(
                "--secrets-encryption=false has no effect, because this cluster's Secrets are encrypted already"
            );
        }
        if !allows_plain || !is_wanted(&self.config) {
            return Ok(());
        }

        components.keep_running("default-encryption", move |shutdown| {
            let this = self.clone();
            async move {
                shutdown.run_until_cancelled(this.run()).await.transpose()?;
                shutdown.cancelled().await;
                Ok(())
            }
        });
        Ok(())
    }

    async fn run(&self) -> Result<()> {
        let task = self.config.membership.tasks.register("secrets-encryption");
        let mut delays = RETRY.delays();
        let mut failures = 0;

        while secrets_encryption::allows_plain(&self.config.data_dir)? {
            if let Some(why) = self.reason_to_wait().await {
                tracing::debug!(why, "not encrypting Secrets yet");
                task.report(None);
                sleep(LOOK_EVERY).await;
                continue;
            }
            let Err(error) = self.secrets.turn_on(&self.keyring).await else { break };

            let why = format!("failed to turn on the encryption of Secrets, and will try again: {error:#}");
            tracing::warn!("{why}");
            // A server that is starting or stopping fails an attempt too.
            failures += 1;
            task.report((failures >= FAILURES_TO_REPORT).then_some(why));
            sleep(delays.next_delay()).await;
        }
        Ok(())
    }

    async fn reason_to_wait(&self) -> Option<String> {
        let servers = match &self.member {
            Some(member) if !member.engine.leads() => return Some("the store's leader does it".into()),
            Some(member) => membership::flags::servers(member).await,
            None => vec![(self.config.name.clone(), Some(About::this_server(&self.config.membership)))],
        };
        obstacle(&servers)
    }
}

/// Says why the encryption must not begin, by the reports of all servers.
fn obstacle(servers: &[(String, Option<About>)]) -> Option<String> {
    let declining =
        servers.iter().find(|(_, about)| about.as_ref().is_some_and(|about| about.declines_encryption));
    let declined = declining.map(|(name, _)| format!("the flags of server {name} decline it"));
    declined.or_else(|| version::unfinished_upgrade_to(SINCE, servers))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encryption_waits_for_the_upgrade_and_for_each_servers_consent() {
        let upgraded = r#"{"version": "0.8.0"}"#;
        for (report, waits) in [
            (upgraded, false),
            (r#"{"version": "0.7.0"}"#, true),
            (r#"{"version": "0.8.0", "installed": "0.7.0"}"#, true),
            (r#"{"version": "0.8.0", "declinesEncryption": true}"#, true),
        ] {
            let servers =
                [upgraded, report].map(|text| ("a".to_owned(), serde_json::from_str(text).unwrap()));
            assert_eq!(obstacle(&servers).is_some(), waits, "{report}");
        }
    }

    #[test]
    fn only_the_built_in_store_is_encrypted_unasked() {
        for (flags, wanted) in [
            ("", true),
            ("--cluster-init --secrets-encryption", true),
            ("--secrets-encryption=false", false),
            ("--encryption-provider-config /own.yaml", false),
            ("--datastore-endpoint http://127.0.0.1:2379", false),
        ] {
            let config = Config::of(&format!("--data-dir /nonexistent --node-ip 192.0.2.1 {flags}")).unwrap();
            assert_eq!(is_wanted(&config), wanted, "{flags}");
        }
    }
}
