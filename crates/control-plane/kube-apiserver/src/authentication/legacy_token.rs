//! Legacy service account tokens, stored in Secrets. A token is valid while its Secret contains it; the Secret is
//! labelled with the date of its last use.

use std::sync::Arc;

use apimachinery::clock::Clock;
use apimachinery::user::UserInfo;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use subtle::ConstantTimeEq as _;

use super::token_cache::Outcome;
use super::token_error::TokenError;
use crate::interfaces::{Notes, Objects, Writer};
use crate::metrics::{Families, Family};
use crate::tasks::Tasks;
use crate::tokens::{KeySet, LegacyClaims};

const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";

/// The warning for users of tokens that the controller generated.
const USE_OTHERS: &str = "Use tokens from the TokenRequest API or manually created secret-based tokens instead of \
                          auto-generated secret-based tokens.";

fn is_marked_invalid(secret: &Value) -> bool {
    secret["metadata"]["labels"][INVALID_SINCE].as_str().is_some_and(|since| !since.is_empty())
}

pub struct LegacyTokens {
    objects: Arc<dyn Objects>,
    writer: Arc<dyn Writer>,
    clock: Clock,
    tasks: Tasks,
    keys: KeySet,
    audiences: Vec<String>,
    used: Arc<Family>,
    invalid: Arc<Family>,
    generated: Arc<Family>,
    manual: Arc<Family>,
}

impl LegacyTokens {
    pub fn new(
        objects: Arc<dyn Objects>,
        writer: Arc<dyn Writer>,
        clock: Clock,
        keys: KeySet,
        audiences: Vec<String>,
        families: &Families,
        tasks: Tasks,
    ) -> LegacyTokens {
        let counter = |name, help| families.counter(name, help, &[]);
        LegacyTokens {
            objects,
            writer,
            clock,
            tasks,
            keys,
            audiences,
            used: counter("serviceaccount_legacy_tokens_total", "Uses of secret-based tokens."),
            invalid: counter(
                "serviceaccount_invalid_legacy_auto_token_uses_total",
                "Uses of invalidated secret-based tokens.",
            ),
            generated: counter(
                "serviceaccount_legacy_auto_token_uses_total",
                "Uses of auto-generated secret-based tokens.",
            ),
            manual: counter(
                "serviceaccount_legacy_manual_token_uses_total",
                "Uses of manually created secret-based tokens.",
            ),
        }
    }

    /// The account a token is for; `None` for tokens of other issuers.
    pub fn authenticate(&self, token: &str, audiences: &[String], notes: &mut Notes) -> Outcome {
        let Some(claims) = LegacyClaims::verify(token, &self.keys)? else { return Ok(None) };
        self.used.inc(&[]);
        // Legacy tokens have no audience, and are valid only for this server.
        let own: Vec<String> = audiences.iter().filter(|a| self.audiences.contains(a)).cloned().collect();
        if own.is_empty() && !self.audiences.is_empty() {
            return Err(TokenError::Invalid(format!(
                "token audiences {:?} is invalid for the target audiences {audiences:?}",
                self.audiences
            )));
        }
        if let Some(why) = claims.problem() {
            return Err(TokenError::Invalid(why.to_owned()));
        }
        self.check(token, &claims, notes)?;
        let LegacyClaims { sub, namespace, account_uid, .. } = claims;
        let groups = vec!["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")];
        Ok(Some((UserInfo { name: sub, uid: account_uid, groups, ..UserInfo::default() }, own)))
    }

    /// Whether the token is valid, without recording a use of it.
    pub fn recognizes(&self, token: &str) -> bool {
        let Ok(Some(claims)) = LegacyClaims::verify(token, &self.keys) else { return false };
        self.secret_and_account(token, &claims).is_ok_and(|(secret, _)| !is_marked_invalid(&secret))
    }

    /// The token's Secret and ServiceAccount, if they are still those that it was issued for.
    fn secret_and_account(&self, token: &str, claims: &LegacyClaims) -> Result<(Value, Value), TokenError> {
        let LegacyClaims { namespace, secret: name, account, account_uid, .. } = claims;
        let gone = || TokenError::Invalid("Token has been invalidated".to_owned());
        let secret = self.objects.get("", "secrets", namespace, name).ok_or_else(gone)?;
        if secret.attributes.deleting {
            return Err(gone());
        }
        let value = secret.to_value().map_err(|e| TokenError::Unavailable(e.to_string()))?;
        let kept = value["data"]["token"].as_str().and_then(|t| STANDARD.decode(t).ok()).unwrap_or_default();
        if !bool::from(kept.ct_eq(token.as_bytes())) {
            return Err(TokenError::Invalid("Token does not match server's copy".to_owned()));
        }
        let Some(found) = self.objects.get("", "serviceaccounts", namespace, account) else {
            return Err(TokenError::Invalid(format!("serviceaccount {account:?} not found")));
        };
        if found.attributes.deleting {
            return Err(TokenError::Invalid(format!(
                "ServiceAccount {namespace}/{account} has been deleted"
            )));
        }
        if found.uid() != account_uid {
            return Err(TokenError::Invalid(format!(
                "ServiceAccount UID ({}) does not match claim ({account_uid})",
                found.uid()
            )));
        }
        let account = found.to_value().map_err(|e| TokenError::Unavailable(e.to_string()))?;
        Ok((value, account))
    }

    fn check(&self, token: &str, claims: &LegacyClaims, notes: &mut Notes) -> Result<(), TokenError> {
        let LegacyClaims { namespace, secret: name, account, .. } = claims;
        let (secret, stored_account) = self.secret_and_account(token, claims)?;

        let mut note = |key: &str, value: String| {
            notes.annotations.insert(format!("authentication.k8s.io/{key}"), value);
        };
        self.mark(&secret);
        if is_marked_invalid(&secret) {
            self.invalid.inc(&[]);
            note("legacy-token-invalidated", format!("{name}/{namespace}"));
            return Err(TokenError::Invalid(format!(
                "the token in secret {namespace}/{name} for service account {namespace}/{account} has been marked invalid. \
                 Use tokens from the TokenRequest API or manually created secret-based tokens, or remove the \
                 '{INVALID_SINCE}' label from the secret to temporarily allow use of this token"
            )));
        }
        let names = stored_account["secrets"].as_array().into_iter().flatten();
        if names.into_iter().any(|s| s["name"] == name.as_str()) {
            note("legacy-token-autogenerated-secret", name.clone());
            notes.warnings.push(USE_OTHERS.to_owned());
            self.generated.inc(&[]);
        } else {
            note("legacy-token-manual-secret", name.clone());
            self.manual.inc(&[]);
        }
        Ok(())
    }

    /// Records the last-used date in the Secret, at most once a day.
    fn mark(&self, secret: &Value) {
        let day = |days: i64| {
            let at = self.clock.now() + jiff::SignedDuration::from_hours(24 * days);
            at.strftime("%Y-%m-%d").to_string()
        };
        let (today, tomorrow) = (day(0), day(1));
        let last = secret["metadata"]["labels"][LAST_USED].as_str().unwrap_or_default();
        // Another server's clock may be ahead.
        if last == today || last == tomorrow {
            return;
        }
        let (writer, mut secret) = (self.writer.clone(), secret.clone());
        self.tasks.spawn(async move {
            if !secret["metadata"]["labels"].is_object() {
                secret["metadata"]["labels"] = json!({});
            }
            secret["metadata"]["labels"][LAST_USED] = json!(today);
            let namespace = secret["metadata"]["namespace"].clone();
            let name = secret["metadata"]["name"].clone();

            // A concurrent change to the secret is not overwritten; the next use retries.
            if let Err(error) = writer.update("", "v1", "secrets", secret).await {
                tracing::warn!(
                    %namespace,
                    %name,
                    %error,
                    "failed to label the Secret of a legacy service account token with its last-used date"
                );
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::testing::FakeObjects;
    use crate::tokens::{LEGACY_ISSUER, SigningKey};

    #[tokio::test]
    async fn authenticates_secret_based_tokens() {
        let objects = Arc::new(FakeObjects::default());
        let pem = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem();
        let key = SigningKey::from_pem(pem.as_bytes()).unwrap();
        let keys = KeySet::from_pems([pem.as_bytes()]).unwrap();
        let now: jiff::Timestamp = "2030-01-01T00:00:00Z".parse().unwrap();
        let clock = Clock::from_fn(move || now);
        let (families, tasks, ours) = (Families::default(), Tasks::default(), vec!["api".to_owned()]);
        let tokens =
            LegacyTokens::new(objects.clone(), objects.clone(), clock, keys, ours.clone(), &families, tasks);
        let claims = LegacyClaims {
            iss: LEGACY_ISSUER.into(),
            sub: "system:serviceaccount:a:robot".into(),
            namespace: "a".into(),
            secret: "s".into(),
            account: "robot".into(),
            account_uid: "uid-robot".into(),
        };
        let token = key.sign(&serde_json::to_value(&claims).unwrap()).unwrap();
        let secret = |labels: Value, token: &str| json!({"metadata": {"namespace": "a", "name": "s", "labels": labels}, "data": {"token": STANDARD.encode(token)}});
        let of = || tokens.authenticate(&token, &ours, &mut Notes::default());
        assert_eq!(of().unwrap_err().to_string(), "Token has been invalidated");
        objects.put("", "secrets", secret(json!({}), "another"));
        assert_eq!(of().unwrap_err().to_string(), "Token does not match server's copy");
        objects.put("", "secrets", secret(json!({}), &token));
        assert_eq!(of().unwrap_err().to_string(), "serviceaccount \"robot\" not found");
        objects.put(
            "",
            "serviceaccounts",
            json!({"metadata": {"namespace": "a", "name": "robot", "uid": "x"}}),
        );
        assert!(of().unwrap_err().to_string().contains("does not match claim"));
        objects.put("", "serviceaccounts", json!({"metadata": {"namespace": "a", "name": "robot"}}));
        let mut changes = objects.changes("", "secrets");
        changes.mark_unchanged();
        let (user, _) = of().unwrap().unwrap();
        assert_eq!(user.name, "system:serviceaccount:a:robot");
        assert_eq!(user.groups[1], "system:serviceaccounts:a");
        changes.changed().await.unwrap();
        let stored = objects.get("", "secrets", "a", "s").unwrap().to_value().unwrap();
        assert_eq!(stored["metadata"]["labels"][LAST_USED], "2030-01-01");
        of().unwrap().unwrap();
        tokio::task::yield_now().await;
        assert!(!changes.has_changed().unwrap(), "once a day is enough");
        objects.put(
            "",
            "secrets",
            secret(json!({INVALID_SINCE: "2029-01-01", LAST_USED: "2030-01-02"}), &token),
        );
        assert!(of().unwrap_err().to_string().contains("has been marked invalid"));
        let mut notes = Notes::default();
        let _ = tokens.authenticate(&token, &ours, &mut notes);
        assert_eq!(notes.annotations["authentication.k8s.io/legacy-token-invalidated"], "s/a");
        assert!(tokens.authenticate(&token, &["vault".to_owned()], &mut Notes::default()).is_err());
        assert_eq!(families.counter("serviceaccount_legacy_manual_token_uses_total", "", &[]).get(&[]), 2.0);
    }
}
