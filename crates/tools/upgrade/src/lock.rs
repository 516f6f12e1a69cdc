//! The Lease that lets one upgrade run at a time.
//!
//! A leader gives up when it cannot renew its Lease. This holder restarts the API itself, so it gives up only when it
//! sees that the Lease is no longer its own. That is safe because each machine obeys only the command that has claimed
//! it last.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use client::{ApiError, JsonApi};
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use serde_json::{Value, json};
use terminal::note;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::pods::NAMESPACE;

const NAME: &str = "isopod-upgrade";
/// The repetition of a command that has vanished waits this long. No clocks are compared.
const DURATION: Duration = Duration::from_secs(30);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);

pub struct Lock {
    api: JsonApi,
    lease: Lease,
    /// Cancelled once another command has taken over.
    pub lost: CancellationToken,
    _renewing: AbortOnDropHandle<()>,
}

impl Lock {
    /// Fails as soon as another holder shows that it is alive.
    pub async fn take(api: &JsonApi, holder: String) -> Result<Lock> {
        if let Some(earlier) = api.find_object::<Lease>(Some(NAMESPACE), NAME).await? {
            delete_if_abandoned(api, &earlier).await?;
        }

        let lease = Lease {
            metadata: ObjectMeta {
                namespace: Some(NAMESPACE.into()),
                name: Some(NAME.into()),
                ..Default::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(holder),
                lease_duration_seconds: Some(DURATION.as_secs() as i32),
                renew_time: Some(MicroTime(jiff::Timestamp::now())),
                ..Default::default()
            }),
        };
        let lease = match api.create_object(&lease).await {
            Err(error) if error.code() == Some(409) => {
                bail!("another upgrade is running. Wait until it has ended")
            }
            created => created.with_context(|| format!("create the Lease {NAMESPACE}/{NAME}"))?,
        };

        let lost = CancellationToken::new();
        let renewing = erased::spawn(renew(api.clone(), lease.clone(), lost.clone()));
        Ok(Lock { api: api.clone(), lease, lost, _renewing: AbortOnDropHandle::new(renewing) })
    }

    /// If this fails, the next command waits for [`DURATION`].
    pub async fn release(self) {
        let _ = self.api.delete_object(&self.lease, Value::Null).await;
    }
}

async fn delete_if_abandoned(api: &JsonApi, earlier: &Lease) -> Result<()> {
    note!("checking whether an earlier upgrade still runs, for up to {} s", DURATION.as_secs());
    let began = Instant::now();
    while began.elapsed() < DURATION {
        sleep(Duration::from_secs(1)).await;
        match api.refresh(earlier).await {
            Ok(None) => return Ok(()),
            Ok(Some(now)) if now.spec != earlier.spec => {
                let holder = now.spec.and_then(|spec| spec.holder_identity).unwrap_or_default();
                bail!("another upgrade is running ({holder}). Wait until it has ended");
            }
            Ok(Some(_)) => {}
            Err(error) => bail!("another upgrade may be running, and restarting the API server: {error}"),
        }
    }

    // After a conflict, the Lease stays, and so cannot be created.
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases/{NAME}");
    let options = json!({"preconditions": {"resourceVersion": earlier.metadata.resource_version}});
    match api.delete(&path, Some(&options)).await {
        Ok(_) | Err(ApiError::Refused { code: 409, .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

async fn renew(api: JsonApi, lease: Lease, lost: CancellationToken) {
    loop {
        sleep(RENEWAL_INTERVAL).await;
        match api.refresh(&lease).await {
            Ok(None) => return lost.cancel(),
            Ok(Some(live)) => {
                let patch = json!({"metadata": {"resourceVersion": live.metadata.resource_version},
                    "spec": {"renewTime": MicroTime(jiff::Timestamp::now())}});
                let _ = api.patch_object(&live, &patch).await;
            }
            Err(error) => tracing::debug!(%error, "cannot renew the Lease of the upgrade"),
        }
    }
}
