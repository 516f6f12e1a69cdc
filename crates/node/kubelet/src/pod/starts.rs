//! Calls that create or start something, and cannot be cancelled. A terminating pod aborts its operations, but a runtime
//! whose caller leaves reports a failed start, leaves a shim behind or finishes unseen. So each such call runs to
//! completion, and termination waits for it.

use std::sync::Arc;

use cri::CriError;
use tokio::sync::RwLock;

/// Each call holds the lock for reading. Its value says whether further calls are refused.
#[derive(Clone, Default)]
pub struct Starts(Arc<RwLock<bool>>);

impl Starts {
    /// Runs the call to completion even if the caller is cancelled.
    pub async fn run<T: Send + 'static>(
        &self,
        call: impl Future<Output = cri::Result<T>> + Send + 'static,
    ) -> cri::Result<T> {
        let under_way = self.0.clone().read_owned().await;
        if *under_way {
            return Err(CriError::Failed("the pod is terminating".into()));
        }
        let call = async move {
            let answer = call.await;
            drop(under_way);
            answer
        };
        erased::spawn(call).await.map_err(|panic| CriError::Failed(panic.to_string()))?
    }

    /// Returns when no call is under way.
    pub async fn ended(&self) {
        let _ = self.0.write().await;
    }

    /// As [`Self::ended`], and no call follows: an aborted operation runs on in its thread until it next has to wait.
    pub async fn close(&self) {
        *self.0.write().await = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use futures::FutureExt;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn a_cancelled_start_runs_to_completion() {
        let starts = Starts::default();
        let (started, has_started) = oneshot::channel();
        let (answer, answered) = oneshot::channel::<()>();
        let own = starts.clone();
        let step = tokio::spawn(async move {
            own.run(async move {
                let _ = started.send(());
                let _ = answered.await;
                Ok(())
            })
            .await
        });
        has_started.await.unwrap();
        step.abort();
        assert!(step.await.unwrap_err().is_cancelled());
        assert!(starts.ended().now_or_never().is_none(), "the call is under way");
        answer.send(()).unwrap();
        starts.ended().await;
        assert_eq!(starts.run(async { Ok(5) }).await.unwrap(), 5);
    }

    #[tokio::test]
    async fn nothing_starts_once_termination_has_begun() {
        let (starts, (called, mut was_called)) = (Starts::default(), oneshot::channel());
        starts.close().await;
        assert!(starts.run(async move { Ok(called.send(())) }).await.is_err());
        assert!(was_called.try_recv().is_err());
    }
}
