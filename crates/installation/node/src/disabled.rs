//! What takes the place of a component that `--disable` names.

use anyhow::Result;
use component::Supervisor;

/// Runs instead of a disabled component, and removes the kernel state that an earlier run left.
pub fn keep_removed<F, W>(components: &mut Supervisor, name: &'static str, cleanup: F)
where
    F: Fn() -> W + Send + Sync + 'static,
    W: Future<Output = Result<()>> + Send + 'static,
{
    components.keep_running(name, move |shutdown| {
        let cleaned = cleanup();
        async move {
            cleaned.await?;
            shutdown.cancelled().await;
            Ok(())
        }
    });
}
