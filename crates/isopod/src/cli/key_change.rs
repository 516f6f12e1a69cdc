//! The plans of the commands that replace or revoke a cluster's keys, and the check that they did.

use std::path::Path;

use anyhow::{Result, anyhow, ensure};
use credentials::{Key, Request, control};
use pki::authority::Authority;
use pki::files::{CLIENT_CA, Locked};
use pki::holders::Holders;
use terminal::{Consent, Steps, print_line};

use crate::cli::installation::Installation;

pub enum KeyChange {
    Rotate(Vec<Key>),
    Revoke { keys: Vec<Key>, force: bool },
    ServerToken { new: Option<String> },
    Encryption(secrets_encryption::Command),
}

impl KeyChange {
    pub async fn carry_out(&self, installation: &Installation, consent: Consent) -> Result<()> {
        let data_dir = installation.data_dir()?;
        let checked = control::check(data_dir, self.request()).await;
        checked.map_err(|error| with_advice(installation, error))?;

        let plan =
            Steps::new("Do this on all servers?", self.steps().into_iter().map(str::to_owned).collect());
        let before = self.read_keys(data_dir)?;
        let act = async || control::send(data_dir, &self.request()).await;
        let check = async |_: &String| self.check_outcome(data_dir, &before);

        if let Some(answer) = consent.carry_out(&installation.name_for_plan(), &plan, act, check).await? {
            print_line!("{}", installation.complete_advice(&answer));
        }
        Ok(())
    }

    fn request(&self) -> Request {
        match self {
            KeyChange::Rotate(keys) => Request::Rotate { keys: keys.clone() },
            KeyChange::Revoke { keys, force } => Request::Revoke { keys: keys.clone(), force: *force },
            KeyChange::ServerToken { new } => Request::RotateToken { new: new.clone() },
            KeyChange::Encryption(command) => Request::Secrets(*command),
        }
    }

    fn steps(&self) -> Vec<&'static str> {
        match self {
            KeyChange::Rotate(keys) => keys.iter().map(|key| rotation(*key)).collect(),
            KeyChange::Revoke { keys, force } => keys.iter().map(|key| revocation(*key, *force)).collect(),
            KeyChange::ServerToken { .. } => vec![
                "Replace the server token and the servers' own node tokens. No machine can join with the old ones.",
            ],
            KeyChange::Encryption(_) => vec![
                "Encrypt all secrets with a new key.",
                "Forget any earlier key, and erase earlier versions of secrets from the store.",
            ],
        }
    }

    /// What this server's disk holds for each of the keys.
    fn read_keys(&self, data_dir: &Path) -> Result<Vec<Option<String>>> {
        let files = Locked::open(&data_dir.join("pki"))?;
        match self {
            KeyChange::Rotate(keys) | KeyChange::Revoke { keys, .. } => {
                keys.iter().map(|key| read_key(&files, *key)).collect()
            }
            KeyChange::ServerToken { .. } => Ok(vec![files.read(pki::SERVER_PASSWORD)?]),
            KeyChange::Encryption(_) => Ok(vec![files.read(pki::SECRETS_ENCRYPTION)?]),
        }
    }

    /// The server has waited for the others itself.
    fn check_outcome(&self, data_dir: &Path, before: &[Option<String>]) -> Result<()> {
        // A repeated command chooses the token that is there already.
        if let KeyChange::ServerToken { new: Some(token) } = self {
            return membership::token::check(data_dir, token);
        }

        let after = self.read_keys(data_dir)?;
        ensure!(
            before.iter().zip(&after).all(|(old, new)| old != new),
            "a key in {} is unchanged",
            data_dir.display()
        );
        Ok(())
    }
}

/// An error without advice keeps its causes, which show whether sudo would help.
fn with_advice(installation: &Installation, error: anyhow::Error) -> anyhow::Error {
    let text = format!("{error:#}");
    let completed = installation.complete_advice(&text);
    if completed == text { error } else { anyhow!(completed) }
}

fn read_key(files: &Locked, key: Key) -> Result<Option<String>> {
    match key {
        Key::Ca => {
            let adopted = files.read(CLIENT_CA)?.unwrap_or_default();
            Ok(files.read(&Authority::Cluster.certificate_file())?.map(|own| own + adopted.as_str()))
        }
        Key::ServiceAccount => files.read(pki::SA_PUBLIC),
        Key::Admin => Ok(Holders::read(files)?.admin),
        Key::FrontProxyCa => files.read(&Authority::FrontProxy.certificate_file()),
        Key::StoreCa => files.read(&Authority::Store.certificate_file()),
    }
}

fn rotation(key: Key) -> &'static str {
    match key {
        Key::Ca => "Create a new cluster CA. Earlier ones stay trusted.",
        Key::ServiceAccount => "Create a new service account key. Tokens of earlier ones stay valid.",
        Key::Admin => {
            "Replace the administrator's kubeconfig. All its copies, exported and merged ones too, stop working at once."
        }
        Key::FrontProxyCa => "Replace the front-proxy CA, and revoke the present one.",
        Key::StoreCa => "Replace the store's CA, and revoke the present one.",
    }
}

fn revocation(key: Key, force: bool) -> &'static str {
    match key {
        Key::Ca if force => {
            "Revoke the earlier CAs. Their kubeconfigs stop working, and their nodes must join again."
        }
        Key::Ca => "Revoke the earlier CAs. Their kubeconfigs stop working.",
        Key::ServiceAccount => "Revoke the earlier service account keys. Their tokens stop working.",
        _ => rotation(key),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_real_change_passes_the_check_and_a_dry_run_knows_the_refusals() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = directory.path();
        pki::Pki::open(&data_dir.join("pki")).unwrap();
        let installation = Installation::of(&format!(
            "data-dir={0} run-dir={0}/run write-kubeconfig={0}/kubeconfig",
            data_dir.display()
        ));
        let dry_run = Consent { dry_run: true, ..Consent::YES };

        let revocation = KeyChange::Revoke { keys: vec![Key::Ca], force: true };
        let refusal = revocation.carry_out(&installation, dry_run).await.unwrap_err();
        assert!(refusal.to_string().starts_with("no earlier CA"), "{refusal}");
        assert!(refusal.to_string().contains("isopod certificates rotate --data-dir"), "{refusal}");

        for change in [KeyChange::Rotate(vec![Key::Ca, Key::Admin]), revocation] {
            let before = change.read_keys(data_dir).unwrap();
            change.carry_out(&installation, dry_run).await.unwrap();
            assert!(change.check_outcome(data_dir, &before).is_err());
            change.carry_out(&installation, Consent::YES).await.unwrap();
        }
    }
}
